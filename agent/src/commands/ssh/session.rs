//! Runs an OpenSSH client whose connection to a guest is tunnelled through the cluster.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use blixard_host::shell;
use blixard_proto::api as proto;
use rustix::fs::{MemfdFlags, Mode, fchmod, memfd_create};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::client::follow::{BROKEN_PIPE, stdout_closed, wait_for_removal};
use crate::client::{Client, GlobalOptions};
use crate::error::{CliError, CliResult};

/// How long ssh gets to report the remote command's exit status after standard output is closed.
const EXIT_GRACE: Duration = Duration::from_secs(2);

/// A login to a guest's SSH server.
pub struct SshSession<'a> {
    pub socket: &'a Path,
    pub user: &'a str,
    pub instance: &'a str,
    pub port: u16,
    /// The test copy to log in to, instead of the instance.
    pub copy: Option<&'a CopyLogin>,
}

pub struct CopyLogin {
    pub job: proto::VolumeJobRef,
    /// `None` if the guest takes no login key.
    pub private_key: Option<String>,
}

impl SshSession<'_> {
    /// Runs `program`, which is ssh or scp, with the options of this login followed by `arguments`.
    pub async fn run(&self, client: Client, program: &'static str, arguments: &[String]) -> CliResult {
        self.run_with(client, program, arguments, [Stdio::inherit(), Stdio::inherit()]).await
    }

    /// Runs a shell command in the guest, without a terminal.
    pub async fn run_command(&self, client: Client, command: &str, input: Stdio, output: Stdio) -> CliResult {
        let arguments = ["-T", "-l", self.user, "--", self.instance, command].map(str::to_owned);
        self.run_with(client, "ssh", &arguments, [input, output]).await
    }

    async fn run_with(
        &self,
        mut client: Client,
        program: &'static str,
        arguments: &[String],
        [input, output]: [Stdio; 2],
    ) -> CliResult {
        let failed = |source| CliError::Ssh { program, source };
        let proxy_command = self.proxy_command().map_err(failed)?;

        // Without a cluster login key, ssh falls back to the user's own keys.
        let key_file = match self.login_key(&mut client).await {
            Some(key) if self.user == "root" => Some(key_memfd(&key).map_err(failed)?),
            _ => None,
        };

        let mut command = self.command(program, &proxy_command, key_file.as_ref());
        let mut running =
            command.args(arguments).stdin(input).stdout(output).kill_on_drop(true).spawn().map_err(failed)?;
        // The reader of a pipe sees its end only once this process has closed it too.
        drop(command);

        let mut terminated = signal(SignalKind::terminate()).map_err(failed)?;
        let mut hung_up = signal(SignalKind::hangup()).map_err(failed)?;
        let unread = async {
            stdout_closed().await;
            tokio::time::sleep(EXIT_GRACE).await;
        };
        let ended = tokio::select! {
            ended = running.wait() => ended.map_err(failed)?,
            // The program is killed when its handle is dropped.
            () = unread => return Ok(ExitCode::from(BROKEN_PIPE)),
            removed = wait_for_removal(client, self.instance, true), if self.copy.is_none() => {
                return removed.and(Err(CliError::Removed { name: self.instance.to_owned() }));
            }
            _ = terminated.recv() => return Ok(ExitCode::from(128 + 15)),
            _ = hung_up.recv() => return Ok(ExitCode::from(128 + 1)),
        };

        let status = ended.code().unwrap_or_else(|| 128 + ended.signal().unwrap_or_default());
        Ok(ExitCode::from(u8::try_from(status).unwrap_or(u8::MAX)))
    }

    /// Returns the command line with which ssh opens the tunnel to the guest.
    fn proxy_command(&self) -> io::Result<String> {
        let Self { socket, instance, port, copy, .. } = *self;
        let blixard = std::env::current_exe()?;
        let command = format!("{} way --socket {} {instance} {port}", quoted(&blixard), quoted(socket));
        let Some(CopyLogin { job, .. }) = copy else { return Ok(command) };
        Ok(format!("{command} --copy {} {}", quoted(job.host.as_ref()), quoted(job.id.as_ref())))
    }

    /// Returns the private key with which root can log in to the guest, if the cluster provides one.
    async fn login_key(&self, client: &mut Client) -> Option<String> {
        if let Some(copy) = self.copy {
            return copy.private_key.clone();
        }
        let reply = client.login_key(proto::LoginKeyRequest { instance: self.instance.to_owned() }).await.ok()?;
        Some(reply.into_inner().private_key)
    }

    /// Returns `program` with the environment and the options of this login.
    fn command(&self, program: &str, proxy_command: &str, key_file: Option<&OwnedFd>) -> Command {
        let mut command = Command::new(program);
        if let Some(remote) = GlobalOptions::remote_for(self.socket) {
            command.env("BLIXARD_IDENTITY", &remote.identity);
            command.envs(remote.address().map(|address| ("BLIXARD_HOST", address.to_string())));
        }

        command.args(["-o", &format!("ProxyCommand={proxy_command}")]);
        // Host keys are not checked: the cluster already authenticates the path to the guest, and a guest without
        // volumes gets new host keys at each boot.
        command.args(["-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null", "-o", "LogLevel=ERROR"]);
        // A killed guest does not close the connection, so time the session out after 30 s.
        command.args(["-o", "ServerAliveInterval=10"]);

        if let Some(key_file) = key_file {
            command.args(["-i", &format!("/proc/{}/fd/{}", std::process::id(), key_file.as_raw_fd())]);
            // The user's ssh-agent may hold more keys than the guest allows attempts, and this key is useless later.
            command.args(["-o", "IdentitiesOnly=yes", "-o", "AddKeysToAgent=no"]);
        }
        command
    }
}

/// Writes `key` to a memfd. ssh closes inherited descriptors, so it opens the file through `/proc`.
fn key_memfd(key: &str) -> io::Result<OwnedFd> {
    let file = memfd_create("login", MemfdFlags::CLOEXEC)?;
    // ssh refuses a key that others may read.
    fchmod(&file, Mode::RUSR | Mode::WUSR)?;
    File::from(file.try_clone()?).write_all(key.as_bytes())?;
    Ok(file)
}

/// Quotes a path for the shell that ssh starts, and escapes `%`, which ssh itself expands.
fn quoted(path: &Path) -> String {
    shell::quoted(&path.display().to_string()).replace('%', "%%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_path_is_quoted_as_one_shell_word() {
        let path = "/run/it's 100% $(mine)";
        let word = quoted(Path::new(path)).replace("%%", "%");
        let printed = std::process::Command::new("sh").args(["-c", &format!("printf %s {word}")]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&printed.stdout), path);
    }
}
