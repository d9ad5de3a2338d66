//! A hypervisor that mirrors like QEMU: it writes the image, then sends the write until it is acknowledged.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use blixard_host::hypervisor::qmp::{self, Monitor};
use blixard_model::types::InstanceId;
use blixard_relay::qemu::{Activity, Hypervisors, MirrorError, NBD_SOCKET};
use rustix::fs::{FallocateFlags, fallocate};

use crate::monitor::Qemu;

/// A file that the guest has not attached as a writable disk.
pub const SEED: &str = "seed.iso";

const RECONNECT_DELAY: Duration = Duration::from_millis(5);
pub const WRITE: u16 = 1;
pub const DISCONNECT: u16 = 2;
pub const TRIM: u16 = 4;
pub const WRITE_ZEROES: u16 = 6;

pub enum Change {
    Data(Vec<u8>),
    Zeros(u64),
    Discard(u64),
    /// A discard on a drive with `discard=ignore`, which keeps the data.
    IgnoredDiscard(u64),
}

pub struct FakeGuest {
    directory: PathBuf,
    activity: Mutex<Activity>,
    exited: Condvar,
    runs: AtomicI32,
    /// The connection of each mirrored image. A write holds this lock until it completes.
    mirrors: Mutex<BTreeMap<String, Option<UnixStream>>>,
    jobs: AtomicUsize,
    pub is_too_old: AtomicBool,
    pub qemu: Qemu,
}

/// Encodes the header of an NBD request.
pub fn request(command: u16, offset: u64, bytes: u32) -> Vec<u8> {
    [&b"\x25\x60\x95\x13\0\0"[..], &command.to_be_bytes(), b"a cookie", &offset.to_be_bytes(), &bytes.to_be_bytes()]
        .concat()
}

/// Encodes the client's part of the NBD handshake.
pub fn handshake(image: &str) -> Vec<u8> {
    let length = u32::try_from(image.len()).unwrap();
    [
        &b"\0\0\0\x03IHAVEOPT\0\0\0\x07"[..],
        &(length + 6).to_be_bytes(),
        &length.to_be_bytes(),
        image.as_bytes(),
        &[0; 2],
    ]
    .concat()
}

impl FakeGuest {
    pub fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            activity: Mutex::new(Activity::Idle),
            exited: Condvar::new(),
            runs: AtomicI32::new(0),
            mirrors: Mutex::default(),
            jobs: AtomicUsize::new(0),
            is_too_old: AtomicBool::new(false),
            qemu: Qemu::default(),
        }
    }

    pub fn set_activity(&self, activity: Activity) {
        *self.activity.lock().unwrap() = activity;
        self.exited.notify_all();
    }

    pub fn boot(&self) {
        self.set_activity(Activity::Qemu(self.runs.fetch_add(1, Ordering::Relaxed) + 2));
    }

    /// Exits in order, which ends each connection with `NBD_CMD_DISC`.
    pub fn quit(&self) {
        self.close_mirrors();
        self.set_activity(Activity::Idle);
    }

    pub fn kill(&self) {
        self.set_activity(Activity::Idle);
        self.mirrors.lock().unwrap().clear();
        self.jobs.store(0, Ordering::Relaxed);
    }

    pub fn jobs(&self) -> usize {
        self.jobs.load(Ordering::Relaxed)
    }

    /// Ends the jobs as an operator could.
    pub fn close_mirrors(&self) {
        for mut socket in std::mem::take(&mut *self.mirrors.lock().unwrap()).into_values().flatten() {
            _ = socket.write_all(&request(DISCONNECT, 0, 0));
        }
        self.jobs.store(0, Ordering::Relaxed);
    }

    pub fn open_socket(&self) -> io::Result<UnixStream> {
        qmp::connect(&self.directory, NBD_SOCKET)
    }

    fn connect(&self, image: &str) -> io::Result<UnixStream> {
        let mut socket = self.open_socket()?;
        socket.read_exact(&mut [0; 18])?;
        socket.write_all(&handshake(image))?;
        loop {
            let mut reply = [0; 20];
            socket.read_exact(&mut reply)?;
            socket.read_exact(&mut vec![0; reply[19].into()])?;
            if reply[12..16] == [0, 0, 0, 1] {
                return socket.set_read_timeout(Some(RECONNECT_DELAY)).map(|()| socket);
            }
        }
    }

    fn is_running(&self) -> bool {
        *self.activity.lock().unwrap() != Activity::Idle
    }

    /// Returns true once the guest is told that the write has completed, or false if it is killed before.
    pub fn write(&self, image: &str, offset: u64, change: &Change) -> bool {
        self.write_to(&self.open(image), image, offset, change)
    }

    pub fn open(&self, image: &str) -> File {
        File::options().write(true).open(self.directory.join(image)).unwrap()
    }

    /// Like [`Self::write`], with a file that may have left the directory.
    pub fn write_to(&self, file: &File, image: &str, offset: u64, change: &Change) -> bool {
        let mut mirrors = self.mirrors.lock().unwrap();
        let punch = |bytes| fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes);
        let (command, bytes, data) = match change {
            Change::Data(data) => {
                file.write_all_at(data, offset).map(|()| (WRITE, data.len() as u64, &data[..])).unwrap()
            }
            Change::Zeros(bytes) => punch(*bytes).map(|()| (WRITE_ZEROES, *bytes, &[][..])).unwrap(),
            Change::Discard(bytes) => punch(*bytes).map(|()| (TRIM, *bytes, &[][..])).unwrap(),
            Change::IgnoredDiscard(bytes) => (TRIM, *bytes, &[][..]),
        };
        let Some(connection) = mirrors.get_mut(image) else { return true };
        let message = [&request(command, offset, bytes.try_into().unwrap()), data].concat();
        while self.is_running() {
            *connection = connection.take().or_else(|| self.connect(image).ok());
            if connection.as_ref().is_some_and(|socket| self.exchange(socket, &message).is_ok()) {
                return true;
            }
            *connection = None;
            drop(self.exited.wait_timeout(self.activity.lock().unwrap(), RECONNECT_DELAY));
        }
        false
    }

    fn exchange(&self, mut socket: &UnixStream, message: &[u8]) -> io::Result<()> {
        socket.write_all(message)?;
        let mut reply = [0; 16];
        while let Err(error) = socket.read_exact(&mut reply) {
            if error.kind() != io::ErrorKind::WouldBlock || !self.is_running() {
                return Err(error);
            }
        }
        assert_eq!(&reply, b"\x67\x44\x66\x98\0\0\0\0a cookie", "QEMU would ignore an error");
        Ok(())
    }
}

impl Hypervisors for FakeGuest {
    fn activity(&self, _: &InstanceId) -> Activity {
        *self.activity.lock().unwrap()
    }

    fn monitor(&self, _: &InstanceId, _: i32) -> Result<Monitor, MirrorError> {
        Ok(self.qemu.connect())
    }

    fn attach(&self, _: &InstanceId, _: i32, images: &[(String, u64)]) -> Result<Vec<String>, MirrorError> {
        if self.is_too_old.load(Ordering::Relaxed) {
            return Err(MirrorError::Version);
        }
        let connect = |(name, _): &(String, u64)| Ok((name.clone(), Some(self.connect(name)?)));
        let mut mirrors = self.mirrors.lock().unwrap();
        let disks = images.iter().filter(|(name, _)| name != SEED);
        *mirrors = disks.map(connect).collect::<io::Result<_>>().map_err(MirrorError::Unreachable)?;
        self.jobs.store(mirrors.len(), Ordering::Relaxed);
        Ok(mirrors.keys().cloned().collect())
    }

    fn count_mirrors(&self, _: &InstanceId, _: i32) -> Result<usize, MirrorError> {
        Ok(self.jobs())
    }

    fn detach(&self, _: &InstanceId, _: i32) -> Result<(), MirrorError> {
        self.close_mirrors();
        Ok(())
    }
}
