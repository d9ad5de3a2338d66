//! A standby's copy on disk.
//!
//! ```text
//!   vms/.standby/db-0/copy.json   the record
//!                     images/     the images, which become vms/db-0 at a promotion
//!                     position    how far the images and the primary's disk have come
//!                     undo/       the last complete copy's version of the blocks that a resync has overwritten
//! ```

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::UNIX_EPOCH;

use blixard_host::files::space::SpaceError;
use blixard_host::files::{FileIdentity, open_file};
use blixard_host::run_dir::FileError;
use blixard_host::volumes::VolumesError;
use blixard_host::volumes::note::Note;
use blixard_host::volumes::set_aside::SetAsideReason;
use blixard_host::volumes::watch::Fork;
use blixard_model::replication::{CopyContent, CopyMode, CopyRecord, StandbyOrder};
use blixard_model::types::{Attempt, Generation, Hash, Timestamp};
use blixard_sys::{durable, wall_clock};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::closed::Closed;
use super::position::PositionFile;
use super::undo;
use crate::handoff::Handoff;
use crate::qemu::Activity;
use crate::wire::{ImageSpec, Lineage, Watermark};
use crate::worker::Worker;

const RECORD: &str = "copy.json";
const POSITION: &str = "position";

#[derive(Debug, thiserror::Error)]
pub enum StandbyCopyError {
    #[error("cannot write the copy in {}\nhint: check the standby's disk and its free space", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("cannot read {}\nhint: check the standby's disk", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot parse {}\nhint: upgrade this host, or remove that file to start a new copy", path.display())]
    Record { path: PathBuf, source: serde_json::Error },
    #[error("the copy in {} differs from the data that was written to it\nhint: check the standby's disk", path.display())]
    Differs { path: PathBuf },
    #[error("the sealed copy is missing from {}\nhint: check that the disk is mounted", path.display())]
    Missing { path: PathBuf },
    #[error("cannot remove the volumes of a VM that has moved")]
    Remove(#[source] io::Error),
    #[error(
        "{} MiB are required, but {} has only {} MiB free\nhint: free some space there; `blixard volume ls` lists the \
         copies that were set aside, and `blixard volume delete-copy` deletes one",
        needed.div_ceil(1 << 20), path.display(), free >> 20
    )]
    Full { path: PathBuf, needed: u64, free: u64 },
    #[error(transparent)]
    Space(SpaceError),
    #[error(transparent)]
    Volumes(#[from] VolumesError),
    #[error(transparent)]
    RunDir(#[from] FileError),
}

/// A resync is repeated without a command, so a full disk has its own hint.
impl From<SpaceError> for StandbyCopyError {
    fn from(error: SpaceError) -> Self {
        match error {
            SpaceError::Insufficient { path, needed, free } => Self::Full { path, needed, free },
            SpaceError::Read { .. } => Self::Space(error),
        }
    }
}

/// The content of `copy.json`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent, and a file format")]
pub struct Stored {
    pub record: CopyRecord,
    pub lineage: Option<Lineage>,
    /// The images and the note of the last complete copy.
    pub images: Vec<ImageSpec>,
    pub note: Note,
    /// Whether the copy exists only for a move, so that the primary's volumes make it redundant.
    pub is_temporary: bool,
    /// The files of `images`. Empty if an older release has made the copy.
    #[serde(default)]
    pub files: BTreeMap<String, FileIdentity>,
    /// Whether the images, if there are any, are what damage has left of a complete copy.
    #[serde(default)]
    pub has_remains: bool,
    /// Whether an operator has accepted the copy although it was out of sync.
    #[serde(default)]
    pub is_accepted: bool,
    /// When the relay last changed the images of a complete copy. Absent during a session.
    #[serde(default)]
    pub modified_at: Option<Timestamp>,
    /// The lineage that the copy had until a crash of this host cost it its unsynced writes.
    #[serde(default)]
    pub crashed_lineage: Option<Lineage>,
    /// Whether the hypervisor of a live migration may have written to the sealed images.
    #[serde(default)]
    pub is_lent: bool,
    /// Absent during a session. An older release drops it before it writes to the images.
    #[serde(default)]
    pub closed: Option<Closed>,
}

/// [`Stored`] as it is on disk.
///
/// Release 0.1.0 cannot read the undo log, and after a downgrade it would restore a mixture of old and new data. So during
/// a resync, the date of the last complete copy is in a field that it ignores.
#[derive(Serialize, Deserialize)]
struct Encoded {
    #[serde(default)]
    undo_at: Option<Timestamp>,
    #[serde(flatten)]
    stored: Stored,
}

impl From<Stored> for Encoded {
    fn from(mut stored: Stored) -> Self {
        let undo_at =
            if stored.record.content == CopyContent::Partial { stored.record.complete_at.take() } else { None };
        Self { undo_at, stored }
    }
}

impl From<Encoded> for Stored {
    fn from(Encoded { undo_at, mut stored }: Encoded) -> Self {
        stored.record.complete_at = stored.record.complete_at.or(undo_at);
        stored
    }
}

pub struct Copy {
    directory: PathBuf,
    images: PathBuf,
    boot: Hash,
    stored: Stored,
    /// The thread that writes `stored` after a change of its note.
    note_writer: Option<JoinHandle<io::Result<()>>>,
    /// Whether a session has written to the images since this was last cleared.
    pub is_written: bool,
    /// Whether the record was found to be garbage.
    pub is_unrecorded: bool,
    /// The next value of [`Stored::closed`], which is written with another change to save a sync.
    pub closed: Option<Closed>,
}

impl Copy {
    /// Loads an instance's copy, which need not exist, and completes what a crash has interrupted.
    pub fn load(worker: &Worker) -> Result<Self, StandbyCopyError> {
        let directory = worker.settings().volumes.standby_path(&worker.instance);
        let path = directory.join(RECORD);
        let mut is_unrecorded = false;
        let stored = match fs::read(&path) {
            // Images are created after their record, so any that exist have lost it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Stored { has_remains: true, ..Stored::default() },
            Err(source) => return Err(StandbyCopyError::Read { path, source }),
            Ok(bytes) => match serde_json::from_slice::<Encoded>(&bytes) {
                Ok(encoded) => encoded.into(),
                // The record is valid JSON, so a later release may have written it.
                Err(source) if source.is_data() => return Err(StandbyCopyError::Record { path, source }),
                Err(_) => {
                    is_unrecorded = true;
                    Stored { has_remains: true, ..Stored::default() }
                }
            },
        };

        let images = worker.settings().volumes.standby_images(&worker.instance);
        let closed = stored.closed.clone();
        let mut copy = Self {
            directory,
            images,
            boot: worker.boot,
            stored,
            note_writer: None,
            is_written: false,
            is_unrecorded,
            closed,
        };

        if copy.is_damaged() {
            copy.forget(worker);
        } else if copy.record().has_lost_writes(worker.boot) {
            let crashed_lineage = copy.stored.lineage;
            copy.stored = Stored { crashed_lineage, ..copy.after_lost_writes()? };
        } else if copy.record().content != CopyContent::Sealed && copy.images().exists() {
            let used_at = copy.modified_at().max(copy.record().complete_at.unwrap_or_default());
            // A full disk leaves the record unchanged, which is safe.
            _ = copy.close(used_at);
        }
        Ok(copy)
    }

    /// Returns whether none of these images is missing or too short.
    pub fn has_files(&self, images: &[ImageSpec]) -> bool {
        images
            .iter()
            .all(|image| fs::metadata(self.images().join(&image.name)).is_ok_and(|file| file.len() >= image.bytes))
    }

    /// Returns whether someone has removed, shortened or replaced an image of the last complete copy.
    pub fn is_damaged(&self) -> bool {
        !self.stored.images.iter().all(|image| self.is_intact(image))
    }

    fn is_intact(&self, image: &ImageSpec) -> bool {
        let Ok(file) = fs::metadata(self.images().join(&image.name)) else { return false };
        file.len() >= image.bytes
            && self.stored.files.get(&image.name).is_none_or(|known| *known == FileIdentity::from(&file))
    }

    /// Gives up a damaged copy. Its remains are kept until a resync replaces them.
    pub fn forget(&mut self, worker: &Worker) {
        let has_remains = self.record().held_at().is_some();
        if has_remains && self.record().content == CopyContent::Partial {
            let intact: Vec<_> = self.stored.images.iter().filter(|image| self.is_intact(image)).cloned().collect();
            // The remains count as unclean, whether or not this succeeds.
            _ = undo::roll_back(&self.undo(), &self.images(), &intact);
        }
        if !self.is_empty() {
            tracing::warn!(instance = %worker.instance, "an image of the copy was removed, shortened or replaced");
        }
        let Stored { note, is_temporary, .. } = self.stored.clone();
        self.overwrite(Stored { note, is_temporary, has_remains, ..Stored::default() });
    }

    /// Replaces a record that overstates what the copy has. If the disk cannot store the new one, the copy has none.
    pub fn overwrite(&mut self, stored: Stored) {
        if self.update(|known| known.clone_from(&stored)).is_err() {
            _ = fs::remove_file(self.directory.join(RECORD));
            self.stored = stored;
        }
    }

    pub fn stored(&self) -> &Stored {
        &self.stored
    }

    pub fn record(&self) -> CopyRecord {
        self.stored.record
    }

    pub fn boot(&self) -> Hash {
        self.boot
    }

    /// Returns the images of the last complete copy, if there is one.
    pub fn complete_images(&self) -> &[ImageSpec] {
        if self.record().held_at().is_some() { &self.stored.images } else { &[] }
    }

    pub fn images(&self) -> PathBuf {
        self.images.clone()
    }

    pub fn undo(&self) -> PathBuf {
        self.directory.join("undo")
    }

    pub fn open_position(&self) -> io::Result<PositionFile> {
        PositionFile::open(&self.directory.join(POSITION), self.record().attempt)
    }

    /// Returns the last watermark that a primary has sent.
    pub fn watermark(&self) -> Result<Option<Watermark>, StandbyCopyError> {
        let path = self.directory.join(POSITION);
        PositionFile::read_watermark(&path).map_err(|source| StandbyCopyError::Read { path, source })
    }

    pub fn error(&self) -> impl Fn(io::Error) -> StandbyCopyError + use<> {
        let path = self.directory.clone();
        move |source| StandbyCopyError::Write { path: path.clone(), source }
    }

    pub fn create(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(self.images())?;
        self.directory.ancestors().take(3).try_for_each(durable::sync_directory)
    }

    /// Durably changes the record. If that fails, the record stays as it was.
    pub fn update(&mut self, change: impl FnOnce(&mut Stored)) -> Result<(), StandbyCopyError> {
        let mut stored = self.stored.clone();
        change(&mut stored);
        // An earlier record must not replace this one.
        let is_on_disk = self.note_writer.take().is_none_or(|writer| matches!(writer.join(), Ok(Ok(()))));
        if stored != self.stored || !is_on_disk {
            write_record(&self.directory, stored.clone()).map_err(self.error())?;
            self.stored = stored;
        }
        Ok(())
    }

    /// Changes the note in the background, so that no write of the guest waits for it. [`Self::update`] does wait.
    pub fn store_note(&mut self, note: Note) -> Result<(), StandbyCopyError> {
        // A new runner must be on disk before any of its writes.
        if note.runner_history != self.stored.note.runner_history {
            return self.update(|stored| stored.note = note);
        }
        self.update(|_| {})?;
        let directory = self.directory.clone();
        let stored = Stored { note: note.clone(), ..self.stored.clone() };
        let writer = thread::Builder::new().spawn(move || write_record(&directory, stored));
        self.note_writer = Some(writer.map_err(self.error())?);
        self.stored.note = note;
        Ok(())
    }

    /// Writes the note again if that has failed in the background.
    pub fn check_note(&mut self) -> Result<(), StandbyCopyError> {
        if self.note_writer.as_ref().is_some_and(JoinHandle::is_finished) { self.update(|_| {}) } else { Ok(()) }
    }

    /// Syncs the images. After an error, the kernel may have dropped any of the unsynced writes.
    pub fn sync(&mut self) -> Result<(), StandbyCopyError> {
        let sync = |entry: io::Result<fs::DirEntry>| open_file(&entry?.path(), OFlags::RDONLY)?.sync_all();
        let synced = fs::read_dir(self.images()).and_then(|mut entries| entries.try_for_each(sync));
        synced.and_then(|()| durable::sync_directory(&self.images())).map_err(|error| self.lose_writes(error))
    }

    /// Records that the disk has lost writes, and returns the `error` that shows it.
    pub fn lose_writes(&mut self, error: io::Error) -> StandbyCopyError {
        let remains = || Stored {
            record: CopyRecord::default(),
            lineage: None,
            crashed_lineage: None,
            has_remains: true,
            ..self.stored.clone()
        };
        let stored = self.after_lost_writes().unwrap_or_else(|_| remains());
        self.overwrite(stored);
        self.error()(error)
    }

    /// Returns the record after a loss of unsynced writes, which makes a complete copy an unclean one.
    fn after_lost_writes(&self) -> Result<Stored, StandbyCopyError> {
        if self.record().content != CopyContent::Partial {
            // A log that an ended resync has left must not be applied to this copy.
            self.remove_undo()?;
        }
        let mut stored = Stored { lineage: None, crashed_lineage: None, ..self.stored.clone() };
        stored.record.lose_writes(self.modified_at());
        Ok(stored)
    }

    /// Syncs the copy after its connection, last used at `used_at`, has ended.
    pub fn close(&mut self, used_at: Timestamp) -> Result<(), StandbyCopyError> {
        self.sync()?;
        self.update(|stored| stored.record.close(used_at))
    }

    /// Makes the files those of the last complete copy, and closes them for good.
    pub fn seal(&mut self, attempt: Attempt) -> Result<(), StandbyCopyError> {
        self.seal_with(|stored| stored.record.seal(attempt))
    }

    /// Seals the copy for the hypervisor of a live migration.
    pub fn lend(&mut self, attempt: Attempt) -> Result<(), StandbyCopyError> {
        self.seal_with(|stored| {
            stored.record.seal(attempt);
            stored.is_lent = true;
        })
    }

    /// Takes back a copy that was lent, but not installed. Its lineage ends unless the images are known to be unchanged.
    pub fn reclaim(&mut self, worker: &Worker) -> Result<(), StandbyCopyError> {
        let handoff = worker.replace_handoff(None);
        let names = self.stored.images.iter().map(|image| &image.name);
        let is_unchanged = handoff.as_ref().is_some_and(|handoff| handoff.describes(&self.images, names));
        worker.replace_handoff(handoff);

        self.update(|stored| {
            if !is_unchanged {
                stored.lineage = None;
            }
            stored.is_lent = false;
        })
    }

    fn seal_with(&mut self, record: impl FnOnce(&mut Stored)) -> Result<(), StandbyCopyError> {
        if self.record().content == CopyContent::Partial {
            self.update(|stored| {
                stored.lineage = None;
                stored.crashed_lineage = None;
            })?;
            undo::roll_back(&self.undo(), &self.images(), &self.stored.images).map_err(self.error())?;
        }
        self.trim().map_err(self.error())?;
        self.sync()?;
        self.update(record)?;
        self.remove_undo()
    }

    /// Returns what this host must remember of a replica that has just been sealed, in case it is promoted.
    pub fn handoff(&self) -> Option<Handoff> {
        if self.record().content != CopyContent::Sealed || self.stored.is_temporary {
            return None;
        }

        let lineage = self.stored.lineage?;
        let names: Vec<_> = self.stored.images.iter().map(|image| image.name.clone()).collect();
        Handoff::of_sealed(self.record().attempt, lineage, &self.images, &names)
    }

    /// Removes the images, and the ends of images, that the complete copy does not have.
    pub fn trim(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.images())? {
            let entry = entry?;
            match self.stored.images.iter().find(|image| entry.file_name() == *image.name) {
                Some(image) if entry.metadata()?.len() == image.bytes => {}
                Some(image) => open_file(&entry.path(), OFlags::WRONLY)?.set_len(image.bytes)?,
                None => fs::remove_file(entry.path())?,
            }
        }
        Ok(())
    }

    pub fn remove_undo(&self) -> Result<(), StandbyCopyError> {
        remove_tree(&self.undo()).map_err(self.error())
    }

    pub fn modified_at(&self) -> Timestamp {
        let entries = fs::read_dir(self.images()).into_iter().flatten().flatten();
        let times = entries.filter_map(|entry| entry.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok());
        Timestamp(times.max().and_then(|time| time.as_millis().try_into().ok()).unwrap_or_else(wall_clock::now))
    }

    /// Turns this host's superseded volumes into the copy, so that a resync sends only differences. Returns false
    /// while a hypervisor still has them.
    pub fn take_base(&mut self, worker: &Worker, order: &StandbyOrder) -> Result<bool, StandbyCopyError> {
        let volumes = &worker.settings().volumes;
        let instance = &worker.instance;
        let Some(note) = order.base.and_then(|since| volumes.copied_files(instance, since)) else { return Ok(true) };
        if worker.activity() != Activity::Idle {
            return Ok(false);
        }
        if volumes.set_aside_if_damaged(instance, &note)? {
            return Ok(true);
        }

        let has_copy_of_attempt = self.record().attempt == order.attempt && self.stored.lineage.is_some();
        if !has_copy_of_attempt {
            self.adopt_volumes(worker, note, order.mode)?;
        } else if order.copy.is_current() {
            volumes.remove_superseded(instance, &note, None).map_err(StandbyCopyError::Remove)?;
        }
        Ok(true)
    }

    /// Moves the superseded volumes in `note` into the copy, and records them as complete if all of them were there.
    fn adopt_volumes(&mut self, worker: &Worker, note: Note, mode: CopyMode) -> Result<(), StandbyCopyError> {
        let volumes = &worker.settings().volumes;
        let instance = &worker.instance;

        // These may be the only volumes left. They are recorded as remains first, so that an interruption does not let
        // them be deleted.
        self.create().map_err(self.error())?;
        self.update(|stored| *stored = Stored { has_remains: true, note: note.clone(), ..Stored::default() })?;

        let source = volumes.path(&instance.to_string());
        let images: Option<Vec<_>> = note.images.iter().map(|name| image_spec(&source, name)).collect();
        volumes.remove_superseded(instance, &note, Some(&self.images())).map_err(self.error())?;
        self.sync()?;

        // After an interruption, some images have been moved before, and it is unknown which. The copy then stays
        // incomplete.
        let Some(images) = images.filter(|images| !images.is_empty()) else { return Ok(()) };

        let written_at = self.modified_at();
        let files = identities(&self.images(), &images);
        let handoff = worker.replace_handoff(None).filter(|handoff| handoff.describes(&self.images, &note.images));
        self.update(|stored| {
            if let Some(handoff) = handoff {
                stored.lineage = Some(handoff.lineage);
                stored.record.attempt = handoff.attempt;
            }
            stored.record.complete(None, written_at);
            stored.has_remains = false;
            stored.files = files;
            stored.images = images;
            stored.note = note;
            stored.is_temporary = mode == CopyMode::Move;
        })
    }

    /// Turns the sealed copy of `attempt` into the instance's volumes of generation `since`, unless it already is.
    pub fn install(worker: &Worker, attempt: Attempt, since: Generation) -> Result<(), StandbyCopyError> {
        let settings = worker.settings();
        let instance = &worker.instance;
        let copy = Self::load(worker)?;
        if copy.record().is_sealed(attempt) {
            let mut note = Note { since, ..copy.stored.note.clone() };
            if copy.stored.is_accepted {
                // A former standby may have a newer or cleaner copy.
                note.fork = Some(Fork::new(SetAsideReason::PrimaryRestored));
            }
            settings.volumes.install_copy(instance, &copy.images(), &note, &settings.owner)?;
            tracing::info!(%instance, "the copy has become the VM's volumes");
        } else if settings.volumes.note_since(instance, since).is_none() {
            return Err(StandbyCopyError::Missing { path: copy.directory });
        }
        copy.remove()
    }

    /// Deletes the copy. The record goes last, because images without one would be kept.
    pub fn remove(self) -> Result<(), StandbyCopyError> {
        remove_tree(&self.images).and_then(|()| remove_tree(&self.directory)).map_err(self.error())
    }
}

fn write_record(directory: &Path, stored: Stored) -> io::Result<()> {
    durable::replace(&directory.join(RECORD), &serde_json::to_vec(&Encoded::from(stored))?)
}

/// Describes the image `name` in `directory`, if it is a regular file.
fn image_spec(directory: &Path, name: &str) -> Option<ImageSpec> {
    let file = fs::symlink_metadata(directory.join(name)).ok().filter(fs::Metadata::is_file)?;
    Some(ImageSpec { name: name.to_owned(), bytes: file.len() })
}

/// Returns the identities of the `images` in `directory`.
pub fn identities(directory: &Path, images: &[ImageSpec]) -> BTreeMap<String, FileIdentity> {
    let identity = |image: &ImageSpec| Some((image.name.clone(), FileIdentity::of(&directory.join(&image.name))?));
    images.iter().filter_map(identity).collect()
}

/// Durably removes a directory, if it exists.
fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| durable::sync_parent(path)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without this field a copy is only compared, so nothing else would show a changed format.
    #[test]
    fn the_closed_state_of_a_released_copy_is_read() {
        for level in 10..=11 {
            let path = format!("{}/../tests/released/{level}/stopped/copy.json", env!("CARGO_MANIFEST_DIR"));
            let encoded: Encoded = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
            assert!(encoded.stored.closed.is_some(), "level {level}");
        }
    }
}
