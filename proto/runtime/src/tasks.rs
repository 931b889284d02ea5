//! Supervises named background tasks that run for the life of the process.
//!
//! A task that panics, or returns when it is meant to run forever, is restarted with exponential backoff, and
//! the reason is recorded. Nodes show task states in `/status` and their metrics; mounts report failed tasks
//! with their statistics. State that must survive a restart belongs in the shared value from which the task
//! is created. If continuing would violate a guarantee, the task itself must end the process.
//!
//! [`spawn`] and [`blocking`] start short-lived work. They box it, so that tokio's task machinery is not
//! compiled for each caller, where the copies would make up a sixth of the node's code.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_reports::tasks::TaskReport;
use tokio::task::{JoinError, JoinHandle};
use tokio_util::task::AbortOnDropHandle;
use tracing::error;

use crate::attribution;
use crate::retry::Backoff;
use crate::wall_clock::unix_ms;

pub use quorumfs_reports::tasks::TaskState;

/// Pause between the first failure and the restart; doubled with each further failure.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Maximum pause before a restart.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A task that ran this long before it failed restarts after the shortest pause.
const STEADY_AFTER: Duration = Duration::from_secs(60);

tokio::task_local! {
    /// The name of the supervised task that is being polled.
    static NAME: &'static str;
}

/// Returns the pauses of a task or a worker that keeps failing.
pub(crate) fn pauses() -> Backoff {
    Backoff::new(PAUSE_MIN, PAUSE_MAX)
}

/// Whether a task may return.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Returns {
    /// Returning is a failure.
    Never,
    /// Returning means that its work is done.
    WhenDone,
}

/// The work of a task from one start to its end.
pub type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Wraps the work of the named task each time it starts.
type Wrap = dyn Fn(&'static str, Work) -> Work + Send + Sync;

/// All supervised tasks of a process.
#[derive(Default)]
pub struct Tasks {
    reports: Mutex<BTreeMap<&'static str, TaskReport>>,
    wrap: Option<Box<Wrap>>,
    origin: OnceLock<tokio::time::Instant>,
}

impl fmt::Debug for Tasks {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Tasks")
            .field("reports", &self.reports)
            .finish_non_exhaustive()
    }
}

impl Tasks {
    /// Creates a supervisor that passes each task through `wrap` when it starts. Tests use this to inject
    /// failures.
    pub fn wrapped(wrap: impl Fn(&'static str, Work) -> Work + Send + Sync + 'static) -> Tasks {
        Tasks {
            wrap: Some(Box::new(wrap)),
            ..Tasks::default()
        }
    }

    /// Runs `run(part)`, and restarts it whenever it ends.
    pub fn supervise<Part, Run>(
        self: &Arc<Self>,
        name: &'static str,
        part: Part,
        run: impl Fn(Part) -> Run + Send + 'static,
    ) -> JoinHandle<()>
    where
        Part: Clone + Send + 'static,
        Run: Future<Output = ()> + Send + 'static,
    {
        let make = move || -> Work { Box::pin(run(part.clone())) };
        self.start(name, Returns::Never, Box::new(make))
    }

    /// Runs `run(part)` until it returns, and restarts it after a panic.
    pub fn supervise_until_done<Part, Run>(
        self: &Arc<Self>,
        name: &'static str,
        part: Part,
        run: impl Fn(Part) -> Run + Send + 'static,
    ) -> JoinHandle<()>
    where
        Part: Clone + Send + 'static,
        Run: Future<Output = ()> + Send + 'static,
    {
        let make = move || -> Work { Box::pin(run(part.clone())) };
        self.start(name, Returns::WhenDone, Box::new(make))
    }

    /// Not generic, so that the supervisor is compiled here and not in each crate that has a task.
    fn start(
        self: &Arc<Self>,
        name: &'static str,
        returns: Returns,
        make: Box<dyn Fn() -> Work + Send>,
    ) -> JoinHandle<()> {
        tokio::spawn(self.clone().run(name, returns, make))
    }

    /// Returns the reports about all tasks, by name.
    pub fn report(&self) -> Vec<TaskReport> {
        self.reports.lock().values().cloned().collect()
    }

    async fn run(self: Arc<Self>, name: &'static str, returns: Returns, make: Box<dyn Fn() -> Work + Send>) {
        let mut backoff = pauses();
        loop {
            let began = Instant::now();
            self.begins(name);
            let work: Work = match &self.wrap {
                Some(wrap) => wrap(name, make()),
                None => make(),
            };
            // The inner task ends with this one, which the caller may abort.
            let ended = AbortOnDropHandle::new(tokio::spawn(NAME.scope(name, work))).await;
            let reason = match ended {
                Ok(()) if returns == Returns::WhenDone => {
                    self.change(name, |report| report.state = TaskState::Done);
                    return;
                }
                Ok(()) => {
                    error!(task = name, "a background task ended unexpectedly; restarting it");
                    "it ended".to_string()
                }
                // The panic hook has logged the panic with the task's name.
                Err(panicked) => panicked.to_string(),
            };
            if began.elapsed() >= STEADY_AFTER {
                backoff = pauses();
            }
            self.change(name, |report| {
                report.state = TaskState::Waiting;
                report.failures += 1;
                report.last_error = Some(reason);
            });
            tokio::time::sleep(backoff.take()).await;
        }
    }

    /// Returns the time from which the workers count their intervals.
    pub(crate) fn origin(&self) -> tokio::time::Instant {
        *self.origin.get_or_init(tokio::time::Instant::now)
    }

    fn begins(&self, name: &'static str) {
        let started_unix_ms = unix_ms();
        let mut reports = self.reports.lock();
        let report = reports.entry(name).or_insert_with(|| TaskReport {
            name,
            state: TaskState::Running,
            started_unix_ms,
            failures: 0,
            last_error: None,
            retry_reason: None,
        });
        report.state = TaskState::Running;
        report.started_unix_ms = started_unix_ms;
    }

    pub(crate) fn change(&self, name: &'static str, change: impl FnOnce(&mut TaskReport)) {
        if let Some(report) = self.reports.lock().get_mut(name) {
            change(report);
        }
    }
}

/// Spawns `work`. Dropping the handle does not cancel it.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let mut work: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(work);
    if let Some(requests) = attribution::current() {
        work = Box::pin(attribution::attributed_to(requests, work));
    }
    tokio::spawn(work)
}

/// The future returned by [`blocking`].
pub type Blocking<T> = Pin<Box<dyn Future<Output = Result<T, JoinError>> + Send>>;

/// Runs blocking or CPU-heavy `work` on tokio's blocking pool. Dropping the future does not cancel it.
///
/// # Errors
/// The work panicked, or the runtime is shutting down.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    let ended = spawn_blocking_erased(Box::new(move || Box::new(work())));
    Box::pin(async move { Ok(*ended.await?.downcast().expect("the work returns a `T`")) })
}

/// Not generic, so that it is compiled once and not for each type of result.
fn spawn_blocking_erased(
    work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>,
) -> Blocking<Box<dyn Any + Send>> {
    Box::pin(tokio::task::spawn_blocking(work))
}

/// Installs a hook that logs each panic as one line, with the name of its task or thread. Call it once, after
/// logging is set up.
pub fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let task = NAME.try_with(|name| (*name).to_string());
        let thread = std::thread::current();
        let task = task.unwrap_or_else(|_| thread.name().unwrap_or("a thread").to_string());
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let backtrace = std::backtrace::Backtrace::capture();
        let reason = panic.payload_as_str().unwrap_or("no message");
        match backtrace.status() {
            std::backtrace::BacktraceStatus::Captured => {
                error!(task, place, reason, %backtrace, "a task panicked")
            }
            _ => error!(task, place, reason, "a task panicked"),
        }
    }));
}

/// Runs `work` on a runtime of its own, for a program that has none.
pub fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(work)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    async fn wait_for(tasks: &Tasks, what: impl Fn(&TaskReport) -> bool) -> TaskReport {
        loop {
            if let Some(report) = tasks.report().into_iter().find(&what) {
                return report;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn a_loop_that_fails_is_named_and_starts_again() {
        let tasks = Arc::new(Tasks::default());
        let runs = Arc::new(AtomicU64::new(0));
        tasks.supervise("fragile", runs.clone(), |runs| {
            let run = runs.fetch_add(1, Ordering::Relaxed);
            async move {
                match run {
                    0 => panic!("the first time"),
                    1 => {}
                    _ => std::future::pending().await,
                }
            }
        });
        let panicked = wait_for(&tasks, |report| report.failures == 1).await;
        assert_eq!(panicked.state, TaskState::Waiting);
        assert!(
            panicked
                .last_error
                .is_some_and(|error| error.contains("panicked") && error.contains("the first time"))
        );
        let returned = wait_for(&tasks, |report| report.failures == 2).await;
        assert_eq!(returned.last_error.as_deref(), Some("it ended"));
        let again = wait_for(&tasks, |report| {
            report.state == TaskState::Running && report.failures == 2
        })
        .await;
        assert_eq!(again.name, "fragile");
        assert_eq!(runs.load(Ordering::Relaxed), 3);
    }

    #[tokio::test]
    async fn repeated_failures_back_off() {
        let tasks = Arc::new(Tasks::default());
        tasks.supervise("broken", (), |()| async { panic!("again") });
        let began = Instant::now();
        wait_for(&tasks, |report| report.failures == 4).await;
        let elapsed = began.elapsed();
        // 0.1 + 0.2 + 0.4 s; delays of the timer are added.
        assert!(elapsed >= Duration::from_millis(700), "{elapsed:?}");
    }

    #[tokio::test]
    async fn finished_task_is_not_a_failure() {
        let tasks = Arc::new(Tasks::default());
        tasks
            .supervise_until_done("short", (), |()| async {})
            .await
            .unwrap();
        let report = &tasks.report()[0];
        assert_eq!((report.state, report.failures), (TaskState::Done, 0));
    }
}
