//! A QEMU without a machine, whose only disk is exported to the benchmark.

use std::path::Path;
use std::process::Command;

use blixard_host::hypervisor::qmp::{self, Monitor};
use serde_json::json;

use crate::Options;
use crate::client::Client;
use crate::image::IMAGE;
use crate::process::Process;

pub const QMP_SOCKET: &str = "qmp.sock";
const DISK_SOCKET: &str = "disk.sock";

/// Starts QEMU on the image in `directory`, with the drive options of a runner's volume with `direct = true`.
pub fn start(options: &Options, directory: &Path) -> Process {
    let drive = format!("id=vda,node-name=disk,format=raw,file={IMAGE},if=none,aio=io_uring,discard=unmap,cache=none");
    let mut command = Command::new(&options.qemu);
    command.current_dir(directory).args(["-machine", "none", "-nodefaults", "-display", "none", "-drive", &drive]);
    let mut process = Process::start(command.args(["-qmp", &format!("unix:{QMP_SOCKET},server,nowait")]));
    let mut monitor = process.wait_for(|| Monitor::connect(directory, QMP_SOCKET).ok());
    let address = json!({ "addr": { "type": "unix", "data": { "path": DISK_SOCKET } } });
    monitor.execute("nbd-server-start", &address).expect("QEMU has an NBD server");
    let export = json!({ "type": "nbd", "id": "export", "node-name": "disk", "name": "", "writable": true });
    monitor.execute("block-export-add", &export).expect("the drive exists");
    process
}

pub fn client(directory: &Path) -> Client {
    Client::open(qmp::connect(directory, DISK_SOCKET).expect("QEMU is running"))
}

/// Mirrors the disk of the QEMU in `source` to that of the QEMU in `target`, over a Unix socket.
pub fn mirror(source: &Path, target: &Path) {
    let mut monitor = Monitor::connect(source, QMP_SOCKET).expect("QEMU is running");
    let server = json!({ "type": "unix", "path": target.join(DISK_SOCKET) });
    let node = json!({ "driver": "nbd", "node-name": "target", "server": server });
    monitor.execute("blockdev-add", &node).expect("the target is running");
    let job = json!({ "device": "vda", "target": "target", "sync": "none", "copy-mode": "write-blocking" });
    monitor.execute("blockdev-mirror", &job).expect("QEMU can mirror");
    let mut jobs = || monitor.execute("query-block-jobs", &json!({})).expect("QEMU is running");
    crate::process::wait_for(|| (jobs()[0]["actively-synced"] == true).then_some(()));
}
