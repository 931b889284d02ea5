//! The state of a supervised background task.

use serde::Serialize;
use utoipa::ToSchema;

/// The state of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    /// The task is running.
    Running,
    /// The task failed, and will restart after a delay.
    Waiting,
    /// The task has completed.
    Done,
}

/// The report about a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct TaskReport {
    /// Name of the task.
    pub name: &'static str,
    /// State of the task.
    pub state: TaskState,
    /// Time of its last start, in milliseconds since 1970.
    pub started_unix_ms: u64,
    /// Number of failures.
    pub failures: u64,
    /// The reason of the last failure.
    pub last_error: Option<String>,
    /// Why the last step of a running task has to be repeated, for example for lack of a quorum.
    pub retry_reason: Option<String>,
}
