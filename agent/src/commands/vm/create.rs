//! The options of `blixard vm create`.

use std::num::{NonZeroU16, NonZeroU32};

use blixard_host::runner::Runner;
use blixard_model::manifest::{DiskLimits, VmSpec};
use blixard_model::types::{
    Failover, HealthCheck, Hypervisor, Labels, NodeName, Priority, RestartPolicy, StorePath, VmName,
};
use clap::Args;

use super::check_options;
use crate::error::CliError;
use crate::options::WriteOptions;
use crate::values::{duration, label, one_of, size_mib};

/// The fields of a VM in a manifest; see docs/reference/formats.md.
#[derive(Args, Debug)]
#[command(override_usage = "blixard vm create <NAME> --runner <PATH>... --vcpus <N> --memory <SIZE> [OPTIONS]")]
pub struct CreateArgs {
    /// Name of the VM
    pub name: VmName,
    /// Store path of a microvm.nix runner; one for each replica
    #[arg(long = "runner", value_name = "PATH", required = true, num_args = 1..)]
    runners: Vec<StorePath>,
    /// Number of virtual CPUs, up to the host's CPU count
    #[arg(long, value_name = "N")]
    vcpus: u32,
    /// Guest memory, such as 512M or 1.5G; a bare number is MiB, and 1G is 1024M
    #[arg(long, value_name = "SIZE", value_parser = size_mib, allow_hyphen_values = true)]
    memory: u64,
    /// Additional memory for the hypervisor, such as 64M [default: depends on the hypervisor]
    #[arg(long, value_name = "SIZE", value_parser = size_mib, allow_hyphen_values = true)]
    memory_overhead: Option<u64>,
    /// Memory that can be hotplugged into the running guest, such as 512M
    #[arg(long, value_name = "SIZE", default_value_t = 0, value_parser = size_mib, allow_hyphen_values = true)]
    hotplug: u64,
    /// Disk space for the volumes, such as 10G; a bare number is MiB. With 0, the VM can start on another host without
    /// its data [default: 0, if this machine has the runner and that creates no image]
    #[arg(long, value_name = "SIZE", value_parser = size_mib, allow_hyphen_values = true)]
    disk: Option<u64>,
    /// Limit for reads and writes together, per second and instance, such as 50M; a bare number is MiB
    #[arg(long, value_name = "SIZE", value_parser = bandwidth_mib, allow_hyphen_values = true)]
    disk_bandwidth: Option<NonZeroU32>,
    /// Limit for disk operations per second and instance
    #[arg(long, value_name = "N")]
    disk_iops: Option<NonZeroU32>,
    /// Hypervisor that the runner starts
    #[arg(long, value_name = "NAME", default_value = "qemu")]
    #[arg(value_parser = one_of::<Hypervisor>(Hypervisor::ALL.map(Hypervisor::as_str)))]
    hypervisor: Hypervisor,
    /// Nix system type of the host, such as `x86_64-linux`
    #[arg(long, value_name = "NAME", default_value_t = blixard_host::inventory::system())]
    system: String,
    /// Allow hosts without /dev/kvm
    #[arg(long)]
    no_kvm: bool,
    /// Label that a host must have; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Pin the VM to this host
    #[arg(long, value_name = "HOST")]
    host: Option<NodeName>,
    /// Restart policy for when the VM exits
    #[arg(long, value_name = "POLICY", default_value = "always")]
    #[arg(value_parser = one_of::<RestartPolicy>(["always", "on-failure", "never"]))]
    restart: RestartPolicy,
    /// Wait for the runner to notify systemd that the guest has booted
    #[arg(long)]
    notifies: bool,
    /// Readiness check, such as `tcp://192.168.1.21:5432` or `http://192.168.1.21/health`
    #[arg(long, value_name = "CHECK")]
    ready: Option<HealthCheck>,
    /// Liveness check, such as `tcp://192.168.1.21:22`; if it keeps failing, the VM is killed and its restart policy
    /// applies
    #[arg(long, value_name = "CHECK")]
    live: Option<HealthCheck>,
    #[command(flatten)]
    checks: check_options::CheckOptions,
    /// Kill a guest that is not ready after this time [default: 15m for --notifies, unlimited for --ready]
    #[arg(long, value_name = "TIME", value_parser = timeout_seconds)]
    start_timeout: Option<NonZeroU16>,
    /// Kill a guest that has not shut down after this time [default: 150s]
    #[arg(long, value_name = "TIME", value_parser = timeout_seconds)]
    stop_timeout: Option<NonZeroU16>,
    /// Failover policy; manual requires `blixard node confirm-dead`, and a VM with --disk or --host waits for its host
    #[arg(long, value_name = "POLICY", default_value = "automatic")]
    #[arg(value_parser = one_of::<Failover>(["automatic", "manual"]))]
    failover: Failover,
    /// Priority from 0 to 1000; VMs with a higher priority are placed first, and can preempt others if the cluster
    /// enables preemption
    #[arg(long, value_name = "N", default_value_t)]
    priority: Priority,
    /// Minimum number of replicas that stay ready during updates, drains, moves and restarts [default: all but one]
    #[arg(long, value_name = "N")]
    min_available: Option<u16>,
    /// Create the VM without starting it
    #[arg(long)]
    pub stopped: bool,
    #[command(flatten)]
    pub options: WriteOptions,
}

pub fn timeout_seconds(text: &str) -> Result<NonZeroU16, String> {
    let seconds = u16::try_from(duration(text)?.as_secs()).ok().and_then(NonZeroU16::new);
    seconds.ok_or_else(|| format!("the time must be between 1 and {} seconds", u16::MAX))
}

fn bandwidth_mib(text: &str) -> Result<NonZeroU32, String> {
    let mib = u32::try_from(size_mib(text.trim_end_matches("/s"))?).ok().and_then(NonZeroU32::new);
    mib.ok_or_else(|| format!("the limit must be between 1 and {} MiB per second", u32::MAX))
}

impl CreateArgs {
    pub fn spec(&self) -> Result<VmSpec, CliError> {
        let mut requires = Labels::new();
        for (key, value) in &self.labels {
            if requires.insert(key.clone(), value.clone()).is_some() {
                return Err(CliError::DuplicateLabel { key: key.clone() });
            }
        }
        Ok(VmSpec {
            memory_overhead_mib: self.memory_overhead,
            disk_mib: self.checked_disk_mib()?,
            disk_limits: DiskLimits { bandwidth_mib: self.disk_bandwidth, iops: self.disk_iops },
            kvm: !self.no_kvm,
            requires,
            restart: self.restart,
            notifies: self.notifies,
            failover: self.failover,
            priority: self.priority,
            min_available: self.min_available,
            hotplug_mib: self.hotplug,
            ready: self.ready.clone(),
            live: self.live.clone(),
            checks: self.checks.timings(),
            host: self.host.clone(),
            start_timeout_seconds: self.start_timeout,
            stop_timeout_seconds: self.stop_timeout,
            ..VmSpec::new(self.runners.clone(), &self.system, self.hypervisor, self.vcpus, self.memory)
        })
    }

    /// Returns the VM's disk space, unless its runners could lose data with it.
    fn checked_disk_mib(&self) -> Result<u64, CliError> {
        for path in &self.runners {
            let runner = Runner::of(path);
            if self.disk.is_none() && !runner.is_runnable() {
                let reason = format!("this machine lacks {path}, so its images are unknown");
                return Err(CliError::DiskNotStated { reason });
            }
            if self.disk.is_none()
                && let Some(reason) = runner.unreserved_images()
            {
                return Err(CliError::DiskNotStated { reason });
            }
            if self.disk.is_some_and(|mib| mib > 0)
                && let Some(reason) = runner.unflushed_drive()
            {
                return Err(CliError::UnflushedDrive { reason });
            }
        }
        Ok(self.disk.unwrap_or(0))
    }
}
