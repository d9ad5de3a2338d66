//! The manifest with which `deploy --vm` replaces that of this host's system. `apps/declared.sh` writes it.
//!
//! An amendment is named after the SHA-256 of the file that it amends, so it does not apply to a system with another
//! manifest.

use std::io;
use std::path::{Path, PathBuf};

use blixard_model::limits;
use blixard_model::types::Hash;
use blixard_sys::{ignore_missing, input};

/// A directory with amendments, and with the GC roots of their runners.
#[derive(Clone, Copy, Debug)]
pub struct Amendments<'a>(pub &'a Path);

impl Amendments<'_> {
    /// Returns those of this host.
    pub fn of_host() -> Self {
        Self(Path::new("/nix/var/nix/gcroots/blixard-amended"))
    }

    /// Returns the amendment of a system's manifest. An unreadable manifest has none, so its reader reports the error.
    pub fn find(self, system_manifest: &Path) -> Option<PathBuf> {
        if !self.0.exists() {
            return None;
        }
        let json = input::read_file(system_manifest, limits::MANIFEST_FILE).ok()?;
        let path = self.0.join(format!("{}.json", Hash::of(&json)));
        path.exists().then_some(path)
    }

    /// Returns the path of the manifest that a host declares while its system has `system_manifest`.
    pub fn declared(self, system_manifest: &Path) -> PathBuf {
        self.find(system_manifest).unwrap_or_else(|| system_manifest.to_owned())
    }

    /// Removes the amendments, unless one applies to any of these manifests.
    ///
    /// # Errors
    /// Fails if the directory cannot be removed.
    pub fn remove_unless_used(self, system_manifests: &[&Path]) -> io::Result<()> {
        if system_manifests.iter().any(|manifest| self.find(manifest).is_some()) {
            return Ok(());
        }
        ignore_missing(std::fs::remove_dir_all(self.0))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_amendment_lasts_while_the_system_has_the_same_manifest() {
        let root = tempfile::tempdir().unwrap();
        let system = root.path().join("manifest.json");
        let dir = root.path().join("amended");
        let amendments = Amendments(&dir);
        fs::write(&system, "{}").unwrap();
        assert_eq!(amendments.declared(&system), system);

        // What `sha256sum` prints for that file.
        let amendment = dir.join("44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a.json");
        fs::create_dir(&dir).unwrap();
        fs::write(&amendment, "amended").unwrap();
        amendments.remove_unless_used(&[Path::new("/nowhere"), &system]).unwrap();
        assert_eq!(amendments.declared(&system), amendment);

        fs::write(&system, r#"{ "vms": {} }"#).unwrap();
        assert_eq!(amendments.declared(&system), system);
        amendments.remove_unless_used(&[&system]).unwrap();
        assert!(!dir.exists());
    }
}
