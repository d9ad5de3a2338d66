//! The launcher (`blixard gate`), which the systemd units of instances and tasks run to start, stop and clean up.
//!
//! ```text
//!   ExecStart=  gate vm NAME     file? policy? ─▶ account, directory, taps ─▶ drop root ─▶ READY=1 ─▶ exec microvm-run
//!               gate auto NAME   … and does the fence allow it?
//!                                 │ no
//!                                 ▼ exit 79, which prevents a restart of the unit
//!                                                    ╰ gate relay: forwards READY=1 from a runner that sends it
//!   ExecStop=   gate stop NAME   requests a shutdown, waits, and kills after the stop timeout
//!               gate ask NAME    the same, before stopping a unit for which systemd would skip the shutdown
//!   ExecStopPost= gate clean NAME  removes the taps, and records the exit and its cause
//! ```
//!
//! On some kernels, `ExecStopPost=` dies at once in a cgroup that the fence has killed. So a start replaces any leftover
//! device, and a stop runs `gate remove-devices` in a unit of its own unless the cleanup has completed.
//!
//! `gate taps` and `gate consoles` are long-running services shared by all VMs: see [`net::service`] and [`service`].
//! `gate disk-watch` runs on demand: see [`guest_monitor`].
//!
//! The launcher runs as root and independently of the agent, so it uses only files, system calls and standard programs:
//! no D-Bus and no async. Starting a VM is also single-threaded, because it changes the process's user.

pub mod backoff;
mod devices;
mod error;
mod exit;
mod exit_cause;
mod migration;
mod pause;
pub mod ready;
mod recorder;
pub(crate) mod run;
pub mod runner_check;
mod shared_storage;
pub(crate) mod stop;
mod task;
mod workdir;

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;
use std::{fs, io};

use crate::account::AccountIds;
use backoff::RestartBackoff;
use blixard_core::command::InstancePhase;
use blixard_core::fence::{self, FenceReply, FenceRequest};
use blixard_core::types::{Exit, Failover, Generation, InstanceId, InvalidValue, RestartPolicy, StorePath, TaskId};
use blixard_core::unit::{ExitRecord, Incoming};
use error::{LauncherError, RefusedStart};
use migration::Reception;
use run::Terminal;

use crate::console::service;
use crate::fence::{processes_of, send_request};
use crate::files::fd_link;
use crate::guest::{cloud_init, credentials, directory_shares, login, saved_files, shares, socket_access};
use crate::hypervisor::holds;
use crate::import::seed;
use crate::net;
use crate::net::tap::Taps;
use crate::relay::{self, RelayError};
use crate::requirements::access;
use crate::run_dir::{self, FileError, InstalledVm, Lifetime, RunDir};
use crate::runner::Runner;
use crate::runner::script::boot_files::BootFiles;
use crate::runner::script::qemu::StartMode;
use crate::volumes::{VolumeDir, label, resize};
use crate::{account, guest_monitor, process, shell, trial};

/// Arguments of the launcher (`blixard gate`), which only systemd units run.
#[derive(Debug, clap::Args)]
pub struct LauncherArgs {
    /// The agent's `node.run_dir`
    #[arg(long, value_name = "DIR", default_value = run_dir::RUN_DIR)]
    run_dir: PathBuf,
    #[command(subcommand)]
    command: LauncherCommand,
}

/// The launcher commands that units run. Each `name` is the unit's `%i`.
#[derive(Debug, clap::Subcommand)]
pub enum LauncherCommand {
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
    Taps(net::service::Options),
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
        name: trial::TrialName,
    },
    /// Execute the QEMU command of a test copy without its connections to the host (runs as the VM user)
    Isolate {
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
}

impl LauncherCommand {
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

/// Returns the systemd unit template for VMs with this failover mode.
const fn unit_template(failover: Failover) -> &'static str {
    match failover {
        Failover::Automatic => "blixard-auto",
        Failover::Manual => "blixard-vm",
    }
}

/// Returns the name of a task's unit.
pub fn task_unit(id: TaskId) -> String {
    format!("blixard-task@{id}.service")
}

/// Returns the name of an instance's unit.
pub fn vm_unit(id: &InstanceId, failover: Failover) -> String {
    format!("{}@{id}.service", unit_template(failover))
}

/// Runs a launcher command.
///
/// A start returns only if it is refused (79: the unit must not restart) or fails (78, or 126 and 127 as in a shell if
/// the program cannot be executed). After a failure, systemd retries according to the unit's `Restart=`.
pub fn run(args: &LauncherArgs) -> ExitCode {
    let run_dir = RunDir::new(&args.run_dir);
    let result = match &args.command {
        LauncherCommand::Vm { name } => parse_instance(name).and_then(|id| start_vm(&run_dir, &id, Failover::Manual)),
        LauncherCommand::Auto { name } => {
            parse_instance(name).and_then(|id| start_vm(&run_dir, &id, Failover::Automatic))
        }
        LauncherCommand::Stop { name } => {
            parse_instance(name).and_then(|id| stop::stop_vm(&run_dir, &id, stop::main_process()))
        }
        LauncherCommand::Ask { name } => {
            parse_instance(name).and_then(|id| stop::stop_vm(&run_dir, &id, process::oldest(&processes_of(&id))))
        }
        LauncherCommand::Clean { name } => parse_instance(name).and_then(|id| clean_vm(&run_dir, &id)),
        LauncherCommand::RemoveDevices { name } => parse_instance(name).and_then(|id| {
            let installed = run_dir.vm(&id).read().map_err(file_error(&id))?;
            installed.map_or(Ok(()), |installed| remove_devices(&run_dir, &installed))
        }),
        LauncherCommand::ForwardReady { wait_seconds } => {
            ready::forward(wait_seconds.map(Duration::from_secs)).map_err(LauncherError::ForwardReady)
        }
        LauncherCommand::Vsock { work_dir } => socket_access::maintain_acl(work_dir).map_err(LauncherError::Vsock),
        LauncherCommand::Seed { source } => return seed::serve(source),
        LauncherCommand::Pause { name } => {
            parse_instance(name).and_then(|id| pause::pause(&run_dir, &id, holds::Hold::Operator))
        }
        LauncherCommand::Resume { name } => parse_instance(name).and_then(|id| pause::resume(&run_dir, &id)),
        LauncherCommand::Hold { name } => {
            parse_instance(name).and_then(|id| pause::pause(&run_dir, &id, holds::Hold::Backup))
        }
        LauncherCommand::EndHold { name } => parse_instance(name).map(|id| holds::backup::end(&run_dir, &id)),
        LauncherCommand::Taps(options) => net::service::run(&run_dir, options).map_err(LauncherError::NetworkService),
        LauncherCommand::Consoles => service::run(&run_dir).map_err(LauncherError::Consoles),
        LauncherCommand::GuestMonitor => guest_monitor::run(&run_dir).map_err(LauncherError::GuestMonitor),
        LauncherCommand::Mount { user, group, once, mount_point } => {
            let account = run_dir::Account { user: user.clone(), group: group.clone() };
            crate::shared_storage::monitor::run(&run_dir, mount_point, &account, *once).map_err(LauncherError::Mount)
        }
        LauncherCommand::Task { name } => task(name).and_then(|id| task::start(&run_dir, id)),
        LauncherCommand::CleanTask { name } => task(name).and_then(|id| task::clean(&run_dir, id)),
        LauncherCommand::TaskOutput => crate::task_output::service::run().map_err(LauncherError::TaskOutput),
        LauncherCommand::Trial { dnsmasq, name } => {
            trial::sandbox::run(&run_dir, name, dnsmasq).map_err(LauncherError::Trial)
        }
        LauncherCommand::Isolate { command } => return trial::isolation::execute(command),
        LauncherCommand::Access => access::serve().map_err(LauncherError::Access),
        LauncherCommand::Directories { runner } => {
            directory_shares::serve(&Runner::new(runner)).map_err(LauncherError::Directories)
        }
        LauncherCommand::Purge { data_dir, name } => {
            parse_instance(name).and_then(|id| workdir::purge(&run_dir, data_dir, &id).map_err(LauncherError::Purge))
        }
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("blixard {}: {}", args.command.process_name(), blixard_sys::error_chain(&error));
    ExitCode::from(match error {
        // The agent sees that the unit has stopped, reports it, and starts it once the volumes are present.
        LauncherError::Refused(_) | LauncherError::Volumes(_) => exit::REFUSED,
        // systemd would retry forever. The agent sees that the unit has stopped, and fetches the runner first.
        LauncherError::NoRunner { source, .. } if source.kind() == io::ErrorKind::NotFound => exit::REFUSED,
        // The launcher has dropped root and cannot write an exit record, so it uses the shell's exit statuses.
        LauncherError::Execute { source, .. } if source.kind() == io::ErrorKind::NotFound => exit::NOT_FOUND,
        LauncherError::Execute { .. } => exit::NOT_EXECUTABLE,
        _ => exit::NOT_STARTED,
    })
}

fn parse_instance(name: &str) -> Result<InstanceId, LauncherError> {
    name.parse().map_err(|source| RefusedStart::Name { name: name.chars().take(100).collect(), source }.into())
}

/// Parses a task name, which must be canonical: `7` and `task-7` would otherwise be two units for one task.
fn task(name: &str) -> Result<TaskId, LauncherError> {
    let refused = |source| RefusedStart::Name { name: name.chars().take(100).collect(), source };
    let id: TaskId = name.parse().map_err(refused)?;
    if id.to_string() != name {
        return Err(refused(InvalidValue::Task { text: name.to_owned() }).into());
    }
    Ok(id)
}

fn file_error(name: &impl ToString) -> impl Fn(FileError) -> LauncherError {
    let name = name.to_string();
    move |source| LauncherError::Files { name: name.clone(), source }
}

fn start_vm(run_dir: &RunDir, id: &InstanceId, failover: Failover) -> Result<(), LauncherError> {
    let file = run_dir.vm(id);
    let installed = file.read().map_err(file_error(&id))?;
    let Some(installed) = installed else {
        return Err(RefusedStart::NotPlaced { name: id.to_string(), path: file.into_path() }.into());
    };
    let unit = &installed.unit;
    if unit.failover != failover {
        return Err(RefusedStart::WrongUnit { name: id.to_string(), failover: unit.failover }.into());
    }
    let incoming = migration::admit(run_dir, unit)?;
    let last = run_dir.vm_exit(id).read().map_err(file_error(&id))?;
    if let Some(last) = last.filter(|last| exit::is_finished(Some(last), unit.generation, unit.restart)) {
        // Report readiness first: an exit that the restart policy accepts is not a failure, so the unit must become
        // inactive, not failed.
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
        return Err(RefusedStart::Finished { name: id.to_string(), last, policy: unit.restart }.into());
    }
    let restart_backoff = run_dir.vm_backoff(id).read().map_err(file_error(&id))?;
    if let Some(state) = restart_backoff.filter(|state| !state.remaining(backoff::now()).is_zero()) {
        let seconds = state.remaining(backoff::now()).as_secs();
        return Err(RefusedStart::BackingOff { name: id.to_string(), ends: state.in_a_row, seconds }.into());
    }
    run_dir.expire(id, Lifetime::Hypervisor).map_err(file_error(&id))?;
    if last.is_some_and(|last| last.exit == Exit::NotStarted) {
        // Otherwise the runner's next exit could be mistaken for a launcher failure.
        run_dir::remove(&run_dir.vm_exit(id)).map_err(file_error(&id))?;
    }
    let prepared = match failover {
        Failover::Automatic => request_fence_permission(run_dir, id, unit.generation).map_err(LauncherError::from),
        Failover::Manual => Ok(()),
    };
    let runner = &Runner::of(&unit.runner);
    let has_run = last.is_some_and(|last| last.exit != Exit::NotStarted);
    let prepared = prepared
        .and_then(|()| run::begin(&run_dir.vm_run(id), unit.generation, runner, has_run).map_err(file_error(&id)))
        .map(|()| Terminal::open(run_dir, &vm_unit(id, failover), runner))
        .and_then(|terminal| Ok((terminal, prepare_vm(run_dir, &installed, incoming)?)));
    let (terminal, start) = prepared.inspect_err(|_| record_not_started(&run_dir.vm_exit(id), unit.generation))?;
    Err(execute_vm(&installed, terminal, start))
}

/// Where the hypervisor's guest comes from.
enum Start {
    Boot(StartMode),
    Reception(Reception),
}

/// Returns once the relay allows the start. Unless QEMU can start paused, that puts the copy of the volumes out of sync.
fn request_relay_permission(run_dir: &RunDir, installed: &InstalledVm) -> Result<StartMode, RelayError> {
    let instance = &installed.unit.instance;
    let runner = Runner::of(&installed.unit.runner);
    if runner.uses_hypervisor("qemu") && runner.qemu_script().is_some_and(|script| script.can_start_paused()) {
        relay::start(run_dir, instance)
    } else {
        relay::diverge(run_dir, instance).map(|()| StartMode::Running)
    }
}

/// Requests permission to start. The fence approves every start, because it must stop the VM when the lease expires.
fn request_fence_permission(run_dir: &RunDir, id: &InstanceId, generation: Generation) -> Result<(), RefusedStart> {
    let name = || id.to_string();
    match send_request(&run_dir.fence(), &FenceRequest::Start { instance: id.clone(), generation }) {
        Ok(FenceReply::Done) => Ok(()),
        Ok(FenceReply::Refused(source)) => Err(RefusedStart::Fenced { name: name(), source }),
        Ok(FenceReply::Status(_) | FenceReply::Level(_) | FenceReply::LastSuspension(_)) => {
            Err(RefusedStart::Fenced { name: name(), source: fence::FenceRefusal::Unknown })
        }
        Err(source) => Err(RefusedStart::FenceUnreachable { name: name(), source }),
    }
}

/// Records a failed start. Requires root; if the write fails, only the unit's exit status shows the failure.
fn record_not_started(path: &Path, generation: Generation) {
    let _ = run_dir::write(path, &ExitRecord { generation, exit: Exit::NotStarted });
}

/// Performs the privileged setup, drops root, and then provides the guest's credentials, saved files, login key and
/// volumes. A guest that is `incoming` brings its volumes along.
fn prepare_vm(run_dir: &RunDir, installed: &InstalledVm, incoming: Option<Incoming>) -> Result<Start, LauncherError> {
    let name = || installed.unit.instance.to_string();
    let ids = AccountIds::lookup(&installed.account, Some(account::KVM_GROUP))
        .map_err(|source| LauncherError::Account { name: name(), source })?;
    // The directory is accessible to its group, and root has no additional rights there.
    ids.join_groups().map_err(|source| LauncherError::Account { name: name(), source })?;
    workdir::repair_ownership(&installed.work_dir, &ids)
        .map_err(|source| LauncherError::WorkDir { path: installed.work_dir.clone(), source })?;
    let runner = &Runner::of(&installed.unit.runner);
    let storage = shared_storage::declared(&installed.unit)?;
    // The note of a VM that has moved to shared storage still lists its local images.
    let volumes = VolumeDir::new(installed.work_dir.ancestors().nth(2).expect("it is in a data directory"));
    let is_local = storage.is_none() && incoming.is_none();
    let noted_images = is_local.then(|| volumes.verify(&installed.unit.instance, runner));
    let noted_images = noted_images.transpose().map_err(LauncherError::Volumes)?.unwrap_or_default();
    volumes.create_directory(&installed.unit.instance, &ids).map_err(LauncherError::Directory)?;
    if !noted_images.is_empty() {
        workdir::check_disk(installed, &ids)?;
    }
    // Missing or failed volumes must leave the copy in sync.
    let mode = request_relay_permission(run_dir, installed)
        .map_err(|source| RefusedStart::CopyInSync { name: name(), source })?;
    let booted = incoming.as_ref().map_or(&installed.unit.runner, Incoming::runner);
    record_boot(run_dir, &installed.unit.instance, booted).map_err(file_error(&name()))?;
    // The guest may be paused before its first check. One that arrives brings its own record, or is from a
    // released agent.
    let phase = if incoming.is_some() { InstancePhase::Running } else { InstancePhase::Starting };
    run_dir.vm_readiness(&installed.unit.instance).write(&phase).map_err(file_error(&name()))?;
    let reception = incoming.map(|incoming| Reception::open(incoming, &installed.unit.instance, &volumes, &ids));
    let reception = reception.transpose().map_err(|source| LauncherError::Reception { name: name(), source })?;
    run_dir.expire(&installed.unit.instance, Lifetime::Boot).map_err(file_error(&name()))?;
    let program = runner.run_program();
    // Check the runner before creating any device, and while a failure can still be recorded.
    let login = login::generate_key(run_dir, &installed.unit.instance, runner);
    fs::metadata(&program).map_err(|source| LauncherError::NoRunner { program, source })?;
    if is_local {
        seed::create_missing(runner, &installed.work_dir, &ids)
            .map_err(|source| LauncherError::Start { name: name(), source: source.into() })?;
    }
    create_taps(run_dir, installed, &ids)?;
    devices::set_up(run_dir, installed, &ids).map_err(|source| LauncherError::Devices { name: name(), source })?;
    if let Err(error) = guest_monitor::request(run_dir, &installed.unit) {
        eprintln!("blixard launcher: {} will not resume automatically after a full disk: {error}", name());
    }
    let saved_files = saved_files::read(&run_dir.vm_files(&installed.unit.instance), 0);
    let successor = run_dir.vm_successor(&installed.unit.instance).read().map_err(file_error(&name()))?;
    storage
        .iter()
        .try_for_each(|storage| shared_storage::admit(run_dir, &installed.unit, storage, &ids, reception.is_some()))?;
    socket_access::grant_root_access(run_dir, runner, &installed.work_dir, &ids);
    ids.drop_privileges().map_err(|source| LauncherError::Account { name: name(), source })?;
    fd_link::remove_all(&installed.work_dir)
        .map_err(|source| LauncherError::WorkDir { path: installed.work_dir.clone(), source })?;
    check_shares(installed, runner)?;
    let credentials =
        credentials::read(runner, &installed.unit).and_then(|disk| credentials::install(&installed.work_dir, disk));
    credentials.map_err(|source| LauncherError::Start { name: name(), source: source.into() })?;
    cloud_init::install(runner, &installed.unit, &installed.work_dir)
        .map_err(|source| LauncherError::Start { name: name(), source: source.into() })?;
    saved_files::install(runner, &installed.work_dir, installed.unit.generation, successor, saved_files)
        .map_err(file_error(&name()))?;
    // The guest can run without a login key.
    if let Err(error) = login::install(&installed.work_dir, login) {
        eprintln!("blixard launcher: cannot install the `blixard ssh` key for {}: {error}", name());
    }
    if let Some(storage) = storage {
        let prepared = storage.prepare(&installed.unit.instance, &installed.work_dir);
        prepared.map_err(|source| LauncherError::Start { name: name(), source: source.into() })?;
    }
    let sizes = runner.declared_volumes().filter(|_| reception.is_none()).unwrap_or_default();
    // The guest can run with a smaller image, which the agent reports.
    for error in resize::resize(&installed.work_dir, &sizes, &noted_images) {
        eprintln!("blixard launcher: {}", blixard_sys::error_chain(&error));
    }
    for error in reception.is_none().then(|| label::label_images(&installed.work_dir, runner)).into_iter().flatten() {
        eprintln!("blixard launcher: {}", blixard_sys::error_chain(&error));
    }
    Ok(reception.map_or(Start::Boot(mode), Start::Reception))
}

fn create_taps(run_dir: &RunDir, installed: &InstalledVm, owner: &AccountIds) -> Result<(), LauncherError> {
    let name = || installed.unit.instance.to_string();
    let failed = |source| LauncherError::Taps { name: name(), source };
    let not_ready = |source| LauncherError::Start { name: name(), source: Box::new(source) };
    let taps = Taps::from_runner(&Runner::of(&installed.unit.runner)).map_err(failed)?;
    net::start::await_bridges(run_dir, &taps).map_err(not_ready)?;
    let began = blixard_sys::boot_time::now();
    taps.create(owner.uid, installed.bridge.as_deref()).map_err(failed)?;
    net::start::await_rules(run_dir, &installed.unit, &taps, began).map_err(not_ready)
}

/// Checks the runner's shares as the VM user.
fn check_shares(installed: &InstalledVm, runner: &Runner) -> Result<(), LauncherError> {
    for denied in directory_shares::check_access(runner).map_err(LauncherError::Directories)? {
        eprintln!(
            "blixard launcher: the guest cannot read the shared file {}, because the VM user cannot",
            shell::word(denied)
        );
    }
    shares::check_served(runner, &installed.work_dir)
        .map_err(|source| LauncherError::Start { name: installed.unit.instance.to_string(), source: source.into() })
}

/// Records what a migration needs to know about this start.
fn record_boot(run_dir: &RunDir, instance: &InstanceId, runner: &StorePath) -> Result<(), FileError> {
    let files = BootFiles::named_in(&Runner::of(runner));
    run_dir.vm_boot_files(instance).write(&files)?;
    run_dir.vm_booted(instance).write(runner)
}

/// Execs the runner. Returns only on failure.
fn execute_vm(installed: &InstalledVm, terminal: Terminal, start: Start) -> LauncherError {
    // A guest that arrives has sent its boot notification on its source.
    let awaits_boot = installed.unit.notifies && matches!(start, Start::Boot(_));
    let runner = Runner::of(&installed.unit.runner);
    let program = runner.run_program();
    let mut command = match start {
        Start::Boot(mode) => match runner.qemu_script().and_then(|script| script.booting(mode)) {
            Some(command) => command,
            None if mode == StartMode::Running => Command::new(program),
            None => return LauncherError::Execute { program, source: io::Error::other("it cannot be read") },
        },
        Start::Reception(reception) => match reception.command(&installed.work_dir) {
            Ok(command) => command,
            Err(source) => return LauncherError::Reception { name: installed.unit.instance.to_string(), source },
        },
    };
    command.current_dir(&installed.work_dir);
    terminal.attach(&mut command, &installed.unit.instance);
    let notified = if awaits_boot {
        ready::spawn_forwarder(&mut command, &installed.unit)
    } else {
        command.env_remove("NOTIFY_SOCKET");
        sd_notify::notify(&[sd_notify::NotifyState::Ready])
    };
    if let Err(source) = notified {
        return LauncherError::Notify { name: installed.unit.instance.to_string(), source };
    }
    LauncherError::Execute { program: command.get_program().into(), source: command.exec() }
}

/// Removes the taps, macvtaps and shares of a VM that has exited. Continues with the others after a failure.
fn remove_devices(run_dir: &RunDir, installed: &InstalledVm) -> Result<(), LauncherError> {
    let id = &installed.unit.instance;
    let taps = AccountIds::lookup(&installed.account, Some(account::KVM_GROUP))
        .map_err(|source| LauncherError::Account { name: id.to_string(), source })
        .and_then(|ids| {
            let taps = Taps::from_runner(&Runner::of(&installed.unit.runner)).and_then(|taps| taps.remove(ids.uid));
            taps.map_err(|source| LauncherError::Taps { name: id.to_string(), source })
        });
    let devices = devices::tear_down(run_dir, installed);
    taps.and(devices.map_err(|source| LauncherError::Devices { name: id.to_string(), source }))?;
    run_dir.vm_cleaned(id).write(&()).map_err(file_error(&id))
}

fn clean_vm(run_dir: &RunDir, id: &InstanceId) -> Result<(), LauncherError> {
    let Some(installed) = run_dir.vm(id).read().map_err(file_error(&id))? else {
        return Ok(());
    };
    let taps = remove_devices(run_dir, &installed);
    let unit = &installed.unit;
    let exit = exit_cause::take(run_dir, &vm_unit(id, unit.failover), &run_dir.vm_run(id));
    let exit = exit_cause::unless_powered_off(run_dir, id, exit);
    if unit.failover == Failover::Automatic && exit::is_external_kill(exit) {
        // The record names the cause of the restart. It must neither prevent nor delay that.
        if unit.restart.restarts_after(&exit) {
            record_exit(&run_dir.vm_exit(id), unit.generation, unit.restart, exit).map_err(file_error(&id))?;
        }
        return taps;
    }
    let state = run_dir.vm_backoff(id).read().map_err(file_error(&id))?;
    let now = backoff::now();
    let is_refusal = exit == Exit::Exited(exit::REFUSED.into());
    if is_refusal && state.is_some_and(|state| !state.remaining(now).is_zero()) {
        // The launcher refused the start because of the backoff.
        return taps;
    }
    // A refused start, for example before the fence is armed, does not count as an exit.
    let counted = (!is_refusal).then(|| RestartBackoff::after_exit(state, now, exit.is_success()));
    let backoff_written = counted.map_or(Ok(()), |state| run_dir.vm_backoff(id).write(&state));
    let recorded = record_exit(&run_dir.vm_exit(id), unit.generation, unit.restart, exit);
    backoff_written.and(recorded).map_err(file_error(&id)).and(taps)
}

fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn record_exit(path: &Path, generation: Generation, restart: RestartPolicy, exit: Exit) -> Result<(), FileError> {
    let last = run_dir::read::<ExitRecord>(path)?;
    match exit::record(last.as_ref(), generation, restart, exit) {
        Some(record) => run_dir::write(path, &record),
        None => Ok(()),
    }
}

#[cfg(test)]
pub mod tests {
    use blixard_core::unit::VmUnit;

    use super::*;

    #[test]
    fn invalid_instance_names_and_non_canonical_task_names_are_refused() {
        for name in ["", "../x", "web", "web-00"] {
            assert!(matches!(parse_instance(name), Err(LauncherError::Refused(_))), "{name}");
        }
        for name in ["", "7", "../x", "task-07"] {
            assert!(matches!(task(name), Err(LauncherError::Refused(_))), "{name}");
        }
        assert_eq!(task("task-7").unwrap(), TaskId(7));
    }

    #[test]
    fn an_instance_without_a_file_is_refused_and_creates_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(dir.path());
        let web = "web-0".parse().unwrap();
        for failover in [Failover::Manual, Failover::Automatic] {
            let error = start_vm(&run_dir, &web, failover).unwrap_err();
            assert!(matches!(error, LauncherError::Refused(RefusedStart::NotPlaced { .. })), "{error}");
        }
        clean_vm(&run_dir, &web).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    pub fn unit(instance: &str) -> VmUnit {
        VmUnit::new(instance.parse().unwrap(), format!("/nix/store/{}-{instance}", "a".repeat(32)).parse().unwrap())
    }

    fn installed(dir: &Path, failover: Failover) -> RunDir {
        let run_dir = RunDir::new(dir);
        let unit = VmUnit { generation: Generation(3), failover, ..unit("web-0") };
        let account = run_dir::Account { user: "nobody".into(), group: "nogroup".into() };
        let installed = InstalledVm { unit, account, bridge: None, work_dir: dir.join("web-0") };
        run_dir.vm(&installed.unit.instance).write(&installed).unwrap();
        run_dir
    }

    #[test]
    fn the_wrong_unit_template_is_refused_and_the_error_names_the_right_one() {
        let dir = tempfile::tempdir().unwrap();
        let web = "web-0".parse().unwrap();
        for (placed, requested, unit) in [
            (Failover::Automatic, Failover::Manual, "blixard-auto@web-0"),
            (Failover::Manual, Failover::Automatic, "blixard-vm@web-0"),
        ] {
            let run_dir = installed(dir.path(), placed);
            let error = start_vm(&run_dir, &web, requested).unwrap_err();
            assert!(matches!(error, LauncherError::Refused(RefusedStart::WrongUnit { .. })), "{error}");
            assert!(error.to_string().contains(unit), "{error}");
        }
    }

    #[test]
    fn an_automatic_vm_without_a_fence_is_refused_and_recorded_as_not_started() {
        let dir = tempfile::tempdir().unwrap();
        let run_dir = installed(dir.path(), Failover::Automatic);
        let error = start_vm(&run_dir, &"web-0".parse().unwrap(), Failover::Automatic).unwrap_err();
        assert!(matches!(error, LauncherError::Refused(RefusedStart::FenceUnreachable { .. })), "{error}");
        assert!(blixard_sys::error_chain(&error).contains("blixard-fence.service"), "{error}");
        assert!(!dir.path().join("web-0").exists());
        let record = run_dir::read::<ExitRecord>(&run_dir.vm_exit(&"web-0".parse().unwrap())).unwrap();
        assert_eq!(record.map(|record| record.exit), Some(Exit::NotStarted));
    }
}
