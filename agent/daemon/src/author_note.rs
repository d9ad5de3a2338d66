//! Finds out who has deployed the manifest that this host declares.
//!
//! `deploy` writes a note before it changes a host, and a plain switch writes one while it activates. The note names the
//! SHA-256 of its manifest file, so it says nothing about another one. A system's revision is in a file beside its manifest.
//! Nothing here fails an offer: what cannot be read is unknown.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use blixard_model::author::{Author, MAX_AUTHOR_VMS, Revision, bounded};
use blixard_model::limits;
use blixard_model::types::{Hash, VmName};
use blixard_sys::{durable, input};
use procfs::FromRead as _;
use procfs::process::Status;
use serde::{Deserialize, Serialize};

use crate::api::account_name;

/// The argument with which `nixos-rebuild` runs a switch in a unit, where it belongs to no login session.
const REBUILD_ARGUMENT: &[u8] = b"--unit=nixos-rebuild-switch-to-configuration";

/// The file that has the note.
#[derive(Clone, Copy, Debug)]
pub struct AuthorNote<'a>(pub &'a Path);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Note {
    /// The SHA-256 of the manifest file.
    manifest: String,
    person: Option<String>,
    revision: Option<String>,
    dirty: bool,
    /// The VMs of `deploy --vm`.
    vms: BTreeSet<VmName>,
}

impl AuthorNote<'_> {
    /// Returns that of this host.
    pub fn of_host() -> Self {
        Self(Path::new("/var/lib/blixard-deploy/author.json"))
    }

    /// Returns the author of the manifest `json`. `system_manifest` is its path, unless it is an amendment.
    pub fn author(self, json: &[u8], system_manifest: Option<&Path>) -> Author {
        let note = self.read().filter(|note| note.is_about(json)).unwrap_or_default();
        let person = Author::named(&note.person.unwrap_or_default());

        match note.revision {
            Some(id) => Author {
                revision: Some(Revision { id: bounded(&id), is_dirty: note.dirty }),
                vms: note.vms.into_iter().take(MAX_AUTHOR_VMS).collect(),
                ..person
            },
            None => Author { revision: system_manifest.and_then(system_revision), ..person },
        }
    }

    /// Records the `person` of a switch to a system with `system_manifest`, after which the host declares `declared`.
    /// A note about either file stays, because `deploy` has written it for this switch or for that amendment.
    ///
    /// # Errors
    /// Fails if the note cannot be written.
    pub fn record_switch(self, system_manifest: &Path, declared: &Path, person: Option<String>) -> io::Result<()> {
        let system = input::read_decoded(system_manifest, limits::MANIFEST_FILE)?;
        let declared = input::read_decoded(declared, limits::MANIFEST_FILE)?;
        if self.read().is_some_and(|note| note.is_about(&system) || note.is_about(&declared)) {
            return Ok(());
        }

        let note = Note { manifest: Hash::of(&declared).to_string(), person, ..Note::default() };
        fs::create_dir_all(self.0.parent().expect("the note is in a directory"))?;
        durable::replace(self.0, &serde_json::to_vec(&note)?)
    }

    fn read(self) -> Option<Note> {
        serde_json::from_slice(&input::read_file(self.0, limits::CONFIG_FILE).ok()?).ok()
    }
}

impl Note {
    fn is_about(&self, manifest: &[u8]) -> bool {
        self.manifest == Hash::of(manifest).to_string()
    }
}

/// Returns the `system.configurationRevision` of the system that has this manifest.
fn system_revision(system_manifest: &Path) -> Option<Revision> {
    let text = input::read_file(system_manifest.with_file_name("revision"), limits::CONFIG_FILE).ok()?;
    Revision::parse(&String::from_utf8_lossy(&text))
}

/// Returns the login of the person whose switch runs this process. `sudo` does not change it, and a timer has none.
pub fn switching_person() -> Option<String> {
    account_name(&fs::read_to_string("/etc/passwd").ok()?, switching_login(Path::new("/proc"))?)
}

fn switching_login(proc: &Path) -> Option<u32> {
    if let Some(uid) = login_of(&proc.join("self")) {
        return Some(uid);
    }
    let mut processes = fs::read_dir(proc).ok()?.flatten().map(|entry| entry.path());
    login_of(&processes.find(|process| is_rebuild(process))?)
}

fn login_of(process: &Path) -> Option<u32> {
    let uid = fs::read_to_string(process.join("loginuid")).ok()?.trim().parse().ok()?;
    (uid != u32::MAX).then_some(uid)
}

/// Returns whether `process` is the `systemd-run` with which `nixos-rebuild` waits for the switch.
fn is_rebuild(process: &Path) -> bool {
    let Ok(status) = Status::from_file(process.join("status")) else { return false };
    // Any user can start a process with these arguments, but only root can switch.
    if status.ruid != 0 || status.name != "systemd-run" {
        return false;
    }
    let arguments = fs::read(process.join("cmdline")).unwrap_or_default();
    arguments.split(|byte| *byte == 0).any(|argument| argument == REBUILD_ARGUMENT)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    /// A host whose system has the manifest `{}` and the revision `system`.
    struct Host {
        root: tempfile::TempDir,
        manifest: PathBuf,
        note: PathBuf,
    }

    impl Host {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            let manifest = root.path().join("manifest.json");
            fs::write(&manifest, "{}").unwrap();
            fs::write(root.path().join("revision"), "system").unwrap();
            Self { note: root.path().join("author.json"), manifest, root }
        }

        fn deploy(&self, manifest: &str, vms: &[&str]) {
            let manifest = Hash::of(manifest.as_bytes()).to_string();
            let note = serde_json::json!({ "manifest": manifest, "person": "ann", "revision": "abc", "dirty": true, "vms": vms });
            fs::write(&self.note, note.to_string()).unwrap();
        }

        fn switch(&self, manifest: &str, person: &str) {
            fs::write(&self.manifest, manifest).unwrap();
            AuthorNote(&self.note).record_switch(&self.manifest, &self.manifest, Some(person.to_owned())).unwrap();
        }

        fn author_of_system(&self) -> String {
            AuthorNote(&self.note).author(&fs::read(&self.manifest).unwrap(), Some(&self.manifest)).to_string()
        }
    }

    #[test]
    fn a_note_counts_only_for_its_manifest_and_an_amendment_lacks_the_systems_revision() {
        let host = Host::new();
        host.deploy("amended", &["db"]);
        let note = AuthorNote(&host.note);
        assert_eq!(note.author(b"amended", None).to_string(), "revision abc-dirty of db, by ann");
        assert_eq!(note.author(b"amended earlier", None), Author::default());
        assert_eq!(host.author_of_system(), "revision system");
    }

    #[test]
    fn a_switch_keeps_the_note_of_its_deployment_but_a_switch_back_does_not_find_it() {
        let host = Host::new();
        host.deploy("first", &[]);
        host.switch("first", "root");
        assert_eq!(host.author_of_system(), "revision abc-dirty, by ann");

        host.switch("second", "bob");
        host.switch("first", "bob");
        assert_eq!(host.author_of_system(), "revision system, by bob");
    }

    #[test]
    fn a_damaged_note_is_ignored_and_replaced() {
        let host = Host::new();
        fs::write(&host.note, r#"{ "manifest": "44136f"#).unwrap();
        assert_eq!(host.author_of_system(), "revision system");
        host.switch("{}", &"b".repeat(1000));
        assert_eq!(host.author_of_system(), format!("revision system, by {}", "b".repeat(64)));
    }

    #[test]
    fn a_switch_in_a_unit_has_the_login_of_the_rebuild_that_waits_for_it() {
        let proc = Host::new().root;
        let start = |pid: &str, uid: u32, login: u32| {
            let process = proc.path().join(pid);
            fs::create_dir_all(&process).unwrap();
            // A later line replaces an earlier one.
            let own = fs::read_to_string("/proc/self/status").unwrap();
            let status = format!("{own}Name:\tsystemd-run\nUid:\t{uid}\t{uid}\t{uid}\t{uid}\n");
            fs::write(process.join("status"), status).unwrap();
            fs::write(process.join("cmdline"), [b"systemd-run\0", REBUILD_ARGUMENT, b"\0"].concat()).unwrap();
            fs::write(process.join("loginuid"), login.to_string()).unwrap();
        };
        start("self", 1, u32::MAX);
        start("20", 1001, 1001);
        assert_eq!(switching_login(proc.path()), None);
        start("30", 0, 1000);
        assert_eq!(switching_login(proc.path()), Some(1000));
        start("self", 0, 1002);
        assert_eq!(switching_login(proc.path()), Some(1002));
    }
}
