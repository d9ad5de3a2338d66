//! The file with a copy's [`Position`]. It is beside the images, so a rollback of the disk takes it back with them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use blixard_host::files::open_file;
use blixard_model::types::Attempt;
use blixard_sys::durable;
use rustix::fs::OFlags;

use crate::wire::Position;

pub struct PositionFile {
    file: File,
    position: Position,
}

impl PositionFile {
    /// Opens the file. A copy that lacks one, such as that of release 0.4.0, is at the beginning of `attempt`.
    pub fn open(path: &Path, attempt: Attempt) -> io::Result<Self> {
        if !path.exists() {
            durable::replace(path, &encode(Position::first(attempt)))?;
        }
        let file = open_file(path, OFlags::RDWR)?;
        let position = read(&file)?;
        Ok(Self { file, position })
    }

    pub fn position(&self) -> Position {
        self.position
    }

    /// Fails if the disk has gone back while the file was open, as with `zfs rollback`.
    pub fn check(&self) -> io::Result<()> {
        if read(&self.file)? < self.position {
            return Err(io::Error::other("its disk was rolled back"));
        }
        Ok(())
    }

    /// Durably records a sync of the images in `attempt`.
    pub fn advance(&mut self, attempt: Attempt) -> io::Result<()> {
        self.check()?;
        let next = Position { attempt, syncs: self.position.syncs.saturating_add(1) };
        // A write in place needs no free space, and is within one sector.
        self.file.write_all_at(&encode(next), 0)?;
        self.file.sync_data()?;
        self.position = next;
        Ok(())
    }
}

fn encode(position: Position) -> Vec<u8> {
    [position.attempt.0.to_be_bytes(), position.syncs.to_be_bytes()].concat()
}

fn read(file: &File) -> io::Result<Position> {
    let mut numbers = [[0; 8]; 2];
    match file.read_exact_at(numbers.as_flattened_mut(), 0) {
        // A truncated file proves nothing, which costs one comparison.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(Position::default()),
        result => result?,
    }

    let [attempt, syncs] = numbers.map(u64::from_be_bytes);
    Ok(Position { attempt: Attempt(attempt), syncs })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Any 16 bytes are a position, so nothing else would show a changed format.
    #[test]
    fn a_released_position_keeps_its_value_and_its_bytes() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released/11/stopped/position");
        let position = read(&File::open(path).unwrap()).unwrap();
        assert_eq!(position, Position { attempt: Attempt(385), syncs: 9 });
        assert_eq!(encode(position), std::fs::read(path).unwrap());
    }
}
