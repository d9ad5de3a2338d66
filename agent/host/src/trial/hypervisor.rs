//! Starts and stops the runner of a copy, as the launcher does for that of an instance.

use std::error::Error;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use blixard_model::types::{ExitCause, VmName};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::process::Child;
use tokio::runtime::Handle;

use super::directory::{self, listen};
use super::isolation::{self, Obstacle, Substitutes};
use super::protocol::SandboxPlan;
use crate::account::AccountIds;
use crate::confinement::Confinement;
use crate::guest::cloud_init::{self, CloudInitError};
use crate::guest::credentials::{self, CredentialsError};
use crate::guest::directory_shares::{self, DirectoryShareError};
use crate::guest::{login, saved_files, shares};
use crate::hypervisor::shutdown::RunningHypervisor;
use crate::import::seed;
use crate::runner::Runner;
use crate::shell::quoted;

/// The variable in which the unit names the host's virtiofsd.
const VIRTIOFSD_VARIABLE: &str = "BLIXARD_VIRTIOFSD";

/// Why a runner cannot start. The launcher would fail to start an instance for the same reason.
pub type RunnerStartError = Box<dyn Error + Send + Sync>;

/// Returns whether the host lacks a secret or a directory, which the switch to the new system may install.
pub fn is_unmet_need(error: &RunnerStartError) -> bool {
    matches!(error.downcast_ref(), Some(CredentialsError::Read { .. }))
        || matches!(error.downcast_ref(), Some(CloudInitError::Read { .. }))
        || matches!(error.downcast_ref(), Some(DirectoryShareError::Unreadable { .. }))
}

/// Starts the runner in its view, with pipes for its console and its messages. Must be called in a Tokio runtime.
pub fn start(plan: &SandboxPlan, owner: &AccountIds, public_key: Option<String>) -> Result<Child, RunnerStartError> {
    let unit = &plan.system.unit;
    let runner = &Runner::of(&unit.runner);
    let work_dir = &plan.work_dir;
    owner.join_groups()?;
    seed::create_missing(runner, work_dir, owner)?;

    let blixard = std::env::current_exe()?;
    let wrapper = format!("{} gate isolate --", quoted(&blixard.to_string_lossy()));
    let mut command = runner.qemu_script().and_then(|script| script.through(&wrapper)).ok_or(Obstacle::Runner)?;
    let mut view = plan_view(&unit.instance.vm, runner, work_dir, owner);
    view.show(blixard);
    view.attach_to_host();
    let runtime = Handle::current();

    owner.run_as(|| {
        directory_shares::check_access(runner)?;
        credentials::install(work_dir, credentials::read(runner, unit)?)?;
        cloud_init::install(runner, unit, work_dir)?;
        saved_files::install(runner, work_dir, unit.generation, None, plan.saved_files.clone())?;
        login::install(work_dir, Ok(public_key))?;

        view.follow_links()?;
        view.enter()?;
        let shares = serve_shares(runner, plan)?;
        let substitutes = Substitutes { stand_ins: plan.stand_ins.clone(), shares };

        command.current_dir(work_dir).env("TMPDIR", work_dir).env_remove("NOTIFY_SOCKET");
        command.env(isolation::VARIABLE, serde_json::to_string(&substitutes)?);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let _context = runtime.enter();
        Ok(tokio::process::Command::from(command).spawn()?)
    })?
}

/// Decides what the copy will see. It has the daemons of its shares in its own view.
fn plan_view(vm: &VmName, runner: &Runner, work_dir: &Path, owner: &AccountIds) -> Confinement {
    let (own_directory, data_dir) = directory::around(work_dir);
    let mut view = Confinement::of_runner(owner.uid, data_dir, work_dir, runner, &runner.host_paths_for(vm));
    view.set_directory(own_directory);
    // The original's daemons must stay out of reach, although the runner names their sockets.
    view.forbid(shares::SOCKET_DIR.into());
    for share in runner.virtiofs_shares() {
        view.show(share.source);
    }
    view
}

/// Starts a daemon for each share, which ends with the unit. Returns the sockets for [`Substitutes::shares`].
fn serve_shares(runner: &Runner, plan: &SandboxPlan) -> io::Result<Vec<(PathBuf, String)>> {
    let mut sockets = Vec::new();
    for (number, share) in runner.virtiofs_shares().into_iter().enumerate() {
        let socket = format!(".share-{number}");
        let listener = OwnedFd::from(listen(&plan.work_dir, &socket)?);

        // The daemon of the store expects its socket as descriptor 3, and that of a directory as descriptor 0.
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", r#"exec "$0" "$@" 3<&0"#]);
        if let Some(daemon) = isolation::share_daemon(runner, &share) {
            shell.arg(daemon);
        } else {
            // The runner of a pinned VM brings no daemon. The job has refused any such share but one of the store.
            shell.arg(std::env::var_os(VIRTIOFSD_VARIABLE).unwrap_or_else(|| "virtiofsd".into()));
            shell.args(["--fd=3", "--sandbox=none", "--inode-file-handles=never", "--shared-dir"]).arg(&share.source);
        }
        shell.env_remove("NOTIFY_SOCKET").stdin(listener).spawn()?;
        sockets.push((share.socket, socket));
    }
    Ok(sockets)
}

/// Shuts the guest of the runner `pid` down within its stop timeout, and returns how that has ended. This blocks.
pub fn shut_down(plan: &SandboxPlan, owner: &AccountIds, pid: Pid) -> Result<ExitCause, RunnerStartError> {
    let unit = &plan.system.unit;
    let main = pidfd_open(pid, PidfdFlags::empty())?;
    let runner = Runner::of(&unit.runner);
    Ok(owner.run_as(|| {
        let hypervisor =
            RunningHypervisor { runner: &runner, work_dir: &plan.work_dir, pid, main: &main, processes: &|| vec![pid] };
        hypervisor.shut_down(Instant::now() + unit.stop_timeout())
    })??)
}
