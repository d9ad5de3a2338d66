//! The sentences that `apply` stores for differences and violations at feature levels 1 to 6.

use blixard_model::manifest::{AdoptionPolicy, Difference, UpdatePolicy, Violation, VmDifference};

use super::LegacyText;

impl LegacyText for Difference {
    fn legacy_text(&self) -> String {
        let setting = match self {
            Self::KeyAdded(node) => return format!("add the key of {node}"),
            Self::KeyRemoved(node) => return format!("remove the key of {node}"),
            Self::KeyChanged(node) => return format!("change the key of {node}"),
            Self::VmAdded(vm) => return format!("add {vm}"),
            Self::VmRemoved(vm) => return format!("remove {vm}"),
            Self::VmChanged(vm, parts) => {
                let parts: Vec<_> = parts.iter().map(VmDifference::legacy_text).collect();
                return format!("change {vm}: {}", parts.join(", "));
            }
            Self::Servers([before, after]) => &format!("servers {before} → {after}"),
            Self::ReplaceServersAfterSeconds([before, after]) => {
                &format!("a silent server is replaced after {before} → {after} s")
            }
            Self::Lease([before, after]) => &format!("lease {before} → {after}"),
            Self::Adopt([_, AdoptionPolicy::FirstHost]) => "the first host that carries a new manifest brings it",
            Self::Adopt([_, AdoptionPolicy::MostHosts]) => "most hosts have to carry a new manifest",
            Self::UpdatePolicy([_, UpdatePolicy::Rolling]) => "changed VMs are updated one replica after the other",
            Self::UpdatePolicy([_, UpdatePolicy::OnRestart]) => "changed VMs are updated when they are started anew",
            Self::UpdatePolicy([_, UpdatePolicy::Manual]) => "changed VMs are updated once a person says so",
            Self::UpdatePolicy([_, UpdatePolicy::Live]) => "changed VMs take their new systems while they run",
            Self::UpdatesPerHost([before, after]) => &format!("updates at a time on a host {before} → {after}"),
            Self::KeepTasksSeconds([before, after]) => {
                &format!("tasks that are over are kept for {before} → {after} s")
            }
            // Later variants cannot occur below level 7.
            _ => "settings",
        };
        format!("change the cluster: {setting}")
    }
}

impl LegacyText for VmDifference {
    fn legacy_text(&self) -> String {
        match self {
            // `apply` compares whole VMs, so it never stores `Runner`.
            Self::Runner | Self::Runners => "other runners".to_owned(),
            Self::Replicas([before, after]) => format!("replicas {before} → {after}"),
            Self::Vcpus([before, after]) => format!("vCPUs {before} → {after}"),
            Self::MemoryMib([before, after]) => format!("memory {before} → {after} MiB"),
            Self::DiskMib([before, after]) => format!("disk {before} → {after} MiB"),
            Self::Supervision => "another policy".to_owned(),
            Self::Constraints => "other requirements".to_owned(),
            Self::Failover([before, after]) => format!("failover {before} → {after}"),
            Self::Priority([before, after]) => format!("priority {before} → {after}"),
            Self::UpdateSettings => "another way to update".to_owned(),
            Self::MinAvailable([before, after]) => format!("minimum available {before} → {after}"),
            // Later variants cannot occur below level 7.
            _ => self.to_string(),
        }
    }
}

impl LegacyText for Violation {
    fn legacy_text(&self) -> String {
        match self {
            Self::ServerCount(servers) => format!(
                "{servers} servers: it is 1, 3 or 5: an even number survives the loss of no more servers than the odd \
                 one below it"
            ),
            Self::NoUpdatesPerHost => "0: nothing would ever be updated; set updatePolicy to manual".to_owned(),
            Self::EarlyReplacement(seconds) => format!("{seconds} s: a restart may take that long; at least 10"),
            Self::SharedKey(other) => {
                format!("it is also {other}'s: with one key, either of the two could take the other's name")
            }
            Self::AddressRanges => "it needs one range of IPv4 addresses, one of IPv6, or one of each".to_owned(),
            Self::UnknownNetwork(name) => format!("there is no range of addresses for the network {name:?}"),
            Self::TooManyInterfaces => "more than 16 interfaces".to_owned(),
            Self::TotalOverflow => "the resources of all VMs together overflow".to_owned(),
            Self::SharedRunner(runner, first) => {
                format!(
                    "{runner} is also {first}: a runner has one name, tap and socket, so each replica needs its own"
                )
            }
            Self::NoRunner => "there is no runner: name one store path per replica".to_owned(),
            Self::TooManyRunners(count) => format!("{count} runners; at most 10000"),
            Self::System(system) => format!("{system:?} is not a Linux system such as x86_64-linux"),
            Self::NoVcpu => "0 vCPUs: a VM needs at least 1".to_owned(),
            Self::NoMemory => "0 MiB: a VM needs memory".to_owned(),
            Self::MemoryOverflow => "the guest's memory and the hypervisor's overhead overflow together".to_owned(),
            Self::MinAvailable(minimum, replicas) => format!(
                "{minimum} of {replicas} replicas: at most {}, or no host of theirs could be drained",
                replicas.saturating_sub(1)
            ),
            Self::LabelKey(key) => format!("{key:?} is not a label's key: 1 to 253 bytes"),
            Self::UsesTooLarge => "more than 64 entries, or one of more than 1,024 bytes".to_owned(),
            Self::TooManyNeeds => "more than 64 entries".to_owned(),
            // Later variants cannot occur below level 7.
            _ => "out-of-range".to_owned(),
        }
    }
}
