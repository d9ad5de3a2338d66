//! A host with one instance, in a temporary directory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::num::NonZeroUsize;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use blixard_host::account::{AccountError, AccountIds};
use blixard_host::backup::capture::final_changes::FinalChanges;
use blixard_host::backup::catalog::RecordedRelease;
use blixard_host::backup::create::BackupOptions;
use blixard_host::backup::error::OperationError;
use blixard_host::backup::guest::{GuestControl, RunState};
use blixard_host::backup::operation::{Made, Operation};
use blixard_host::backup::restore::RestoreRole;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::backup::targets::directory::extract::extract;
use blixard_host::backup::targets::{BackupStore, PieceEncoding};
use blixard_host::backup::verify::BackupSelection;
use blixard_host::run_dir::RunDir;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::backup_history::TargetKind;
use blixard_host::volumes::progress::VolumeProgress;
use blixard_model::types::{ClusterId, InstanceId, NodeName, StorePath, Timestamp};

pub const DAY_MS: u64 = 86_400_000;
const PRODUCTION: &str = "11111111111111111111111111111111";
pub const STAGING: &str = "22222222222222222222222222222222";
/// An image has its text at the start and at this offset, with a hole between them.
const SECOND_COPY: u64 = 8192;

pub struct Host {
    pub root: PathBuf,
    pub volumes: VolumeDir,
    pub node: NodeName,
    /// The other members of its cluster.
    pub peers: Vec<NodeName>,
    pub instance: InstanceId,
    pub cluster: ClusterId,
    /// The kind of the target, if the host's configuration names it.
    pub configured: Cell<Option<TargetKind>>,
    pub is_target_damaged: Cell<bool>,
    pub excluded: Vec<String>,
    pub encoding: PieceEncoding,
    pub progress: VolumeProgress,
    pub now: Cell<u64>,
    /// Exchanged with `state` while a backup holds the guest.
    pub other_state: RefCell<RunState>,
    pub state: RefCell<RunState>,
    pub final_changes: RefCell<FinalChanges>,
    /// The requests to pause and resume, with the number of backups that existed at each.
    pub pauses: RefCell<Vec<(bool, usize)>>,
    /// Whether a request to pause takes effect, but reports an error.
    pub is_pause_failing: Cell<bool>,
    pub is_home: Cell<bool>,
    pub account: RefCell<AccountIds>,
    /// The releases that the cluster knows, by their runners.
    pub releases: RefCell<BTreeMap<StorePath, RecordedRelease>>,
    pub syncs: Cell<usize>,
    pub sync_failure: Option<String>,
    pub is_scheduled: Cell<bool>,
}

impl GuestControl for Host {
    fn state(&self) -> RunState {
        self.state.borrow().clone()
    }

    fn final_changes(&self) -> FinalChanges {
        self.final_changes.borrow().clone()
    }

    fn account(&self) -> Result<AccountIds, AccountError> {
        Ok(self.account.borrow().clone())
    }

    fn is_home(&self) -> bool {
        self.is_home.get()
    }

    fn is_member(&self, host: &NodeName) -> bool {
        *host == self.node || self.peers.contains(host)
    }

    fn release_of(&self, runner: &StorePath) -> RecordedRelease {
        self.releases.borrow().get(runner).cloned().unwrap_or_default()
    }

    fn sync(&self) -> Result<(), String> {
        self.syncs.set(self.syncs.get() + 1);
        self.sync_failure.clone().map_or(Ok(()), Err)
    }

    fn set_paused(&self, paused: bool) -> Result<(), String> {
        self.state.swap(&self.other_state);
        let started = fs::read_dir(self.target().join("db-0/unfinished")).map_or(0, Iterator::count);
        self.pauses.borrow_mut().push((paused, started));
        if paused && self.is_pause_failing.get() { Err("timed out".to_owned()) } else { Ok(()) }
    }
}

impl Host {
    pub fn new(root: &Path) -> Self {
        fs::create_dir_all(root.join("backups")).unwrap();
        Self {
            root: root.to_owned(),
            volumes: VolumeDir::new(root),
            node: "alpha".parse().unwrap(),
            peers: Vec::new(),
            instance: "db-0".parse().unwrap(),
            cluster: PRODUCTION.parse().unwrap(),
            configured: Cell::new(None),
            is_target_damaged: Cell::new(false),
            excluded: Vec::new(),
            encoding: PieceEncoding::Compressed,
            progress: VolumeProgress::default(),
            now: Cell::new(20_000 * DAY_MS),
            other_state: RefCell::new(RunState::Paused),
            state: RefCell::new(RunState::Stopped),
            final_changes: RefCell::default(),
            pauses: RefCell::default(),
            is_pause_failing: Cell::new(false),
            is_home: Cell::new(false),
            account: RefCell::new(Self::owner()),
            releases: RefCell::default(),
            syncs: Cell::new(0),
            sync_failure: None,
            is_scheduled: Cell::new(false),
        }
    }

    pub fn owner() -> AccountIds {
        AccountIds {
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            groups: Vec::new(),
        }
    }

    pub fn operation(&self) -> Operation<'_> {
        Operation {
            volumes: &self.volumes,
            node: &self.node,
            instance: &self.instance,
            guest: self,
            progress: &self.progress,
            now: Timestamp(self.now.get()),
            cluster: Some(self.cluster),
            target: self.configured.get(),
            is_target_damaged: self.is_target_damaged.get(),
            excluded: &self.excluded,
            is_scheduled: self.is_scheduled.get(),
            encoding: self.encoding,
        }
    }

    pub fn target(&self) -> PathBuf {
        self.root.join("backups")
    }

    pub fn store(&self) -> DirectoryStore {
        DirectoryStore::backups(&self.target(), &self.instance)
    }

    pub fn path(&self, image: &str) -> PathBuf {
        self.volumes.path(&self.instance.to_string()).join(image)
    }

    /// Writes to a volume in place, as a guest does.
    pub fn write(&self, image: &str, text: &str) {
        fs::create_dir_all(self.path("")).unwrap();
        let file = File::options().create(true).truncate(false).write(true).open(self.path(image)).unwrap();
        for at in [0, SECOND_COPY] {
            file.write_all_at(format!("{text:<32}").as_bytes(), at).unwrap();
        }
    }

    /// Writes random data to these mebibytes of a volume, counted from the end of its text.
    pub fn fill(&self, image: &str, range: Range<u64>, seed: u64) {
        let file = File::options().write(true).open(self.path(image)).unwrap();
        for mib in range {
            let mut data = vec![0; 1 << 20];
            fastrand::Rng::with_seed(seed << 32 | mib).fill(&mut data);
            file.write_all_at(&data, 2 * SECOND_COPY + (mib << 20)).unwrap();
        }
    }

    /// Returns the text of each volume.
    pub fn contents(&self) -> BTreeMap<String, String> {
        self.contents_of(&self.instance.to_string())
    }

    pub fn contents_of(&self, directory: &str) -> BTreeMap<String, String> {
        let images = self.volumes.images(directory).unwrap().unwrap();
        images
            .into_iter()
            .map(|image| (text_of(&self.volumes.path(directory).join(&image)), image))
            .map(|(text, image)| (image, text))
            .collect()
    }

    /// Makes a backup, and then applies retention, whose failure is a warning.
    pub fn back_up_to(&self, store: &mut dyn BackupStore, keep: usize) -> Result<Made, OperationError> {
        let operation = self.operation();
        let catalog = operation.open_target(store, BackupOptions::default())?;
        let mut made = operation.back_up(store, &catalog)?;
        let failure = NonZeroUsize::new(keep).and_then(|keep| operation.apply_retention(store, keep).err());
        made.warnings.extend(failure.map(|error| format!("old backups were not removed: {error}")));
        Ok(made)
    }

    /// Writes `text` to `data.img`, makes a backup, and returns its name. A `keep` of 0 keeps all.
    pub fn back_up(&self, text: &str, keep: usize) -> String {
        self.write("data.img", text);
        self.back_up_to(&mut self.store(), keep).unwrap().entry.name
    }

    /// Restores, and returns the warnings.
    pub fn restore_from(&self, store: &dyn BackupStore, name: Option<&str>) -> Result<Vec<String>, OperationError> {
        self.restore_as(RestoreRole::Own, store, name)
    }

    pub fn restore_as(
        &self,
        role: RestoreRole,
        store: &dyn BackupStore,
        name: Option<&str>,
    ) -> Result<Vec<String>, OperationError> {
        let operation = self.operation();
        let catalog = store.catalog(&self.progress)?;
        let mut staged = operation.stage(store, operation.choose(&catalog, name)?, role, &Self::owner())?;
        staged.name_empty_volumes(self.volumes.read_note("db-0").as_ref(), None);
        operation.replace_stopped(&RunDir::new(self.root.join("run")))?.expect("the volumes are staged");
        Ok(staged.warnings.clone())
    }

    pub fn restore(&self, name: Option<&str>) -> Result<Vec<String>, OperationError> {
        self.restore_from(&self.store(), name)
    }

    pub fn names(&self, store: &dyn BackupStore) -> Vec<String> {
        store.catalog(&self.progress).unwrap().entries().iter().map(|entry| entry.name.clone()).collect()
    }

    /// Verifies all of a store, and returns the damage.
    pub fn damage(&self, store: &dyn BackupStore) -> Vec<String> {
        self.operation()
            .verify(store, BackupSelection::All)
            .unwrap()
            .into_iter()
            .filter_map(|(_, damage)| damage)
            .collect()
    }

    /// Loses the volumes and all that the host knew about them.
    pub fn reinstall(&self) {
        fs::remove_dir_all(self.volumes.root()).unwrap();
    }

    /// Returns the files and directories that only an unfinished operation has.
    pub fn leftovers(&self) -> Vec<PathBuf> {
        let stores = [self.target().join("db-0"), self.volumes.path(".snapshots/db-0")];
        let in_stores = stores.iter().flat_map(|store| [store.join("unfinished"), store.join(".removing")]);
        in_stores.chain([self.volumes.path(".gathered-db-0")]).filter(|path| path.exists()).collect()
    }
}

/// Returns the text of an image, which must be complete.
pub fn text_of(path: &Path) -> String {
    let bytes = fs::read(path).unwrap();
    let first = &bytes[..32];
    let second = &bytes[usize::try_from(SECOND_COPY).unwrap()..][..32];
    assert_eq!(first, second, "{} is torn", path.display());
    String::from_utf8_lossy(first).trim().to_owned()
}

/// Returns the text of an image in a backup or snapshot, which must be intact.
pub fn stored_text_of(image: &Path) -> String {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("image");
    assert!(extract(image, &file, &VolumeProgress::default()).unwrap().is_intact(), "{}", image.display());
    text_of(&file)
}

pub fn new_host() -> (tempfile::TempDir, Host) {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::new(dir.path());
    (dir, host)
}

pub fn volumes(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(image, text)| ((*image).to_owned(), (*text).to_owned())).collect()
}
