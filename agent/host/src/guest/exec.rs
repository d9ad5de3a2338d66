//! Runs commands in a guest over SSH, with the login key of the VM's current run. A guest without one may have a guest agent.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};
use std::{fs, io};

use blixard_model::types::Hash;
use blixard_model::unit::GuestAccess;
use blixard_sys::program::{self, Keep};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

use super::agent_exec;
use crate::hypervisor::guest_agent::GuestAgentError;
use crate::shell::quoted;

/// A bidirectional byte stream between a host and a guest.
pub type GuestStream = Box<dyn ExecStream>;

pub trait ExecStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ExecStream for T {}

/// Timeout for the first attempt to connect to one address. It is short, so that a stale address delays little.
pub const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The port of logins, unless the runner names another. Clients request it in either case.
pub const SSH_PORT: u16 = 22;
/// The exit statuses of ssh after its own errors, and of `timeout` after it has stopped the command.
const SSH_ERROR: i32 = 255;
pub(super) const TIMED_OUT: i32 = 124;
/// The prefix of ssh's message for a failed TCP connection. ssh has the same exit status for all errors.
const NO_CONNECTION: &str = "ssh: connect to host";
/// Limits on the tail of a command's output that is kept, and on the part of its last line that is reported.
pub(super) const MAX_OUTPUT_BYTES: usize = 4096;
const MAX_LINE_CHARS: usize = 300;
/// The error message for a guest without a known address.
const UNKNOWN: &str = "the guest's address is not known to its host";
/// How much longer the host waits than the guest's own timeout, in case a process keeps the connection open.
pub(super) const TIMEOUT_MARGIN: Duration = Duration::from_secs(10);
/// Timeout for connecting and logging in. A guest keeps working on an abandoned handshake, so retrying early only makes
/// a slow guest slower.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);
/// A shared connection is closed after this time without a command.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);

/// An error running a command in a guest.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    #[error("cannot run ssh on this host: {0}")]
    NoSsh(#[source] io::Error),
    #[error("{UNKNOWN}")]
    NoAddress,
    /// No address accepted a connection.
    #[error("the guest is unreachable: {0}")]
    Unreachable(String),
    #[error("the guest does not import Blixard's guest module, so its host cannot log in")]
    NoKey,
    #[error("SSH login failed: {0}")]
    Login(String),
    #[error(transparent)]
    GuestAgent(GuestAgentError),
    #[error("the guest's qemu-guest-agent does not allow {0}")]
    Forbidden(&'static str),
    /// The command has started, and its result is unknown.
    #[error("the connection to the guest was lost")]
    Disconnected,
    #[error("timed out after {} s", .0.as_secs())]
    TimedOut(Duration),
    /// `line` is the last line of the command's standard error.
    #[error("exit status {status}{}{line}", if line.is_empty() { "" } else { ": " })]
    Failed { status: i32, line: String },
}

/// The SSH connection that a command uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExecConnection {
    /// A connection that stays open between commands, which saves a handshake and a login record for each.
    Shared,
    /// A separate connection, for a command that is not retried.
    Dedicated,
}

impl ExecConnection {
    const fn connect_timeout(self, command_timeout: Duration) -> Duration {
        match self {
            Self::Shared => command_timeout,
            Self::Dedicated => Duration::from_secs(15),
        }
    }
}

/// Runs a shell command in the guest, at the first of its addresses that accepts a connection. The guest itself stops
/// the command after `timeout`.
///
/// # Errors
/// Any [`ExecError`].
pub async fn run(
    access: &GuestAccess,
    command: &str,
    timeout: Duration,
    connection: ExecConnection,
) -> Result<(), ExecError> {
    if let Some(directory) = &access.guest_agent {
        return agent_exec::run(directory, command, timeout).await.map(drop);
    }
    output(access, command, timeout, connection).await.map(drop)
}

/// Returns whether the guest is set up for commands of its host.
pub fn runs_commands(access: &GuestAccess) -> bool {
    access.guest_agent.is_some() || access.login.exists()
}

/// Returns the port on the guest's network that a client's `port` stands for.
pub fn network_port(port: u16, login_port: Option<u16>) -> u16 {
    if port == SSH_PORT { login_port.unwrap_or(port) } else { port }
}

/// Like [`run`]. Returns the end of the command's standard output.
///
/// # Errors
/// Any [`ExecError`].
pub async fn output(
    access: &GuestAccess,
    command: &str,
    timeout: Duration,
    connection: ExecConnection,
) -> Result<String, ExecError> {
    if let Some(directory) = &access.guest_agent {
        // The guest agent returns only standard error.
        return agent_exec::run(directory, &format!("exec >&2\n{command}"), timeout).await;
    }

    let key = fs::read(&access.login).ok();
    let socket = if connection == ExecConnection::Shared
        && let Some(key) = &key
    {
        // Named after the key, so that no run of the VM uses the dead connection of an earlier one.
        Some(access.login.with_file_name(format!("ssh-{:.16}", Hash::of(key).to_string())))
    } else {
        None
    };
    let is_connected = match &socket {
        Some(socket) => UnixStream::connect(socket).await.is_ok(),
        None => false,
    };

    let port = network_port(SSH_PORT, access.login_port);
    let mut at = match access.addresses[..] {
        [] => return Err(ExecError::NoAddress),
        [first, ..] if is_connected => first,
        // Probe first: ssh has one timeout for connecting and logging in, which is too long for a dead address.
        _ => {
            let connected = connect(&access.addresses, port, connection.connect_timeout(timeout)).await;
            connected.map_err(|error| ExecError::Unreachable(error.to_string()))?.1
        }
    };
    at.set_port(port);

    let limit = timeout + TIMEOUT_MARGIN + if is_connected { Duration::ZERO } else { HANDSHAKE_TIMEOUT };
    let ssh = ssh(at, &access.login, socket.as_deref(), &with_timeout(command, timeout));
    match execute(ssh, timeout, limit).await {
        Err(ExecError::Login(_)) if key.is_none() => Err(ExecError::NoKey),
        result => result,
    }
}

/// Connects to the first of these addresses that accepts. Those that do not respond are tried again with more time for
/// each, until `timeout` has passed.
///
/// # Errors
/// The error of the first address, which is the most likely to be correct.
pub async fn connect(addresses: &[SocketAddr], port: u16, timeout: Duration) -> io::Result<(TcpStream, SocketAddr)> {
    let began = Instant::now();
    let mut attempt = FIRST_ATTEMPT_TIMEOUT;
    let mut remaining: Vec<_> = addresses.iter().copied().enumerate().collect();
    let mut first_error = None;

    while !remaining.is_empty() {
        let share = timeout.saturating_sub(began.elapsed()) / u32::try_from(remaining.len()).unwrap_or(u32::MAX);
        // The last attempt gets all remaining time, so that it is never shorter than the one before.
        let is_last = share < attempt * 5 / 2;

        for (rank, mut at) in std::mem::take(&mut remaining) {
            at.set_port(port);
            let connected = tokio::time::timeout(if is_last { share } else { attempt }, TcpStream::connect(at)).await;
            let error = match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => return Ok((stream, at)),
                Err(error) => error,
            };

            if !is_last && error.kind() == io::ErrorKind::TimedOut {
                remaining.push((rank, at));
            } else if rank == 0 {
                first_error = Some(io::Error::new(error.kind(), format!("{at}: {error}")));
            }
        }

        attempt *= 2;
    }

    Err(first_error.unwrap_or_else(|| io::Error::other(UNKNOWN)))
}

/// Runs ssh for at most `limit`. `timeout` is the shorter one that the guest applies.
async fn execute(ssh: Command, timeout: Duration, limit: Duration) -> Result<String, ExecError> {
    let Output { status, stdout, stderr } = match program::run(ssh, "", Keep::Last(MAX_OUTPUT_BYTES), limit).await {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(ExecError::TimedOut(limit)),
        output => output.map_err(ExecError::NoSsh)?,
    };
    let has_started = !stdout.is_empty();
    let line = last_line(&stderr);
    Err(match status.code() {
        Some(0) => return Ok(String::from_utf8_lossy(&stdout).trim().to_owned()),
        Some(SSH_ERROR) | None if has_started => ExecError::Disconnected,
        Some(SSH_ERROR) | None if line.starts_with(NO_CONNECTION) => ExecError::Unreachable(line),
        Some(SSH_ERROR) | None => ExecError::Login(line),
        Some(TIMED_OUT) => ExecError::TimedOut(timeout),
        Some(status) => ExecError::Failed { status, line },
    })
}

/// Returns the last non-empty line, without control characters because it is shown in tables.
pub(super) fn last_line(output: &[u8]) -> String {
    let output = String::from_utf8_lossy(output);
    let line = output.trim_end().lines().next_back().unwrap_or_default().trim_start();
    line.chars().take(MAX_LINE_CHARS).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

fn ssh(at: SocketAddr, login: &Path, socket: Option<&Path>, command: &str) -> Command {
    let address = match at {
        SocketAddr::V6(at) if at.scope_id() != 0 => format!("{}%{}", at.ip(), at.scope_id()),
        at => at.ip().to_string(),
    };
    let mut ssh = Command::new("ssh");
    // Host keys are not checked: the host knows its guest, and a guest without volumes has new keys after each start.
    let options = [
        "IdentitiesOnly=yes",
        "BatchMode=yes",
        "StrictHostKeyChecking=no",
        "UserKnownHostsFile=/dev/null",
        "LogLevel=ERROR",
        &format!("ConnectTimeout={}", HANDSHAKE_TIMEOUT.as_secs()),
        // Detect a guest that has become unreachable.
        "ServerAliveInterval=15",
    ];
    ssh.args(["-F", "none", "-l", "root", "-i"]).arg(login).args(options.iter().flat_map(|option| ["-o", option]));
    if let Some((directory, name)) = socket.and_then(|socket| socket.parent().zip(socket.file_name())) {
        // A relative path always fits into a socket address.
        ssh.current_dir(directory).arg("-S").arg(name);
        ssh.args(["-o", "ControlMaster=auto", "-o", &format!("ControlPersist={}", IDLE_TIMEOUT.as_secs())]);
    }
    ssh.args(["-p", &at.port().to_string(), "--", &address, command]);
    ssh
}

/// Wraps a command in `timeout`, because the guest does not notice when the host gives up. The wrapper first prints a
/// line to standard output, which shows that the command has started.
fn with_timeout(command: &str, timeout: Duration) -> String {
    format!("echo; timeout {} sh -c {}", timeout.as_secs(), quoted(command))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result of a shell script that stands in for ssh.
    async fn outcome(script: &str) -> String {
        let mut ssh = Command::new("sh");
        ssh.args(["-c", script]);
        let result = execute(ssh, Duration::from_secs(9), Duration::MAX).await;
        result.map_or_else(|error| error.to_string(), |_| "ok".to_owned())
    }

    #[tokio::test]
    async fn a_failed_login_is_distinguished_from_a_lost_connection() {
        for (script, expected) in [
            ("echo", "ok"),
            ("echo 'ssh: connect to host web' >&2; exit 255", "the guest is unreachable: ssh: connect to host web"),
            ("echo 'Permission denied' >&2; exit 255", "SSH login failed: Permission denied"),
            ("echo; echo 'Connection closed' >&2; exit 255", "the connection to the guest was lost"),
            ("echo; exit 124", "timed out after 9 s"),
        ] {
            assert_eq!(outcome(script).await, expected);
        }
    }

    #[tokio::test]
    async fn a_failure_is_reported_as_one_printable_line() {
        let noisy = r"seq 100000 >&2; printf '  it is\033[2J\tbroken\r\n\n' >&2; exit 4";
        assert_eq!(outcome(noisy).await, "exit status 4: it is [2J broken");
        assert_eq!(outcome("echo secret; false").await, "exit status 1");
    }

    #[tokio::test]
    async fn an_address_that_refuses_does_not_end_the_wait_for_a_slow_one() {
        let [slow, refusing] = [(); 2].map(|()| tokio::net::TcpSocket::new_v4().unwrap());
        slow.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let at = slow.local_addr().unwrap();
        refusing.bind(SocketAddr::from(([127, 0, 0, 2], at.port()))).unwrap();
        // Linux queues one connection more than the backlog, and then drops each SYN.
        let listener = slow.listen(0).unwrap();
        let _queued = TcpStream::connect(at).await.unwrap();
        let addresses = [refusing.local_addr().unwrap(), at];
        let error = connect(&addresses, at.port(), Duration::from_millis(200)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused, "the first address determines the error");
        let mut connected = std::pin::pin!(connect(&addresses, at.port(), Duration::from_secs(30)));
        let early = tokio::time::timeout(FIRST_ATTEMPT_TIMEOUT * 5 / 4, &mut connected).await;
        assert!(early.is_err(), "{early:?}");
        listener.accept().await.unwrap();
        assert_eq!(connected.await.unwrap().1, at);
    }

    #[test]
    fn a_command_is_quoted_as_one_shell_word() {
        let command = with_timeout(r#"printf %s "it's $((6 * 7))""#, Duration::from_secs(9));
        let printed = Command::new("sh").args(["-c", &command]).output();
        assert_eq!(String::from_utf8_lossy(&printed.unwrap().stdout), "\nit's 42");
    }
}
