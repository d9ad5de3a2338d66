//! The monitor of a simulated QEMU, as far as migrations use it.

use std::io::{IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use blixard_host::hypervisor::qmp::Monitor;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use serde_json::{Value, json};

/// What QEMU does after it has sent the guest's memory.
#[derive(Clone, Copy, Default)]
pub enum Ending {
    #[default]
    Completes,
    /// It ends the stream as usual, but then fails and resumes the guest.
    Resumes,
    NeverConverges,
}

#[derive(Default)]
pub struct Machine {
    /// The results of `query-status` and `query-migrate`.
    pub state: &'static str,
    pub migration: Option<&'static str>,
    pub memory: Vec<u8>,
    pub passes: u64,
    pub ending: Ending,
    pub cpu_features: u64,
    pub address_bits: u64,
    pub read_only_disk: Option<&'static str>,
    pub blockers: Vec<&'static str>,
    pub disk: Option<&'static str>,
    /// All commands so far, with their arguments.
    pub commands: Vec<(String, Value)>,
    stream: Option<UnixStream>,
}

#[derive(Clone, Default)]
pub struct Qemu(Arc<Mutex<Machine>>);

impl Qemu {
    pub fn machine(&self) -> MutexGuard<'_, Machine> {
        self.0.lock().unwrap()
    }

    pub fn connect(&self) -> Monitor {
        let (own, other) = UnixStream::pair().unwrap();
        let qemu = self.clone();
        thread::spawn(move || qemu.serve(other));
        Monitor::handshake(own, "qmp".into()).unwrap()
    }

    fn serve(&self, mut client: UnixStream) {
        let mut response = json!({ "QMP": {} });
        let mut line = [0; 1024];
        while client.write_all(format!("{response}\n").as_bytes()).is_ok() {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut ancillary = RecvAncillaryBuffer::new(&mut space);
            let received = recvmsg(&client, &mut [IoSliceMut::new(&mut line)], &mut ancillary, RecvFlags::CMSG_CLOEXEC);
            let Ok(bytes @ 1..) = received.map(|received| received.bytes) else { return };
            if let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = ancillary.drain().next() {
                self.machine().stream = descriptors.next().map(UnixStream::from);
            }
            let request: Value = serde_json::from_slice(&line[..bytes]).unwrap();
            response = json!({ "return": self.execute(request["execute"].as_str().unwrap(), &request["arguments"]) });
        }
    }

    fn execute(&self, command: &str, arguments: &Value) -> Value {
        let mut machine = self.machine();
        let qemu = self.clone();
        machine.commands.push((command.to_owned(), arguments.clone()));
        match command {
            "query-version" => return json!({ "qemu": { "major": 10 } }),
            "query-status" => return json!({ "status": machine.state }),
            "query-migrate" => {
                return json!({ "status": machine.migration, "blocked-reasons": machine.blockers, "ram": { "dirty-sync-count": machine.passes } });
            }
            "query-block" => {
                let disks = [(false, machine.disk), (true, machine.read_only_disk)];
                return json!(disks.map(|(ro, file)| json!({ "inserted": { "ro": ro, "file": file } })));
            }
            "qom-get" if arguments["property"] == "phys-bits" => return json!(machine.address_bits),
            "qom-get" => {
                return json!([{ "cpuid-input-eax": 1, "cpuid-register": "ECX", "features": machine.cpu_features }]);
            }
            "migrate" | "migrate-incoming" => {
                let stream = machine.stream.take().unwrap();
                let is_source = command == "migrate";
                machine.migration = Some("active");
                thread::spawn(move || if is_source { qemu.send(stream) } else { qemu.receive(stream) });
            }
            "migrate_cancel" => machine.migration = Some("cancelled"),
            "cont" => machine.state = "running",
            "stop" => machine.state = "paused",
            _ => {}
        }
        json!({})
    }

    fn send(&self, mut stream: UnixStream) {
        let memory = self.machine().memory.clone();
        let result = stream.write_all(&memory);
        let mut machine = self.machine();
        match (result, machine.ending) {
            _ if machine.migration != Some("active") => {}
            (Ok(()), Ending::Completes) => (machine.state, machine.migration) = ("postmigrate", Some("completed")),
            (Ok(()), Ending::NeverConverges) => machine.stream = Some(stream),
            (Err(_), _) | (_, Ending::Resumes) => machine.migration = Some("failed"),
        }
    }

    fn receive(&self, mut stream: UnixStream) {
        let mut memory = Vec::new();
        stream.read_to_end(&mut memory).unwrap();
        let mut machine = self.machine();
        machine.memory = memory;
        machine.state = "paused";
        machine.migration = Some("completed");
    }
}
