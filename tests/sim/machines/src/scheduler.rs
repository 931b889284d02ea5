//! Lets one thread of a world run at a time. When a thread blocks, the seed picks the next one; if none is
//! runnable, time advances.
//!
//! A thread that was killed is never chosen again. It runs no destructor, and what it has allocated stays
//! until the process ends.

use std::cell::Cell;
use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use rand::RngExt as _;

use crate::turns::Turn;
use crate::world::{Activity, Host, Thread, World};

/// The simulated time that each turn costs, so that a busy loop does not stop the clocks.
const TURN: Duration = Duration::from_micros(5);
/// The share of wake-ups that wait for a CPU on a busy machine.
const LAGGING_SHARE: f64 = 0.05;
/// The initial value of the monotonic clocks. It is large because applications subtract durations from it.
const UPTIME_FIRST: Duration = Duration::from_secs(100_000);

/// A thread of a world.
#[derive(Clone, Copy)]
pub struct Caller {
    pub world: &'static Mutex<World>,
    pub thread: usize,
    pub host: usize,
    pub turn: &'static Turn,
}

thread_local! {
    /// `None` in threads that are not simulated, and during a call, so that the simulator's own libc calls
    /// are real.
    static CALLER: Cell<Option<Caller>> = const { Cell::new(None) };
    static EXIT: Exit = const { Exit };
}

/// A system call in progress.
pub struct Call {
    pub caller: Caller,
    /// Empty while another thread runs.
    world: Option<MutexGuard<'static, World>>,
}

impl Call {
    /// Begins a call if this thread is a simulated one.
    pub fn begin() -> Option<Call> {
        CALLER.take().map(|caller| Call {
            caller,
            world: caller.world.lock().ok(),
        })
    }

    /// Registers a thread that is about to start on a machine.
    pub fn add_caller(&mut self, host: usize) -> Caller {
        let (thread, turn) = self.add_thread(host);
        Caller {
            thread,
            host,
            turn,
            ..self.caller
        }
    }

    pub fn host(&mut self) -> &mut Host {
        let host = self.caller.host;
        &mut self.hosts[host]
    }

    /// Reads a clock of the caller's machine.
    pub fn clock(&mut self, clock: libc::clockid_t) -> Duration {
        let now = self.now;
        let host = self.host();
        let first = match clock {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => host.epoch + host.suspended,
            libc::CLOCK_BOOTTIME => UPTIME_FIRST + host.suspended,
            _ => UPTIME_FIRST,
        };
        first + host.skipped + now.mul_f64(host.clock_rate)
    }

    /// Lets others run until this thread is woken, or until `limit` has passed on its machine.
    pub fn wait(&mut self, limit: Option<Duration>) {
        self.switch(limit);
        self.lag();
    }

    /// Lets others run occasionally, if the machine is busy.
    pub fn lag(&mut self) {
        let lag = self.host().lag;
        if !lag.is_zero() && self.random.random_bool(LAGGING_SHARE) {
            let lag = self.about(lag);
            self.switch(Some(lag));
        }
    }

    /// Like [`Call::wait`], but without scheduling lag.
    pub fn switch(&mut self, limit: Option<Duration>) {
        let id = self.caller.thread;
        let rate = self.host().clock_rate;
        let end = limit.and_then(|limit| {
            self.now
                .checked_add(Duration::try_from_secs_f64(limit.as_secs_f64() / rate).ok()?)
        });
        let timeout = end.map(|end| self.at(end, move |world| world.wake(id)));
        // The thread is gone if it has ended its own process.
        if let Some(thread) = self.threads.get_mut(&id) {
            thread.waits = true;
            thread.timeout = timeout;
        }
        let next = self.next_turn();
        self.hand_on(next);
    }

    /// Runs a thread of this machine that was just woken before any other thread, including the caller.
    pub fn make_way_for(&mut self, woken: usize) {
        let Caller { thread, host, .. } = self.caller;
        if self.threads[&woken].host == host {
            self.runnable.retain(|other| *other != woken);
            self.runnable.push(thread);
            self.hand_on(self.threads[&woken].turn);
        }
    }

    fn hand_on(&mut self, next: &'static Turn) {
        if !std::ptr::eq(next, self.caller.turn) {
            self.world = None;
            self.caller.turn.pass_to(next);
            self.world = self.caller.world.lock().ok();
        }
    }
}

impl Deref for Call {
    type Target = World;

    fn deref(&self) -> &World {
        self.world.as_ref().expect("no call has panicked")
    }
}

impl DerefMut for Call {
    fn deref_mut(&mut self) -> &mut World {
        self.world.as_mut().expect("no call has panicked")
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.world = None;
        CALLER.set(Some(self.caller));
    }
}

impl World {
    /// Registers a thread that is about to start. Returns its number and the [`Turn`] that it waits on.
    pub fn add_thread(&mut self, host: usize) -> (usize, &'static Turn) {
        let id = self.number() as usize;
        let turn = &*Box::leak(Box::default());
        let thread = Thread {
            host,
            turn,
            handle: 0,
            waits: false,
            timeout: None,
            joiner: None,
        };
        self.threads.insert(id, thread);
        self.runnable.push(id);
        (id, turn)
    }

    /// Chooses the next thread to run.
    pub fn next_turn(&mut self) -> &'static Turn {
        self.now += TURN;
        loop {
            while let Some(due) = self
                .events
                .first_entry()
                .filter(|first| first.key().0 <= self.now)
            {
                due.remove()(self);
            }
            let count = self.runnable.len();
            let first = self.random.random_range(0..count.max(1));
            let may_run =
                |at: &usize| self.hosts[self.threads[&self.runnable[*at]].host].activity == Activity::Running;
            if let Some(at) = (first..count).chain(0..first).find(may_run) {
                return self.threads[&self.runnable.swap_remove(at)].turn;
            }
            self.now = self
                .events
                .keys()
                .next()
                .expect("deadlock: all threads wait for ever")
                .0;
        }
    }
}

/// Makes this new thread a simulated one; returns at its first turn.
pub fn enter(caller: Caller) {
    caller.turn.wait();
    adopt(caller);
}

/// Makes this thread, whose turn it is, a simulated one.
pub fn adopt(caller: Caller) {
    // The destructors of thread-local values run in reverse order, so all others still run in this thread's
    // turn.
    EXIT.with(|_| ());
    CALLER.set(Some(caller));
}

/// Leaves the world without scheduling another thread, which stops it permanently.
pub fn freeze() {
    CALLER.set(None);
}

struct Exit;

impl Drop for Exit {
    fn drop(&mut self) {
        let Some(mut call) = Call::begin() else { return };
        let id = call.caller.thread;
        if let Some(joiner) = call.threads.remove(&id).and_then(|thread| thread.joiner) {
            call.wake(joiner);
        }
        let turn = call.caller.turn;
        let next = call.next_turn();
        drop(call);
        freeze();
        turn.leave_to(next);
    }
}
