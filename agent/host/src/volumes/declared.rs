//! The volumes that a runner declares.
//!
//! A runner that the NixOS module builds lists them in `bin/blixard-volumes`; see `modules/guest/replica.nix`. The list
//! is not in the manifest, where it would require a new feature level. For other runners, see [`super::runner_script`].

use std::path::{Component, Path};

use blixard_core::limits;
use blixard_sys::input;
use serde::{Deserialize, Serialize};

use crate::launcher::runner_check::entries;

const LIST: &str = "bin/blixard-volumes";

/// A persistent entry of `microvm.volumes`.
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
}

impl DeclaredVolume {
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
        self.auto_create && !self.read_only && self.is_raw()
    }

    pub fn size_bytes(&self) -> Option<u64> {
        self.size_mib.map(|mib| mib.saturating_mul(1 << 20))
    }

    /// Returns whether both volumes are mounted at the same place.
    pub fn shares_mount_point(&self, other: &Self) -> bool {
        self.mount_point.is_some() && self.mount_point == other.mount_point
    }
}

/// Returns the volumes that a runner lists, or `None` if it has no valid list: it is prebuilt, or has no volumes.
pub fn read(runner: &Path) -> Option<Vec<DeclaredVolume>> {
    let list = read_text(&runner.join(LIST))?;
    let parse = |(_, json): (&str, &str)| {
        let volume = serde_json::from_str::<DeclaredVolume>(json).ok()?;
        let image = volume.image.trim_start_matches("./").to_owned();
        (!image.is_empty()).then_some(DeclaredVolume { image, ..volume })
    };
    entries(&list).filter(|(key, _)| *key == "volume").map(parse).collect()
}

/// Returns the entry of `volumes` for an image.
pub fn find<'a>(volumes: &'a [DeclaredVolume], image: &str) -> Option<&'a DeclaredVolume> {
    volumes.iter().find(|volume| volume.image == image)
}

/// Reads a regular file of a runner.
pub(super) fn read_text(path: &Path) -> Option<String> {
    path.metadata().ok().filter(std::fs::Metadata::is_file)?;
    let bytes = input::read_file(path, limits::RUNNER_FILE).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;

    use super::*;

    /// Returns a volume with the defaults of the NixOS module.
    pub fn volume(image: &str, size_mib: u64, mount_point: &str) -> DeclaredVolume {
        DeclaredVolume {
            image: image.to_owned(),
            size_mib: Some(size_mib),
            auto_create: true,
            mount_point: Some(mount_point.to_owned()),
            auto_resize: true,
            ..DeclaredVolume::default()
        }
    }

    pub fn runner_with(file: &str, text: &str) -> tempfile::TempDir {
        let runner = tempfile::tempdir().unwrap();
        fs::create_dir(runner.path().join("bin")).unwrap();
        fs::write(runner.path().join(file), text).unwrap();
        runner
    }

    pub fn listing(volumes: &[DeclaredVolume]) -> tempfile::TempDir {
        let lines = volumes.iter().map(|volume| ["#: volume ", &serde_json::to_string(volume).unwrap()].concat());
        runner_with(LIST, &lines.collect::<Vec<_>>().join("\n"))
    }

    #[test]
    fn the_list_of_the_module_is_read_and_a_damaged_one_counts_as_absent() {
        let line =
            r#"{"autoCreate":true,"autoResize":true,"image":"./my data","later":1,"mountPoint":"/var","sizeMiB":8}"#;
        let parsed = |text: &str| read(runner_with(LIST, text).path());
        assert_eq!(parsed(&format!("#!/bin/sh\n#: volume {line}\n")), Some(vec![volume("my data", 8, "/var")]));
        assert_eq!(parsed(&format!("#: volume {line}\n#: volume {{")), None);
        assert_eq!(parsed(&format!("#: volume {line}\n{}", "#".repeat(limits::RUNNER_FILE.max))), None);
        assert_eq!(read(runner_with("bin/microvm-run", "").path()), None);
    }
}
