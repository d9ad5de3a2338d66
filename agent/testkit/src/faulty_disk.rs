//! A simulated disk that can lose power or fail. It keeps a live and a durable image and counts every write operation.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_cluster::wal::{DiskFile, WalDirectory};

use crate::random::Random;

pub const SECTOR: usize = 512;

#[derive(Default, Clone)]
struct Content {
    live: Vec<u8>,
    durable: Vec<u8>,
    /// Whether zeros may follow the content.
    is_padded: bool,
}

#[derive(Clone)]
enum DirOp {
    Create(String, usize),
    Rename(String, String),
    Remove(String),
}

#[derive(Default)]
struct Image {
    contents: Vec<Content>,
    live: BTreeMap<String, usize>,
    durable: BTreeMap<String, usize>,
    /// Changes in `live` that are not in `durable` yet, in order.
    unsynced: Vec<DirOp>,
    /// Number of writes that still succeed, and the fault that follows.
    next_fault: Option<(usize, Fault)>,
    writes: usize,
    salt: u64,
}

/// An injected disk fault.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// The power fails: this write and all later ones fail.
    PowerCut,
    /// This write and all later ones fail with the given `errno`.
    Permanent(i32),
    /// Only this write fails, with the given `errno`.
    Once(i32),
}

impl Image {
    /// Counts one write, and fails if a fault is due.
    fn count_write(&mut self) -> io::Result<()> {
        self.writes += 1;
        match &mut self.next_fault {
            None => Ok(()),
            Some((0, fault)) => Err(match *fault {
                Fault::PowerCut => io::Error::other("simulated power failure"),
                Fault::Permanent(error) => io::Error::from_raw_os_error(error),
                Fault::Once(error) => {
                    self.next_fault = None;
                    io::Error::from_raw_os_error(error)
                }
            }),
            Some((left, _)) => {
                *left -= 1;
                Ok(())
            }
        }
    }

    fn name(&mut self, op: DirOp) {
        apply(&mut self.live, &op);
        self.unsynced.push(op);
    }
}

fn apply(names: &mut BTreeMap<String, usize>, op: &DirOp) {
    match op {
        DirOp::Create(name, content) => {
            names.insert(name.clone(), *content);
        }
        DirOp::Rename(from, to) => {
            let content = names.remove(from).expect("the file exists");
            names.insert(to.clone(), content);
        }
        DirOp::Remove(name) => {
            names.remove(name).expect("the file exists");
        }
    }
}

#[derive(Clone, Default)]
pub struct FaultyDisk(Arc<Mutex<Image>>);

pub struct FaultyFile {
    disk: FaultyDisk,
    content: usize,
}

impl FaultyDisk {
    fn image(&self) -> MutexGuard<'_, Image> {
        self.0.lock().unwrap()
    }

    /// Cuts the power after `writes` more writes.
    pub fn cut_after(&self, writes: usize) {
        self.fail_after(writes, Fault::PowerCut);
    }

    /// Injects `fault` after `writes` more writes.
    pub fn fail_after(&self, writes: usize, fault: Fault) {
        self.image().next_fault = Some((writes, fault));
    }

    /// Counts a write to another simulated file on this disk, and fails if a fault is due.
    pub fn count_write(&self) -> io::Result<()> {
        self.image().count_write()
    }

    pub fn writes(&self) -> usize {
        self.image().writes
    }

    /// Returns the disk after a power cut: all synced data and a random part of the rest.
    #[must_use]
    pub fn after_power_cut(&self, random: &mut Random) -> Self {
        let image = self.image();
        let mut names = image.durable.clone();
        for op in &image.unsynced[..random.index(image.unsynced.len() + 1)] {
            apply(&mut names, op);
        }
        let contents: Vec<Content> = image.contents.iter().map(|content| survivor(content, random)).collect();
        let salt = image.salt;
        let image = Image { contents, live: names.clone(), durable: names, salt, ..Image::default() };
        Self(Arc::new(Mutex::new(image)))
    }
}

/// Returns the synced bytes, with each later sector either written, zeroed or truncated.
fn survivor(content: &Content, random: &mut Random) -> Content {
    let mut bytes = content.durable.clone();
    let unsynced = &content.live[bytes.len()..];
    let kept = match random.index(3) {
        0 => 0,
        1 => random.index(unsynced.len() + 1),
        _ => unsynced.len(),
    };
    let begin = bytes.len();
    let end = bytes.len() + kept;
    bytes.extend(&unsynced[..kept]);
    let lossy = random.index(2) == 0;
    for sector in begin / SECTOR..end.div_ceil(SECTOR) {
        if lossy && random.index(2) == 0 {
            bytes[(sector * SECTOR).max(begin)..((sector + 1) * SECTOR).min(end)].fill(0);
        }
    }
    if content.is_padded {
        bytes.resize(bytes.len() + random.index(2) * SECTOR, 0);
    }
    Content { live: bytes.clone(), durable: bytes, is_padded: false }
}

impl WalDirectory for FaultyDisk {
    type File = FaultyFile;

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.image().live.keys().cloned().collect())
    }
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let image = self.image();
        Ok(image.contents[image.live[name]].live.clone())
    }
    fn create(&self, name: &str) -> io::Result<FaultyFile> {
        let mut image = self.image();
        image.count_write()?;
        let content = image.contents.len();
        image.contents.push(Content::default());
        image.name(DirOp::Create(name.to_owned(), content));
        Ok(FaultyFile { disk: self.clone(), content })
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.count_write()?;
        self.image().name(DirOp::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.count_write()?;
        self.image().name(DirOp::Remove(name.to_owned()));
        Ok(())
    }
    fn sync(&self) -> io::Result<()> {
        let mut image = self.image();
        image.count_write()?;
        image.durable = image.live.clone();
        image.unsynced.clear();
        Ok(())
    }
    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("/power").join(name)
    }
    fn salt(&self) -> u64 {
        let mut image = self.image();
        image.salt += 1;
        image.salt
    }
}

impl DiskFile for FaultyFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut image = self.disk.image();
        // After a power cut here, `survivor` decides which bytes remain.
        image.contents[self.content].live.extend(bytes);
        image.contents[self.content].is_padded = true;
        let spent = image.count_write();
        if spent.as_ref().is_err_and(|error| error.raw_os_error().is_some()) {
            // A full disk writes only part of the data.
            let live = &mut image.contents[self.content].live;
            live.truncate(live.len() - bytes.len().div_ceil(2));
        }
        spent
    }
    fn sync(&mut self) -> io::Result<()> {
        let mut image = self.disk.image();
        image.count_write()?;
        let content = &mut image.contents[self.content];
        content.durable = content.live.clone();
        Ok(())
    }
    fn trim(&mut self) -> io::Result<()> {
        self.sync()?;
        self.disk.image().contents[self.content].is_padded = false;
        Ok(())
    }
}
