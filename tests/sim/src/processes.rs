//! Does to a workload what the kernel does to real processes, and checks that their exclusive locks exclude
//! each other (P5).
//!
//! A child process inherits every descriptor, and its exit closes them. A signal interrupts a blocked call,
//! whose work continues in the mount while the process repeats the call or dies. Only randomized runs enable
//! this, because scenarios count requests.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, join};
use parking_lot::Mutex;
use quorumfs_fs::Handle;
use quorumfs_fs::interrupt::run_interrupted;
use quorumfs_proto::InodeNumber;
use rand::random_bool;

use crate::risk::Risk;
use crate::time::some_time;
use crate::trace::tell;

/// A mount interrupts no request that is younger.
const INTERRUPT_AFTER: Duration = Duration::from_millis(300);

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// The last process that was granted the exclusive lock on each file, until it begins to release it.
static LOCK_HOLDERS: Mutex<BTreeMap<InodeNumber, (&'static Risk, Handle)>> = Mutex::new(BTreeMap::new());

tokio::task_local! {
    static PROCESS_ID: u32;
}

/// One program on one mount. A conflict or a lost lock affects the other handles of its process only.
#[derive(Clone, Copy)]
pub struct Process(u32);

impl Process {
    pub fn start() -> Process {
        static NEXT: AtomicU32 = AtomicU32::new(100);
        Process(NEXT.fetch_add(1, Relaxed))
    }

    pub fn run<F: Future>(self, calls: F) -> impl Future<Output = F::Output> {
        PROCESS_ID.scope(self.0, calls)
    }
}

/// Returns the ID of the calling process. All calls outside a [`Process`] share one.
pub fn current_id() -> u32 {
    PROCESS_ID.try_with(|id| *id).unwrap_or(1)
}

pub fn enable() {
    IS_ENABLED.store(true, Relaxed);
}

fn happens(probability: f64) -> bool {
    IS_ENABLED.load(Relaxed) && random_bool(probability)
}

/// Whether a child process exits now.
pub fn child_exits() -> bool {
    happens(0.2)
}

/// Returns the result of `call`, or `None` if a signal arrives first.
async fn unless_signalled<T>(call: &mut LocalBoxFuture<'_, T>, probability: f64) -> Option<T> {
    if !happens(probability) {
        return Some(call.await);
    }
    let done = tokio::time::timeout(INTERRUPT_AFTER + some_time(1_500), call).await;
    done.inspect_err(|_| tell("a signal interrupts the call")).ok()
}

/// Makes a call that a handled signal may interrupt, and that is then restarted.
pub fn restartable<'a, T: 'a>(call: &'a dyn Fn() -> LocalBoxFuture<'a, T>) -> LocalBoxFuture<'a, T> {
    let attempts = async move {
        let mut first = call();
        match unless_signalled(&mut first, 0.6).await {
            Some(done) => done,
            None => {
                let rest = run_interrupted(Pin::new(&mut first));
                join(rest, restartable(call)).await.1
            }
        }
    };
    attempts.boxed_local()
}

/// Runs the `calls` of a process that may be killed while it is blocked. Returns `None` in that case.
pub async fn killable<T>(mut calls: LocalBoxFuture<'_, T>) -> Option<T> {
    let done = unless_signalled(&mut calls, 0.2).await;
    if done.is_none() {
        run_interrupted(Pin::new(&mut calls)).await;
    }
    done
}

/// Records that a process was granted the exclusive lock on `inode`. The previous holder must have released
/// or lost it.
pub fn note_locked(inode: InodeNumber, risk: &'static Risk, handle: Handle) {
    // The reply to a mount that has been away may be older than the end of its session.
    if !IS_ENABLED.load(Relaxed) || risk.may_have_lost_session() {
        return;
    }
    let previous = LOCK_HOLDERS.lock().insert(inode, (risk, handle));
    assert!(
        previous.is_none_or(|(risk, _)| risk.has_crashed() || risk.may_have_lost_session()),
        "P5: two processes hold the exclusive lock on inode {inode}"
    );
}

/// Records that a process is about to release its lock on `inode`, if it has one.
pub fn note_unlocking(inode: InodeNumber, risk: &Risk, handle: Handle) {
    LOCK_HOLDERS
        .lock()
        .retain(|locked, held| !(*locked == inode && std::ptr::eq(held.0, risk) && held.1 == handle));
}
