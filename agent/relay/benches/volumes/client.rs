//! An NBD client, which stands in for a guest's disk driver.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use blixard_testkit::bench_report::{median, micros};

use crate::MIB;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Command {
    Read = 0,
    Write = 1,
    Flush = 3,
    Trim = 4,
    WriteZeroes = 6,
}

pub struct Client {
    socket: UnixStream,
    bytes: u64,
    data: Vec<u8>,
}

impl Client {
    /// Opens the export without a name.
    pub fn open(mut socket: UnixStream) -> Self {
        let mut size = [0; 8];
        let mut data = vec![0; 1 << 20];
        let mut negotiate = || {
            socket.read_exact(&mut [0; 18])?;
            socket.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0")?;
            socket.read_exact(&mut size)?;
            socket.read_exact(&mut [0; 2])
        };
        negotiate().expect("QEMU exports the disk");
        fastrand::fill(&mut data);
        Self { socket, bytes: u64::from_be_bytes(size), data }
    }

    fn send(&mut self, command: Command, offset: u64, bytes: u64) {
        let bytes = u32::try_from(bytes).expect("requests are small");
        let start = [0x25, 0x60, 0x95, 0x13, 0, 0, 0, command as u8];
        let header = [&start[..], &offset.to_be_bytes(), &offset.to_be_bytes(), &bytes.to_be_bytes()].concat();
        // No two writes have the same data.
        fastrand::fill(&mut self.data[..8]);
        let data = &self.data[..if command == Command::Write { bytes as usize } else { 0 }];
        self.socket.write_all(&header).and_then(|()| self.socket.write_all(data)).expect("QEMU is running");
    }

    fn receive(&mut self, bytes: u64) {
        let mut reply = [0; 16];
        let data = &mut self.data[..usize::try_from(bytes).expect("requests are small")];
        self.socket.read_exact(&mut reply).expect("QEMU is running");
        assert_eq!(reply[4..8], [0; 4], "a request has failed");
        self.socket.read_exact(data).expect("QEMU is running");
    }

    pub fn execute(&mut self, command: Command, offset: u64, bytes: u64) {
        self.send(command, offset, bytes);
        self.receive(if command == Command::Read { bytes } else { 0 });
    }

    /// Returns the median time in µs of a random read, or a random write and a flush, of 4 KiB.
    pub fn latency(&mut self, command: Command, duration: Duration) -> f64 {
        let end = Instant::now() + duration;
        median(&self.times(command, || Instant::now() >= end))
    }

    /// Returns the 99th percentile in µs of a random write and a flush of 4 KiB.
    pub fn p99_of_writes(&mut self, is_done: impl Fn() -> bool) -> f64 {
        let mut times = self.times(Command::Write, is_done);
        times.sort_by(f64::total_cmp);
        times[times.len() * 99 / 100]
    }

    fn times(&mut self, command: Command, is_done: impl Fn() -> bool) -> Vec<f64> {
        let mut times = Vec::new();
        while !is_done() {
            let began = Instant::now();
            self.execute(command, fastrand::u64(..self.bytes / 4096) * 4096, 4096);
            if command == Command::Write {
                self.execute(Command::Flush, 0, 0);
            }
            times.push(micros(began.elapsed()));
        }
        times
    }

    /// Returns the rate in MiB/s of sequential writes of 1 MiB, with four in progress.
    pub fn write_rate(&mut self, duration: Duration) -> f64 {
        const DEPTH: u64 = 4;
        let began = Instant::now();
        let mut sent = 0;
        while sent < DEPTH || began.elapsed() < duration {
            if sent >= DEPTH {
                self.receive(0);
            }
            self.send(Command::Write, sent * MIB % self.bytes, MIB);
            sent += 1;
        }
        (0..DEPTH).for_each(|_| self.receive(0));
        sent as f64 / began.elapsed().as_secs_f64()
    }
}
