//! A disk of a [`Snapshot`](super::qemu_snapshot::QemuSnapshot), read over NBD.

use std::io;

use crate::hypervisor::nbd::{Allocation, NbdExport};
use crate::volumes::copy::ReadableDisk;

#[derive(Debug)]
pub struct ExportedDisk {
    export: NbdExport,
    /// Without it, everything is read.
    allocation: Option<Allocation>,
    /// The end of the data that was found last.
    data_end: u64,
}

impl ExportedDisk {
    pub fn new(export: NbdExport, allocation: Option<Allocation>) -> Self {
        Self { export, allocation, data_end: 0 }
    }

    fn skip_zeros(&mut self, mut at: u64) -> io::Result<u64> {
        let Some(allocation) = &mut self.allocation else { return Ok(at) };
        while (self.data_end..self.export.bytes).contains(&at) {
            let first = allocation.extent(at)?;
            // QEMU looks at the overlay before the volume. If the guest discards a block in between, the old data is in the
            // overlay by the time of a second request.
            let second = if first.is_zero { allocation.extent(at)? } else { first };
            if second.is_zero {
                at += first.bytes.min(second.bytes);
            } else {
                self.data_end = at + second.bytes;
            }
        }
        Ok(at)
    }
}

impl ReadableDisk for ExportedDisk {
    fn bytes(&self) -> u64 {
        self.export.bytes
    }

    fn read(&mut self, at: u64, chunk: &mut [u8]) -> io::Result<()> {
        self.export.read(at, chunk)
    }

    fn next_data(&mut self, at: u64) -> u64 {
        self.skip_zeros(at).unwrap_or_else(|_| {
            self.allocation = None;
            at
        })
    }
}

#[cfg(test)]
mod tests;
