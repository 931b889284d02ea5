//! Interrupts requests whose caller has received a signal.
//!
//! Once the mount has read a request, the caller cannot exit until it gets a reply. The kernel reports the
//! caller's first signal ([`Callers::interrupt`]), but it does not say which signal that is, and it reports
//! no later ones. From that report on, the caller's pending signals are therefore polled in `/proc`.
//!
//! As with NFS, only fatal signals interrupt a request. Applications do not expect EINTR from files, so
//! handled signals from timers, child processes or profilers must not disturb them. [`InterruptedBy`] lists
//! the exceptions.
//!
//! The work of an interrupted request runs to completion ([`run_interrupted`]), so that caches stay
//! consistent and written data is committed. Only waits that are marked [`interruptible`] end early, with
//! [`FsError::TimedOut`]. If such a wait has already sent a command, the client voids the command or waits
//! for its result before it sends the next one.

mod caller;

use std::collections::HashMap;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_proto::FsError;
use tokio::sync::Notify;

use caller::SignalState;

/// Minimum age at which a request is interrupted. With a working quorum, few requests take this long.
const INTERRUPT_AFTER: Duration = Duration::from_millis(300);

/// Minimum age at which a handled termination signal interrupts a request.
const INTERRUPT_HANDLED_AFTER: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The signals that interrupt a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterruptedBy {
    /// Signals that terminate the caller. Applies to requests that modify something or transfer data.
    FatalSignals,
    /// Fatal signals, including one from which the caller is already exiting. Applies to the closing of
    /// files, and to direct I/O. The kernel reports neither a signal that it has already delivered nor one
    /// during asynchronous I/O, so the caller is polled without waiting for a report.
    FatalSignalsOrExit,
    /// Fatal signals, and also a handled SIGINT, SIGQUIT or SIGTERM (`ls` handles them to reset the
    /// terminal). Applies to queries.
    TerminationRequests,
    /// Every signal. Applies to locks: the wait can take hours, so applications limit it with a timer.
    AnySignal,
}

/// The caller of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The kernel's id of the request.
    pub request: u64,
    /// The id of the calling thread, or 0 if there is none or it is outside of this PID namespace.
    pub thread: u32,
    /// The process that probably owns the thread, or 0. An asynchronous request can outlive its thread, and
    /// still keeps the process from exiting.
    pub process: u32,
    /// The signals that interrupt the request.
    pub interrupted_by: InterruptedBy,
}

/// The requests that are waiting for their result. The kernel bounds their number.
#[derive(Debug, Default)]
pub struct Callers {
    waiting: Mutex<HashMap<u64, Arc<Notify>>>,
    /// Held while `/proc` is read, so that polling occupies at most one blocking thread.
    polling: tokio::sync::Mutex<()>,
}

impl Callers {
    /// Reports that the caller of `request` has received a signal. Returns false if no such request is
    /// waiting.
    pub fn interrupt(&self, request: u64) -> bool {
        let waiting = self.waiting.lock();
        waiting.get(&request).map(|signal| signal.notify_one()).is_some()
    }

    /// Runs `work` for `caller`, which has waited since `since`. Returns `None` if the caller is interrupted.
    /// In that case, reply immediately and then finish `work` with [`run_interrupted`].
    pub async fn serve<Work: Future>(
        &self,
        caller: Caller,
        since: Instant,
        mut work: Pin<&mut Work>,
    ) -> Option<Work::Output> {
        let mut interrupted = None;
        poll_fn(|context| {
            if let Poll::Ready(done) = work.as_mut().poll(context) {
                return Poll::Ready(Some(done));
            }
            // A poll with the no-op waker is followed immediately by a real one.
            if context.waker().will_wake(Waker::noop()) {
                return Poll::Pending;
            }
            let interrupted = interrupted.get_or_insert_with(|| Box::pin(self.interrupted(caller, since)));
            interrupted.as_mut().poll(context).map(|()| None)
        })
        .await
    }

    /// Resolves when `caller` must be interrupted.
    async fn interrupted(&self, mut caller: Caller, since: Instant) {
        let signal = Arc::new(Notify::new());
        self.waiting.lock().insert(caller.request, Arc::clone(&signal));
        let _registration = DropGuard::new(caller.request, |request| {
            self.waiting.lock().remove(&request);
        });
        if caller.interrupted_by != InterruptedBy::FatalSignalsOrExit {
            signal.notified().await;
        }
        tokio::time::sleep_until((since + INTERRUPT_AFTER).into()).await;
        while caller.interrupted_by != InterruptedBy::AnySignal
            && !self.is_terminating(&mut caller, since).await
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tracing::debug!(thread = caller.thread, "a signal interrupted a request");
    }

    /// Also corrects the process of `caller` while its thread exists.
    async fn is_terminating(&self, caller: &mut Caller, since: Instant) -> bool {
        let _polling = self.polling.lock().await;
        let Caller { thread, process, .. } = *caller;
        // Reading `/proc/TID/stat` may wait for a request, so it must not run on a thread that serves
        // requests.
        let seen =
            quorumfs_runtime::blocking(move || caller::observe(thread).or_else(|| caller::observe(process)));
        let Ok(Some(seen)) = seen.await else {
            return false;
        };
        caller.process = seen.process;
        match seen.signals {
            SignalState::Fatal => true,
            SignalState::TerminationRequested => {
                caller.interrupted_by == InterruptedBy::TerminationRequests
                    && since.elapsed() >= INTERRUPT_HANDLED_AFTER
            }
            SignalState::None => false,
        }
    }
}

tokio::task_local! {
    /// Whether the work that is being polled belongs to an interrupted request.
    static INTERRUPTED: bool;
}

/// Runs `work`, whose caller was interrupted, to completion. Its [`interruptible`] parts end soon.
pub async fn run_interrupted<Work: Future>(work: Pin<&mut Work>) -> Work::Output {
    INTERRUPTED.scope(true, work).await
}

/// Runs `work`, which must be safe to drop at any point. Fails with [`FsError::TimedOut`] when the caller is
/// interrupted, and does not start `work` if that has already happened.
///
/// Await the result directly in the request's task. A combinator that polls only woken children would miss
/// the interruption.
pub async fn interruptible<T>(work: impl Future<Output = Result<T, FsError>>) -> Result<T, FsError> {
    check_interrupted()?;
    let mut work = pin!(work);
    poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Pending if check_interrupted().is_err() => Poll::Ready(Err(FsError::TimedOut)),
        polled => polled,
    })
    .await
}

/// Fails with [`FsError::TimedOut`] if the caller was interrupted.
pub fn check_interrupted() -> Result<(), FsError> {
    if INTERRUPTED.try_get() == Ok(true) {
        Err(FsError::TimedOut)
    } else {
        Ok(())
    }
}

/// Runs `work` without interruption, because other callers need its result.
pub async fn uninterruptible<Work: Future>(work: Work) -> Work::Output {
    INTERRUPTED.scope(false, pin!(work)).await
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;
    use std::cell::Cell;

    fn caller(thread: u32, interrupted_by: InterruptedBy) -> Caller {
        Caller {
            request: 1,
            thread,
            process: 0,
            interrupted_by,
        }
    }

    /// A killed process that has not been reaped. In `/proc` it looks like a process that is closing its
    /// files.
    struct Killed(Child);

    impl Killed {
        fn new() -> Killed {
            let mut child = Command::new("sleep")
                .arg("60")
                .stdin(Stdio::null())
                .spawn()
                .unwrap();
            child.kill().unwrap();
            Killed(child)
        }
    }

    impl Drop for Killed {
        fn drop(&mut self) {
            let _ = self.0.wait();
        }
    }

    #[tokio::test]
    async fn a_waiting_request_is_in_the_table_until_it_is_answered() {
        let callers = Callers::default();
        let own = caller(std::process::id(), InterruptedBy::TerminationRequests);
        let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
        let mut ready = pin!(async { 7 });
        assert_eq!(callers.serve(own, Instant::now(), ready.as_mut()).await, Some(7));
        assert!(!callers.interrupt(1), "it did not wait");
        let mut work = pin!(receiver);
        let mut serving = pin!(callers.serve(own, Instant::now(), work.as_mut()));
        assert!(futures::poll!(serving.as_mut()).is_pending());
        assert_eq!(callers.waiting.lock().len(), 1);
        assert!(callers.interrupt(1));
        assert!(
            futures::poll!(serving.as_mut()).is_pending(),
            "no caller is killed"
        );
        sender.send(()).unwrap();
        assert_eq!(serving.await, Some(Ok(())));
        assert!(callers.waiting.lock().is_empty());
    }

    #[tokio::test]
    async fn an_interrupted_request_is_answered_at_once_and_its_work_ends() {
        let callers = Callers::default();
        let killed = Killed::new();
        let thread = killed.0.id();
        let begin = Instant::now();
        while caller::observe(thread).unwrap().signals != SignalState::Fatal {
            assert!(
                begin.elapsed() < Duration::from_secs(10),
                "the signal is not seen in /proc"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let begin = Instant::now().checked_sub(INTERRUPT_AFTER).unwrap();
        let gate = Notify::new();
        let committed = Cell::new(false);
        let mut work = pin!(async {
            uninterruptible(async {
                let slept = interruptible(async {
                    gate.notified().await;
                    tokio::task::yield_now().await;
                    Ok(())
                });
                committed.set(slept.await.is_ok());
            })
            .await;
            interruptible(std::future::pending::<Result<(), FsError>>()).await
        });
        {
            let mut serving =
                pin!(callers.serve(caller(thread, InterruptedBy::FatalSignals), begin, work.as_mut()));
            assert!(futures::poll!(serving.as_mut()).is_pending());
            assert!(callers.interrupt(1));
            assert_eq!(serving.await, None);
        }
        gate.notify_one();
        assert_eq!(run_interrupted(work).await, Err(FsError::TimedOut));
        assert!(committed.get(), "an uninterruptible part was interrupted");
        assert!(check_interrupted().is_ok());
    }

    #[tokio::test]
    async fn killed_process_ends_request_of_gone_thread() {
        let callers = Callers::default();
        let killed = Killed::new();
        let orphaned = Caller {
            process: killed.0.id(),
            ..caller(u32::MAX, InterruptedBy::FatalSignalsOrExit)
        };
        let work = pin!(std::future::pending::<()>());
        assert_eq!(callers.serve(orphaned, Instant::now(), work).await, None);
    }

    #[tokio::test]
    async fn every_caller_is_checked_in_turn() {
        let callers = &Callers::default();
        let killed = Killed::new();
        let closing = caller(killed.0.id(), InterruptedBy::FatalSignalsOrExit);
        let requests = (0..600).map(|request| async move {
            let work = pin!(std::future::pending::<()>());
            callers
                .serve(Caller { request, ..closing }, Instant::now(), work)
                .await
        });
        assert_eq!(futures::future::join_all(requests).await, [None; 600]);
        assert!(callers.waiting.lock().is_empty());
    }
}
