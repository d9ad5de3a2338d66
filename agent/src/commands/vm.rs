//! `blixard vm`, including the creation of VMs that no manifest declares.

mod batch;
mod budget;
mod check_options;
mod create;
mod firewall;
mod history;
pub(super) mod move_instance;
mod move_target;
mod outdated;
mod restart;
mod rollback;
mod start_stop;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use batch::{VmBatch, checked_names, checked_vms};
use blixard_model::types::VmName;
use blixard_proto::api as proto;
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::problem::ProblemCode;
use blixard_proto::state::{InstanceState, VolumeState};
use clap::Subcommand;
use create::CreateArgs;
use futures_util::future::join_all;
use move_instance::{MoveArgs, move_all};

use super::volume::adopt::{AdoptArgs, adopt};
use super::{logs, ssh, trial, volume};
use crate::client::follow::run_until_stdout_closed;
use crate::client::lookup::{find, get_status, named, status_at, volumes_at};
use crate::client::{Client, connect};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{ReadOptions, WriteOptions};
use crate::output::stdout::print;
use crate::output::text::current_style;
use crate::output::usage::{InstanceDetails, InstanceUsage};
use crate::output::{json, text};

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
    /// Show the details of a VM, including who has deployed it, and its memory and CPU usage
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
    /// Show whether the firewalls allow a connection, and which rule decides
    ///
    /// The result follows from the declared rules and networks; no packet is sent. It does not include a guest's own
    /// firewall. A VM stands for its first replica. The exit status is 1 unless some path is allowed.
    #[command(after_long_help = "\
Examples:
  blixard vm reach app db tcp/5432
  blixard vm reach app-1 192.0.2.53 udp/53")]
    Reach(firewall::ReachArgs),
    /// List the firewall rules of a VM, with their packet counters
    #[command(after_long_help = "\
Examples:
  blixard vm firewall db")]
    Firewall {
        /// Name of the VM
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
    /// Boot an isolated test copy of a VM, and open a shell or run a command in it
    ///
    /// The copy runs beside the VM, with its present data, a snapshot or a backup. It has no network, and all that it
    /// writes is deleted when this command exits. The command reports whether the copy has become ready, and exits with
    /// the status of the shell or command. A guest that its host cannot log in to gets its console instead of a shell.
    #[command(after_long_help = "\
Examples:
  blixard vm try db
  blixard vm try db --backup -- systemctl --failed")]
    Try(trial::TryArgs),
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
    ///
    /// This also starts instances that have powered themselves off or failed. Running instances are not affected.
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
        /// Names of VMs or instances, such as web or web-0
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Resume a paused VM
    #[command(after_long_help = "\
Examples:
  blixard vm resume web-0")]
    Resume {
        /// Names of VMs or instances, such as web or web-0
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Update a VM to its latest configuration
    ///
    /// By default, VMs are updated automatically, one instance at a time. Use this command if the VM's updatePolicy
    /// disables that, to retry a failed update, or to accept that an update leaves a data directory or the root volume
    /// behind.
    #[command(after_long_help = "\
Examples:
  blixard vm update web")]
    Update {
        /// Name of the VM
        name: VmName,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Show the releases, snapshots and backups of a VM on one timeline
    ///
    /// The latest comes first, and times are local. RELEASE is what `blixard vm rollback --to` that row would run.
    #[command(after_long_help = "\
Examples:
  blixard vm history db")]
    History(history::HistoryArgs),
    /// Roll back a VM to its previous configuration, or to any earlier time
    ///
    /// The instances are rolled back one at a time, in the same way as they are updated. Volumes keep their current
    /// data, unless --volumes is given. The rollback stays in effect until the VM's runners, resources or checks
    /// change, or you run `blixard vm update`. If the previous configuration has no root volume, the guest runs without
    /// that data, which is kept for the next update. If an update is held because the data has moved on from the
    /// declared configuration, this command starts that configuration. With --to or --volumes, the command requires an
    /// admin, prints its plan first, and asks on a terminal if data is at stake.
    #[command(after_long_help = "\
Examples:
  blixard vm rollback web
  blixard vm rollback db --to 13:00 --volumes")]
    Rollback(rollback::VmRollbackArgs),
    /// Move an instance to another host, live if possible
    ///
    /// A guest that can migrate live keeps running; `blixard explain` says whether it can. Any other is shut down once
    /// the target host has its runner, and boots there. The command waits until the instance is running. The instance
    /// is not pinned, so it can move again, for example when that host is drained.
    ///
    /// Without --to, the target is the host of the in-sync standby, or else the eligible host with the most free memory.
    /// Several instances are moved one after another.
    ///
    /// Volumes are copied first, while the instance keeps running. This also works for a stopped VM. The move continues
    /// if the command is interrupted.
    #[command(visible_alias = "migrate")]
    #[command(after_long_help = "\
Examples:
  blixard vm move web-0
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
        /// Names of the VMs
        #[arg(required = true, value_name = "NAME")]
        names: Vec<VmName>,
        #[command(flatten)]
        confirm: ConfirmOptions,
        #[command(flatten)]
        options: WriteOptions,
    },
}

pub async fn run(command: VmCommand) -> CliResult {
    match command {
        VmCommand::Ls { options } => list(&options).await,
        VmCommand::Show { name, options } => show(&options, &name).await,
        VmCommand::Reach(args) => firewall::reach(args).await,
        VmCommand::Firewall { name, options } => firewall::show(&options, &name).await,
        VmCommand::Logs(args) => run_until_stdout_closed(logs::logs(&args)).await,
        VmCommand::Exec(args) => ssh::ssh(&args).await,
        VmCommand::Try(args) => trial::try_copy(&args).await,
        VmCommand::Volumes { options } => volume::list(&options).await,
        VmCommand::Adopt(args) => adopt(&args).await,
        VmCommand::Create(args) => create(&args).await,
        VmCommand::Start(args) => start_stop::start(&args).await,
        VmCommand::Stop(args) => start_stop::stop(&args).await,
        VmCommand::Restart(args) => restart::restart(&args).await,
        VmCommand::Pause { names, options } => set_paused(&options, &names, Execution::Paused).await,
        VmCommand::Resume { names, options } => set_paused(&options, &names, Execution::Resumed).await,
        VmCommand::Update { name, options } => steer_rollout(&options, &name, Direction::Update).await,
        VmCommand::History(args) => history::run(&args).await,
        VmCommand::Rollback(args) => rollback::run(&args).await,
        VmCommand::Move(args) => move_all(&args).await,
        VmCommand::Rm { names, confirm, options } => remove(&options, confirm, &names).await,
    }
}

async fn list(options: &ReadOptions) -> CliResult {
    let instances = get_status(options).await?.instances;
    print(&if options.output.json { json::instances(instances) } else { text::instances(&instances, current_style()) })
}

async fn show(options: &ReadOptions, name: &str) -> CliResult {
    let mut status = get_status(options).await?;
    let named = named(status.instances, name)?;
    status.services.retain(|service| named.iter().any(|instance| instance.vm == service.vm));
    let usage = measure(options, &named).await?;
    let volumes = used_volumes(options, &named).await?;
    let mut releases = releases_of(options, name).await?;
    let details = |(instance, usage): (&proto::Instance, InstanceUsage)| {
        let backed_up =
            volumes.iter().find(|volumes| volumes.instance == instance.name).map(|volumes| volumes.backed_up);
        let releases = releases.remove(&instance.name).unwrap_or_default();
        InstanceDetails { usage, last_backup: backed_up.filter(|at| *at > 0), releases }
    };
    let details: Vec<_> = named.iter().zip(usage).map(details).collect();
    print(&if options.output.json {
        json::vms(named, details, &status.services)
    } else {
        text::vm(&named, &details, &status.services, current_style())
    })
}

/// Returns the releases of a VM or an instance, by instance name. The read is stale, so that it needs no quorum.
async fn releases_of(options: &ReadOptions, name: &str) -> Result<BTreeMap<String, proto::VmReleases>, CliError> {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ExplainRequest { vm: name.to_owned(), freshness: proto::Freshness::Stale.into() };
    let explained = client.explain(request).await.map_err(CliError::Rpc)?.into_inner().instances;
    Ok(explained.into_iter().filter_map(|one| Some((one.instance?.name, one.releases?))).collect())
}

/// Returns the volumes that are in use, if one of `named` has any. The read is stale, so that it needs no quorum.
async fn used_volumes(options: &ReadOptions, named: &[proto::Instance]) -> Result<Vec<proto::Volumes>, CliError> {
    if named.iter().all(|instance| instance.volumes_host.is_empty()) {
        return Ok(Vec::new());
    }
    let mut volumes = volumes_at(options.path(), proto::Freshness::Stale).await?;
    volumes.retain(|volumes| volumes.state() == Some(VolumeState::Used));
    Ok(volumes)
}

/// Queries the usage of all instances concurrently.
async fn measure(options: &ReadOptions, named: &[proto::Instance]) -> Result<Vec<InstanceUsage>, CliError> {
    let runs = |vm: &proto::Instance| !vm.node.is_empty() && !vm.state().is_some_and(InstanceState::has_exited);
    if options.stale || !named.iter().any(runs) {
        return Ok(vec![None; named.len()]);
    }
    let client = connect(options.path()).await.map_err(CliError::Connect)?;
    let measure = async |vm: &proto::Instance| {
        if runs(vm) { Some(measure_one(client.clone(), vm.name.clone()).await) } else { None }
    };
    Ok(join_all(named.iter().map(measure)).await)
}

async fn measure_one(mut client: Client, instance: String) -> Result<proto::MeasureReply, String> {
    match tokio::time::timeout(MEASURE_TIMEOUT, client.measure(proto::MeasureRequest { instance })).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Execution {
    Paused,
    Resumed,
}

/// Sends one request per instance, because each host handles only its own instances.
async fn set_paused(options: &WriteOptions, names: &[String], execution: Execution) -> CliResult {
    let paused = execution == Execution::Paused;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let names = checked_names(&mut client, names).await?;
    let mut batch = VmBatch::new(if paused { "pause" } else { "resume" }, names.len(), options.output);
    let set = async |name: &String| {
        for proto::Instance { name: instance, .. } in find(&mut client, name, proto::Freshness::Linearizable).await? {
            let request = proto::SetInstancePausedRequest { instance: instance.clone(), paused };
            client.set_instance_paused(request).await.map_err(CliError::Rpc)?;
            let _ = options
                .output
                .print_message(&format!("{instance} {}", if paused { "is paused" } else { "was resumed" }))?;
        }
        Ok(())
    };
    batch.each(&names, set).await?;
    batch.finish()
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
    if back {
        warn_of_unused_root_volume(options, vm).await;
    }
    let to = if back { "rolled back to its previous" } else { "updated to its latest" };
    options
        .output
        .print_message(&format!("{vm} is being {to} configuration, one instance at a time; see `blixard status`"))
}

/// Prints the notice of a rollback that has left a VM without its root volume.
async fn warn_of_unused_root_volume(options: &WriteOptions, vm: &VmName) {
    // The rollback has begun, so the command has succeeded even if this read fails.
    let Ok(status) = status_at(options.path(), proto::Freshness::Linearizable).await else { return };
    for problem in &status.problem_details {
        let is_own = problem.subject.as_ref().is_some_and(|subject| subject.name == vm.as_str());
        if is_own && problem.is(ProblemCode::UpdateWaiting) {
            eprintln!("warning: {}\nhint: {}", problem.message, problem.hint);
        }
    }
}

async fn remove(options: &WriteOptions, confirm: ConfirmOptions, names: &[VmName]) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let names = checked_vms(&mut client, names).await?;
    let request = |name: &VmName| proto::RemoveVmRequest { name: name.to_string() };
    let listed: Vec<_> = names.iter().map(VmName::as_str).collect();
    let what = format!("remove the {} {}", if names.len() == 1 { "VM" } else { "VMs" }, listed.join(", "));
    let operations: Vec<_> = names.iter().map(request).map(Operation::RemoveVm).collect();
    if confirm.confirm_all(&mut client, &what, &operations, options.output).await?.is_none() {
        return Ok(ExitCode::SUCCESS);
    }
    let mut batch = VmBatch::new("remove", names.len(), options.output);
    let remove = async |name: &VmName| {
        client.remove_vm(request(name)).await.map_err(CliError::Rpc)?;
        options.output.print_message(&format!("{name} was removed; its instances are being stopped"))
    };
    batch.each(&names, remove).await?;
    batch.finish()
}
