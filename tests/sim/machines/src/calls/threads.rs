//! Calls for threads and processes, waiting, clocks and random bytes.

use std::ffi::{c_int, c_uint, c_void};
use std::slice::from_raw_parts_mut;
use std::time::Duration;

use libc::{clockid_t, pthread_t, timespec};
use rand::Rng as _;

use super::files;
use crate::scheduler::{self, Call, Caller};
use crate::world::{Object, Reply};

type Routine = extern "C" fn(*mut c_void) -> *mut c_void;

/// The system calls that are made through syscall(2) instead of a libc wrapper.
const NUMBERED: [i64; 6] = [
    libc::SYS_futex,
    libc::SYS_getrandom,
    libc::SYS_io_setup,
    libc::SYS_io_submit,
    libc::SYS_io_getevents,
    libc::SYS_io_destroy,
];

replace! {
    fn pthread_create(handle: *mut pthread_t, how: *const libc::pthread_attr_t, routine: Routine, with: *mut c_void) -> c_int => |call| {
        let host = call.caller.host;
        let caller = call.add_caller(host);
        let start = Box::new(Start { caller, routine, with });
        assert_eq!(libc::pthread_create(handle, how, begin, Box::into_raw(start).cast()), 0, "start a thread");
        call.threads.entry(caller.thread).and_modify(|thread| thread.handle = *handle);
        Ok(0)
    };
    fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int => |call| {
        let joiner = call.caller.thread;
        while let Some(thread) = call.threads.values_mut().find(|thread| thread.handle == handle) {
            thread.joiner = Some(joiner);
            call.wait(None);
        }
        Ok(libc::pthread_join(handle, result) as usize)
    };
    // Locks yield a few times before they block. The holder runs only once they block.
    fn sched_yield() -> c_int => |_| Ok(0);
    // Descriptions of sessions contain this ID, so the real one would make the disks differ between runs.
    fn getpid() -> libc::pid_t => |_| Ok(1);
    fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int => |call| {
        let now = call.clock(clock);
        time.write(timespec { tv_sec: now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() });
        Ok(0)
    };
    fn clock_nanosleep(clock: clockid_t, flags: c_int, time: *const timespec, left: *mut timespec) -> c_int => |call| {
        let since = if flags == libc::TIMER_ABSTIME { call.clock(clock) } else { Duration::ZERO };
        call.wait(Some(duration(&*time).saturating_sub(since)));
        Ok(0)
    };
    fn getrandom(buffer: *mut u8, length: usize, flags: c_uint) -> isize => |call| random_bytes(call, buffer, length);
    fn syscall(number: i64, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> isize where NUMBERED.contains(&number) => |call| {
        let host = call.caller.host;
        match number {
            libc::SYS_futex => futex(call, a, b as c_int, c as u32, d as *const timespec),
            libc::SYS_getrandom => random_bytes(call, a as *mut u8, b),
            libc::SYS_io_setup => {
                *(b as *mut usize) = call.open(host, Object::Completions([].into())) as usize;
                Ok(0)
            }
            libc::SYS_io_submit => files::submit(call, a as c_int, &**(c as *const *const libc::iocb)),
            libc::SYS_io_getevents => files::completion(call, a as c_int, &mut *(d as *mut [i64; 4])),
            _ => call.close(a as c_int),
        }
    };
}

struct Start {
    caller: Caller,
    routine: Routine,
    with: *mut c_void,
}

extern "C" fn begin(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has made the box for this thread.
    let start = unsafe { Box::from_raw(start.cast::<Start>()) };
    scheduler::enter(start.caller);
    (start.routine)(start.with)
}

fn duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

unsafe fn random_bytes(call: &mut Call, buffer: *mut u8, length: usize) -> Reply {
    if length > 0 {
        // SAFETY: as for getrandom(2).
        call.random
            .fill_bytes(unsafe { from_raw_parts_mut(buffer, length) });
    }
    Ok(length)
}

unsafe fn futex(
    call: &mut Call,
    address: usize,
    operation: c_int,
    value: u32,
    limit: *const timespec,
) -> Reply {
    let since = match operation & libc::FUTEX_CMD_MASK {
        libc::FUTEX_WAIT => Duration::ZERO,
        libc::FUTEX_WAIT_BITSET => call.clock(libc::CLOCK_MONOTONIC),
        libc::FUTEX_WAKE => {
            let woken = Vec::from_iter(
                call.futexes
                    .extract_if(.., |(at, _)| *at == address)
                    .take(value as usize),
            );
            woken.iter().for_each(|(_, thread)| call.wake(*thread));
            // Whether parking_lot passes a lock directly to a waiter or just unlocks it depends on the lock's
            // address. That makes no difference if the woken thread runs first.
            if let [(_, thread)] = woken[..] {
                call.make_way_for(thread);
            }
            return Ok(woken.len());
        }
        _ => return Err(libc::ENOSYS),
    };
    // SAFETY: as for futex(2); no other thread runs.
    let (present, limit) = unsafe { (*(address as *const u32), limit.as_ref()) };
    if present != value {
        return Err(libc::EAGAIN);
    }
    let waiter = (address, call.caller.thread);
    call.futexes.push(waiter);
    call.switch(limit.map(|limit| duration(limit).saturating_sub(since)));
    match call.futexes.extract_if(.., |other| *other == waiter).next() {
        Some(_) => Err(libc::ETIMEDOUT),
        None => Ok(0),
    }
}
