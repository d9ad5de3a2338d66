//! QEMU's block layer without a machine: `qemu-storage-daemon`, behind a monitor that adds the commands which it lacks.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};

use blixard_host::backup::capture::final_changes::FinalChanges;
use blixard_host::hypervisor::qmp::{Monitor, MonitorError};
use rustix::process::Pid;
use serde_json::{Value, json};

pub const SOCKET: &str = "qmp.sock";

/// A process that has `data.img` open. Dropping this kills it.
pub struct Qemu {
    process: Child,
    server: Option<JoinHandle<()>>,
    state: Arc<Mutex<State>>,
}

pub struct State {
    directory: PathBuf,
    monitor: Monitor,
    has_exited: bool,
    /// A command for `qemu-io` that runs once the next snapshot is exported, before it is read.
    pub during_backup: Option<String>,
    /// After this command, no other reaches QEMU, as if the job had been killed.
    pub kill_after: Option<&'static str>,
    pub is_job_killed: bool,
}

impl Qemu {
    pub fn start(directory: &Path) -> Self {
        let (own, other) = UnixStream::pair().unwrap();
        let process = Command::new("qemu-storage-daemon")
            .args(["--chardev", "socket,id=qmp,fd=0", "--monitor", "chardev=qmp"])
            .args(["--blockdev", "driver=file,node-name=file,filename=data.img,discard=unmap"])
            .args(["--blockdev", "driver=raw,node-name=disk,file=file,discard=unmap"])
            .current_dir(directory)
            .stdin(OwnedFd::from(other))
            .spawn()
            .unwrap();
        let state = Arc::new(Mutex::new(State {
            directory: directory.to_owned(),
            monitor: Monitor::handshake(own, directory.to_owned()).unwrap(),
            has_exited: false,
            during_backup: None,
            kill_after: None,
            is_job_killed: false,
        }));
        _ = fs::remove_file(directory.join(SOCKET));
        let listener = UnixListener::bind(directory.join(SOCKET)).unwrap();
        let shared = Arc::clone(&state);
        let server = thread::spawn(move || {
            for client in listener.incoming().take_while(|_| !shared.lock().unwrap().has_exited) {
                serve(&client.unwrap(), &shared);
            }
        });
        Self { process, server: Some(server), state }
    }

    /// Ends the process as a launcher does before an update, and returns what that saves.
    pub fn power_off(self) -> FinalChanges {
        let directory = self.state().directory.clone();
        let mut monitor = Monitor::connect(&directory, SOCKET).unwrap();
        FinalChanges::read(&mut monitor, Pid::from_child(&self.process), &directory).unwrap()
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
        let is_woken = self.state.lock().is_ok_and(|mut state| {
            state.has_exited = true;
            UnixStream::connect(state.directory.join(SOCKET)).is_ok()
        });
        if is_woken {
            _ = self.server.take().map(JoinHandle::join);
        }
    }
}

fn serve(mut client: &UnixStream, state: &Mutex<State>) {
    _ = writeln!(client, "{}", json!({ "QMP": {} }));
    for line in BufReader::new(client).lines().map_while(Result::ok) {
        let request: Value = serde_json::from_str(&line).unwrap();
        let result = state.lock().unwrap().execute(request["execute"].as_str().unwrap(), request["arguments"].clone());
        let response = match result {
            Ok(value) => json!({ "return": value }),
            Err(error) => json!({ "error": { "desc": error.to_string() } }),
        };
        _ = writeln!(client, "{response}");
    }
}

impl State {
    /// Runs a command of `qemu-io` on the disk, as a guest would.
    pub fn io(&mut self, command: &str) {
        // QEMU has one NBD server, which a backup may have started.
        let address = json!({ "addr": { "type": "unix", "data": { "path": "backup.sock" } } });
        let has_started = self.monitor.execute("nbd-server-start", &address).is_ok();
        let name = format!("guest{}", fastrand::u64(..));
        let export = json!({ "type": "nbd", "id": name, "name": name, "node-name": "disk", "writable": true });
        self.monitor.execute("block-export-add", &export).unwrap();
        let url = format!("nbd+unix:///{name}?socket=backup.sock");
        let status =
            Command::new("qemu-io").args(["-f", "raw", "-c", command, &url]).current_dir(&self.directory).status();
        assert!(status.unwrap().success(), "{command}");
        if has_started {
            self.monitor.execute("nbd-server-stop", &json!({})).unwrap();
        }
    }

    fn execute(&mut self, command: &str, mut arguments: Value) -> Result<Value, MonitorError> {
        if self.is_job_killed {
            return Err(MonitorError::Refused { command: command.to_owned(), reason: "killed".to_owned() });
        }
        self.is_job_killed = self.kill_after.take_if(|last| *last == command).is_some();
        match command {
            "qmp_capabilities" | "add-fd" | "query-fdsets" | "query-status" => return Ok(json!({})),
            "query-block" => {
                let image = json!({ "virtual-size": fs::metadata(self.directory.join("data.img")).unwrap().len() });
                return Ok(
                    json!([{ "device": "disk", "inserted": { "file": "data.img", "drv": "raw", "image": image } }]),
                );
            }
            "blockdev-add" if arguments["driver"] == "file" => {
                File::create(self.directory.join("../../overlay")).unwrap();
                arguments["filename"] = json!("../../overlay");
            }
            _ => {}
        }
        let response = self.monitor.execute(command, &arguments)?;
        if command == "block-export-add"
            && let Some(write) = self.during_backup.take()
        {
            self.io(&write);
        }
        Ok(response)
    }
}
