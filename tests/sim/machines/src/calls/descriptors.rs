//! Calls that apply to every kind of descriptor: read, write, close and poll.

use std::ffi::{c_int, c_uint, c_void};
use std::slice::{from_raw_parts, from_raw_parts_mut};
use std::time::Duration;

use libc::{epoll_event, iovec};

use super::{files, gathered, is_simulated};
use crate::scheduler::Call;
use crate::world::{Object, Reply};

replace! {
    fn read(from: c_int, buffer: *mut c_void, length: usize) -> isize where is_simulated(from) => |call| {
        let buffer = from_raw_parts_mut(buffer.cast(), length);
        match call.object(from)? {
            Object::Socket(_) => call.receive(from, buffer),
            _ => files::read_on(call, from, buffer),
        }
    };
    fn write(to: c_int, bytes: *const c_void, length: usize) -> isize where is_simulated(to) =>
        |call| write_any(call, to, from_raw_parts(bytes.cast(), length).to_vec());
    fn writev(to: c_int, parts: *const iovec, count: c_int) -> isize where is_simulated(to) =>
        |call| write_any(call, to, gathered(parts, count));
    fn close(descriptor: c_int) -> c_int where is_simulated(descriptor) => |call| call.close(descriptor);
    fn fcntl(descriptor: c_int, command: c_int, argument: usize) -> c_int where is_simulated(descriptor) => |call| {
        match (command, call.object(descriptor)?) {
            (libc::F_DUPFD_CLOEXEC, Object::Poller { .. }) => open(call, Object::Duplicate(descriptor)),
            (libc::F_DUPFD_CLOEXEC, _) => Err(libc::ENOSYS),
            (libc::F_GETFL, Object::Socket(socket)) if socket.blocks => Ok(libc::O_RDWR as usize),
            (libc::F_GETFL, _) => Ok((libc::O_RDWR | libc::O_NONBLOCK) as usize),
            (libc::F_SETFL, Object::Socket(socket)) => {
                socket.blocks = argument as c_int & libc::O_NONBLOCK == 0;
                Ok(0)
            }
            _ => Ok(0),
        }
    };
    fn eventfd(count: c_uint, flags: c_int) -> c_int => |call| open(call, Object::Waker);
    fn epoll_create1(flags: c_int) -> c_int => |call| open(call, Object::Poller { ready: [].into(), waiter: None });
    fn epoll_ctl(poller: c_int, operation: c_int, watched: c_int, event: *mut epoll_event) -> c_int where is_simulated(poller) => |call| {
        call.unwatch(watched);
        if operation == libc::EPOLL_CTL_DEL { Ok(0) } else { watch(call, poller, watched, (*event).u64) }
    };
    fn epoll_wait(poller: c_int, events: *mut epoll_event, room: c_int, limit_ms: c_int) -> c_int where is_simulated(poller) => |call| {
        let found = poll(call, poller, room as usize, u64::try_from(limit_ms).ok().map(Duration::from_millis))?;
        events.copy_from(found.as_ptr(), found.len());
        Ok(found.len())
    };
}

fn open(call: &mut Call, object: Object) -> Reply {
    let host = call.caller.host;
    Ok(call.open(host, object) as usize)
}

fn write_any(call: &mut Call, to: c_int, bytes: Vec<u8>) -> Reply {
    match call.object(to)? {
        Object::Socket(_) => call.send(to, bytes),
        Object::Waker => {
            call.notify(to, libc::EPOLLIN);
            Ok(bytes.len())
        }
        _ => files::write_on(call, to, &bytes),
    }
}

fn watch(call: &mut Call, mut poller: c_int, watched: c_int, token: u64) -> Reply {
    if let Object::Duplicate(original) = call.object(poller)? {
        poller = *original;
    }
    // A real descriptor, such as tokio's signal pipe, is never ready.
    call.descriptors
        .entry(watched)
        .and_modify(|known| known.watched = Some((poller, token)));
    let events = call.socket(watched).map_or(0, |socket| socket.events());
    call.notify(watched, events);
    Ok(0)
}

fn poll(call: &mut Call, poller: c_int, room: usize, mut limit: Option<Duration>) -> Reply<Vec<epoll_event>> {
    let thread = call.caller.thread;
    match call.object(poller)? {
        Object::Poller { ready, waiter } if ready.is_empty() => *waiter = Some(thread),
        // Yield to other threads even when events are ready.
        _ => limit = Some(Duration::ZERO),
    }
    call.wait(limit);
    let Object::Poller { ready, waiter } = call.object(poller)? else {
        return Err(libc::EINVAL);
    };
    *waiter = None;
    let found = std::iter::from_fn(|| ready.pop_first()).take(room);
    Ok(found
        .map(|(_, (token, events))| epoll_event {
            events: events as u32,
            u64: token,
        })
        .collect())
}
