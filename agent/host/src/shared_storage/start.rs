//! The launcher's steps before it starts a VM on shared storage.

use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_model::fence::{FenceReply, FenceRequest};
use blixard_model::types::{Failover, InstanceId};

use super::{ROOT, SharedStorage, StorageError, check_mount};
use crate::fence::send_request;
use crate::run_dir::RunDir;
use crate::shell::word;

/// The variable in which the unit of a VM names the mount point that the host's configuration grants it.
pub const GRANT_VARIABLE: &str = "BLIXARD_SHARED_STORAGE";
/// The directory with an empty file for each instance that has had a directory, which outlasts the removal of that.
const INSTANCES: &str = ".instances";

/// Only the VM user enters the directories of the storage. A group's id may mean another group on another host.
const PRIVATE: u32 = 0o700;

impl SharedStorage {
    /// Checks that this host will sync the run's writes and, for an automatic VM, reset itself if it cannot.
    pub(crate) fn check_host(
        &self,
        run_dir: &RunDir,
        granted: Option<&str>,
        failover: Failover,
    ) -> Result<(), StorageError> {
        if granted.map(Path::new) != Some(&self.mount_point) {
            return Err(StorageError::NotGranted(self.mount_point.clone()));
        }
        if failover == Failover::Manual {
            return Ok(());
        }
        match send_request(&run_dir.fence(), &FenceRequest::CanReset) {
            Ok(FenceReply::Done) => Ok(()),
            Ok(FenceReply::Refused(refusal)) => Err(StorageError::NoReset(refusal.to_string())),
            Ok(FenceReply::Status(_) | FenceReply::Level(_) | FenceReply::LastSuspension(_)) => {
                Err(StorageError::NoReset("invalid reply".to_owned()))
            }
            Err(error) => Err(StorageError::NoReset(error.to_string())),
        }
    }

    /// Checks the mount. Call it as the VM user.
    pub(crate) fn check_mount(&self) -> Result<(), StorageError> {
        check_mount(&self.mount_point)
    }

    /// Checks that the runner will not replace data with an empty image. Call it as the VM user, as the last step that
    /// can fail: once the instance has had a directory, missing images are an error on every host.
    pub(crate) fn prepare(&self, id: &InstanceId, work_dir: &Path) -> Result<(), StorageError> {
        let (auto_created, required): (Vec<_>, Vec<_>) = self.paths().partition(|path| self.is_auto_created(path));

        for path in required {
            // The daemon of a share runs as root and may reach what the VM user cannot, so only a missing path is an
            // error.
            if let Err(cause) = fs::metadata(path)
                && cause.kind() == io::ErrorKind::NotFound
            {
                return Err(StorageError::Access { path: path.clone(), cause });
            }
        }
        if auto_created.is_empty() {
            return Ok(());
        }

        let is_new = self.register(id)?;
        self.close_to_others(id);

        let mut leftovers = Vec::new();
        for path in auto_created {
            // A runner renames this file to the image once it is formatted. If it remains, the image has never existed.
            let unfinished = unfinished_path(path);
            let is_unfinished = unfinished.is_file();
            if is_unfinished {
                leftovers.push(unfinished);
            }

            let local = work_dir.join(path.file_name().unwrap_or_default());
            match fs::metadata(path) {
                Ok(file) if file.is_file() && file.len() == 0 => leftovers.push(path.clone()),
                Ok(_) => {}
                Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
                    return Err(StorageError::Access { path: path.clone(), cause });
                }
                Err(_) if local.is_file() => return Err(StorageError::StillLocal { local, shared: path.clone() }),
                Err(_) if is_new || is_unfinished => {}
                Err(_) => return Err(StorageError::Missing(path.clone())),
            }
        }

        // An empty file confirms that the image may be created again. Remove it, because the runner formats only images
        // that do not exist. An unfinished one would become a mount in the VM's view, which the runner could not replace.
        for path in leftovers {
            fs::remove_file(&path).map_err(|cause| StorageError::Access { path, cause })?;
        }
        Ok(())
    }

    /// Returns whether the runner creates the image at `path` if it is missing.
    fn is_auto_created(&self, path: &Path) -> bool {
        self.images.iter().any(|image| image.auto_create && image.path == path)
    }

    /// Closes an instance's directory, and its parent with those of the stopped instances. A failure is only logged, because
    /// some file systems have fixed modes.
    fn close_to_others(&self, id: &InstanceId) {
        for directory in [self.directory_of(id), self.mount_point.join(ROOT)] {
            if let Err(error) = fs::set_permissions(&directory, fs::Permissions::from_mode(PRIVATE)) {
                eprintln!("blixard launcher: cannot close {} to other users: {error}", word(&directory));
            }
        }
    }

    /// Creates an instance's directory and its marker. Returns whether the storage had neither.
    fn register(&self, id: &InstanceId) -> Result<bool, StorageError> {
        let markers = self.mount_point.join(ROOT).join(INSTANCES);
        let create_directory = |path: &Path| fs::DirBuilder::new().mode(PRIVATE).create(path);
        create_once(&markers, create_directory)?;
        let is_new_directory = create_once(&self.directory_of(id), create_directory)?;
        let is_new_marker = create_once(&markers.join(id.to_string()), |path| fs::File::create_new(path)?.sync_all())?;
        Ok(is_new_directory && is_new_marker)
    }
}

/// Returns the name under which a runner formats an image; see `modules/guest/create-volumes.nix`.
fn unfinished_path(image: &Path) -> PathBuf {
    image.with_file_name(format!(".{}.unfinished", image.file_name().unwrap_or_default().display()))
}

/// Creates `path`, and returns false if it already exists.
fn create_once(path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> Result<bool, StorageError> {
    match create(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(cause) => Err(StorageError::Access { path: path.to_owned(), cause }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared_storage::SharedImage;

    struct Host {
        dir: tempfile::TempDir,
        storage: SharedStorage,
    }

    impl Host {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            for name in ["mnt/blixard", "local"] {
                fs::create_dir_all(dir.path().join(name)).unwrap();
            }
            let image = |name| SharedImage {
                path: dir.path().join("mnt/blixard/db-0").join(name),
                auto_create: true,
                read_only: false,
            };
            let images = vec![image("a.img"), image("b.img")];
            let storage = SharedStorage { mount_point: dir.path().join("mnt"), images, ..SharedStorage::default() };
            Self { dir, storage }
        }

        fn image(&self, index: usize) -> &PathBuf {
            &self.storage.images[index].path
        }

        fn prepare(&self) -> Result<(), StorageError> {
            self.storage.prepare(&"db-0".parse().unwrap(), &self.dir.path().join("local"))
        }
    }

    #[test]
    fn a_start_closes_existing_directories_to_the_group() {
        let host = Host::new();
        let own = host.image(0).parent().unwrap();
        fs::create_dir(own).unwrap();
        let directories = [own, own.parent().unwrap()];
        for directory in directories {
            fs::set_permissions(directory, fs::Permissions::from_mode(0o750)).unwrap();
        }
        for index in [0, 1] {
            fs::write(host.image(index), "data").unwrap();
        }

        host.prepare().unwrap();
        assert_eq!(
            directories.map(|directory| fs::metadata(directory).unwrap().permissions().mode() & 0o777),
            [0o700; 2]
        );
    }

    #[test]
    fn an_image_is_created_only_for_a_new_instance_or_after_touch() {
        let host = Host::new();
        host.prepare().unwrap();
        fs::write(host.image(0), "").unwrap();
        assert!(matches!(host.prepare(), Err(StorageError::Missing(path)) if path == *host.image(1)));
        fs::write(host.image(1), "data").unwrap();
        host.prepare().unwrap();
        assert_eq!([0, 1].map(|index| host.image(index).exists()), [false, true]);
    }

    #[test]
    fn an_image_whose_formatting_was_interrupted_is_created_again() {
        let host = Host::new();
        host.prepare().unwrap();
        let unfinished = [".a.img.unfinished", ".b.img.unfinished"].map(|name| host.image(0).with_file_name(name));
        for path in &unfinished {
            fs::write(path, "half").unwrap();
        }
        fs::write(host.image(1), "an operator's image").unwrap();
        host.prepare().unwrap();
        assert_eq!(unfinished.map(|path| path.exists()), [false; 2]);

        fs::rename(host.image(1), host.image(0)).unwrap();
        assert!(matches!(host.prepare(), Err(StorageError::Missing(path)) if path == *host.image(1)));
    }

    #[test]
    fn a_removed_directory_starts_empty_only_after_touch() {
        for predates_markers in [false, true] {
            let host = Host::new();
            let directory = host.image(0).parent().unwrap();
            let write_images = |data| (0..2).for_each(|index| fs::write(host.image(index), data).unwrap());
            if predates_markers {
                fs::create_dir(directory).unwrap();
                write_images("data");
            }
            host.prepare().unwrap();
            fs::remove_dir_all(directory).unwrap();
            assert!(matches!(host.prepare(), Err(StorageError::Missing(path)) if path == *host.image(0)));
            write_images("");
            host.prepare().unwrap();
        }
    }

    #[test]
    fn a_volume_that_is_still_local_prevents_an_empty_start_on_every_host() {
        let host = Host::new();
        let local = host.dir.path().join("local/a.img");
        fs::write(&local, "data").unwrap();
        let error = host.prepare().unwrap_err().to_string();
        assert!(error.contains(&format!("cp --sparse=always {} ", local.display())), "{error}");
        fs::remove_file(local).unwrap();
        assert!(matches!(host.prepare(), Err(StorageError::Missing(_))));
    }

    #[test]
    fn a_missing_share_is_refused_before_the_instance_gets_a_directory() {
        let mut host = Host::new();
        host.storage.directories.push(host.dir.path().join("mnt/www"));
        assert!(matches!(host.prepare(), Err(StorageError::Access { .. })));
        fs::create_dir(&host.storage.directories[0]).unwrap();
        host.prepare().unwrap();
    }

    #[test]
    fn a_start_needs_the_hosts_grant_and_an_automatic_one_its_fence() {
        let host = Host::new();
        let check = |granted, failover| host.storage.check_host(&RunDir::new(host.dir.path()), granted, failover);
        for granted in [None, Some("/mnt/other")] {
            assert!(matches!(check(granted, Failover::Manual), Err(StorageError::NotGranted(_))));
        }
        let granted = host.storage.mount_point.to_str();
        check(granted, Failover::Manual).unwrap();
        assert!(matches!(check(granted, Failover::Automatic), Err(StorageError::NoReset(_))));
    }
}
