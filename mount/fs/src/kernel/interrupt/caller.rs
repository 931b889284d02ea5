//! Reads a thread's pending signals from `/proc`, and determines their effect.
//!
//! A page fault on this mount, or a fork, can hold the lock of the caller's address space while it waits for
//! this process. `/proc/TID/status` can be read without that lock. `/proc/TID/stat` cannot, so it is read
//! only for exiting threads that no longer have an address space.

use quorumfs_runtime::processes::{self, Stat, Status};

/// A set of signals as in `/proc`: signal N is bit N - 1.
type SignalSet = u64;

/// Signals whose default action does not terminate the process: they are ignored, stop it or continue it.
const NON_TERMINATING: SignalSet = set(&[
    libc::SIGCHLD,
    libc::SIGCONT,
    libc::SIGURG,
    libc::SIGWINCH,
    libc::SIGSTOP,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
]);

/// Signals with which a person or a service manager requests termination. A handler for one of them should
/// run soon. Other signals have other uses (timers, children, profilers, reloads).
const TERMINATION_REQUESTS: SignalSet = set(&[libc::SIGINT, libc::SIGQUIT, libc::SIGTERM]);

/// PF_EXITING of linux/sched.h.
const EXITING: u32 = 0x4;

const fn set(signals: &[i32]) -> SignalSet {
    let mut set = 0;
    let mut at = 0;
    while at < signals.len() {
        set |= 1 << (signals[at] - 1);
        at += 1;
    }
    set
}

/// The effect of a thread's pending signals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalState {
    /// No pending signal terminates the thread or asks it to terminate.
    None,
    /// A termination request is pending, and the application handles it when the call returns.
    TerminationRequested,
    /// A pending signal will terminate the thread, or it is already being killed.
    Fatal,
}

/// A thread as `/proc` shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Thread {
    pub(super) process: u32,
    pub(super) signals: SignalState,
}

/// Returns `None` if `thread` does not exist or is not visible. The first thread of a process stays visible
/// until the last one has exited.
pub(super) fn observe(thread: u32) -> Option<Thread> {
    let status = processes::status(thread)?;
    // An exiting thread releases its address space before it closes its files.
    let is_exiting = status.vmsize.is_none();
    let signals = match pending_signals(&status) {
        SignalState::None
            if is_exiting && processes::stat(thread).is_some_and(|stat| is_being_killed(&stat)) =>
        {
            SignalState::Fatal
        }
        state => state,
    };
    let process = status.tgid.cast_unsigned();
    // A thread that has just ended shows 0.
    (process != 0).then_some(Thread { process, signals })
}

fn pending_signals(status: &Status) -> SignalState {
    let pending = status.sigpnd | status.shdpnd;
    if pending & set(&[libc::SIGKILL]) != 0 {
        return SignalState::Fatal;
    }
    // The debugger decides what a signal does.
    if status.tracerpid != 0 {
        return SignalState::None;
    }
    let delivered = pending & !status.sigblk & !status.sigign;
    let handled = status.sigcgt;
    if delivered & !handled & !NON_TERMINATING != 0 {
        SignalState::Fatal
    } else if delivered & handled & TERMINATION_REQUESTS != 0 {
        SignalState::TerminationRequested
    } else {
        SignalState::None
    }
}

/// Whether the thread exits because of a signal and is closing its files. (An application that exits by
/// itself waits until its files are written, as close(2) does.)
fn is_being_killed(stat: &Stat) -> bool {
    // As in waitpid(2): the low seven bits are the signal.
    stat.flags & EXITING != 0 && stat.exit_code.is_some_and(|code| code & 0x7f != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(tracer: i32, sets: [SignalSet; 5]) -> SignalState {
        let mut own = processes::status("self").unwrap();
        own.tracerpid = tracer;
        [own.sigpnd, own.shdpnd, own.sigblk, own.sigign, own.sigcgt] = sets;
        pending_signals(&own)
    }

    #[test]
    fn only_signals_that_terminate_the_program_interrupt_its_call() {
        const NONE: SignalSet = 0;
        let int = set(&[libc::SIGINT]);
        let kill = set(&[libc::SIGKILL]);
        assert_eq!(status(0, [NONE; 5]), SignalState::None);
        assert_eq!(status(0, [kill, NONE, NONE, NONE, NONE]), SignalState::Fatal);
        assert_eq!(
            status(7, [NONE, kill, NONE, NONE, NONE]),
            SignalState::Fatal,
            "traced"
        );
        assert_eq!(status(0, [NONE, int, NONE, NONE, NONE]), SignalState::Fatal);
        assert_eq!(
            status(7, [NONE, int, NONE, NONE, NONE]),
            SignalState::None,
            "traced"
        );
        assert_eq!(
            status(0, [NONE, int, int, NONE, NONE]),
            SignalState::None,
            "blocked"
        );
        assert_eq!(
            status(0, [NONE, int, NONE, int, NONE]),
            SignalState::None,
            "ignored"
        );
        assert_eq!(
            status(0, [int, NONE, NONE, NONE, int]),
            SignalState::TerminationRequested
        );
        for signal in 1..=64 {
            let signals = set(&[signal]);
            let requests = [libc::SIGINT, libc::SIGQUIT, libc::SIGTERM];
            let handled = status(0, [signals, NONE, NONE, NONE, signals]);
            let expected = match signal {
                libc::SIGKILL => SignalState::Fatal,
                signal if requests.contains(&signal) => SignalState::TerminationRequested,
                _ => SignalState::None,
            };
            assert_eq!(handled, expected, "handled {signal}");
        }
        for signal in [libc::SIGALRM, libc::SIGPROF, libc::SIGUSR1, 64] {
            let default = status(0, [set(&[signal]), NONE, NONE, NONE, NONE]);
            assert_eq!(default, SignalState::Fatal, "default {signal}");
        }
        for signal in [libc::SIGCHLD, libc::SIGURG, libc::SIGWINCH] {
            let default = status(0, [set(&[signal]), NONE, NONE, NONE, NONE]);
            assert_eq!(default, SignalState::None, "default {signal}");
        }
        let stops = status(0, [set(&[libc::SIGTSTP]), NONE, NONE, NONE, NONE]);
        assert_eq!(stops, SignalState::None, "stopping is not fatal");
    }

    #[test]
    fn a_killed_program_is_distinguished_from_one_that_exits() {
        let stat = |flags, exit_code| {
            let mut own = processes::stat("self").unwrap();
            own.flags = flags;
            own.exit_code = Some(exit_code);
            own
        };
        assert!(is_being_killed(&stat(0x4, 9)));
        assert!(is_being_killed(&stat(0x40_0444, 0x80 | 3)), "with a core");
        assert!(!is_being_killed(&stat(0x4, 1 << 8)), "exit(1)");
        assert!(!is_being_killed(&stat(0x400, 9)), "not exiting");
    }

    #[test]
    fn a_killed_program_is_recognized_although_its_name_is_not_utf8() {
        use std::io::Read as _;
        use std::process::{Command, Stdio};

        let mut child = Command::new("sh")
            .args(["-c", r"printf '\303' >/proc/self/comm && echo && read -r line"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        child.kill().unwrap();
        let state = observe(child.id()).unwrap().signals;
        child.wait().unwrap();
        assert_eq!(state, SignalState::Fatal);
    }

    #[test]
    fn this_thread_has_no_pending_signals() {
        // SAFETY: gettid touches no memory.
        let own = unsafe { libc::gettid() };
        let expected = Thread {
            process: std::process::id(),
            signals: SignalState::None,
        };
        assert_eq!(observe(own as u32), Some(expected));
        assert_eq!(observe(u32::MAX), None, "there is no such thread");
    }
}
