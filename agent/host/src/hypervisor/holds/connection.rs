//! The launcher's connection to a hypervisor of any kind.
//!
//! A pause through the hypervisor notifies the guest kernel (`KVM_KVMCLOCK_CTRL`), which then reports no soft lockups.
//! SIGSTOP does not, so it is used only if there is no control socket.

use std::fs::File;
use std::io;

use blixard_core::types::InstanceId;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use super::{Execution, Hypervisor, Request};
use crate::account::{AccountIds, KVM_GROUP};
use crate::fence::processes_of;
use crate::hypervisor::ControlSocket;
use crate::hypervisor::control::PAUSE_TIMEOUT;
use crate::hypervisor::qmp::Monitor;
use crate::run_dir::{self, InstalledVm, RunDir};

pub struct Connection {
    channel: Channel,
    /// The runner chooses the path of the socket, so only the VM's user may access it.
    user: AccountIds,
    /// Only QEMU makes a connection exclusive by itself.
    _lock: File,
}

enum Channel {
    Qmp(Monitor),
    Socket(ControlSocket),
    Signals(Vec<Pid>),
}

impl Connection {
    /// Waits for any other launcher's connection to end, and connects. Requires root.
    pub fn open(run_dir: &RunDir, id: &InstanceId) -> io::Result<Self> {
        let installed = run_dir::read::<InstalledVm>(&run_dir.vm(id)).map_err(io::Error::other)?;
        let Some(installed) = installed.filter(|_| !processes_of(id).is_empty()) else {
            return Err(io::Error::other("the VM is not running"));
        };
        let lock = File::create(run_dir.vm_control_lock(id))?;
        lock.lock()?;
        let user = AccountIds::lookup(&installed.account, Some(KVM_GROUP)).map_err(io::Error::other)?;
        let channel = user.run_as(|| Channel::open(&installed)).map_err(io::Error::other)??;
        Ok(Self { channel, user, _lock: lock })
    }
}

impl Channel {
    fn open(installed: &InstalledVm) -> io::Result<Self> {
        let processes = processes_of(&installed.unit.instance);
        let Some(socket) = ControlSocket::of(installed) else { return Ok(Self::Signals(processes)) };
        // The VM may have been paused with SIGSTOP, by an older release or before its control socket existed.
        _ = signal(&processes, Signal::CONT);
        Ok(if socket.is_qmp() { Self::Qmp(socket.monitor(PAUSE_TIMEOUT)?) } else { Self::Socket(socket) })
    }
}

impl Hypervisor for Connection {
    fn execution(&mut self) -> io::Result<Execution> {
        if let Channel::Qmp(monitor) = &mut self.channel { monitor.execution() } else { Ok(Execution::Running) }
    }

    fn send(&mut self, request: Request) -> io::Result<()> {
        let is_pause = request == Request::Pause;
        let sent = self.user.run_as(|| match &mut self.channel {
            Channel::Qmp(monitor) => Hypervisor::send(monitor, request),
            Channel::Socket(socket) => socket.set_paused(is_pause),
            Channel::Signals(processes) => signal(processes, if is_pause { Signal::STOP } else { Signal::CONT }),
        });
        sent.map_err(io::Error::other)?
    }
}

/// Sends a signal to each process, ignoring those that have already exited.
fn signal(processes: &[Pid], signal: Signal) -> io::Result<()> {
    let sent = processes.iter().map(|process| kill_process(*process, signal));
    let errors: Vec<_> = sent.filter_map(Result::err).filter(|error| *error != Errno::SRCH).collect();
    errors.first().map_or(Ok(()), |error| Err((*error).into()))
}
