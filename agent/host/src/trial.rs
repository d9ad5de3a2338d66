//! Trials: test copies of an instance, which boot beside it and can affect nothing.
//!
//! ```text
//!   volume job                               blixard-trial@NAME.service, with its own network namespace
//!     View ◀── DiskServer ◀──── NBD ───────    QEMU
//!     Trial ◀──── job.sock: Plan, Reports ─▶   sandbox: starts the runner, and runs its readiness check
//!   agent ─────── attach.sock ─────────────▶   the guest's ports and its console
//! ```
//!
//! The unit isolates the copy: it has no link to the host's network, and can write only to its own directory. It ends when
//! its connection to the job closes. `docs/internals/backups.md` has the reasons.

mod attach;
mod console;
mod data_check;
mod directory;
mod disk_server;
mod examiner;
mod exit;
mod hypervisor;
pub mod isolation;
mod network;
mod overlay;
mod protocol;
pub mod sandbox;
mod verdict;
pub mod view;

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use blixard_model::command::SavedFiles;
use blixard_model::unit::VmUnit;
use blixard_sys::program::run_tool;

pub use attach::{attach, login_key};
pub use directory::{TrialDir, TrialName};
use disk_server::DiskServer;
use protocol::JOB_SOCKET;
pub use protocol::{SandboxPlan, SandboxReport, Symptom, System, Test, TrialFailure};
use view::View;

use crate::account::{AccountError, AccountIds, KVM_GROUP};
use crate::guest::saved_files;
use crate::run_dir::Account;
use crate::runner::Runner;

/// The memory of the sandbox, its DHCP server and its SSH connection, which an instance's unit does not contain.
const SANDBOX_MEMORY_MIB: u64 = 16;

#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    #[error(transparent)]
    Account(#[from] AccountError),
    #[error("cannot create the files of the copy")]
    Files(#[source] io::Error),
    #[error("cannot start the unit of the copy\nhint: see `journalctl -u {unit}` on its host")]
    Start { unit: String, source: io::Error },
    #[error("the unit of the copy has exited\nhint: see `journalctl -u {unit}` on its host")]
    Exited { unit: String },
    #[error("cannot remove the copy")]
    Remove(#[source] io::Error),
}

/// One boot of a copy. Dropping it kills the copy, and deletes its files. Only its view keeps what it has written.
pub struct Trial<'a> {
    directory: &'a TrialDir,
    sandbox: Option<(UnixStream, Receiver<SandboxReport>)>,
    /// Stops after the hypervisor.
    disks: Option<DiskServer>,
}

impl<'a> Trial<'a> {
    /// Boots `system` on the disks of `view`, with the limits of its instance.
    ///
    /// # Errors
    /// `Account`, `Files`, `Start`.
    pub fn start(
        directory: &'a TrialDir,
        system: &System,
        view: &View,
        account: &Account,
        saved_files: Option<SavedFiles>,
        test: Option<Test>,
    ) -> Result<Self, TrialError> {
        let owner = AccountIds::lookup(account, Some(KVM_GROUP))?;
        let mut trial = Self { directory, sandbox: None, disks: None };
        directory.create(&owner).map_err(TrialError::Files)?;

        let exports = view.exports(&Runner::of(&system.unit.runner));
        let stand_ins = exports.iter().map(|export| directory.create_stand_in(&export.image, export.bytes, &owner));
        let stand_ins = stand_ins.collect::<io::Result<_>>().map_err(TrialError::Files)?;
        let listener = directory.listen_for_disks(&owner).map_err(TrialError::Files)?;
        trial.disks = Some(DiskServer::start(listener, exports).map_err(TrialError::Files)?);

        let plan = SandboxPlan {
            system: system.clone(),
            account: account.clone(),
            work_dir: directory.work_dir(),
            stand_ins,
            saved_files,
            has_overlays: true,
            test,
        };
        let sandbox =
            start_unit(directory, &plan).and_then(|sandbox| Ok((sandbox.try_clone()?, read_reports(sandbox))));
        trial.sandbox = Some(sandbox.map_err(|source| TrialError::Start { unit: directory.unit(), source })?);
        Ok(trial)
    }

    /// Requests a shutdown of the guest. The last report is then `Exited` or `NotShutDown`.
    pub fn request_shutdown(&self) {
        let (sandbox, _) = self.sandbox.as_ref().expect("the trial has started");
        // If the sandbox has exited, the next report says so.
        _ = (&*sandbox).write_all(b"\n");
    }

    /// Returns the files that the guest has saved.
    pub fn saved_files(&self) -> Option<SavedFiles> {
        saved_files::read(&self.directory.work_dir().join(saved_files::DISK), 0)
    }

    /// Returns the sandbox's next report, or `None` if there is none within `timeout`.
    ///
    /// # Errors
    /// `Exited`.
    pub fn next_report(&self, timeout: Duration) -> Result<Option<SandboxReport>, TrialError> {
        let (_, reports) = self.sandbox.as_ref().expect("the trial has started");
        match reports.recv_timeout(timeout) {
            Ok(report) => Ok(Some(report)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => Err(TrialError::Exited { unit: self.directory.unit() }),
        }
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        // The job calls `remove` again before it ends, and reports an error then.
        _ = remove(self.directory);
    }
}

/// Kills a copy if it is running, and deletes its files.
///
/// # Errors
/// `Remove`.
pub fn remove(directory: &TrialDir) -> Result<(), TrialError> {
    if !directory.exists() {
        return Ok(());
    }
    let stopped = run_tool(Command::new("systemctl").args(["stop", &directory.unit()]), "");
    stopped.and_then(|_| directory.remove()).map_err(TrialError::Remove)
}

/// Starts the sandbox, and sends it the plan.
fn start_unit(directory: &TrialDir, plan: &SandboxPlan) -> io::Result<UnixStream> {
    let listener = directory::listen(directory.run_path(), JOB_SOCKET)?;
    set_limits(directory, &plan.system.unit)?;
    run_tool(Command::new("systemctl").args(["start", &directory.unit()]), "")?;
    // The unit counts as started only once it has connected.
    listener.set_nonblocking(true)?;
    let (mut sandbox, _) = listener.accept()?;
    sandbox.write_all(&protocol::line(plan))?;
    Ok(sandbox)
}

/// Gives the copy's unit the limits that the instance's would have.
fn set_limits(directory: &TrialDir, unit: &VmUnit) -> io::Result<()> {
    let memory_mib = Runner::of(&unit.runner).memory_max_mib(unit.memory_max_mib).saturating_add(SANDBOX_MEMORY_MIB);
    let limits = [format!("MemoryMax={memory_mib}M"), format!("CPUQuota={}%", u64::from(unit.cpus) * 100)];
    run_tool(Command::new("systemctl").args(["set-property", "--runtime", &directory.unit()]).args(limits), "")
        .map(drop)
}

fn read_reports(sandbox: UnixStream) -> Receiver<SandboxReport> {
    let (sender, reports) = mpsc::sync_channel(1);
    thread::spawn(move || {
        let lines = BufReader::new(sandbox).lines().map_while(Result::ok);
        lines.map_while(|line| serde_json::from_str(&line).ok()).try_for_each(|report| sender.send(report))
    });
    reports
}
