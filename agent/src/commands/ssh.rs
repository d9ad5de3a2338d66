//! `blixard ssh`, and the proxy that tunnels its connection through the cluster to the VM's host.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use blixard_host::shell;
use blixard_proto::api as proto;
use clap::Args;
use rustix::fs::{MemfdFlags, Mode, fchmod, memfd_create};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use super::console::{open, read_keys};
use crate::client::follow::{BROKEN_PIPE, stdout_closed, wait_for_removal};
use crate::client::lookup::only_instance;
use crate::client::{Route, connect};
use crate::error::{CliError, CliResult};
use crate::options::Socket;

/// How long ssh gets to report the remote command's exit status after standard output is closed.
const EXIT_GRACE: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct SshArgs {
    /// Name of an instance, such as web-0, or of a single-instance VM; use USER@web-0 for a user other than root
    name: String,
    /// Port of the guest's SSH server
    #[arg(long, short, default_value_t = 22)]
    port: u16,
    #[command(flatten)]
    socket: Socket,
    /// Command to run in the guest instead of a login shell; as with ssh, the guest's shell interprets it
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

#[derive(Args, Debug)]
pub struct ProxyArgs {
    instance: String,
    port: u16,
    #[command(flatten)]
    socket: Socket,
}

/// Runs ssh with [`proxy`] as its `ProxyCommand`.
pub async fn ssh(args: &SshArgs) -> CliResult {
    let SshArgs { name, port, socket, command } = args;
    let (user, name) = name.rsplit_once('@').unwrap_or(("root", name));
    let mut client = connect(&socket.socket).await.map_err(CliError::Connect)?;
    let instance = only_instance(&mut client, name).await?.name;
    let own = std::env::current_exe().map_err(CliError::Ssh)?;
    let proxy_command = format!("{} way --socket {} {instance} {port}", quoted(&own), quoted(&socket.socket));
    // Without a cluster login key, ssh falls back to the user's own keys.
    let key = match client.login_key(proto::LoginKeyRequest { instance: instance.clone() }).await {
        Ok(reply) if user == "root" => Some(key_memfd(&reply.into_inner().private_key).map_err(CliError::Ssh)?),
        _ => None,
    };
    let mut ssh = Command::new("ssh");
    if let Some(remote) = &Route::current().remote {
        ssh.env("BLIXARD_HOST", remote.address.as_str()).env("BLIXARD_IDENTITY", &remote.identity);
    }
    // The cluster already authenticates the path to the guest. A guest without volumes gets new host keys at each boot.
    ssh.args(["-o", &format!("ProxyCommand={proxy_command}"), "-o", "StrictHostKeyChecking=no"])
        .args(["-o", "UserKnownHostsFile=/dev/null", "-o", "LogLevel=ERROR"])
        // A killed guest does not close the connection, so time the session out after 30 s.
        .args(["-o", "ServerAliveInterval=10"])
        .args(["-l", user]);
    if let Some(key) = &key {
        ssh.args(["-i", &format!("/proc/{}/fd/{}", std::process::id(), key.as_raw_fd())]);
        // The user's ssh-agent may hold more keys than the guest allows attempts, and this key is useless later.
        ssh.args(["-o", "IdentitiesOnly=yes", "-o", "AddKeysToAgent=no"]);
    }
    let mut running = ssh.args(["--", &instance]).args(command).kill_on_drop(true).spawn().map_err(CliError::Ssh)?;
    let [mut terminated, mut hung_up] =
        [signal(SignalKind::terminate()).map_err(CliError::Ssh)?, signal(SignalKind::hangup()).map_err(CliError::Ssh)?];
    let unread = async {
        stdout_closed().await;
        tokio::time::sleep(EXIT_GRACE).await;
    };
    let ended = tokio::select! {
        ended = running.wait() => ended.map_err(CliError::Ssh)?,
        // ssh is killed when its handle is dropped.
        () = unread => return Ok(ExitCode::from(BROKEN_PIPE)),
        removed = wait_for_removal(client, &instance, true) => return removed.and(Err(CliError::Removed { name: instance.clone() })),
        _ = terminated.recv() => return Ok(ExitCode::from(128 + 15)),
        _ = hung_up.recv() => return Ok(ExitCode::from(128 + 1)),
    };
    let status = ended.code().unwrap_or_else(|| 128 + ended.signal().unwrap_or_default());
    Ok(ExitCode::from(u8::try_from(status).unwrap_or(u8::MAX)))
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

/// Connects standard input and output to a TCP port of a guest.
pub async fn proxy(args: &ProxyArgs) -> CliResult {
    let mut client = connect(&args.socket.socket).await.map_err(CliError::Connect)?;
    let (input, mut output) = open(&mut client, &args.instance, args.port).await.map_err(CliError::Rpc)?;
    let mut keys = read_keys();
    tokio::spawn(async move {
        while let Some(data) = keys.recv().await {
            if input.send(proto::AttachRequest { data, ..proto::AttachRequest::default() }).await.is_err() {
                return;
            }
        }
    });
    while let Some(proto::AttachReply { data }) = output.message().await.map_err(CliError::Rpc)? {
        let mut out = io::stdout().lock();
        out.write_all(&data).and_then(|()| out.flush()).map_err(CliError::Print)?;
    }
    Ok(ExitCode::SUCCESS)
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
