//! Background jobs as a sequence of steps. A step does some work and says what comes next. The runner does
//! everything between the steps: it waits for timers, events and leadership, retries after errors, and
//! reports the job's status.
//!
//! Invariants:
//! - Steps never overlap, and the runner never cancels one.
//! - An event that occurs during a step causes another step.
//! - The job's state starts from its default after a panic, and each time that the node begins to lead.
//! - Periodic workers share their deadlines, so that an idle process wakes once for all of them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, select_all};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::warn;

use crate::tasks::{Tasks, pauses};

/// Deadlines are multiples of the interval, or of this time if the interval is a number of seconds.
const GRID: Duration = Duration::from_secs(1);

/// What a worker does after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// There is more to do, so the next step follows immediately.
    Busy,
    /// There is nothing to do until the worker's next interval or event.
    Idle,
    /// Like `Idle`, with this time in place of the interval.
    IdleFor(Duration),
    /// The next step follows after this time, and no event brings it forward.
    Rest(Duration),
    /// The job is complete.
    Done,
}

/// An error asks for a retry: at the next interval or event, and with backoff if the worker has no interval.
pub type StepResult = anyhow::Result<Step>;

/// Tells a worker whether its node leads.
pub trait Leader: Send + Sync {
    /// Returns the current term if this node leads.
    fn leads_in(&self) -> Option<u64>;
    /// Waits until this node leads.
    fn elected(&self) -> BoxFuture<'_, ()>;
}

/// An `async fn(Part, &mut State) -> StepResult`. `AsyncFn` cannot require that its future is `Send`.
pub trait StepFn<'a, Part, State: 'a>: Fn(Part, &'a mut State) -> Self::Future {
    /// The future of one step.
    type Future: Future<Output = StepResult> + Send + 'a;
}

impl<'a, Part, State: 'a, Function, Run> StepFn<'a, Part, State> for Function
where
    Function: Fn(Part, &'a mut State) -> Run,
    Run: Future<Output = StepResult> + Send + 'a,
{
    type Future = Run;
}

/// Hides the types of a job, so that the runner is compiled once.
trait Job: Send {
    fn step(&mut self) -> BoxFuture<'_, StepResult>;
}

impl<Part: Clone + Send, State: Send, Function> Job for (Part, State, Function)
where
    Function: for<'a> StepFn<'a, Part, State> + Send,
{
    fn step(&mut self) -> BoxFuture<'_, StepResult> {
        let (part, state, step) = self;
        Box::pin(step(part.clone(), state))
    }
}

type NewJob = dyn Fn() -> Box<dyn Job> + Send + Sync;
type Event = BoxFuture<'static, ()>;

/// A job of the component `Part` that has not started yet.
#[must_use = "a worker does nothing until it is started"]
pub struct Worker<Part> {
    part: Part,
    runner: Runner,
}

#[derive(Default)]
struct Runner {
    name: &'static str,
    tasks: Arc<Tasks>,
    interval: Option<Duration>,
    starts_idle: bool,
    events: Vec<Box<dyn Fn() -> Event + Send + Sync>>,
    gathering: Duration,
    leader: Option<Box<dyn Leader>>,
    log: Option<fn(&str)>,
}

impl Tasks {
    /// Describes a job of `part`, which the status lists under `name`.
    pub fn worker<Part: Clone>(self: &Arc<Self>, name: &'static str, part: &Part) -> Worker<Part> {
        let runner = Runner {
            name,
            tasks: self.clone(),
            ..Runner::default()
        };
        Worker {
            part: part.clone(),
            runner,
        }
    }
}

impl<Part: Clone + Send + Sync + 'static> Worker<Part> {
    /// Makes a step after each idle `interval`, the first one included.
    pub fn every(mut self, interval: Duration) -> Self {
        self.runner.starts_idle = true;
        self.now_and_every(interval)
    }

    /// Like [`Worker::every`], but makes the first step immediately, as a worker without an interval does.
    pub fn now_and_every(mut self, interval: Duration) -> Self {
        self.runner.interval = Some(interval);
        self
    }

    /// Makes a step after an event. `subscribe` is called before each step, and its future must notice every
    /// event since that call.
    pub fn on(mut self, subscribe: fn(&Part) -> Event) -> Self {
        let part = self.part.clone();
        self.runner.events.push(Box::new(move || subscribe(&part)));
        self
    }

    /// Makes a step after [`Notify::notify_one`].
    pub fn on_notify(mut self, signal: fn(&Part) -> &Notify) -> Self {
        let part = self.part.clone();
        self.runner.events.push(Box::new(move || {
            let part = part.clone();
            Box::pin(async move { signal(&part).notified().await })
        }));
        self
    }

    /// Makes a step after a watched value has changed. The part must keep its sender alive.
    pub fn on_change<T: Send + Sync + 'static>(mut self, subscribe: fn(&Part) -> watch::Receiver<T>) -> Self {
        let part = self.part.clone();
        self.runner.events.push(Box::new(move || {
            let mut value = subscribe(&part);
            Box::pin(async move { value.changed().await.unwrap_or_default() })
        }));
        self
    }

    /// Delays the step after an event by `time`, so that one step handles many events.
    pub fn gathering(mut self, time: Duration) -> Self {
        self.runner.gathering = time;
        self
    }

    /// Begins a step only while this node leads.
    pub fn while_leading(mut self, leader: &(impl Leader + Clone + 'static)) -> Self {
        self.runner.leader = Some(Box::new(leader.clone()));
        self
    }

    /// Logs errors through `log`, which gives them a level. By default they are warnings.
    pub fn logging(mut self, log: fn(&str)) -> Self {
        self.runner.log = Some(log);
        self
    }

    /// Starts a job that keeps nothing between its steps.
    pub fn start<Run>(self, step: impl Fn(Part) -> Run + Copy + Send + Sync + 'static) -> JoinHandle<()>
    where
        Run: Future<Output = StepResult> + Send + 'static,
    {
        self.start_with_state(move |part, (): &mut ()| step(part))
    }

    /// Starts a job that keeps a `State` between its steps.
    pub fn start_with_state<State: Default + Send + 'static>(
        self,
        step: impl for<'a> StepFn<'a, Part, State> + Copy + Send + Sync + 'static,
    ) -> JoinHandle<()> {
        let Worker { part, runner } = self;
        runner.start(Box::new(move || Box::new((part.clone(), State::default(), step))))
    }
}

impl Runner {
    fn start(self, new_job: Box<NewJob>) -> JoinHandle<()> {
        let tasks = self.tasks.clone();
        tasks.supervise_until_done(self.name, Arc::new((self, new_job)), |shared| async move {
            let (runner, new_job) = &*shared;
            while !runner.run_term(new_job()).await {}
        })
    }

    /// Makes steps until the job is done, which it returns, or until the job's term of leadership ends.
    async fn run_term(&self, mut job: Box<dyn Job>) -> bool {
        self.report(None);
        if let Some(leader) = &self.leader {
            leader.elected().await;
        }
        let leads_in = || self.leader.as_ref().map_or(Some(0), |leader| leader.leads_in());
        let term = leads_in();
        let mut backoff = pauses();
        if self.starts_idle {
            self.idle(self.next_turn(), self.subscribe()).await;
        }
        while term.is_some() && leads_in() == term {
            let events = self.subscribe();
            let result = job.step().await;
            self.report(result.as_ref().err().map(|error| format!("{error:#}")));
            if result.is_ok() {
                backoff = pauses();
            }
            let after = |time| Instant::now().checked_add(time);
            match result {
                Ok(Step::Busy) => tokio::task::yield_now().await,
                Ok(Step::Idle) => self.idle(self.next_turn(), events).await,
                Ok(Step::IdleFor(time)) => self.idle(after(time), events).await,
                Ok(Step::Rest(time)) => self.idle(after(time), Vec::new()).await,
                Ok(Step::Done) => return true,
                Err(_) => {
                    self.idle(self.next_turn().or(after(backoff.take())), events)
                        .await
                }
            }
        }
        false
    }

    fn subscribe(&self) -> Vec<Event> {
        self.events.iter().map(|subscribe| subscribe()).collect()
    }

    /// Returns the shared deadline that is nearest to one interval from now.
    fn next_turn(&self) -> Option<Instant> {
        let interval = self.interval?;
        let grid = if interval.subsec_nanos() == 0 {
            interval.min(GRID)
        } else {
            interval
        };
        let origin = self.tasks.origin();
        let latest = Instant::now().checked_add(interval.saturating_add(grid / 2))?;
        let excess = (latest - origin).as_nanos().checked_rem(grid.as_nanos());
        Some(latest - Duration::from_nanos(excess.unwrap_or(0) as u64))
    }

    async fn idle(&self, deadline: Option<Instant>, events: Vec<Event>) {
        let woken = async {
            if events.is_empty() {
                return std::future::pending().await;
            }
            select_all(events).await;
            if !self.gathering.is_zero() {
                tokio::time::sleep(self.gathering).await;
            }
        };
        match deadline {
            Some(deadline) => tokio::time::timeout_at(deadline, woken).await.unwrap_or_default(),
            None => woken.await,
        }
    }

    /// Records why the last step failed. A lasting error is logged once.
    fn report(&self, mut error: Option<String>) {
        let task = self.name;
        self.tasks.change(task, |report| {
            if report.retry_reason == error {
                error = None;
            } else {
                report.retry_reason.clone_from(&error);
            }
        });
        let Some(error) = error else { return };
        let line = format!("{task}: {error}; will retry");
        self.log.unwrap_or(|line| warn!("{line}"))(&line);
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::sync::watch;
    use tokio::time::sleep;

    use super::*;
    use crate::tasks::TaskState;

    const MS: Duration = Duration::from_millis(1);

    /// Plays a script of results, and records the time and the state of each step.
    struct Script {
        began: Instant,
        results: Mutex<std::vec::IntoIter<StepResult>>,
        steps: Mutex<Vec<(u128, u32)>>,
        wakeup: Notify,
    }

    impl Script {
        fn new(results: Vec<StepResult>) -> (Arc<Tasks>, Arc<Script>) {
            let script = Script {
                began: Instant::now(),
                results: Mutex::new(results.into_iter()),
                steps: Mutex::default(),
                wakeup: Notify::new(),
            };
            (Arc::default(), Arc::new(script))
        }

        /// Takes 100 ms.
        async fn step(self: Arc<Self>, count: &mut u32) -> StepResult {
            self.steps.lock().push((self.began.elapsed().as_millis(), *count));
            *count += 1;
            sleep(100 * MS).await;
            self.results.lock().next().unwrap_or(Ok(Step::Idle))
        }

        /// Returns the times of the steps in tenths of a second, which hides the rounding of timers.
        fn times(&self) -> Vec<u128> {
            self.steps.lock().iter().map(|(ms, _)| ms / 100).collect()
        }
    }

    impl Leader for watch::Sender<Option<u64>> {
        fn leads_in(&self) -> Option<u64> {
            *self.borrow()
        }

        fn elected(&self) -> BoxFuture<'_, ()> {
            Box::pin(async { drop(self.subscribe().wait_for(Option::is_some).await) })
        }
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn event_during_step_is_kept() {
        let (tasks, script) = Script::new(vec![Ok(Step::Idle), Ok(Step::Rest(1000 * MS))]);
        tasks
            .worker("job", &script)
            .on_notify(|script| &script.wakeup)
            .gathering(200 * MS)
            .start_with_state(Script::step);
        for pause in [50, 500] {
            sleep(pause * MS).await;
            script.wakeup.notify_one();
        }
        sleep(60_000 * MS).await;
        assert_eq!(script.times(), [0, 3, 14, 17]);
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn errors_back_off_and_show() {
        let full = || Err(anyhow::anyhow!("full"));
        let (tasks, script) = Script::new(vec![
            full(),
            full(),
            full(),
            Ok(Step::Busy),
            full(),
            Ok(Step::Done),
        ]);
        let job = tasks.worker("job", &script).start_with_state(Script::step);
        sleep(400 * MS).await;
        assert_eq!(tasks.report()[0].retry_reason.as_deref(), Some("full"));
        job.await.unwrap();
        assert_eq!(script.times(), [0, 2, 5, 10, 11, 13]);
        let report = tasks.report().remove(0);
        assert_eq!(
            (report.state, report.failures, report.retry_reason),
            (TaskState::Done, 0, None)
        );
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn intervals_share_deadlines() {
        let (tasks, script) = Script::new(Vec::new());
        for (name, interval) in [
            ("first", 1000 * MS),
            ("second", 2000 * MS),
            ("never", Duration::MAX),
        ] {
            tasks
                .worker(name, &script)
                .every(interval)
                .start_with_state(Script::step);
            sleep(300 * MS).await;
        }
        sleep(3600 * MS).await;
        assert_eq!(script.times(), [10, 20, 20, 30, 40, 40]);
        assert!(tasks.report().iter().all(|report| report.failures == 0));
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn each_term_gets_new_state() {
        let ((tasks, script), term) = (Script::new(Vec::new()), watch::Sender::new(None));
        tasks
            .worker("job", &script)
            .now_and_every(1000 * MS)
            .while_leading(&term)
            .start_with_state(Script::step);
        for next in [None, Some(1), Some(2), None] {
            term.send_replace(next);
            sleep(2200 * MS).await;
        }
        let counts = Vec::from_iter(script.steps.lock().iter().map(|(_, count)| *count));
        assert_eq!(counts, [0, 1, 2, 0, 1]);
        assert_eq!(script.times()[0], 22);
    }
}
