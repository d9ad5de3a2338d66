//! A synchronous client for QEMU's monitor (QMP).
//!
//! QEMU serves one client at a time, and `microvm-shutdown` is also a client. A caller that polls should therefore
//! reconnect for each poll, so that the VM can be stopped meanwhile.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Pid;
use serde_json::{Value, json};

use crate::files::fd_passing;
use crate::files::pinned::Pinned;

/// Timeout for a place in QEMU's backlog, which polls soon fill while QEMU is slow. A backup that gave up then would leave
/// its overlay attached to a healthy guest.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for a response. Another client may be served first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// A longer message is cut off, and so is invalid.
const MAX_MESSAGE_BYTES: u64 = 4 << 20;

#[derive(Debug, thiserror::Error)]
pub enum MonitorError {
    #[error("cannot reach QEMU at {path}\nhint: check whether the VM has exited, or was suspended")]
    Unreachable { path: PathBuf, source: io::Error },
    #[error("QEMU rejected {command}: {reason}")]
    Refused { command: String, reason: String },
}

/// A connection to the monitor of one VM.
pub struct Monitor {
    lines: BufReader<UnixStream>,
    path: PathBuf,
}

impl Monitor {
    /// Connects to the monitor socket in `directory`.
    ///
    /// # Errors
    /// `Unreachable`, `Refused`.
    pub fn connect(directory: &Path, socket: &str) -> Result<Self, MonitorError> {
        let path = directory.join(socket);
        match connect(directory, socket) {
            Ok(stream) => Self::handshake(stream, path),
            Err(source) => Err(MonitorError::Unreachable { path, source }),
        }
    }

    /// Negotiates QMP on a connection to the socket at `path`.
    ///
    /// # Errors
    /// `Unreachable`, `Refused`.
    pub fn handshake(stream: UnixStream, path: PathBuf) -> Result<Self, MonitorError> {
        let mut monitor = Self { lines: BufReader::new(stream), path };
        monitor.read()?;
        monitor.execute("qmp_capabilities", &json!({}))?;
        Ok(monitor)
    }

    /// Returns whether one of these processes has created the socket, whose path a hypervisor can redirect.
    pub fn is_served_by(&self, processes: &[Pid]) -> bool {
        rustix::net::sockopt::socket_peercred(self.lines.get_ref()).is_ok_and(|peer| processes.contains(&peer.pid))
    }

    /// Executes a QMP command and returns its result.
    ///
    /// # Errors
    /// `Unreachable`, `Refused`.
    pub fn execute(&mut self, command: &str, arguments: &Value) -> Result<Value, MonitorError> {
        self.send(command, arguments, None)
    }

    /// Passes a file descriptor to QEMU, which can then open it as `/dev/fdset/NUMBER`.
    ///
    /// # Errors
    /// `Unreachable`, `Refused`.
    pub fn add_fd(&mut self, number: usize, file: &File) -> Result<(), MonitorError> {
        self.send("add-fd", &json!({ "fdset-id": number }), Some(file.as_fd())).map(drop)
    }

    /// Passes a file descriptor to QEMU, which then knows it as `name`.
    ///
    /// # Errors
    /// `Unreachable`, `Refused`.
    pub fn pass_fd(&mut self, name: &str, fd: BorrowedFd<'_>) -> Result<(), MonitorError> {
        self.send("getfd", &json!({ "fdname": name }), Some(fd)).map(drop)
    }

    fn send(&mut self, command: &str, arguments: &Value, file: Option<BorrowedFd<'_>>) -> Result<Value, MonitorError> {
        let id = RandomState::new().hash_one(command).to_string();
        let line = format!("{}\n", json!({ "execute": command, "arguments": arguments, "id": id }));
        let sent = match file {
            // A Unix stream socket accepts a short message in a single write.
            Some(file) => fd_passing::send(self.lines.get_ref(), line.as_bytes(), file),
            None => self.lines.get_mut().write_all(line.as_bytes()),
        };
        sent.map_err(|source| self.unreachable(source))?;
        loop {
            let response = self.read()?;
            // If a client disconnects while its command runs, QEMU sends the response to the next client.
            if response.get("id").is_some_and(|other| *other != id) {
                continue;
            }
            if let Some(error) = response.get("error") {
                let reason = error["desc"].as_str().unwrap_or("no reason given").to_owned();
                return Err(MonitorError::Refused { command: command.to_owned(), reason });
            }
            if let Some(response) = response.get("return") {
                return Ok(response.clone());
            }
        }
    }

    /// Reads the next message, which may be an event.
    fn read(&mut self) -> Result<Value, MonitorError> {
        let mut line = String::new();
        let read = match (&mut self.lines).take(MAX_MESSAGE_BYTES).read_line(&mut line) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => serde_json::from_str(&line).map_err(io::Error::from),
            Err(error) => Err(error),
        };
        read.map_err(|source| self.unreachable(source))
    }

    fn unreachable(&self, source: io::Error) -> MonitorError {
        MonitorError::Unreachable { path: self.path.clone(), source }
    }
}

/// Returns the elements of a response, or none if it is not a list.
pub(crate) fn all(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Connects to a socket in `directory`, whose path may exceed the length limit of a socket address.
///
/// # Errors
/// Fails if nothing is listening, or if QEMU hangs.
pub fn connect(directory: &Path, socket: &str) -> io::Result<UnixStream> {
    let stream = Pinned::socket(directory, Path::new(socket))?.connect(CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(stream)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a monitor that gives these responses, and its other end. One with an `error` is a refusal.
    pub fn scripted(responses: &[Value]) -> (Monitor, UnixStream) {
        let (own, mut qemu) = UnixStream::pair().unwrap();
        writeln!(qemu, "{}", json!({ "QMP": {} })).unwrap();
        for response in [json!({})].iter().chain(responses) {
            let message = if response["error"].is_null() { json!({ "return": response }) } else { response.clone() };
            writeln!(qemu, "{message}").unwrap();
        }
        (Monitor::handshake(own, "qmp".into()).unwrap(), qemu)
    }

    /// Executes a command against a fake monitor that sends `lines`.
    fn response_to(lines: &str) -> Result<Value, MonitorError> {
        let (own, mut other) = UnixStream::pair().unwrap();
        other.write_all(format!("{{\"QMP\": {{}}}}\n{{\"return\": {{}}}}\n{lines}").as_bytes()).unwrap();
        other.shutdown(std::net::Shutdown::Write).unwrap();
        Monitor::handshake(own, "qmp".into())?.execute("query-jobs", &json!({}))
    }

    #[test]
    fn a_monitor_knows_its_process_and_refuses_an_oversized_message() {
        let (own, mut other) = UnixStream::pair().unwrap();
        let padding = " ".repeat(MAX_MESSAGE_BYTES.try_into().unwrap());
        let lines = format!("{{\"QMP\": {{}}}}\n{{\"return\": {{}}}}\n{{\"return\": {padding}1}}\n");
        let qemu = std::thread::spawn(move || (other.write_all(lines.as_bytes()), other));
        let mut monitor = Monitor::handshake(own, "qmp".into()).unwrap();
        assert!(monitor.is_served_by(&[rustix::process::getpid()]));
        assert!(!monitor.is_served_by(Vec::from_iter(rustix::process::getppid()).as_slice()));
        assert!(matches!(monitor.execute("query-jobs", &json!({})), Err(MonitorError::Unreachable { .. })));
        drop(monitor);
        drop(qemu.join().unwrap());
    }

    #[test]
    fn events_are_skipped_until_the_response() {
        let response = response_to("{\"event\": \"JOB_STATUS_CHANGE\"}\n{\"return\": [1]}\n");
        assert_eq!(response.unwrap(), json!([1]));
    }

    #[test]
    fn responses_to_an_earlier_client_are_skipped() {
        let stale = [json!({ "return": {}, "id": -1 }), json!({ "error": {}, "id": -2 })];
        let response = response_to(&format!("{}\n{}\n{{\"return\": [1]}}\n", stale[0], stale[1]));
        assert_eq!(response.unwrap(), json!([1]));
    }

    #[test]
    fn a_refusal_is_distinguished_from_a_disconnect() {
        let refused =
            response_to("{\"error\": {\"class\": \"GenericError\", \"desc\": \"no such job\"}}\n").unwrap_err();
        assert_eq!(refused.to_string(), "QEMU rejected query-jobs: no such job");
        assert!(matches!(response_to("").unwrap_err(), MonitorError::Unreachable { .. }));
        assert!(matches!(response_to("{\"ret").unwrap_err(), MonitorError::Unreachable { .. }));
    }
}
