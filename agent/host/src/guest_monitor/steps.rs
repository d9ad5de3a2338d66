//! The steps of the guest monitor, and the log of their results.

use std::collections::BTreeMap;
use std::error::Error;

use blixard_sys::error_chain;

/// Work that succeeds or fails on its own, and is attempted again at the next poll.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MonitorStep {
    SwitchUser,
    Connect,
    FindStalls,
    CountIo,
    CountFailures,
    QueryHardware,
    Wake,
    EndPause,
    WithdrawSleep,
    AttachUsb,
    Limit,
    RecordIo,
    ExamineStalls,
    Resume,
    RecordDiskFaults,
    ExamineImages,
    RecordImageFaults,
    Thaw,
    Probe,
}

impl MonitorStep {
    const fn action(self) -> &'static str {
        match self {
            Self::SwitchUser => "switch to the VM user",
            Self::Connect => "connect to QEMU",
            Self::FindStalls => "query the state of the disks",
            Self::CountIo => "count the disk IO",
            Self::CountFailures => "count the IO errors",
            Self::QueryHardware => "query the hardware",
            Self::Wake => "keep the guest awake",
            Self::EndPause => "check whether the guest has powered off",
            Self::WithdrawSleep => "disable suspend and hibernation",
            Self::AttachUsb => "attach the USB devices",
            Self::Limit => "set the disk limits",
            Self::RecordIo => "record the disk IO",
            Self::ExamineStalls => "check the free space",
            Self::Resume => "resume the guest",
            Self::RecordDiskFaults => "record the disk faults",
            Self::ExamineImages => "examine the disk images",
            Self::RecordImageFaults => "record the image faults",
            Self::Thaw => "end the freeze of a killed job",
            Self::Probe => "probe the file systems",
        }
    }

    /// Returns which of the step's consecutive failures is logged.
    const fn logged_failure(self) -> u32 {
        // A healthy QEMU accepts no connection while it starts, exits or serves another client.
        if matches!(self, Self::Connect) { 5 } else { 1 }
    }
}

/// Logs once that a step fails, and once that it works again.
pub struct StepLog {
    subject: String,
    failures: BTreeMap<MonitorStep, u32>,
}

impl StepLog {
    pub const fn new(subject: String) -> Self {
        Self { subject, failures: BTreeMap::new() }
    }

    /// Handles the result of a step, and returns its value.
    pub fn check<T>(&mut self, step: MonitorStep, result: Result<T, impl Error>) -> Option<T> {
        let cause = result.as_ref().err().map(|error| error_chain(error));
        if let Some(message) = self.message(step, cause.as_deref()) {
            eprintln!("blixard guest monitor: {}: {message}", self.subject);
        }
        result.ok()
    }

    fn message(&mut self, step: MonitorStep, cause: Option<&str>) -> Option<String> {
        let Some(cause) = cause else {
            let failures = self.failures.remove(&step)?;
            return (failures >= step.logged_failure()).then(|| format!("can {} again", step.action()));
        };
        let failures = self.failures.entry(step).or_default();
        *failures = failures.saturating_add(1);
        let cause = super::printable_error(cause);
        (*failures == step.logged_failure()).then(|| format!("cannot {}: {cause}", step.action()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_and_its_end_are_logged_once_for_each_step() {
        let mut log = StepLog::new(String::new());
        let mut messages = Vec::new();
        for cause in [None, Some("busy"), Some("busy"), None, None] {
            messages.extend(log.message(MonitorStep::Connect, cause));
            messages.extend(log.message(MonitorStep::Limit, cause));
            messages.extend(log.message(MonitorStep::Wake, None));
        }
        assert_eq!(messages, ["cannot set the disk limits: busy", "can set the disk limits again"]);
    }
}
