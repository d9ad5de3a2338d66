//! Claims, which keep two instances from writing to one image.
//!
//! The cluster keeps each instance on one host, but does not know its images. After a rename, or after an image was
//! given to another VM, the previous user may still be running. Its hypervisor's locks, if it has any, expire while its
//! host is cut off.
//!
//! A claim is an empty file `blixard/.claims/IMAGE.RUN` on the storage, where `IMAGE` is a hash of the image's path, and
//! `RUN` is the name of the run's [`unsynced`](crate::fence::unsynced) record. A run creates its claims before it looks for
//! those of others, so of two simultaneous runs at least one sees the other. Call everything here as the VM user.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use blixard_model::types::Hash;
use blixard_sys::{durable, ignore_missing};

use super::{ROOT, SharedStorage, StorageError};
use crate::fence::unsynced::UnsyncedRecord;
use crate::files::names_in;

const DIRECTORY: &str = ".claims";

/// Claims the images that a run writes to, and drops the claims that earlier runs of the instance have on them.
pub fn take(storage: &SharedStorage, run: &UnsyncedRecord) -> Result<(), StorageError> {
    add(storage, run)?.iter().try_for_each(Claim::remove)
}

/// Like [`take`], for the target of a live migration. The source keeps its claims, because the migration may fail.
pub fn join(storage: &SharedStorage, run: &UnsyncedRecord) -> Result<(), StorageError> {
    add(storage, run).map(drop)
}

/// Claims the images that a run writes to, and returns the claims of the instance's other runs.
fn add(storage: &SharedStorage, run: &UnsyncedRecord) -> Result<Vec<Claim>, StorageError> {
    let written = storage.images.iter().filter(|image| !image.read_only);
    let images: BTreeMap<_, _> = written.map(|image| (key(&storage.mount_point, &image.path), &image.path)).collect();
    if images.is_empty() {
        return Ok(Vec::new());
    }

    let directory = directory(storage);
    let failed = |cause| StorageError::Access { path: directory.clone(), cause };
    fs::create_dir_all(&directory).map_err(failed)?;
    for image in images.keys() {
        File::create(directory.join(format!("{image}.{}", run.name()))).map_err(failed)?;
    }

    let mut others = list(&directory).map_err(failed)?;
    others.retain(|claim| images.contains_key(&claim.image) && claim.run != run.name());
    if let Some(other) = others.iter().find(|claim| claim.instance() != run.instance.to_string()) {
        release(storage, run)?;
        let image = images[&other.image].clone();
        let user = other.instance().to_owned();
        return Err(StorageError::InUse { image, user, claim: other.path.clone() });
    }

    durable::sync_directory(&directory).map_err(failed)?;
    Ok(others)
}

/// Drops the claims of a run.
pub fn release(storage: &SharedStorage, run: &UnsyncedRecord) -> Result<(), StorageError> {
    let path = directory(storage);
    let claims = list(&path).map_err(|cause| StorageError::Access { path, cause })?;
    claims.iter().filter(|claim| claim.run == run.name()).try_for_each(Claim::remove)
}

fn directory(storage: &SharedStorage) -> PathBuf {
    storage.mount_point.join(ROOT).join(DIRECTORY)
}

/// Returns the same text for all paths of an image, except hard links. The image need not exist yet.
fn key(mount_point: &Path, image: &Path) -> String {
    let resolved = fs::canonicalize(image).ok().zip(fs::canonicalize(mount_point).ok());
    let (image, mount_point) = resolved.unwrap_or_else(|| (image.to_owned(), mount_point.to_owned()));
    let relative: PathBuf = image.trim_prefix(mount_point).components().collect();
    Hash::of(relative.as_os_str().as_bytes()).to_string()
}

struct Claim {
    image: String,
    run: String,
    path: PathBuf,
}

impl Claim {
    fn instance(&self) -> &str {
        self.run.split('.').next().unwrap_or_default()
    }

    fn remove(&self) -> Result<(), StorageError> {
        ignore_missing(fs::remove_file(&self.path))
            .map_err(|cause| StorageError::Access { path: self.path.clone(), cause })
    }
}

fn list(directory: &Path) -> io::Result<Vec<Claim>> {
    let claim = |name: String| {
        let (image, run) = name.split_once('.')?;
        Some(Claim { image: image.to_owned(), run: run.to_owned(), path: directory.join(&name) })
    };
    Ok(names_in(directory)?.into_iter().filter_map(claim).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared_storage::SharedImage;

    fn run(name: &str) -> UnsyncedRecord {
        UnsyncedRecord {
            instance: name.split('.').next().unwrap().parse().unwrap(),
            path: format!("/run/{name}.json").into(),
        }
    }

    fn storage(mount: &Path, images: &[&str]) -> SharedStorage {
        let images =
            images.iter().map(|name| SharedImage { path: mount.join(name), ..SharedImage::default() }).collect();
        SharedStorage { mount_point: mount.to_owned(), images, ..SharedStorage::default() }
    }

    fn user(result: Result<(), StorageError>) -> String {
        match result {
            Err(StorageError::InUse { user, .. }) => user,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_image_has_one_writer_under_any_of_its_names() {
        let dir = tempfile::tempdir().unwrap();
        let with = |images: &[&str]| storage(dir.path(), images);
        take(&with(&["a.img"]), &run("db-0.1")).unwrap();
        fs::write(dir.path().join("a.img"), "created by the runner").unwrap();
        std::os::unix::fs::symlink("a.img", dir.path().join("link.img")).unwrap();
        for name in ["a.img", "./a.img", "link.img"] {
            assert_eq!(user(take(&with(&["b.img", name]), &run("pg-0.2"))), "db-0");
        }
        take(&with(&["b.img"]), &run("web-0.3")).expect("a refused run keeps no claim");

        let mut reader = with(&["a.img"]);
        reader.images[0].read_only = true;
        take(&reader, &run("pg-0.4")).unwrap();

        release(&with(&["a.img"]), &run("db-0.1")).unwrap();
        take(&with(&["link.img"]), &run("pg-0.5")).unwrap();
    }

    #[test]
    fn a_later_run_takes_over_only_the_claims_on_its_own_images() {
        let dir = tempfile::tempdir().unwrap();
        let with = |images: &[&str]| storage(dir.path(), images);
        take(&with(&["a.img", "dropped.img"]), &run("db-0.1")).unwrap();
        take(&with(&["a.img"]), &run("db-0.2")).unwrap();
        assert_eq!(user(take(&with(&["dropped.img"]), &run("pg-0.3"))), "db-0");
        release(&with(&[]), &run("db-0.1")).unwrap();
        assert_eq!(user(take(&with(&["a.img"]), &run("pg-0.4"))), "db-0");

        // The host of the second run is lost, and never releases its claim.
        take(&with(&["a.img"]), &run("db-0.5")).unwrap();
        release(&with(&[]), &run("db-0.5")).unwrap();
        take(&with(&["a.img", "dropped.img"]), &run("pg-0.6")).unwrap();
    }
}
