//! The codes of the problems in a status, and their conversion to the plain lines of its field `problems`.

use crate::api::{Problem, ProblemSubject, StatusReply};

mod groups;

pub use groups::{ProblemGroup, needs_own_hint};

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

macro_rules! problem_codes {
    ($($variant:ident = $code:literal, $severity:ident;)*) => {
        /// The kind of a problem. A released code is never renamed or reused. `docs/reference/troubleshooting.md` explains each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ProblemCode {
            $($variant,)*
        }

        impl ProblemCode {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $code,)*
                }
            }

            #[must_use]
            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$variant => Severity::$severity,)*
                }
            }
        }
    };
}

problem_codes! {
    NoLeader = "no-leader", Error;
    QuorumLost = "quorum-lost", Error;
    StatusUnconfirmed = "status-unconfirmed", Error;
    RedundancyLost = "redundancy-lost", Error;
    NoRedundancy = "no-redundancy", Notice;
    FailoverWithoutHost = "failover-without-host", Notice;
    FailoverNeedsRestart = "failover-needs-restart", Notice;
    FailoverFrozen = "failover-frozen", Error;
    ClusterShutdown = "cluster-shutdown", Error;
    RejoinPending = "rejoin-pending", Error;
    ServerLagging = "server-lagging", Error;
    ReconcilerStalled = "reconciler-stalled", Error;
    ServerDiverged = "server-diverged", Error;
    ServerNotJoined = "server-not-joined", Error;
    ServerNotMember = "server-not-member", Notice;
    HostUnreachable = "host-unreachable", Error;
    HostDead = "host-dead", Error;
    HostRemovalPending = "host-removal-pending", Error;
    HostRebootPending = "host-reboot-pending", Error;
    HostUnregistered = "host-unregistered", Error;
    FenceUnavailable = "fence-unavailable", Error;
    WatchdogMissing = "watchdog-missing", Notice;
    ClockSkew = "clock-skew", Notice;
    DiskSlow = "disk-slow", Notice;
    LinkSlow = "link-slow", Notice;
    PortFault = "port-fault", Error;
    RollingRebootHalted = "rolling-reboot-halted", Error;
    ManifestOutdated = "manifest-outdated", Error;
    ManifestOverridden = "manifest-overridden", Notice;
    ManifestPending = "manifest-pending", Error;
    ManifestRefused = "manifest-refused", Error;
    UpgradeRequired = "upgrade-required", Error;
    CertificateRenewalFailed = "certificate-renewal-failed", Error;
    CertificateExpiring = "certificate-expiring", Notice;
    CaRotationPending = "ca-rotation-pending", Error;
    SecretMismatch = "secret-mismatch", Error;
    SecretRotationBlocked = "secret-rotation-blocked", Error;
    SecretRotationReady = "secret-rotation-ready", Error;
    SecretRotationIncomplete = "secret-rotation-incomplete", Error;
    UpdateHalted = "update-halted", Error;
    UpdateRolledBack = "update-rolled-back", Error;
    UpdateHeld = "update-held", Error;
    UpdateBlocked = "update-blocked", Error;
    UpdateWaiting = "update-waiting", Notice;
    DrainBlocked = "drain-blocked", Error;
    InstancePending = "instance-pending", Error;
    InstanceFailed = "instance-failed", Error;
    CheckIgnored = "check-ignored", Notice;
    InstanceUnready = "instance-unready", Error;
    InstanceUnknown = "instance-unknown", Error;
    InstanceDown = "instance-down", Error;
    InstanceDisconnected = "instance-disconnected", Error;
    InstanceCrashLoop = "instance-crash-loop", Error;
    InstancesSuspended = "instances-suspended", Error;
    InstanceFencedRepeatedly = "instance-fenced-repeatedly", Error;
    PlacementRuleViolated = "placement-rule-violated", Error;
    LivenessSuppressed = "liveness-suppressed", Error;
    LivenessPaused = "liveness-paused", Notice;
    ThawFailed = "thaw-failed", Error;
    DiskIncompatible = "disk-incompatible", Error;
    BootLoaderMissing = "boot-loader-missing", Notice;
    UserDataIgnored = "user-data-ignored", Notice;
    UsbDeviceMissing = "usb-device-missing", Error;
    DiskSpaceLow = "disk-space-low", Notice;
    DiskFull = "disk-full", Error;
    DiskFailed = "disk-failed", Error;
    DiskHanging = "disk-hanging", Error;
    SharedStorageUnavailable = "shared-storage-unavailable", Error;
    SharedStorageMismatch = "shared-storage-mismatch", Error;
    ShareUnavailable = "share-unavailable", Error;
    AddressConflict = "address-conflict", Error;
    HostAddressClaimed = "host-address-claimed", Error;
    SpoofingDetected = "spoofing-detected", Notice;
    FirewallFlowsFull = "firewall-flows-full", Notice;
    AntiSpoofingFailed = "anti-spoofing-failed", Error;
    NetworkUnavailable = "network-unavailable", Error;
    NoIpv4Route = "no-ipv4-route", Notice;
    UplinkDown = "uplink-down", Error;
    TunnelBroken = "tunnel-broken", Error;
    TunnelFragments = "tunnel-fragments", Notice;
    ServiceUnavailable = "service-unavailable", Error;
    ServiceDegraded = "service-degraded", Error;
    FloatingAddressDown = "floating-address-down", Error;
    FirewallNotEnforced = "firewall-not-enforced", Error;
    BackupOverdue = "backup-overdue", Error;
    BackupFailed = "backup-failed", Notice;
    BackupDamaged = "backup-damaged", Error;
    BackupMissing = "backup-missing", Error;
    BackupRetentionFailed = "backup-retention-failed", Notice;
    BackupTestFailed = "backup-test-failed", Error;
    BackupUntested = "backup-untested", Notice;
    VolumeMissing = "volume-missing", Error;
    VolumesInMemory = "volumes-in-memory", Notice;
    VolumeUnused = "volume-unused", Error;
    VolumeTooSmall = "volume-too-small", Error;
    VolumeUnreserved = "volume-unreserved", Error;
    VolumesKept = "volumes-kept", Notice;
    VolumeSizeMismatch = "volume-size-mismatch", Notice;
    VolumeDamaged = "volume-damaged", Error;
    VolumeConflict = "volume-conflict", Error;
    CopyUnclean = "copy-unclean", Notice;
    StandbyMissing = "standby-missing", Error;
    StandbyOutOfSync = "standby-out-of-sync", Notice;
    StandbyUnavailable = "standby-unavailable", Notice;
    StandbyUnreserved = "standby-unreserved", Error;
    PrimaryLost = "primary-lost", Error;
    FailoverUnconfirmed = "failover-unconfirmed", Error;
    WritesWaiting = "writes-waiting", Error;
    MoveStuck = "move-stuck", Error;
    MigrationStuck = "migration-stuck", Error;
    HypervisorOutdated = "hypervisor-outdated", Notice;
    RunnerMissing = "runner-missing", Notice;
    BridgeMissing = "bridge-missing", Notice;
    SavedFilesKept = "saved-files-kept", Notice;
    SavedFilesFull = "saved-files-full", Error;
    SavedFilesTooLarge = "saved-files-too-large", Error;
    TaskStuck = "task-stuck", Error;
    TaskClockSkew = "task-clock-skew", Notice;
    DiskLimitFailed = "disk-limit-failed", Error;
    NotificationFailed = "notification-failed", Notice;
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
