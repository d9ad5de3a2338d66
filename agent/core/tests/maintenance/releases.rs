//! The VMs that the operator declares, and how their guests behave.

use std::sync::LazyLock;

use blixard_model::manifest::{UpdatePolicy, VmSpec};
use blixard_model::types::{Failover, HealthCheck, Hypervisor, Priority, RestartPolicy, StorePath, VmName};
use blixard_testkit::random::Random;

use super::rules::Rule;

/// The CPUs of each host. Every instance takes one, unless its release fits nowhere.
pub const CPUS: u32 = 3;
pub const MAX_REPLICAS: usize = 3;
pub const RELEASES: usize = 16;
pub const NEEDS: [&str; 2] = ["bridge:br-dmz", "file:/run/secrets/key"];
pub const PROBATION_SECONDS: u16 = 60;
pub const POLICIES: [UpdatePolicy; 4] =
    [UpdatePolicy::Rolling, UpdatePolicy::Live, UpdatePolicy::OnRestart, UpdatePolicy::Manual];
/// What a host needs for a VM on shared storage.
pub const SHARED_STORAGE: [&str; 2] = ["mount:/mnt/vms", "fence:reset"];
/// The first of the releases that a history builds. Each build has [`RELEASES`] numbers to choose from.
const FIRST_BUILT: usize = 2 * RELEASES;
const MAX_BUILDS: usize = 24;

pub static NAMES: LazyLock<[VmName; 2]> = LazyLock::new(|| ["api", "web"].map(|name| name.parse().unwrap()));

/// The runners of each release, of the two that end a history, and of the built ones. One runner is spare, for shifted releases.
static RUNNERS: LazyLock<Vec<Vec<StorePath>>> = LazyLock::new(|| {
    let runner = |release, replica| format!("/nix/store/{}-r{release}-{replica}{}", "a".repeat(32), release % 8);
    let runners = |release| (0..=MAX_REPLICAS).map(|replica| runner(release, replica).parse().unwrap()).collect();
    (0..FIRST_BUILT + MAX_BUILDS * RELEASES).map(runners).collect()
});

/// Returns all runners of a release.
pub fn runners_of(release: usize) -> &'static [StorePath] {
    &RUNNERS[release]
}

/// Returns the directory in which a guest keeps its database.
pub fn data_directory(runner: &StorePath) -> &'static str {
    if Release::of(runner).uses_other_directory() { "/var/lib/postgresql/18" } else { "/var/lib/postgresql/17" }
}

/// Where a VM keeps its data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Storage {
    None,
    Volumes,
    Shared,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Behaviour {
    Good,
    BootsSlowly,
    CrashesAtBoot,
    NeverReady,
    CrashesLater,
    TurnsUnready,
}

impl Behaviour {
    pub fn of(runner: &StorePath) -> Self {
        match runner.as_str().as_bytes().last() {
            Some(b'3') => Self::BootsSlowly,
            Some(b'4') => Self::CrashesAtBoot,
            Some(b'5') => Self::NeverReady,
            Some(b'6') => Self::CrashesLater,
            Some(b'7') => Self::TurnsUnready,
            _ => Self::Good,
        }
    }
}

/// The readiness check of a release, if its VM has one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Check {
    Usual = 1,
    Other,
    /// No guest passes it.
    Wrong,
}

impl Check {
    pub fn declared(self) -> HealthCheck {
        format!("tcp://:{}", self as u16).parse().unwrap()
    }
}

/// One VM in the operator's manifest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Declaration {
    pub release: Release,
    pub replicas: usize,
    pub min_available: Option<u16>,
    pub priority: u16,
    pub restart: RestartPolicy,
    pub policy: UpdatePolicy,
    pub failover: Failover,
    pub storage: Storage,
    pub has_check: bool,
    pub min_healthy_seconds: u16,
    pub rule: Option<Rule>,
    /// One of [`NEEDS`].
    pub need: Option<&'static str>,
}

/// The part of a declaration whose change may bring back a failed release.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Release {
    pub runners: usize,
    /// Whether each replica has the runner of the next one.
    pub is_shifted: bool,
    pub fits: bool,
    pub check: Check,
}

impl Release {
    pub fn new(runners: usize) -> Self {
        Self { runners, is_shifted: false, fits: true, check: Check::Usual }
    }

    /// Returns the result of a history's `build`, which behaves like the release `like`. From 8 on, it has another
    /// data directory.
    pub fn built(build: usize, like: usize) -> Self {
        Self::new(FIRST_BUILT + build * RELEASES + like)
    }

    /// Returns the release that has this runner, without any shift.
    pub fn of(runner: &StorePath) -> Self {
        let number = runner.as_str().split('-').nth(1).and_then(|name| name[1..].parse().ok());
        Self::new(number.expect("the name of a runner begins with its release"))
    }

    pub fn uses_other_directory(self) -> bool {
        self.runners >= FIRST_BUILT && self.runners % RELEASES >= 8
    }

    /// Returns what two of three built releases need on shared storage, so that their updates may have to move.
    fn need(self) -> Option<&'static str> {
        NEEDS.get(self.runners.checked_sub(FIRST_BUILT)? / RELEASES % 3).copied()
    }

    /// Returns the runners of all replicas that a VM can have.
    pub fn all_runners(self) -> &'static [StorePath] {
        &RUNNERS[self.runners][usize::from(self.is_shifted)..][..MAX_REPLICAS]
    }
}

impl Declaration {
    pub fn random(random: &mut Random, runners: usize) -> Self {
        let replicas = 1 + random.index(MAX_REPLICAS);
        let min_available = random.percent(40).then(|| random.index(replicas).try_into().unwrap());
        Self {
            release: Release::new(runners),
            replicas,
            min_available,
            priority: 500,
            restart: if random.percent(10) { RestartPolicy::Never } else { RestartPolicy::Always },
            policy: match random.one_of(&[UpdatePolicy::Manual, UpdatePolicy::OnRestart]) {
                Some(policy) if random.percent(20) => policy,
                _ => UpdatePolicy::Rolling,
            },
            failover: if random.percent(25) { Failover::Manual } else { Failover::Automatic },
            storage: if random.percent(20) { Storage::Volumes } else { Storage::None },
            has_check: random.percent(70),
            min_healthy_seconds: if random.percent(60) { 20 } else { 0 },
            rule: None,
            need: None,
        }
    }

    pub fn runners(&self) -> &'static [StorePath] {
        &self.release.all_runners()[..self.replicas]
    }

    pub fn spec(&self) -> VmSpec {
        let vcpus = if self.release.fits { 1 } else { CPUS + 1 };
        let shared = SHARED_STORAGE.into_iter().chain(self.release.need()).filter(|_| self.storage == Storage::Shared);
        VmSpec {
            kvm: false,
            disk_mib: (self.storage == Storage::Volumes).into(),
            restart: self.restart,
            failover: self.failover,
            priority: self.priority.to_string().parse::<Priority>().unwrap(),
            min_available: self.min_available,
            ready: self.has_check.then(|| self.release.check.declared()),
            min_healthy_seconds: Some(self.min_healthy_seconds),
            probation_seconds: Some(PROBATION_SECONDS),
            update_policy: Some(self.policy),
            needs: self.need.into_iter().chain(shared).map(|need| need.parse().unwrap()).collect(),
            placement: self.rule.map(Rule::declared),
            ..VmSpec::new(self.runners().to_vec(), "x86_64-linux", Hypervisor::Qemu, vcpus, 64)
        }
    }
}
