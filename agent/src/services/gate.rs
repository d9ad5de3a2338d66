//! `blixard gate`: the launcher of VMs and tasks, and the host's other services that do not depend on the agent.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use blixard_host::guest::{directory_shares, socket_access};
use blixard_host::hypervisor::holds::{self, Hold};
use blixard_host::import::seed;
use blixard_host::launcher::{self, LauncherError, parse_instance, parse_task};
use blixard_host::requirements::access;
use blixard_host::run_dir::{self, Account, RunDir};
use blixard_host::runner::Runner;
use blixard_host::trial::{self, TrialName};
use blixard_host::{console, guest_monitor, shared_storage, task_output};
use blixard_model::types::Failover;
use blixard_net::service::{self, NetworkServiceError};
use blixard_sys::error_chain;

/// Arguments of `blixard gate`, which only systemd units run.
#[derive(Debug, clap::Args)]
pub struct GateArgs {
    /// The agent's `node.run_dir`
    #[arg(long, value_name = "DIR", default_value = run_dir::RUN_DIR)]
    run_dir: PathBuf,
    #[command(subcommand)]
    command: GateCommand,
}

/// The commands that units run. Each `name` is the unit's `%i`.
#[derive(Debug, clap::Subcommand)]
enum GateCommand {
    /// Start a VM with manual failover (`ExecStart=`)
    Vm { name: String },
    /// Start a VM with automatic failover, if the fence allows it (`ExecStart=`)
    Auto { name: String },
    /// Shut down a VM's guest and wait for it to exit (`ExecStop=`)
    Stop { name: String },
    /// Shut down a VM's guest before stopping a unit that systemd would kill at once (automatic failover, or starting)
    Ask { name: String },
    /// Clean up after a VM and record its exit (`ExecStopPost=`)
    Clean { name: String },
    /// Remove the taps and shares of a stopped VM whose cleanup has not completed
    RemoveDevices { name: String },
    /// Forward the runner's boot notification to systemd (runs in the VM's unit)
    #[command(name = "relay")]
    ForwardReady {
        /// Report the VM as started after at most this many seconds
        #[arg(long, value_name = "N")]
        wait_seconds: Option<u64>,
    },
    /// Keep the hypervisor's sockets accessible to the agent (runs in the VM's unit)
    Vsock { work_dir: PathBuf },
    /// Unpack the source of a volume, and send the result to standard input (runs as the VM user)
    Seed { source: PathBuf },
    /// Pause a VM's guest
    Pause { name: String },
    /// Resume a VM's guest
    Resume { name: String },
    /// Pause a VM's guest for a backup, and wait until that has finished or died
    Hold { name: String },
    /// End the hold of a backup (`ExecStopPost=`)
    EndHold { name: String },
    /// Run the network service, which keeps the taps of running VMs attached to their bridges
    Taps(service::Options),
    /// Run the console service, which serves the serial consoles of all VMs
    Consoles,
    /// Run the guest monitor, which looks after the disks, disk limits and devices of QEMU guests
    #[command(name = "disk-watch")]
    GuestMonitor,
    /// Run the monitor of a shared mount, which reports it as usable and syncs the writes of stopped VMs
    Mount {
        #[arg(long)]
        user: String,
        #[arg(long)]
        group: String,
        /// Sync once and exit
        #[arg(long)]
        once: bool,
        mount_point: PathBuf,
    },
    /// Serve the agent's checks of which secrets the VM user can read
    Access,
    /// Serve the read-only shares of a VM that is not pinned
    Directories { runner: PathBuf },
    /// Delete everything except the volumes of a VM that has left this host
    Purge {
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        name: String,
    },
    /// Start a task (`ExecStart=`)
    Task { name: String },
    /// Record a task's exit (`ExecStopPost=`)
    CleanTask { name: String },
    /// Write the output of one task to its recording
    TaskOutput,
    /// Run the test copy of a volume job
    Trial {
        /// Path of dnsmasq
        #[arg(long, value_name = "PROGRAM")]
        dnsmasq: PathBuf,
        name: TrialName,
    },
    /// Execute the QEMU command of a test copy without its connections to the host (runs as the VM user)
    Isolate {
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
}

impl GateCommand {
    /// Returns what the process calls itself in its log messages.
    const fn process_name(&self) -> &'static str {
        match self {
            Self::Taps(_) => "network",
            Self::Consoles => "consoles",
            Self::GuestMonitor => "guest monitor",
            Self::Mount { .. } => "mount monitor",
            Self::Access => "access check",
            Self::Directories { .. } => "shares",
            Self::TaskOutput => "task output",
            Self::Trial { .. } => "test copy",
            _ => "launcher",
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum GateError {
    #[error(transparent)]
    Launcher(#[from] LauncherError),
    #[error("cannot forward the VM's boot notification")]
    ForwardReady(#[source] io::Error),
    #[error("cannot give the agent access to the hypervisor's sockets")]
    Vsock(#[source] io::Error),
    #[error(transparent)]
    NetworkService(NetworkServiceError),
    #[error("cannot serve VM consoles")]
    Consoles(#[source] io::Error),
    #[error("cannot monitor the guests")]
    GuestMonitor(#[source] io::Error),
    #[error("cannot monitor the shared storage")]
    Mount(#[source] io::Error),
    #[error("cannot record the output of a task")]
    TaskOutput(#[source] io::Error),
    #[error("cannot reach the job of the copy")]
    Trial(#[source] io::Error),
    #[error("cannot serve access checks")]
    Access(#[source] io::Error),
    #[error("cannot clean up the VM's working directory")]
    Purge(#[source] io::Error),
}

/// Runs a command, and logs its error.
pub fn run(args: &GateArgs) -> ExitCode {
    let error = match dispatch(&RunDir::new(&args.run_dir), &args.command) {
        Ok(status) => return status,
        Err(error) => error,
    };

    eprintln!("blixard {}: {}", args.command.process_name(), error_chain(&error));
    match error {
        GateError::Launcher(error) => error.exit_status().into(),
        _ => launcher::NOT_STARTED.into(),
    }
}

fn dispatch(run_dir: &RunDir, command: &GateCommand) -> Result<ExitCode, GateError> {
    match command {
        GateCommand::Vm { name } => launcher::start_vm(run_dir, &parse_instance(name)?, Failover::Manual)?,
        GateCommand::Auto { name } => launcher::start_vm(run_dir, &parse_instance(name)?, Failover::Automatic)?,
        GateCommand::Stop { name } => launcher::stop_vm(run_dir, &parse_instance(name)?)?,
        GateCommand::Ask { name } => launcher::stop_vm_from_outside(run_dir, &parse_instance(name)?)?,
        GateCommand::Clean { name } => launcher::clean_vm(run_dir, &parse_instance(name)?)?,
        GateCommand::RemoveDevices { name } => launcher::remove_leftover_devices(run_dir, &parse_instance(name)?)?,
        GateCommand::Purge { data_dir, name } => {
            launcher::purge(run_dir, data_dir, &parse_instance(name)?).map_err(GateError::Purge)?;
        }

        GateCommand::Pause { name } => launcher::pause(run_dir, &parse_instance(name)?, Hold::Operator)?,
        GateCommand::Resume { name } => launcher::resume(run_dir, &parse_instance(name)?)?,
        GateCommand::Hold { name } => launcher::pause(run_dir, &parse_instance(name)?, Hold::Backup)?,
        GateCommand::EndHold { name } => holds::backup::end(run_dir, &parse_instance(name)?),

        GateCommand::ForwardReady { wait_seconds } => {
            launcher::ready::forward(wait_seconds.map(Duration::from_secs)).map_err(GateError::ForwardReady)?;
        }
        GateCommand::Vsock { work_dir } => socket_access::maintain_acl(work_dir).map_err(GateError::Vsock)?,
        GateCommand::Seed { source } => return Ok(seed::serve(source)),
        GateCommand::Directories { runner } => {
            directory_shares::serve(&Runner::new(runner)).map_err(LauncherError::Directories)?;
        }

        GateCommand::Task { name } => launcher::start_task(run_dir, parse_task(name)?)?,
        GateCommand::CleanTask { name } => launcher::clean_task(run_dir, parse_task(name)?)?,
        GateCommand::TaskOutput => task_output::service::run().map_err(GateError::TaskOutput)?,

        GateCommand::Trial { dnsmasq, name } => {
            trial::sandbox::run(run_dir, name, dnsmasq).map_err(GateError::Trial)?;
        }
        GateCommand::Isolate { command } => return Ok(trial::isolation::execute(command)),

        GateCommand::Taps(options) => service::run(run_dir, options).map_err(GateError::NetworkService)?,
        GateCommand::Consoles => console::service::run(run_dir).map_err(GateError::Consoles)?,
        GateCommand::GuestMonitor => guest_monitor::run(run_dir).map_err(GateError::GuestMonitor)?,
        GateCommand::Access => access::serve().map_err(GateError::Access)?,
        GateCommand::Mount { user, group, once, mount_point } => {
            let account = Account { user: user.clone(), group: group.clone() };
            shared_storage::monitor::run(run_dir, mount_point, &account, *once).map_err(GateError::Mount)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
