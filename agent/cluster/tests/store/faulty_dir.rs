//! Simulated store files that can lose power. They share the write counter and faults of the WAL's simulated disk.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_cluster::store::{StoreDir, StoreFile};
use blixard_testkit::faulty_disk::{FaultyDisk, SECTOR};
use blixard_testkit::random::Random;
use redb::{BackendError, StorageBackend};

#[derive(Default, Debug)]
struct Image {
    live: Vec<u8>,
    durable: Vec<u8>,
    /// Changes in `live` that are not in `durable` yet, in order.
    unsynced: Vec<Change>,
}

#[derive(Debug)]
enum Change {
    Length(usize),
    Bytes(usize, Vec<u8>),
}

/// A simulated store directory. Clones share its files.
#[derive(Clone)]
pub struct FaultyStoreDir {
    names: Arc<Mutex<Names>>,
    power: FaultyDisk,
}

#[derive(Default)]
struct Names {
    live: BTreeMap<StoreFile, FaultyStoreFile>,
    durable: BTreeMap<StoreFile, FaultyStoreFile>,
    /// Changes in `live` that are not in `durable` yet, in order.
    unsynced: Vec<DirOp>,
}

#[derive(Clone)]
enum DirOp {
    Create(StoreFile, FaultyStoreFile),
    Rename(StoreFile, StoreFile),
    Remove(StoreFile),
}

fn apply(names: &mut BTreeMap<StoreFile, FaultyStoreFile>, op: DirOp) {
    match op {
        DirOp::Create(name, pages) => _ = names.insert(name, pages),
        DirOp::Rename(from, to) => {
            let pages = names.remove(&from).expect("the file exists");
            names.insert(to, pages);
        }
        DirOp::Remove(name) => _ = names.remove(&name).expect("the file exists"),
    }
}

impl FaultyStoreDir {
    pub fn new(power: &FaultyDisk) -> Self {
        Self { names: Arc::default(), power: power.clone() }
    }

    /// Returns the directory after a power cut: all synced directory operations and a random prefix of the rest. Each
    /// file is recovered likewise.
    pub fn after_power_cut(&self, power: &FaultyDisk, random: &mut Random) -> Self {
        let names = self.names.lock().unwrap();
        let mut live = names.durable.clone();
        for op in &names.unsynced[..random.index(names.unsynced.len() + 1)] {
            apply(&mut live, op.clone());
        }
        for pages in live.values_mut() {
            *pages = pages.after_power_cut(power, random);
        }
        let names = Names { durable: live.clone(), live, unsynced: Vec::new() };
        Self { names: Arc::new(Mutex::new(names)), power: power.clone() }
    }

    fn name(&self, op: DirOp) -> io::Result<()> {
        self.power.count_write()?;
        let mut names = self.names.lock().unwrap();
        apply(&mut names.live, op.clone());
        names.unsynced.push(op);
        Ok(())
    }
}

impl StoreDir for FaultyStoreDir {
    type File = FaultyStoreFile;

    fn open(&self, name: StoreFile) -> io::Result<Option<FaultyStoreFile>> {
        Ok(self.names.lock().unwrap().live.get(&name).cloned())
    }

    fn create(&self, name: StoreFile) -> io::Result<FaultyStoreFile> {
        assert!(self.open(name)?.is_none(), "{name:?} already exists");
        let pages = FaultyStoreFile::new(&self.power);
        self.name(DirOp::Create(name, pages.clone()))?;
        Ok(pages)
    }

    fn rename(&self, from: StoreFile, to: StoreFile) -> io::Result<()> {
        self.name(DirOp::Rename(from, to))?;
        self.sync()
    }

    fn remove(&self, name: StoreFile) -> io::Result<()> {
        if self.open(name)?.is_some() { self.name(DirOp::Remove(name)) } else { Ok(()) }
    }

    fn sync(&self) -> io::Result<()> {
        self.power.count_write()?;
        let mut names = self.names.lock().unwrap();
        names.durable = names.live.clone();
        names.unsynced.clear();
        Ok(())
    }

    fn path(&self, name: StoreFile) -> PathBuf {
        PathBuf::from(format!("/power/state.redb {name:?}"))
    }
}

/// A simulated file. Clones share its contents.
#[derive(Clone)]
pub struct FaultyStoreFile {
    image: Arc<Mutex<Image>>,
    power: FaultyDisk,
}

impl FaultyStoreFile {
    pub fn new(power: &FaultyDisk) -> Self {
        Self { image: Arc::default(), power: power.clone() }
    }

    fn image(&self) -> MutexGuard<'_, Image> {
        self.image.lock().unwrap()
    }

    /// Returns the file after a power cut: all synced data, plus an arbitrary subset of the unsynced sectors.
    pub fn after_power_cut(&self, power: &FaultyDisk, random: &mut Random) -> Self {
        let image = self.image();
        let mut bytes = image.durable.clone();
        let keeps = random.index(4);
        for change in &image.unsynced {
            match change {
                Change::Length(length) if keeps > 0 => bytes.resize(*length, 0),
                Change::Bytes(offset, data) if keeps > 0 => {
                    let end = offset + data.len();
                    bytes.resize(bytes.len().max(end), 0);
                    for sector in offset / SECTOR..end.div_ceil(SECTOR) {
                        let from = (sector * SECTOR).max(*offset);
                        let to = ((sector + 1) * SECTOR).min(end);
                        if keeps == 3 || random.index(2) == 0 {
                            bytes[from..to].copy_from_slice(&data[from - offset..to - offset]);
                        }
                    }
                }
                Change::Length(_) | Change::Bytes(..) => {}
            }
        }
        let image = Image { live: bytes.clone(), durable: bytes, unsynced: Vec::new() };
        Self { image: Arc::new(Mutex::new(image)), power: power.clone() }
    }
}

impl std::fmt::Debug for FaultyStoreFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pages")
    }
}

impl StorageBackend for FaultyStoreFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.image().live.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let image = self.image();
        let from = usize::try_from(offset).unwrap();
        let bytes = image.live.get(from..from + out.len());
        out.copy_from_slice(bytes.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut image = self.image();
        let len = usize::try_from(len).unwrap();
        let spent = self.power.count_write();
        // An operation that fails with an OS error, unlike one hit by a power cut, has no effect.
        if !spent.as_ref().is_err_and(|error| error.raw_os_error().is_some()) {
            image.unsynced.push(Change::Length(len));
            image.live.resize(len, 0);
        }
        Ok(spent?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.power.count_write()?;
        let image = &mut *self.image();
        image.durable.clone_from(&image.live);
        image.unsynced.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut image = self.image();
        let from = usize::try_from(offset).unwrap();
        let spent = self.power.count_write();
        // After a power cut here, recovery decides which bytes survive. A full disk writes only part of the data.
        let is_full = spent.as_ref().is_err_and(|error| error.raw_os_error().is_some());
        let data = if is_full { &data[..data.len() / 2] } else { data };
        image.unsynced.push(Change::Bytes(from, data.to_vec()));
        image.live[from..from + data.len()].copy_from_slice(data);
        Ok(spent?)
    }
}
