//! The control socket of a running hypervisor, for requests that runners have no script for.
//!
//! The socket is found on the hypervisor's command line, so any runner works unchanged. Only the VM user may connect.
//! A hypervisor can rewrite its command line, so a socket outside its directory must be served from within its unit.
//!
//! `httparse` reads HTTP responses. `hyper` would need an async runtime, but requests are sent from a plain thread that runs as
//! the VM user.

use std::fs;
use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Pid;
use serde_json::{Value, json};

use crate::confinement::{Signals, run_beside};
use crate::fence::processes_of;
use crate::files::pinned::Pinned;
use crate::hypervisor::qmp::Monitor;
use crate::process::output_within;
use crate::run_dir::InstalledVm;
use crate::runner::Runner;
use crate::shell::word;

/// Timeout for QEMU to accept a shutdown request. The caller repeats the request.
const POWERDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a pause or resume. A pause waits for in-flight disk requests.
pub(super) const PAUSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of an HTTP response.
const MAX_RESPONSE_BYTES: u64 = 1 << 20;
const MAX_RESPONSE_HEADERS: usize = 64;

#[derive(PartialEq, Eq, Debug)]
pub struct ControlSocket {
    protocol: Protocol,
    socket: PathBuf,
    /// The process that names the socket.
    pid: Pid,
    is_in_work_dir: bool,
}

#[derive(PartialEq, Eq, Debug)]
enum Protocol {
    /// QEMU and stratovirt.
    Qmp,
    CloudHypervisor,
    Firecracker,
    /// crosvm's protocol is private, so the running executable is used as the client.
    Crosvm,
}

impl ControlSocket {
    /// Returns the control socket of a running VM.
    pub(crate) fn of(installed: &InstalledVm) -> Option<Self> {
        let hypervisor = Runner::of(&installed.unit.runner).hypervisor()?;
        Self::find(&processes_of(&installed.unit.instance), &hypervisor, &installed.work_dir)
    }

    /// Returns the control socket that one of these processes serves, if any does.
    pub fn find(processes: &[Pid], hypervisor: &str, work_dir: &Path) -> Option<Self> {
        processes.iter().find_map(|pid| {
            let line = fs::read(process_file(*pid, "cmdline")).ok()?;
            let line = String::from_utf8_lossy(&line);
            Self::parse(hypervisor, &line.split('\0').collect::<Vec<_>>(), *pid, work_dir)
        })
    }

    fn parse(hypervisor: &str, arguments: &[&str], pid: Pid, work_dir: &Path) -> Option<Self> {
        let value = |flag: &str| arguments.array_windows().find(|[option, _]| *option == flag).map(|[_, value]| *value);
        let (protocol, socket) = match hypervisor {
            "qemu" | "stratovirt" => (Protocol::Qmp, value("-qmp")?.strip_prefix("unix:")?),
            "cloud-hypervisor" => (Protocol::CloudHypervisor, value("--api-socket")?),
            "firecracker" => (Protocol::Firecracker, value("--api-sock")?),
            "crosvm" => (Protocol::Crosvm, value("-s")?),
            _ => return None,
        };
        let socket = socket.split(',').next()?;
        let socket = work_dir.join(socket.trim_prefix("path="));
        Some(Self { protocol, is_in_work_dir: socket.parent() == Some(work_dir), socket, pid })
    }

    /// Presses QEMU's ACPI power button.
    pub(crate) fn power_down(&self) -> io::Result<()> {
        self.monitor(POWERDOWN_TIMEOUT)?.execute("system_powerdown", &json!({})).map(drop).map_err(io::Error::other)
    }

    /// Presses Ctrl-Alt-Del on QEMU's keyboard.
    pub(crate) fn press_ctrl_alt_del(&self) -> io::Result<()> {
        let keys = ["ctrl", "alt", "delete"].map(|key| json!({ "type": "qcode", "data": key }));
        let sent = self.monitor(POWERDOWN_TIMEOUT)?.execute("send-key", &json!({ "keys": keys }));
        sent.map(drop).map_err(io::Error::other)
    }

    /// Returns the process that names the socket.
    pub(crate) const fn pid(&self) -> Pid {
        self.pid
    }

    pub(super) fn is_qmp(&self) -> bool {
        self.protocol == Protocol::Qmp
    }

    /// Pauses or resumes the guest of a hypervisor without QMP. Succeeds if the guest is already in that state.
    pub(super) fn set_paused(&self, paused: bool) -> io::Result<()> {
        let choose = |pause, resume| if paused { pause } else { resume };
        match &self.protocol {
            Protocol::Qmp => Err(io::ErrorKind::Unsupported.into()),
            Protocol::CloudHypervisor => {
                // cloud-hypervisor rejects a transition to its current state.
                let info: Value = serde_json::from_slice(&self.http("GET /api/v1/vm.info", "")?)?;
                if (info["state"] == "Paused") == paused {
                    return Ok(());
                }
                self.http(choose("PUT /api/v1/vm.pause", "PUT /api/v1/vm.resume"), "").map(drop)
            }
            Protocol::Firecracker => {
                self.http("PATCH /vm", &json!({ "state": choose("Paused", "Resumed") }).to_string()).map(drop)
            }
            Protocol::Crosvm => {
                let (directory, name) = self.split();
                let mut command = Command::new(fs::read_link(process_file(self.pid, "exe"))?);
                command.args([choose("suspend", "resume"), name]).current_dir(directory).stdin(Stdio::null());
                let run = || output_within(&mut command, PAUSE_TIMEOUT);
                let status = run_beside(self.pid, Signals::Confined, run)??.status;
                status.success().ok_or_else(|| io::Error::other(format!("crosvm failed: {status}")))
            }
        }
    }

    fn split(&self) -> (&Path, &str) {
        let name = self.socket.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        (self.socket.parent().unwrap_or(Path::new("/")), name)
    }

    fn connect(&self, timeout: Duration) -> io::Result<UnixStream> {
        let (directory, name) = self.split();
        let stream = Pinned::socket(directory, Path::new(name))?.connect(timeout)?;
        if !self.is_in_work_dir && !self.is_own_server(&stream)? {
            return Err(io::Error::other(format!("{} is served by another unit", word(&self.socket))));
        }
        stream.set_read_timeout(Some(timeout))?;
        Ok(stream)
    }

    fn is_own_server(&self, stream: &UnixStream) -> io::Result<bool> {
        let server = rustix::net::sockopt::socket_peercred(stream)?.pid;
        let own = fs::read(process_file(self.pid, "cgroup"))?;
        Ok(fs::read(process_file(server, "cgroup")).is_ok_and(|cgroup| cgroup == own))
    }

    /// Connects to QEMU's monitor. Other clients wait until the connection is dropped.
    ///
    /// # Errors
    /// QEMU does not respond within `timeout`.
    pub fn monitor(&self, timeout: Duration) -> io::Result<Monitor> {
        Monitor::handshake(self.connect(timeout)?, self.socket.clone()).map_err(io::Error::other)
    }

    /// Sends one request and returns the response's body. Both servers keep the connection open after it.
    fn http(&self, request: &str, body: &str) -> io::Result<Vec<u8>> {
        let mut stream = self.connect(PAUSE_TIMEOUT)?;
        let headers = match body.len() {
            0 => String::new(),
            length => format!("Content-Type: application/json\r\nContent-Length: {length}\r\n"),
        };
        stream.write_all(format!("{request} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n{body}").as_bytes())?;

        let (status, body) = read_response(BufReader::new(stream.take(MAX_RESPONSE_BYTES)))
            .map_err(|error| io::Error::new(error.kind(), format!("{request} failed: {error}")))?;
        if !(200..300).contains(&status) {
            return Err(io::Error::other(format!(
                "{request} failed: {status} {:.200}",
                String::from_utf8_lossy(&body)
            )));
        }
        Ok(body)
    }
}

/// Returns the status and the body of an HTTP response.
fn read_response(mut stream: impl BufRead) -> io::Result<(u16, Vec<u8>)> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if stream.read_until(b'\n', &mut head)? == 0 {
            return Err(io::Error::other("no response"));
        }
    }
    let mut headers = [httparse::EMPTY_HEADER; MAX_RESPONSE_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    response.parse(&head).map_err(io::Error::other)?;
    let status = response.code.ok_or_else(|| io::Error::other("no response"))?;

    let length = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let length = length.and_then(|header| str::from_utf8(header.value).ok()?.parse().ok());
    let mut body = Vec::new();
    stream.take(length.unwrap_or(0)).read_to_end(&mut body)?;
    Ok((status, body))
}

fn process_file(pid: Pid, name: &str) -> String {
    format!("/proc/{}/{name}", pid.as_raw_nonzero())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::thread;

    use super::*;

    fn parse(hypervisor: &str, line: &str, work_dir: &Path) -> Option<ControlSocket> {
        ControlSocket::parse(hypervisor, &line.split(' ').collect::<Vec<_>>(), rustix::process::getpid(), work_dir)
    }

    #[test]
    fn the_socket_is_found_on_each_hypervisors_command_line() {
        for (hypervisor, line, socket) in [
            ("qemu", "microvm@web -M q35 -qmp unix:web.sock,server,nowait", Some("/vm/web.sock")),
            ("qemu", "qemu -qmp unix:path=/run/q.sock,server=on", Some("/run/q.sock")),
            ("qemu", "qemu -qmp tcp:localhost:4444", None),
            ("cloud-hypervisor", "ch --api-socket path=web.sock --watchdog", Some("/vm/web.sock")),
            ("firecracker", "fc --config-file c.json --api-sock web.sock", Some("/vm/web.sock")),
            ("crosvm", "crosvm run -m 512 -s web.sock", Some("/vm/web.sock")),
            ("kvmtool", "lkvm run -s web.sock", None),
        ] {
            let found = parse(hypervisor, line, Path::new("/vm")).map(|control| control.socket);
            assert_eq!(found, socket.map(PathBuf::from), "{line}");
        }
    }

    /// Serves one response for each connection, without closing it. Returns the result and the requests.
    fn set_paused(hypervisor: &str, paused: bool, responses: &[(u16, &'static str)]) -> (io::Result<()>, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("api")).unwrap();
        let responses = responses.to_vec();
        let serve = move |(status, body): (u16, &str)| {
            let (mut stream, _) = listener.accept().unwrap();
            write!(stream, "HTTP/1.1 {status} \r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
            io::read_to_string(stream).unwrap()
        };
        let server = thread::spawn(move || responses.into_iter().map(serve).collect());
        let result = parse(hypervisor, "vmm --api-socket api --api-sock api", dir.path()).unwrap().set_paused(paused);
        (result, server.join().unwrap())
    }

    #[test]
    fn cloud_hypervisor_is_paused_only_if_it_runs() {
        let (result, requests) = set_paused("cloud-hypervisor", true, &[(200, r#"{"state":"Running"}"#), (204, "")]);
        result.unwrap();
        assert!(requests[1].starts_with("PUT /api/v1/vm.pause HTTP/1.1\r\n"), "{requests:?}");
        set_paused("cloud-hypervisor", true, &[(200, r#"{"state":"Paused"}"#)]).0.unwrap();
    }

    #[test]
    fn a_response_ends_after_its_length_and_anything_else_is_an_error() {
        let read = |text: &str| read_response(text.as_bytes()).map_err(|error| error.to_string());
        assert_eq!(read("HTTP/1.1 200 \r\ncontent-LENGTH: 2\r\n\r\n{}more"), Ok((200, b"{}".into())));
        assert_eq!(read("HTTP/1.1 204 \r\nServer: Firecracker API\r\n\r\n"), Ok((204, Vec::new())));
        for text in ["", "\r\n\r\n", "HTTP/1.1 204 \r\nServer: Fire"] {
            assert_eq!(read(text), Err("no response".to_owned()), "{text:?}");
        }
        assert_eq!(read("QMP 200 \r\n\r\n"), Err("invalid HTTP version".to_owned()));
    }

    #[test]
    fn a_firecracker_error_includes_the_response_body() {
        let (result, requests) = set_paused("firecracker", false, &[(400, "not started")]);
        assert_eq!(result.unwrap_err().to_string(), "PATCH /vm failed: 400 not started");
        assert!(requests[0].ends_with("Content-Length: 19\r\n\r\n{\"state\":\"Resumed\"}"), "{requests:?}");
    }
}
