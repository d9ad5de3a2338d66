//! A synchronous client for qemu-guest-agent. The guest controls every response, so each has a size limit and a deadline.
//!
//! QEMU serves one client at a time, and a client that freezes the guest's file systems stays connected while they must be
//! frozen. A client that finds them frozen therefore thaws them: whoever froze them has finished or died. The agent connects
//! every few seconds, so no freeze outlives a killed job or a live migration. The guest monitor connects after a
//! killed job too, because the agent may be down.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use blixard_model::limits;
use blixard_model::untrusted::abbreviate;
use data_encoding::BASE64;
use ring::rand::{SystemRandom, generate};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::files::pinned::Pinned;
use crate::runner::GUEST_AGENT_SOCKET;

/// No UTF-8 text contains this byte. It resets the guest agent's parser, and precedes the response to a synchronisation.
const DELIMITER: u8 = 0xff;
/// Timeout for a freeze, in which the guest writes all its dirty pages.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(20);
/// A clock that is this close to the host's is not stepped.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);
const MAX_REASON_BYTES: usize = 200;

/// Exists in the working directory from the request of a freeze until its job has seen the thaw. The guest agent responds to
/// nobody else meanwhile, which says nothing about the guest's health.
pub const FREEZE_MARKER: &str = ".freezing";
/// A killed job leaves the marker behind, so it expires.
const FREEZE_MARKER_TTL: Duration = Duration::from_secs(300);

/// Whether a guest's file systems have been thawed after a freeze.
#[derive(PartialEq, Serialize, Deserialize)]
pub enum Thaw {
    /// A poll has found the guest thawed after the freeze at this time. Only a job can remove the marker of a freeze.
    Confirmed(Option<SystemTime>),
    Failed {
        message: String,
    },
}

/// Returns whether a freeze may be occupying the guest agent of the VM in `directory`.
pub fn is_freezing(directory: &Path) -> bool {
    let modified = directory.join(FREEZE_MARKER).symlink_metadata().and_then(|marker| marker.modified());
    modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < FREEZE_MARKER_TTL))
}

/// Returns when a job requested a freeze of the current run of the VM in `directory`, if it has not seen the thaw.
pub fn unconfirmed_freeze(directory: &Path) -> Option<SystemTime> {
    let modified = |name| directory.join(name).symlink_metadata().and_then(|file| file.modified()).ok();
    // QEMU creates the socket when it starts.
    let started_at = modified(GUEST_AGENT_SOCKET)?;
    modified(FREEZE_MARKER).filter(|requested_at| *requested_at >= started_at)
}

#[derive(Debug, thiserror::Error)]
pub enum GuestAgentError {
    #[error("qemu-guest-agent does not respond")]
    Unreachable(#[from] io::Error),
    #[error("qemu-guest-agent sent an invalid response")]
    Invalid,
    #[error("qemu-guest-agent rejected {command}: {reason}")]
    Refused { command: &'static str, reason: String, is_disabled: bool },
    #[error("cannot thaw the guest's file systems")]
    Frozen(#[source] Box<Self>),
}

/// A connection to the guest agent of one VM.
pub struct GuestAgent {
    stream: BufReader<UnixStream>,
    /// The timeout of each request.
    timeout: Duration,
}

/// The addresses of one of the guest's network interfaces.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GuestInterface {
    /// In lower case, with colons.
    pub mac: String,
    pub addresses: Vec<IpAddr>,
}

/// How a command has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommandExit {
    /// As a shell reports it.
    pub status: i32,
    pub stderr: Vec<u8>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Response<T> {
    Return(T),
    Error { class: Option<String>, desc: String },
}

impl GuestAgent {
    /// Connects to the socket in a VM's working directory, and thaws the guest's file systems if they are frozen.
    ///
    /// # Errors
    /// The guest runs no agent, is paused, or does not thaw.
    pub fn connect(directory: &Path, timeout: Duration) -> Result<Self, GuestAgentError> {
        let stream = Pinned::socket(directory, Path::new(GUEST_AGENT_SOCKET))?.connect(timeout)?;
        let mut agent = Self { stream: BufReader::new(stream), timeout };
        agent.synchronise()?;
        match agent.execute::<String>("guest-fsfreeze-status", &json!({})) {
            Ok(status) if status == "frozen" => agent.thaw().map_err(|error| GuestAgentError::Frozen(error.into()))?,
            Ok(_) | Err(GuestAgentError::Refused { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(agent)
    }

    /// Discards the responses that earlier clients have not read.
    fn synchronise(&mut self) -> Result<(), GuestAgentError> {
        let random = generate(&SystemRandom::new()).expect("the kernel provides random numbers");
        let id = u32::from_le_bytes(random.expose());
        self.stream.get_ref().write_all(&[DELIMITER])?;
        self.send("guest-sync-delimited", &json!({ "id": id }))?;
        let deadline = Instant::now() + self.timeout;
        let mut remaining = limits::GUEST_AGENT_RESPONSE.max;
        loop {
            let line = self.read_line(deadline, remaining)?;
            remaining -= line.len();
            let text = line.rsplit(|byte| *byte == DELIMITER).next().unwrap_or_default();
            if matches!(serde_json::from_slice(text), Ok(Response::<u32>::Return(found)) if found == id) {
                return Ok(());
            }
        }
    }

    /// Flushes and freezes the guest's file systems, until [`Self::thaw`] or the next connection.
    ///
    /// # Errors
    /// The guest refuses or is too slow. It may freeze nevertheless.
    pub fn freeze(&mut self) -> Result<(), GuestAgentError> {
        self.execute_within::<IgnoredAny>("guest-fsfreeze-freeze", &json!({}), FREEZE_TIMEOUT).map(drop)
    }

    /// # Errors
    /// The guest refuses or does not respond.
    pub fn thaw(&mut self) -> Result<(), GuestAgentError> {
        self.execute::<IgnoredAny>("guest-fsfreeze-thaw", &json!({})).map(drop)
    }

    /// Requests that the guest powers off. It responds only to refuse, which is ignored.
    ///
    /// # Errors
    /// The request cannot be sent.
    pub fn shut_down(&mut self) -> Result<(), GuestAgentError> {
        self.send("guest-shutdown", &json!({}))?;
        // QEMU discards what it has not passed on when the connection closes.
        _ = self.synchronise();
        Ok(())
    }

    /// Returns the interfaces that have a MAC address.
    ///
    /// # Errors
    /// The guest refuses or does not respond.
    pub fn interfaces(&mut self) -> Result<Vec<GuestInterface>, GuestAgentError> {
        #[derive(Deserialize, Default)]
        #[serde(default, rename_all = "kebab-case")]
        struct Interface {
            hardware_address: String,
            ip_addresses: Vec<Address>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "kebab-case")]
        struct Address {
            ip_address: String,
        }
        let is_mac = |text: &str| text.len() == 17 && text.split(':').all(|byte| byte.len() == 2);
        let parse = |interface: Interface| GuestInterface {
            mac: interface.hardware_address.to_ascii_lowercase(),
            addresses: interface.ip_addresses.iter().filter_map(|address| address.ip_address.parse().ok()).collect(),
        };
        let all: Vec<Interface> = self.execute("guest-network-get-interfaces", &json!({}))?;
        Ok(all.into_iter().filter(|interface| is_mac(&interface.hardware_address)).map(parse).collect())
    }

    /// Steps the guest's wall clock to the host's, unless it is close.
    ///
    /// # Errors
    /// The guest refuses or does not respond.
    pub fn set_clock(&mut self) -> Result<(), GuestAgentError> {
        if self.has_correct_clock()? {
            return Ok(());
        }
        match self.execute::<IgnoredAny>("guest-set-time", &json!({ "time": wall_clock().as_nanos() })) {
            // A guest without hwclock sets its clock, and then reports an error.
            Err(GuestAgentError::Refused { .. }) if self.has_correct_clock()? => Ok(()),
            result => result.map(drop),
        }
    }

    fn has_correct_clock(&mut self) -> Result<bool, GuestAgentError> {
        let earliest = wall_clock().saturating_sub(CLOCK_TOLERANCE);
        let guest = Duration::from_nanos(self.execute("guest-get-time", &json!({}))?);
        Ok((earliest..=wall_clock() + CLOCK_TOLERANCE).contains(&guest))
    }

    /// Starts a shell command in the guest, and returns its process id.
    ///
    /// # Errors
    /// The guest refuses or does not respond.
    pub fn start_command(&mut self, command: &str) -> Result<i64, GuestAgentError> {
        #[derive(Deserialize)]
        struct Started {
            pid: i64,
        }
        let arguments = json!({ "path": "/bin/sh", "arg": ["-c", command], "capture-output": true });
        self.execute::<Started>("guest-exec", &arguments).map(|started| started.pid)
    }

    /// Returns how a command has ended, or `None` if it is still running.
    ///
    /// # Errors
    /// The guest refuses or does not respond.
    pub fn command_exit(&mut self, pid: i64) -> Result<Option<CommandExit>, GuestAgentError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "kebab-case")]
        struct ExecStatus {
            exited: bool,
            exitcode: Option<i32>,
            signal: Option<u8>,
            err_data: Option<String>,
        }
        let found: ExecStatus = self.execute("guest-exec-status", &json!({ "pid": pid }))?;
        if !found.exited {
            return Ok(None);
        }
        let status = found.exitcode.or(found.signal.map(|signal| 128 + i32::from(signal)));
        let stderr = BASE64.decode(found.err_data.unwrap_or_default().as_bytes()).unwrap_or_default();
        Ok(Some(CommandExit { status: status.ok_or(GuestAgentError::Invalid)?, stderr }))
    }

    fn execute<T: DeserializeOwned>(&mut self, command: &'static str, arguments: &Value) -> Result<T, GuestAgentError> {
        self.execute_within(command, arguments, self.timeout)
    }

    fn execute_within<T: DeserializeOwned>(
        &mut self,
        command: &'static str,
        arguments: &Value,
        timeout: Duration,
    ) -> Result<T, GuestAgentError> {
        self.send(command, arguments)?;
        let line = self.read_line(Instant::now() + timeout, limits::GUEST_AGENT_RESPONSE.max)?;
        match serde_json::from_slice(&line).map_err(|_| GuestAgentError::Invalid)? {
            Response::Return(value) => Ok(value),
            Response::Error { class, desc } => {
                let reason = abbreviate(&desc, MAX_REASON_BYTES);
                Err(GuestAgentError::Refused {
                    command,
                    reason,
                    is_disabled: class.as_deref() == Some("CommandNotFound"),
                })
            }
        }
    }

    fn send(&mut self, command: &str, arguments: &Value) -> io::Result<()> {
        let line = format!("{}\n", json!({ "execute": command, "arguments": arguments }));
        self.stream.get_ref().write_all(line.as_bytes())
    }

    /// Reads a line of at most `max_bytes`. The deadline also ends a line that arrives byte by byte.
    fn read_line(&mut self, deadline: Instant, max_bytes: usize) -> Result<Vec<u8>, GuestAgentError> {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(io::Error::from(io::ErrorKind::TimedOut).into());
            }

            self.stream.get_ref().set_read_timeout(Some(remaining))?;
            let available = match self.stream.fill_buf() {
                Ok([]) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                Ok(available) => available,
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

            let length = available.iter().position(|byte| *byte == b'\n').map_or(available.len(), |at| at + 1);
            if line.len() + length > max_bytes {
                return Err(GuestAgentError::Invalid);
            }
            line.extend_from_slice(&available[..length]);
            self.stream.consume(length);
        }
        Ok(line)
    }
}

fn wall_clock() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
pub(crate) mod tests;
