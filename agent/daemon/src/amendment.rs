//! The manifest with which `deploy --vm` replaces that of this host's system. `apps/declared.sh` writes it.
//!
//! An amendment is named after the SHA-256 of the file that it amends, so it does not apply to a system with another
//! manifest. It lasts while a generation of the system has that manifest, so that a rollback of the host returns to it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_model::limits;
use blixard_model::types::Hash;
use blixard_sys::{ignore_missing, input};

/// The extension of the file beside an amendment that the running system does not use. It holds the number of the last
/// generation that did.
const LAST_GENERATION: &str = "generation";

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

    /// Updates the amendments for the activation of a system with `system_manifest`. `profile` is the system profile.
    ///
    /// A rollback finds its generation's amendment again. A new generation that declares the same VMs as that one does
    /// not inherit it, if another manifest was active in between.
    ///
    /// # Errors
    /// Fails if the generations cannot be listed, or the directory cannot be changed.
    pub fn settle(self, system_manifest: &Path, profile: &Path) -> io::Result<()> {
        if !self.0.exists() {
            return Ok(());
        }
        let active = self.find(system_manifest);
        let generations = self.by_generation(profile)?;
        let boot_default = fs::read_link(profile).ok().and_then(|link| generation_number(profile, &link));

        for amendment in self.list()? {
            let marker = amendment.with_extension(LAST_GENERATION);
            let last_user: Option<u64> = fs::read_to_string(&marker).ok().and_then(|text| text.parse().ok());
            let newest = generations.iter().rfind(|(_, used)| **used == amendment).map(|(number, _)| *number);
            let is_superseded = last_user.is_some() && newest > last_user && newest == boot_default;
            let is_active = active.as_ref() == Some(&amendment);

            if is_superseded || (newest.is_none() && !is_active) {
                fs::remove_file(&amendment)?;
                ignore_missing(fs::remove_file(&marker))?;
            } else if is_active {
                ignore_missing(fs::remove_file(&marker))?;
            } else if let (None, Some(newest)) = (last_user, newest) {
                fs::write(&marker, newest.to_string())?;
            }
        }

        // While other amendments remain, the next deployment removes the GC roots that none of them needs.
        if self.list()?.is_empty() {
            fs::remove_dir_all(self.0)?;
        }
        Ok(())
    }

    fn list(self) -> io::Result<Vec<PathBuf>> {
        let mut amendments = Vec::new();
        for entry in fs::read_dir(self.0)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                amendments.push(path);
            }
        }
        Ok(amendments)
    }

    /// Returns the amendment of each generation of `profile` that has one.
    fn by_generation(self, profile: &Path) -> io::Result<BTreeMap<u64, PathBuf>> {
        let mut amendments = BTreeMap::new();
        for entry in fs::read_dir(profile.parent().expect("a profile is in a directory"))? {
            let link = entry?.path();
            if let Some(number) = generation_number(profile, &link)
                && let Some(amendment) = self.find(&link.join("etc/blixard/manifest.json"))
            {
                amendments.insert(number, amendment);
            }
        }
        Ok(amendments)
    }
}

/// Returns the number in a link such as `system-7-link`, if that is a generation of `profile`.
fn generation_number(profile: &Path, link: &Path) -> Option<u64> {
    let suffix = link.file_name()?.to_str()?.strip_prefix(profile.file_name()?.to_str()?)?;
    suffix.strip_prefix('-')?.strip_suffix("-link")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A host whose first generation has the manifest `{}`, and an amendment of it.
    struct Host(tempfile::TempDir);

    impl Host {
        fn new() -> Self {
            let host = Self(tempfile::tempdir().unwrap());
            host.build(1, "{}");
            assert!(!host.switch(1));

            // What `sha256sum` prints for that manifest.
            let amendment = "amended/44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a.json";
            fs::create_dir(host.path("amended")).unwrap();
            fs::write(host.path(amendment), "amended").unwrap();
            host
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn build(&self, generation: u64, manifest: &str) {
            let directory = self.path(&format!("system-{generation}-link/etc/blixard"));
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("manifest.json"), manifest).unwrap();
        }

        /// Makes a generation the boot default and activates it. Returns whether the host then declares the amendment.
        fn switch(&self, generation: u64) -> bool {
            ignore_missing(fs::remove_file(self.path("system"))).unwrap();
            symlink(format!("system-{generation}-link"), self.path("system")).unwrap();
            self.activate(generation)
        }

        fn activate(&self, generation: u64) -> bool {
            let manifest = self.path(&format!("system-{generation}-link/etc/blixard/manifest.json"));
            let directory = self.path("amended");
            Amendments(&directory).settle(&manifest, &self.path("system")).unwrap();
            Amendments(&directory).declared(&manifest) != manifest
        }
    }

    #[test]
    fn an_amendment_applies_to_every_generation_until_the_manifest_changes() {
        let host = Host::new();
        host.build(2, "{}");
        assert!(host.switch(2));
        host.build(3, "other");
        assert!(!host.switch(3));
    }

    #[test]
    fn a_rollback_and_the_boot_menu_return_to_the_amendment() {
        let host = Host::new();
        host.build(2, "other");
        assert!(!host.switch(2));
        assert!(host.activate(1));
        assert!(!host.activate(2));
        assert!(host.switch(1));

        host.build(3, "{}");
        assert!(host.switch(3), "a change of the host after the rollback");
        assert!(!host.switch(2));
        assert!(host.switch(3));
    }

    #[test]
    fn a_new_generation_with_the_earlier_manifest_does_not_revive_the_amendment() {
        let host = Host::new();
        host.build(2, "other");
        host.switch(2);
        host.build(3, "{}");
        assert!(!host.switch(3));
        assert!(!host.path("amended").exists());
    }

    #[test]
    fn an_amendment_is_removed_after_its_last_generation() {
        let host = Host::new();
        host.build(2, "other");
        host.switch(2);
        fs::remove_dir_all(host.path("system-1-link")).unwrap();
        host.switch(2);
        assert!(!host.path("amended").exists());
    }
}
