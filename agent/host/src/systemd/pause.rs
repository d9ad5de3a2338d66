//! Pausing and resuming a VM, and setting its guest's clock afterwards.
//!
//! The launcher pauses the VM from a separate unit, because only the VM's user may use the hypervisor's control socket.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use blixard_core::types::InstanceId;
use blixard_core::unit::GuestAccess;

use super::{Systemd, UnitsError, file_error};
use crate::guest::exec::{self, Connection, ExecError};
use crate::guest::network;
use crate::nix::NixStore;
use crate::run_dir;

/// Timeout for a command that sets the guest's clock.
const CLOCK_COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a resume waits for the clock to be set. A slower guest gets it in the background.
const CLOCK_SYNC_TIMEOUT: Duration = Duration::from_secs(5);

impl<N: NixStore> Systemd<N> {
    pub(super) async fn set_paused(&self, instance: &InstanceId, paused: bool) -> Result<(), UnitsError> {
        let action = if paused { "pause" } else { "resume" };
        let unit = format!("blixard-{action}@{instance}.service");
        match self.services.bus.job("StartUnit", &(&*unit, "replace")).await {
            Ok(result) if result == "done" => {}
            Ok(_) => return Err(UnitsError::Pause { action, instance: instance.clone(), unit }),
            Err(source) => return Err(UnitsError::Start { unit, source }),
        }
        let marker = self.run_dir.vm_paused(instance);
        let was_paused = marker.exists();
        let noted = if paused { run_dir::write(&marker, &()) } else { run_dir::remove(&marker) };
        self.services.bus.touch();
        let access = network::guest_access(&self.run_dir, instance);
        if was_paused && !paused && access.login.exists() {
            let instance = instance.clone();
            let setting = tokio::spawn(async move {
                if let Err(error) = set_clock(&access).await {
                    tracing::warn!(%instance, %error, "cannot set the clock of a resumed guest");
                }
            });
            let _ = tokio::time::timeout(CLOCK_SYNC_TIMEOUT, setting).await;
        }
        noted.map_err(file_error(&unit))
    }
}

/// Sets the guest's wall clock to the host's. A hypervisor's pause may stop it, and nothing in the guest notices.
async fn set_clock(access: &GuestAccess) -> Result<(), ExecError> {
    // The first login measures how late the second one's command will run.
    let began = Instant::now();
    exec::run(access, "true", CLOCK_COMMAND_TIMEOUT, Connection::Dedicated).await?;
    let then = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + began.elapsed();
    let step = step_command((then + Duration::from_millis(500)).as_secs());
    exec::run(access, &step, CLOCK_COMMAND_TIMEOUT, Connection::Dedicated).await
}

/// Returns a command that steps the clock to `seconds`, unless it is as close as this method can get.
fn step_command(seconds: u64) -> String {
    format!("off=$(($(date +%s) - {seconds})); [ ${{off#-}} -le 1 ] || date -u -s @{seconds}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clock_that_is_wrong_is_stepped() {
        let stepped = |guest_seconds: u64| {
            let date = format!(r#"date() {{ if [ "$1" = +%s ]; then echo {guest_seconds}; else echo "$3"; fi; }}"#);
            let ran =
                std::process::Command::new("sh").arg("-c").arg(format!("{date}; {}", step_command(1000))).output();
            String::from_utf8(ran.unwrap().stdout).unwrap()
        };
        assert_eq!([400, 999, 1001, 1002].map(stepped), ["@1000\n", "", "", "@1000\n"]);
    }
}
