//! Task specifications.

use serde::{Deserialize, Serialize};

use crate::format;
use crate::types::{Hash, Labels, Resources, TaskName, Timestamp};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskSpec {
    /// The program and its arguments, executed without a shell.
    pub command: Vec<String>,
    pub request: Resources,
    #[serde(default, with = "format::since_4")]
    pub terms: TaskOptions,
}

impl TaskSpec {
    /// Creates a task specification with default options.
    #[must_use]
    pub fn new(command: Vec<String>, request: Resources) -> Self {
        Self { command, request, terms: TaskOptions::default() }
    }
}

/// Maximum size of a task's command line.
pub const MAX_TASK_COMMAND_BYTES: usize = 64 << 10;

/// The options of a task. Each has a default.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TaskOptions {
    pub name: Option<TaskName>,
    /// The labels that the host must have.
    pub requires: Labels,
    /// The maximum run time; 0 for no limit.
    pub timeout_seconds: u32,
    /// The maximum number of retries after a failure.
    pub retries: u32,
    /// The number of failed attempts.
    pub failed: u32,
    /// The scheduled run, if a schedule submitted the task.
    pub due: Option<ScheduledRun>,
}

/// One run of a schedule. Every host may submit the task that is due, and only one submission takes effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScheduledRun {
    pub at: Timestamp,
    /// The last run that the submitting host knew of. The submission is stale if there has been another run since.
    pub last: Timestamp,
    /// Whether to queue behind the previous run. If false, this run is skipped while the previous one is active.
    pub waits: bool,
    /// The hash of the schedule's calendar expression, by which hosts detect a changed schedule.
    #[serde(default, with = "format::since_7")]
    pub calendar: Option<Hash>,
}
