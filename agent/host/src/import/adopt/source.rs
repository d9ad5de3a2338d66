//! A VM's directory under microvm.nix's host module: the images to copy, and the paths that stay on this host.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use blixard_model::types::{MAX_VM_NAME, VmName};

use super::AdoptError;
use crate::runner::Runner;
use crate::runner::survey::{RunnerSurvey, WritableShare};
use crate::shell::word;
use crate::volumes::VolumeDir;

/// The entries that microvm.nix keeps in a VM's directory for itself.
const OWN_ENTRIES: [&str; 5] = ["current", "booted", "old", "toplevel", "flake"];
/// The longest part of a share's tag that its image name contains.
const MAX_TAG_CHARS: usize = 64;

/// A VM's name under microvm.nix, where it names a directory and the instance of a systemd unit.
#[derive(Clone, Debug)]
pub struct SourceName(String);

impl FromStr for SourceName {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
        let is_valid = (1..=200).contains(&text.len()) && text.bytes().all(is_allowed) && !text.starts_with('.');
        let rule = "expected 1 to 200 letters, digits, `-`, `_`, `.` or `:`, and no leading dot";
        is_valid.then(|| Self(text.to_owned())).ok_or(rule)
    }
}

impl SourceName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the same name for the cluster, or an error that suggests a valid one.
    ///
    /// # Errors
    /// The name is not a valid VM name.
    pub fn in_cluster(&self) -> Result<VmName, AdoptError> {
        self.0.parse().map_err(|_| {
            let label = self.0.to_ascii_lowercase().replace(['_', '.', ':'], "-");
            let label = label.trim_start_matches('-');
            let suggestion = label[..label.len().min(MAX_VM_NAME)].trim_end_matches('-');
            let suggestion = if suggestion.is_empty() { "NAME" } else { suggestion };
            AdoptError::Name { name: self.0.clone(), suggestion: suggestion.to_owned() }
        })
    }
}

/// A file that becomes a volume.
#[derive(Debug)]
pub struct AdoptedImage {
    /// The file itself, if its name in the VM's directory is a symbolic link.
    pub path: PathBuf,
    pub bytes: u64,
}

/// A writable directory share, which can become a volume.
#[derive(Debug)]
pub struct AdoptedShare {
    pub path: PathBuf,
    /// The `source` in the guest's configuration.
    pub declared: String,
    pub mount_point: Option<String>,
    /// The name of its volume.
    pub image: String,
    pub is_converted: bool,
    /// The size of its volume, once that is built.
    pub size_mib: Option<u64>,
}

/// A path in the guest's configuration that must change, because the VM gets another working directory.
#[derive(Debug)]
pub struct PathChange {
    pub option: &'static str,
    pub from: String,
    pub to: String,
}

#[derive(Debug)]
pub struct AdoptionSource {
    pub name: SourceName,
    pub directory: PathBuf,
    /// Whether `microvm.vms.NAME.flake` or the `microvm` command installed the VM.
    pub is_from_flake: bool,
    pub runner: RunnerSurvey,
    /// By file name.
    pub images: BTreeMap<String, AdoptedImage>,
    /// The paths and devices that pin the VM to this host.
    pub pins: Vec<String>,
    pub path_changes: Vec<PathChange>,
    pub shares: Vec<AdoptedShare>,
    /// The images that are used in place, and the entries of the VM's directory that have no known purpose.
    pub left_behind: Vec<PathBuf>,
}

impl AdoptionSource {
    /// # Errors
    /// The directory has no VM, or its runner or an image cannot be read or adopted.
    pub fn read(state_dir: &Path, name: &SourceName) -> Result<Self, AdoptError> {
        let directory = state_dir.join(name.as_str());
        let directory =
            std::path::absolute(&directory).map_err(|source| AdoptError::Read { path: directory, source })?;
        if !directory.join("current").exists() {
            return Err(AdoptError::NoVm(directory));
        }

        let runner = RunnerSurvey::of(&Runner::new(directory.join("current")), &directory.join("toplevel"));
        let declared_images = runner.images.clone();
        let shares = runner.shares.clone();
        let mut source = Self {
            name: name.clone(),
            is_from_flake: directory.join("flake").exists(),
            images: images(&directory, &runner)?,
            pins: runner.devices.clone(),
            path_changes: Vec::new(),
            shares: Vec::new(),
            left_behind: Vec::new(),
            directory,
            runner,
        };

        for image in declared_images {
            source.add_volume(image);
        }
        for share in shares {
            source.pin("source", share);
        }
        for share in source.runner.writable_shares.clone() {
            source.add_share(share);
        }
        source.add_unknown_entries()?;
        Ok(source)
    }

    /// Selects the shares at `paths` to become volumes. They no longer pin the VM.
    ///
    /// # Errors
    /// `NoShare`.
    pub fn convert_shares(&mut self, paths: &[PathBuf]) -> Result<(), AdoptError> {
        for path in paths {
            let absolute = std::path::absolute(path).unwrap_or_default();
            let share = self.shares.iter_mut().find(|share| share.path == absolute);
            let share = share.ok_or_else(|| AdoptError::NoShare(word(path)))?;
            share.is_converted = true;
            self.pins.retain(|pin| Path::new(pin) != share.path);
            self.path_changes.retain(|change| Path::new(&change.to) != share.path);
        }
        Ok(())
    }

    pub fn converted_shares(&self) -> impl Iterator<Item = &AdoptedShare> {
        self.shares.iter().filter(|share| share.is_converted)
    }

    /// Returns the names of the volumes that the adoption creates.
    pub fn volume_names(&self) -> Vec<&str> {
        self.images.keys().chain(self.converted_shares().map(|share| &share.image)).map(String::as_str).collect()
    }

    pub fn unit(&self) -> String {
        format!("microvm@{}.service", self.name.as_str())
    }

    fn add_volume(&mut self, declared: String) {
        let path = self.directory.join(&declared);
        // An image that does not exist yet counts as a volume too, because the first start creates it.
        if path.parent() == Some(&self.directory)
            && let Some(name) = path.file_name().and_then(|name| name.to_str())
            && (self.images.contains_key(name) || !path.exists())
        {
            if name != declared {
                self.path_changes.push(PathChange { option: "image", from: declared, to: name.to_owned() });
            }
            return;
        }

        // Any other image is used in place.
        self.left_behind.push(self.resolve(&declared));
        self.pin("image", declared);
    }

    fn add_share(&mut self, WritableShare { source: declared, tag, mount_point }: WritableShare) {
        let path = self.resolve(&declared);
        // A directory with two shares cannot become one volume.
        let uses = self.runner.shares.iter().filter(|other| self.resolve(other) == path).count();
        if !path.is_dir() || uses > 1 {
            return;
        }
        let is_kept = |letter: &char| letter.is_ascii_alphanumeric() || "-_".contains(*letter);
        let tag: String = tag.chars().filter(is_kept).take(MAX_TAG_CHARS).collect();
        let stem = format!("share-{tag}");
        let is_taken = |name: &String| {
            self.directory.join(name).exists()
                || self.runner.images.iter().any(|image| Path::new(image).ends_with(name))
                || self.shares.iter().any(|share| share.image == *name)
        };
        let numbered = (2..u32::MAX).map(|number| format!("{stem}-{number}.img"));
        let image = std::iter::once(format!("{stem}.img")).chain(numbered).find(|name| !is_taken(name));
        let image = image.expect("a VM has finitely many images");
        self.shares.push(AdoptedShare { path, declared, mount_point, image, is_converted: false, size_mib: None });
    }

    /// Records what else is in the VM's directory. A runner that microvm.nix did not build may use it as a disk.
    fn add_unknown_entries(&mut self) -> Result<(), AdoptError> {
        let unreadable = |source| AdoptError::Read { path: self.directory.clone(), source };
        let mut unknown = Vec::new();
        for entry in fs::read_dir(&self.directory).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_runtime_file = entry.file_type().is_ok_and(|kind| kind.is_socket())
                || path.extension().is_some_and(|extension| extension == "pid");
            let is_known = OWN_ENTRIES.contains(&name.as_str())
                || self.images.contains_key(&name)
                || self.pins.iter().any(|pin| Path::new(pin) == self.resolve(&name));
            if !is_runtime_file && !is_known {
                unknown.push(path);
            }
        }
        unknown.sort();
        self.left_behind.extend(unknown);
        Ok(())
    }

    /// Returns a declared path as an absolute one. A link such as `data.img` to a block device yields the device.
    fn resolve(&self, declared: &str) -> PathBuf {
        let path = self.directory.join(declared);
        if Path::new(declared).is_relative()
            && let Ok(target) = fs::read_link(&path)
        {
            return self.directory.join(target);
        }
        path
    }

    /// Records that the VM keeps using a path on this host, which it must then declare as an absolute path.
    fn pin(&mut self, option: &'static str, declared: String) {
        let path = self.resolve(&declared).display().to_string();
        if path != declared {
            self.path_changes.push(PathChange { option, from: declared, to: path.clone() });
        }
        self.pins.push(path);
    }
}

/// Returns the files in a VM's directory that are images, including those that symbolic links point to.
fn images(directory: &Path, runner: &RunnerSurvey) -> Result<BTreeMap<String, AdoptedImage>, AdoptError> {
    let unreadable = |path: &Path, source| AdoptError::Read { path: path.to_owned(), source };
    let mut images = BTreeMap::new();
    for entry in fs::read_dir(directory).map_err(|source| unreadable(directory, source))? {
        let entry = entry.map_err(|source| unreadable(directory, source))?;
        let link = entry.path();
        let Ok(name) = entry.file_name().into_string() else { continue };

        let is_expected = runner.images.contains(&name) || VolumeDir::is_volume(&name, 1);
        let file = match fs::metadata(&link) {
            Ok(file) => file,
            // The image's disk may not be mounted. Without the image, the guest would start with an empty volume.
            Err(source) if is_expected => return Err(AdoptError::MissingImage { link, source }),
            Err(_) => continue,
        };

        if file.is_file() && VolumeDir::is_volume(&name, file.len()) {
            // The hypervisor's user can write to this directory, and must not get another user's file as a volume.
            let owner = entry.metadata().map_err(|source| unreadable(&link, source))?.uid();
            if owner != 0 && owner != file.uid() {
                return Err(AdoptError::ForeignLink(link));
            }
            let path = link.canonicalize().map_err(|source| unreadable(&link, source))?;
            images.insert(name, AdoptedImage { path, bytes: file.len() });
        }
    }
    Ok(images)
}
