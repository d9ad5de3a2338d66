//! The volumes that a runner lists. The list is not in the manifest, where it would require a new feature level.

use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

/// A persistent entry of `microvm.volumes`, or a disk of a guest from a disk image.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeclaredVolume {
    /// The path of the image: relative to the instance's directory, or absolute.
    pub image: String,
    /// A volume that the runner does not create may have no size.
    #[serde(rename = "sizeMiB")]
    pub size_mib: Option<u64>,
    /// Whether the runner creates and formats the image if it is missing.
    pub auto_create: bool,
    pub read_only: bool,
    pub mount_point: Option<String>,
    pub fs_type: String,
    /// The format of the image; `None` means raw.
    pub image_type: Option<String>,
    /// Whether the guest grows the file system to the size of the image when it boots.
    pub auto_resize: bool,
    /// Present if the launcher, and not the runner, creates the image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seed: Option<Seed>,
    /// The size of the sectors that the guest sees, unless it is 512.
    #[serde(rename = "sectorSize", skip_serializing_if = "Option::is_none")]
    pub sector_bytes: Option<u64>,
}

/// The initial contents of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Seed {
    /// A disk image. Without one, the volume starts empty.
    pub source: Option<PathBuf>,
    /// Whether an operator must provide the volume, because the guest cannot boot with an empty one.
    pub imported: bool,
}

impl DeclaredVolume {
    pub(super) fn parse(json: &str) -> Option<Self> {
        let volume: Self = serde_json::from_str(json).ok()?;
        let image = volume.image.trim_start_matches("./").to_owned();
        (!image.is_empty()).then_some(Self { image, ..volume })
    }

    /// Returns whether the image is in the instance's directory or below it.
    pub fn is_local(&self) -> bool {
        Path::new(&self.image).components().all(|part| matches!(part, Component::Normal(_)))
    }

    /// Returns whether the size of the file is the size of the disk, unlike that of a qcow2 file.
    pub fn is_raw(&self) -> bool {
        self.image_type.as_ref().is_none_or(|format| format == "raw")
    }

    /// Returns whether the launcher grows the image to its declared size.
    pub fn is_growable(&self) -> bool {
        (self.auto_create || self.seed.is_some()) && !self.read_only && self.is_raw()
    }

    pub fn source(&self) -> Option<&Path> {
        self.seed.as_ref()?.source.as_deref()
    }

    pub fn size_bytes(&self) -> Option<u64> {
        self.size_mib.map(|mib| mib.saturating_mul(1 << 20))
    }

    /// Returns whether this is the guest's root file system.
    pub fn is_root(&self) -> bool {
        self.mount_point.as_deref() == Some("/")
    }

    /// Returns whether both volumes are mounted at the same place.
    pub fn shares_mount_point(&self, other: &Self) -> bool {
        self.mount_point.is_some() && self.mount_point == other.mount_point
    }
}

/// Returns the entry of `volumes` for an image.
pub fn find<'a>(volumes: &'a [DeclaredVolume], image: &str) -> Option<&'a DeclaredVolume> {
    volumes.iter().find(|volume| volume.image == image)
}

/// Returns the innermost of `volumes` that has a path of the guest, and the path within it.
pub fn locate<'a>(volumes: &'a [DeclaredVolume], path: &'a str) -> Option<(&'a DeclaredVolume, &'a Path)> {
    let containing = volumes
        .iter()
        .filter_map(|volume| Some((volume, Path::new(path).strip_prefix(volume.mount_point.as_ref()?).ok()?)));
    containing.min_by_key(|(_, within)| within.components().count())
}
