//! `blixard vm`, including the creation of VMs that no manifest declares.

mod budget;
mod check_options;
pub(super) mod move_instance;
mod power_off;
mod restart;
mod start_stop;

use std::num::NonZeroU16;
use std::process::ExitCode;
use std::time::Duration;

use blixard_core::manifest::VmSpec;
use blixard_core::types::{
    Failover, HealthCheck, Hypervisor, Labels, NodeName, Priority, RestartPolicy, StorePath, VmName,
};
use blixard_proto::api as proto;
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::state::InstanceState;
use clap::{Args, Subcommand};
use move_instance::{MoveArgs, move_one};

use super::volume::adopt::{AdoptArgs, adopt};
use super::{logs, ssh, volume};
use crate::client::follow::run_until_stdout_closed;
use crate::client::lookup::{find, get_status, named};
use crate::client::{Client, connect};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{ReadOptions, WriteOptions};
use crate::output::stdout::print;
use crate::output::text::current_style;
use crate::output::usage::InstanceUsage;
use crate::output::{json, text};
use crate::values::{duration, label, one_of, size_mib};

/// Timeout for measuring an instance's resource usage.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Subcommand, Debug)]
pub enum VmCommand {
    /// List the instances of all VMs
    #[command(visible_alias = "list")]
    #[command(after_long_help = "\
Examples:
  blixard vm ls
  blixard vm ls --json | jq -r '.vms[].instance'")]
    Ls {
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Show the details of a VM, including its memory and CPU usage
    #[command(visible_alias = "info")]
    #[command(after_long_help = "\
Examples:
  blixard vm show web
  blixard vm show web-0 --json")]
    Show {
        /// Name of a VM or an instance, such as web or web-0
        name: String,
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Print the console logs of a VM
    ///
    /// This is the same as `blixard logs`.
    #[command(after_long_help = "\
Examples:
  blixard vm logs web
  blixard vm logs web-0 --follow")]
    Logs(logs::LogsArgs),
    /// Execute a command or open a shell in a VM, over SSH
    ///
    /// This is the same as `blixard ssh`.
    #[command(after_long_help = "\
Examples:
  blixard vm exec web-0
  blixard vm exec web-0 -- uptime")]
    Exec(ssh::SshArgs),
    /// List the volumes of VMs and their hosts
    ///
    /// Volumes are kept when their VM is no longer declared. Volumes that were abandoned or replaced are set aside on
    /// their host, until `blixard volume delete-copy` deletes them.
    #[command(after_long_help = "\
Examples:
  blixard vm volumes")]
    Volumes {
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Adopt a VM and its volumes from the microvm.nix host module
    ///
    /// Run this command on the VM's host. Without --yes, it only prints the plan. With --yes, it stops the VM and
    /// copies its volumes; the VM is down until you declare it in the cluster. The VM's original directory is never
    /// modified. Afterwards, microvm.nix cannot start the VM until you undo the adoption.
    #[command(after_long_help = "\
Examples:
  blixard vm adopt web          # print the plan and the VM's new configuration
  blixard vm adopt web --yes
  blixard vm adopt web --undo")]
    Adopt(AdoptArgs),
    /// Create a VM without a manifest
    ///
    /// Manifests never change or remove this VM, and a manifest that uses its name is rejected. Manage it with
    /// `blixard vm start`, `stop` and `rm`. It runs only on hosts that have the runner in their Nix store or can fetch
    /// it from a substituter.
    #[command(after_long_help = "\
Examples:
  nix build .#nixosConfigurations.scratch.config.microvm.declaredRunner
  blixard vm create scratch --runner $(readlink result) --vcpus 1 --memory 512M
  blixard vm rm scratch")]
    Create(Box<CreateArgs>),
    /// Start a stopped VM
    #[command(after_long_help = "\
Examples:
  blixard vm start web
  blixard vm start web --wait --timeout 5m")]
    Start(start_stop::StartArgs),
    /// Stop a VM
    ///
    /// All instances shut down at the same time. A guest is killed if it exceeds its stop timeout. The VM stays stopped
    /// until `blixard vm start`, even if a manifest changes its configuration.
    #[command(after_long_help = "\
Examples:
  blixard vm stop web
  blixard vm stop web --wait --timeout 5m
  blixard vm stop web --force    # also if an earlier stop is hanging")]
    Stop(start_stop::StopArgs),
    /// Restart a VM or an instance on the same host
    ///
    /// The instances of a VM are restarted one at a time. The command waits until each instance is running.
    #[command(visible_alias = "reboot")]
    #[command(after_long_help = "\
Examples:
  blixard vm restart web-0
  blixard vm restart web")]
    Restart(restart::RestartArgs),
    /// Pause a running VM
    ///
    /// A paused VM keeps its memory and uses no CPU time. It stays paused until `blixard vm resume` or until it is
    /// restarted, for example by a failover. A live migration keeps it paused. On resume, the host sets the guest's
    /// clock if the VM imports the guest module.
    #[command(after_long_help = "\
Examples:
  blixard vm pause web-0
  blixard vm resume web-0")]
    Pause {
        /// Name of a VM or an instance, such as web or web-0
        name: String,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Resume a paused VM
    #[command(after_long_help = "\
Examples:
  blixard vm resume web-0")]
    Resume {
        /// Name of a VM or an instance, such as web or web-0
        name: String,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Update a VM to its latest configuration
    ///
    /// By default, VMs are updated automatically, one instance at a time. Use this command if the VM's updatePolicy
    /// disables that, or to retry a failed update.
    #[command(after_long_help = "\
Examples:
  blixard vm update web")]
    Update {
        /// Name of the VM
        name: VmName,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Roll back a VM to its previous configuration
    ///
    /// The instances are rolled back one at a time, in the same way as they are updated. Volumes keep their current
    /// data, unless --volumes is given. The rollback stays in effect until the VM's runners, resources or checks
    /// change, or you run `blixard vm update`.
    #[command(after_long_help = "\
Examples:
  blixard vm rollback web")]
    Rollback {
        /// Name of the VM
        name: VmName,
        /// Also return the volumes to their snapshot from before the update (see snapshotBeforeUpdate); the VM loses
        /// all later writes
        #[arg(long)]
        volumes: bool,
        /// Do not ask for confirmation on a terminal
        #[arg(long, short, requires = "volumes")]
        yes: bool,
        /// Print the plan and change nothing
        #[arg(long, requires = "volumes")]
        dry_run: bool,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Move an instance to another host, live if possible
    ///
    /// A guest that can migrate live keeps running; `blixard explain` says whether it can. Any other is shut down once
    /// the target host has its runner, and boots there. The command waits until the instance is running. The instance
    /// is not pinned, so it can move again, for example when that host is drained.
    ///
    /// Volumes are copied first, while the instance keeps running. This also works for a stopped VM. The move continues
    /// if the command is interrupted.
    #[command(visible_alias = "migrate")]
    #[command(after_long_help = "\
Examples:
  blixard vm move web-0 --to beta
  blixard vm move db --to beta --bandwidth-mib 50
  blixard vm move db --cancel")]
    Move(MoveArgs),
    /// Remove a VM, stopping it first
    ///
    /// This applies to VMs created with `blixard vm create`. To remove any other VM, delete it from the manifest.
    /// Volumes are kept on their host, but saved files are deleted.
    #[command(visible_aliases = ["delete", "remove"])]
    #[command(after_long_help = "\
Examples:
  blixard vm rm scratch")]
    Rm {
        /// Name of the VM
        name: VmName,
        #[command(flatten)]
        confirm: ConfirmOptions,
        #[command(flatten)]
        options: WriteOptions,
    },
}

/// The fields of a VM in a manifest; see docs/reference/formats.md.
#[derive(Args, Debug)]
#[command(override_usage = "blixard vm create <NAME> --runner <PATH>... --vcpus <N> --memory <SIZE> [OPTIONS]")]
pub struct CreateArgs {
    /// Name of the VM
    name: VmName,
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
    /// its data
    #[arg(long, value_name = "SIZE", default_value_t = 0, value_parser = size_mib, allow_hyphen_values = true)]
    disk: u64,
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
    stopped: bool,
    #[command(flatten)]
    options: WriteOptions,
}

fn timeout_seconds(text: &str) -> Result<NonZeroU16, String> {
    let seconds = u16::try_from(duration(text)?.as_secs()).ok().and_then(NonZeroU16::new);
    seconds.ok_or_else(|| format!("the time must be between 1 and {} seconds", u16::MAX))
}

impl CreateArgs {
    fn spec(&self) -> Result<VmSpec, CliError> {
        let mut requires = Labels::new();
        for (key, value) in &self.labels {
            if requires.insert(key.clone(), value.clone()).is_some() {
                return Err(CliError::DuplicateLabel { key: key.clone() });
            }
        }
        Ok(VmSpec {
            memory_overhead_mib: self.memory_overhead,
            disk_mib: self.disk,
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
}

pub async fn run(command: VmCommand) -> CliResult {
    match command {
        VmCommand::Ls { options } => list(&options).await,
        VmCommand::Show { name, options } => show(&options, &name).await,
        VmCommand::Logs(args) => run_until_stdout_closed(logs::logs(&args)).await,
        VmCommand::Exec(args) => ssh::ssh(&args).await,
        VmCommand::Volumes { options } => volume::list(&options).await,
        VmCommand::Adopt(args) => adopt(&args).await,
        VmCommand::Create(args) => create(&args).await,
        VmCommand::Start(args) => start_stop::start(&args).await,
        VmCommand::Stop(args) => start_stop::stop(&args).await,
        VmCommand::Restart(args) => restart::restart(&args).await,
        VmCommand::Pause { name, options } => set_paused(&options, &name, true).await,
        VmCommand::Resume { name, options } => set_paused(&options, &name, false).await,
        VmCommand::Update { name, options } => steer_rollout(&options, &name, Direction::Update).await,
        VmCommand::Rollback { name, volumes: true, yes, dry_run, options } => {
            volume::snapshot::undo_update(&name, ConfirmOptions { yes, dry_run }, &options).await
        }
        VmCommand::Rollback { name, options, .. } => steer_rollout(&options, &name, Direction::RollBack).await,
        VmCommand::Move(args) => move_one(&args).await,
        VmCommand::Rm { name, confirm, options } => remove(&options, confirm, &name).await,
    }
}

async fn list(options: &ReadOptions) -> CliResult {
    let instances = get_status(options).await?.instances;
    print(&if options.output.json { json::instances(instances) } else { text::instances(&instances, current_style()) })
}

async fn show(options: &ReadOptions, name: &str) -> CliResult {
    let named = named(get_status(options).await?.instances, name)?;
    let usage = measure(options, &named).await?;
    print(&if options.output.json { json::vms(named, usage) } else { text::vm(&named, &usage, current_style()) })
}

/// Queries the usage of all instances concurrently.
async fn measure(options: &ReadOptions, named: &[proto::Instance]) -> Result<Vec<InstanceUsage>, CliError> {
    let runs = |vm: &proto::Instance| !vm.node.is_empty() && !vm.state().is_some_and(InstanceState::has_exited);
    if options.stale || !named.iter().any(runs) {
        return Ok(vec![None; named.len()]);
    }
    let client = connect(options.path()).await.map_err(CliError::Connect)?;
    let pending = named.iter().map(|vm| runs(vm).then(|| tokio::spawn(measure_one(client.clone(), vm.name.clone()))));
    let pending: Vec<_> = pending.collect();
    let mut usage = Vec::new();
    for pending in pending {
        usage.push(match pending {
            Some(task) => Some(task.await.expect("the usage query does not panic")),
            None => None,
        });
    }
    Ok(usage)
}

async fn measure_one(mut client: Client, instance: String) -> Result<proto::MeasureReply, String> {
    match tokio::time::timeout(MEASURE_TIMEOUT, client.measure(proto::MeasureRequest { instance })).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
            Err("this host's agent is older than the CLI; run `systemctl restart blixard`".to_owned())
        }
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err(format!("timed out after {} s", MEASURE_TIMEOUT.as_secs())),
    }
}

async fn create(args: &CreateArgs) -> CliResult {
    let json = args.spec()?.to_minimal_json();
    let mut client = connect(args.options.path()).await.map_err(CliError::Connect)?;
    let must = proto::Presence::Absent.into();
    let request = proto::PutVmRequest { name: args.name.to_string(), json, running: !args.stopped, must };
    client.put_vm(request).await.map_err(CliError::Rpc)?;
    let suffix = if args.stopped { " but not started" } else { "" };
    args.options.output.print_message(&format!("{} was created{suffix}", args.name))
}

/// Sends one request per instance, because each host handles only its own instances.
async fn set_paused(options: &WriteOptions, name: &str, paused: bool) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    for proto::Instance { name: instance, .. } in find(&mut client, name, proto::Freshness::Linearizable).await? {
        let request = proto::SetInstancePausedRequest { instance: instance.clone(), paused };
        client.set_instance_paused(request).await.map_err(CliError::Rpc)?;
        options.output.print_message(&format!("{instance} {}", if paused { "is paused" } else { "was resumed" }))?;
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Update,
    RollBack,
}

async fn steer_rollout(options: &WriteOptions, vm: &VmName, direction: Direction) -> CliResult {
    let back = direction == Direction::RollBack;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    client.steer_rollout(proto::SteerRolloutRequest { vm: vm.to_string(), back }).await.map_err(CliError::Rpc)?;
    let to = if back { "rolled back to its previous" } else { "updated to its latest" };
    options
        .output
        .print_message(&format!("{vm} is being {to} configuration, one instance at a time; see `blixard status`"))
}

async fn remove(options: &WriteOptions, confirm: ConfirmOptions, name: &VmName) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::RemoveVmRequest { name: name.to_string() };
    let what = format!("remove the VM {name}");
    let operation = Operation::RemoveVm(request.clone());
    if confirm.confirm(&mut client, &what, operation, options.output).await?.is_none() {
        return Ok(ExitCode::SUCCESS);
    }
    client.remove_vm(request).await.map_err(CliError::Rpc)?;
    options.output.print_message(&format!("{name} was removed; its instances are being stopped"))
}
