//! The problems in a status, and their conversion to the plain lines of its field `problems`.

use crate::api::{Problem, ProblemSubject, StatusReply};

mod columns;
mod groups;
mod table;

pub use columns::{AlertClass, EffectHint, Family, Group, MonitoringRule, ProblemRow, Severity};
pub use groups::{ProblemGroup, needs_own_hint};
pub use table::ProblemCode;

impl ProblemCode {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.row().code
    }

    #[must_use]
    pub fn severity(self) -> Severity {
        self.row().severity
    }
}

/// What a problem is about. A problem of several hosts is about the cluster.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    Cluster,
    Host(&'a str),
    Vm(&'a str),
    Instance(&'a str),
    /// A task's name, or its ID if it has none.
    Task(&'a str),
}

impl From<Subject<'_>> for ProblemSubject {
    fn from(subject: Subject<'_>) -> Self {
        let (kind, name) = match subject {
            Subject::Cluster => ("cluster", ""),
            Subject::Host(name) => ("host", name),
            Subject::Vm(name) => ("vm", name),
            Subject::Instance(name) => ("instance", name),
            Subject::Task(name) => ("task", name),
        };
        Self { kind: kind.to_owned(), name: name.to_owned() }
    }
}

impl Problem {
    /// Creates a problem with the severity of `code`. `message` says what is wrong, and `hint` what to do.
    pub fn new(code: ProblemCode, subject: Subject<'_>, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            code: code.as_str().to_owned(),
            severity: code.severity().as_str().to_owned(),
            subject: Some(subject.into()),
            message: message.into(),
            hint: hint.into(),
            ..Self::default()
        }
    }

    #[must_use]
    pub fn is(&self, code: ProblemCode) -> bool {
        self.code == code.as_str()
    }

    /// Returns whether the problem makes the cluster unhealthy. A severity from a newer agent counts as an error.
    #[must_use]
    pub fn is_error(&self) -> bool {
        self.severity != Severity::Notice.as_str()
    }

    /// Returns whether this is why the move of `instance` does not continue.
    #[must_use]
    pub fn is_stuck_move_of(&self, instance: &str) -> bool {
        self.code == ProblemCode::MoveStuck.as_str()
            && self.subject.as_ref().is_some_and(|about| about.name == instance)
    }

    /// Returns the problem of an instance whose backups with these `names` are damaged.
    #[must_use]
    pub fn damaged_backups(instance: &str, location: &str, names: &str, hint: String) -> Self {
        let message = format!("{instance} has damaged backups in {location}: {names}");
        let problem = Self::new(ProblemCode::BackupDamaged, Subject::Instance(instance), message, hint);
        Self { resource: location.to_owned(), ..problem }
    }

    /// Returns whether this is one of [`Self::damaged_backups`] at `location`.
    #[must_use]
    pub fn is_damage_in(&self, location: &str) -> bool {
        self.code == ProblemCode::BackupDamaged.as_str() && self.resource == location
    }

    /// Returns the message and the hint on one line.
    #[must_use]
    pub fn line(&self) -> String {
        if self.hint.is_empty() { self.message.clone() } else { format!("{}; hint: {}", self.message, self.hint) }
    }
}

impl StatusReply {
    /// Adds problems to both lists, keeping errors before notices.
    ///
    /// A notice gets no line, because every line counts as an error.
    pub fn add_problems(&mut self, problems: impl IntoIterator<Item = Problem>) {
        for problem in problems {
            if problem.is_error() {
                self.problems.push(problem.line());
                let errors = self.problem_details.partition_point(Problem::is_error);
                self.problem_details.insert(errors, problem);
            } else {
                self.problem_details.push(problem);
            }
        }
    }

    /// Returns whether no problem is an error.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.problems.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_get_a_line_and_make_the_cluster_unhealthy() {
        let notice = Problem::new(ProblemCode::NoRedundancy, Subject::Cluster, "one server", "add two");
        let error = Problem::new(ProblemCode::HostDead, Subject::Host("beta"), "beta is dead", "remove it");
        let mut status = StatusReply::default();
        status.add_problems([notice.clone()]);
        assert!(status.is_healthy() && status.problems.is_empty());
        status.add_problems([error.clone()]);
        assert!(!status.is_healthy());
        assert_eq!(status.problems, ["beta is dead; hint: remove it"]);
        assert_eq!(status.problem_details, [error, notice]);
    }

    #[test]
    fn damage_is_found_only_at_its_location() {
        let problem = Problem::damaged_backups("db-0", "/backups", "first", String::new());
        assert!(problem.is_damage_in("/backups"));
        assert!(!problem.is_damage_in("/other"));
    }
}
