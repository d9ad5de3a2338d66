//! The columns of the table of problems.

/// The properties of a problem code.
#[derive(Debug)]
pub struct ProblemRow {
    pub code: &'static str,
    pub severity: Severity,
    pub group: Group,
    pub alert: AlertClass,
    pub hint: EffectHint,
    pub family: Option<Family>,
    pub rule: Option<MonitoringRule>,
    /// The entry in `docs/reference/problems.md`, in Markdown.
    pub meaning: &'static str,
}

impl ProblemRow {
    /// Supplies the optional columns that a row omits.
    pub(super) const DEFAULT: Self = Self {
        code: "",
        severity: Severity::Error,
        group: Group::Alone,
        alert: AlertClass::Fault,
        hint: EffectHint::Own,
        family: None,
        rule: None,
        meaning: "",
    };
}

/// Whether a problem makes the cluster unhealthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something is broken or requires an operator.
    Error,
    /// The cluster works as configured, with a limitation that an operator should know.
    Notice,
}

impl Severity {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Notice => "notice",
        }
    }
}

/// The loss under which a status lists a problem as an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// It is never an effect.
    Alone,
    /// That of the quorum.
    Quorum,
    /// That of any host.
    AnyHost,
    /// That of a host on which the problem's subject depends.
    OwnHost,
    OwnHostOrQuorum,
}

/// Whether a problem keeps its hint as an effect of a lost host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EffectHint {
    Own,
    /// The hint for the host has the remedy.
    Covered,
}

/// What causes a problem, which decides how soon a notification reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlertClass {
    /// No normal operation causes it.
    Fault,
    /// Normal operations cause it for a while.
    Transient,
    /// The loss of a host causes it, and so does maintenance.
    Consequence,
    /// Likewise, and normal operations cause it for a while.
    SlowConsequence,
    /// It describes a choice of the operator, or each host reports it for itself.
    Ignored,
}

/// Problems of which one can take the place of another without any recovery, so that no notification resolves it.
///
/// Unless noted otherwise, they have the same subject and any code of the family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Membership,
    Disk,
    Fence,
    /// An instance that does not serve. A bad release can cause each of these.
    Health,
    Manifest,
    Update,
    Replication,
    /// The same code with any subject. A failing target is a problem of the current leader, a host names only some of
    /// its missing runners, and a tunnel has two ends.
    AnySubject,
}

/// The rule in `modules/monitoring/alerts.yml` that selects a problem by its code, without the prefix `Blixard`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MonitoringRule {
    BackupProblem,
    HostWarning,
    StandbyUnusable,
}
