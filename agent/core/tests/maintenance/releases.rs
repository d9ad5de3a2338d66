//! The VMs that the operator declares, and how their guests behave.

use std::sync::LazyLock;

use blixard_model::manifest::{UpdatePolicy, VmSpec};
use blixard_model::types::{Failover, Hypervisor, Priority, RestartPolicy, StorePath, VmName};
use blixard_testkit::random::Random;

use super::rules::Rule;

/// The CPUs of each host. Every instance takes one, unless its release fits nowhere.
pub const CPUS: u32 = 3;
pub const MAX_REPLICAS: usize = 3;
pub const RELEASES: usize = 16;
pub const NEEDS: [&str; 2] = ["bridge:br-dmz", "file:/run/secrets/key"];
pub const PROBATION_SECONDS: u16 = 60;

pub static NAMES: LazyLock<[VmName; 2]> = LazyLock::new(|| ["api", "web"].map(|name| name.parse().unwrap()));

/// The runners of each release, and of the two that end a history. One runner is spare, for shifted releases.
static RUNNERS: LazyLock<Vec<Vec<StorePath>>> = LazyLock::new(|| {
    let runner = |release, replica| format!("/nix/store/{}-r{release}-{replica}{}", "a".repeat(32), release % 8);
    let runners = |release| (0..=MAX_REPLICAS).map(|replica| runner(release, replica).parse().unwrap()).collect();
    (0..RELEASES + 2).map(runners).collect()
});

/// Returns all runners of a release.
pub fn runners_of(release: usize) -> &'static [StorePath] {
    &RUNNERS[release]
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
    pub has_volumes: bool,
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
}

impl Release {
    pub fn new(runners: usize) -> Self {
        Self { runners, is_shifted: false, fits: true }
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
            has_volumes: random.percent(20),
            has_check: random.percent(70),
            min_healthy_seconds: if random.percent(60) { 20 } else { 0 },
            rule: None,
            need: None,
        }
    }

    pub fn runners(&self) -> &'static [StorePath] {
        &RUNNERS[self.release.runners][usize::from(self.release.is_shifted)..][..self.replicas]
    }

    pub fn spec(&self) -> VmSpec {
        let vcpus = if self.release.fits { 1 } else { CPUS + 1 };
        VmSpec {
            kvm: false,
            disk_mib: self.has_volumes.into(),
            restart: self.restart,
            failover: self.failover,
            priority: self.priority.to_string().parse::<Priority>().unwrap(),
            min_available: self.min_available,
            ready: self.has_check.then(|| "tcp://:1".parse().unwrap()),
            min_healthy_seconds: Some(self.min_healthy_seconds),
            probation_seconds: Some(PROBATION_SECONDS),
            update_policy: Some(self.policy),
            needs: self.need.iter().map(|need| need.parse().unwrap()).collect(),
            placement: self.rule.map(Rule::declared),
            ..VmSpec::new(self.runners().to_vec(), "x86_64-linux", Hypervisor::Qemu, vcpus, 64)
        }
    }
}
