//! Who has deployed a manifest, and from which revision.
//!
//! An author travels beside the manifest and never in it, so a new commit changes no hash and restarts no VM. All of it is
//! untrusted text: it is bounded here, and escaped wherever it is shown.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::{Level, Timestamp, VmName};
use crate::untrusted::escape;

/// The feature level from which the cluster records authors, and the creators of users and tokens.
pub const AUTHORS_SINCE: Level = Level(12);
/// Maximum length of a person or a revision, which fits a SHA-256 commit id. Longer text is truncated.
pub const MAX_AUTHOR_CHARS: usize = 64;
/// Maximum number of VMs to which a revision is limited.
pub const MAX_AUTHOR_VMS: usize = 100;

/// The number of digits of a commit id that are shown.
const SHORT_COMMIT_CHARS: usize = 10;
/// The number of VMs that the text of an author names.
const MAX_NAMED_VMS: usize = 5;

/// The version of the source from which a manifest was built.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Revision {
    /// Usually a commit id. It is empty for a dirty tree whose commit is not known.
    pub id: String,
    /// Whether the tree had uncommitted changes.
    pub is_dirty: bool,
}

/// What is known about the deployment of a manifest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Author {
    /// Empty if the person is not known.
    pub person: String,
    pub revision: Option<Revision>,
    /// The only VMs that come from `revision`, after `deploy --vm`. Empty if the whole manifest does.
    pub vms: BTreeSet<VmName>,
}

/// How a declaration of a VM came into the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Release {
    pub at: Timestamp,
    /// Empty if the person is not known.
    pub person: String,
    pub revision: Option<Revision>,
}

impl Revision {
    /// Reads a revision as Nix writes it, with the suffix `-dirty` for a dirty tree. Returns `None` for blank text.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        if text.is_empty() {
            return None;
        }
        // Many flakes use `self.rev or "dirty"`.
        let dirty_id = if text == "dirty" { Some("") } else { text.strip_suffix("-dirty") };
        Some(Self { id: bounded(dirty_id.unwrap_or(text)), is_dirty: dirty_id.is_some() })
    }
}

impl Author {
    /// Returns an author of whom only the name is known.
    pub fn named(person: &str) -> Self {
        Self { person: bounded(person), ..Self::default() }
    }

    /// Returns the revision that declares `vm` as this author's manifest does.
    pub fn revision_of(&self, vm: &VmName) -> Option<&Revision> {
        self.revision.as_ref().filter(|_| self.vms.is_empty() || self.vms.contains(vm))
    }
}

/// Returns the part of a name or a revision that is stored. `apply` calls this, so it is frozen.
pub fn bounded(text: &str) -> String {
    text.chars().take(MAX_AUTHOR_CHARS).collect()
}

impl fmt::Display for Revision {
    /// Abbreviates a commit id, and shows any other revision in full.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_commit = self.id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = match self.id.as_str() {
            "" => "unknown",
            id if is_commit => id.get(..SHORT_COMMIT_CHARS).unwrap_or(id),
            id => id,
        };
        write!(f, "{}{}", escape(id), if self.is_dirty { "-dirty" } else { "" })
    }
}

impl fmt::Display for Author {
    /// Writes the known facts, such as `revision 3849b1c52e of db, by ann`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut facts = Vec::new();
        if let Some(revision) = &self.revision {
            let mut names: Vec<_> = self.vms.iter().take(MAX_NAMED_VMS).map(ToString::to_string).collect();
            if self.vms.len() > MAX_NAMED_VMS {
                names.push(format!("{} more", self.vms.len() - MAX_NAMED_VMS));
            }
            let scope = if names.is_empty() { String::new() } else { format!(" of {}", names.join(" and ")) };
            facts.push(format!("revision {revision}{scope}"));
        }
        if !self.person.is_empty() {
            facts.push(format!("by {}", escape(&self.person)));
        }
        f.write_str(&facts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: &str = "3849b1c52e0123456789abcdef0123456789abcd";

    #[test]
    fn a_revision_is_read_as_nix_writes_it() {
        let read = |text: &str| Revision::parse(text).map(|Revision { id, is_dirty }| (id, is_dirty));
        assert_eq!(read(&format!("{COMMIT}\n")), Some((COMMIT.to_owned(), false)));
        assert_eq!(read(&format!("{COMMIT}-dirty")), Some((COMMIT.to_owned(), true)));
        assert_eq!(read("dirty"), Some((String::new(), true)));
        assert_eq!(read(" \n"), None);
        assert_eq!(read(&format!("{}-dirty", "é".repeat(1000))), Some(("é".repeat(MAX_AUTHOR_CHARS), true)));
    }

    #[test]
    fn the_text_is_short_and_has_no_control_characters() {
        let vms = ["db".parse().unwrap()].into();
        let author = Author { revision: Revision::parse(&format!("{COMMIT}-dirty")), vms, ..Author::named("ann\n") };
        assert_eq!(author.to_string(), r"revision 3849b1c52e-dirty of db, by ann\u000a");
        assert_eq!(Revision::parse("release-2027.01\u{1b}").unwrap().to_string(), r"release-2027.01\u001b");
        assert_eq!(Author::default().to_string(), "");
    }
}
