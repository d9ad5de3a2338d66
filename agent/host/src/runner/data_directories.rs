//! The directories in which a guest's services keep their data, and those that an update leaves unused.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Runner;
use super::declared_volumes::{DeclaredVolume, find};

/// An entry of a runner's list: see `modules/guest/data-directories.nix`.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
pub struct DataDirectory {
    pub unit: String,
    pub path: String,
    /// Whether the directory is on a volume or a share.
    pub persistent: bool,
    /// Whether an option such as `dataDir` names it. The unit may keep its state directory, and yet no data there.
    #[serde(default)]
    pub configured: bool,
}

/// A persistent directory of the current system that no service of the next one uses.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnusedDirectory {
    pub unit: String,
    pub path: String,
    /// Its path in the next system, unless that does not mount it.
    pub visible_at: Option<String>,
    /// The directories that the unit has instead. There are none if the unit was removed.
    pub successors: Vec<String>,
}

/// The directories and the volumes of one system.
struct Layout {
    directories: Vec<DataDirectory>,
    volumes: Vec<DeclaredVolume>,
}

/// Returns the directories that an update leaves unused. There are none unless both runners have a list.
pub fn unused(current: &Runner, next: &Runner) -> Vec<UnusedDirectory> {
    match (Layout::of(current), Layout::of(next)) {
        (Some(current), Some(next)) => current.unused_in(&next),
        _ => Vec::new(),
    }
}

/// Returns whether an update may leave data behind unnoticed, because only one of the runners has a list.
pub fn is_unknown(current: &Runner, next: &Runner) -> bool {
    match (current.data_directories(), next.data_directories()) {
        (Some(listed), None) | (None, Some(listed)) => listed.iter().any(|directory| directory.persistent),
        _ => false,
    }
}

impl Layout {
    fn of(runner: &Runner) -> Option<Self> {
        Some(Self { directories: runner.data_directories()?, volumes: runner.declared_volumes().unwrap_or_default() })
    }

    fn unused_in(&self, next: &Self) -> Vec<UnusedDirectory> {
        let mut unused = Vec::new();
        for old in self.directories.iter().filter(|old| old.persistent) {
            if next.counterparts(old).any(|new| self.continues_as(old, next, new)) {
                continue;
            }

            let mut successors = Vec::new();
            for new in next.directories.iter().filter(|new| new.unit == old.unit) {
                if !self.counterparts(new).any(|any| self.continues_as(any, next, new))
                    && !successors.contains(&new.path)
                {
                    successors.push(new.path.clone());
                }
            }
            // A directory that has lost its share keeps its path, but not its data.
            let visible_at = self.path_in(&old.path, next).filter(|path| !successors.contains(path));
            unused.push(UnusedDirectory { unit: old.unit.clone(), path: old.path.clone(), visible_at, successors });
        }

        // Several units may share a directory, and one unit may name both a directory and its parent.
        unused.sort_by_key(|directory| (PathBuf::from(&directory.path), directory.successors.is_empty()));
        unused.dedup_by(|inner, outer| {
            Path::new(&inner.path).starts_with(&outer.path)
                && (inner.successors.is_empty() || inner.path == outer.path || inner.unit == outer.unit)
        });
        unused
    }

    /// Returns the entries that may stand for an entry of the other system.
    fn counterparts(&self, other: &DataDirectory) -> impl Iterator<Item = &DataDirectory> {
        let is_configured_in_both =
            other.configured && self.directories.iter().any(|own| own.configured && own.unit == other.unit);
        self.directories.iter().filter(move |own| own.configured || !is_configured_in_both)
    }

    /// Returns whether `new` in the `next` system has what `old` has in this one.
    fn continues_as(&self, old: &DataDirectory, next: &Self, new: &DataDirectory) -> bool {
        if old.persistent {
            new.persistent && self.path_in(&old.path, next).as_ref() == Some(&new.path)
        } else {
            old.path == new.path
        }
    }

    /// Returns where the `next` system finds what this one has at `path`.
    fn path_in(&self, path: &str, next: &Self) -> Option<String> {
        let Some((volume, within)) = self.locate(path) else {
            return next.locate(path).is_none().then(|| path.to_owned());
        };

        // The launcher itself refuses a renamed image until its file has the new name.
        let is_renamed =
            |other: &&DeclaredVolume| other.shares_mount_point(volume) && find(&self.volumes, &other.image).is_none();
        let kept = find(&next.volumes, &volume.image).or_else(|| next.volumes.iter().find(is_renamed))?;
        let moved: PathBuf = Path::new(kept.mount_point.as_ref()?).components().chain(within.components()).collect();
        let moved = moved.into_os_string().into_string().ok()?;

        // Another volume may be mounted over it.
        (next.locate(&moved)?.0 == kept).then_some(moved)
    }

    /// Returns the volume that has a path, and the path within it.
    fn locate<'a>(&self, path: &'a str) -> Option<(&DeclaredVolume, &'a Path)> {
        let containing = self
            .volumes
            .iter()
            .filter_map(|volume| Some((volume, Path::new(path).strip_prefix(volume.mount_point.as_ref()?).ok()?)));
        containing.min_by_key(|(_, within)| within.components().count())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::runner::tests::TestRunner;

    /// Returns a runner with volumes such as `data.img:/var/lib`, and directories such as `db:/var/lib/db`. A directory is
    /// persistent if it is on a volume or below `/share`, and configured if it ends with `!`.
    fn runner(volumes: &str, directories: &str) -> TestRunner {
        let pairs = |text: &str| -> Vec<(String, String)> {
            text.split_whitespace()
                .map(|pair| pair.split_once(':').unwrap())
                .map(|(a, b)| (a.into(), b.into()))
                .collect()
        };
        let mut volume_list = Vec::new();
        let mut persistent_roots = vec!["/share".to_owned()];
        for (image, at) in pairs(volumes) {
            volume_list.push(format!("#: volume {}", json!({ "image": image, "mountPoint": at })));
            persistent_roots.push(at);
        }

        let mut directory_list = Vec::new();
        for (unit, path) in pairs(directories) {
            let configured = path.ends_with('!');
            let path = path.trim_end_matches('!');
            let persistent = persistent_roots.iter().any(|root| Path::new(path).starts_with(root));
            directory_list.push(format!(
                "#: directory {}",
                json!({ "unit": unit, "path": path, "persistent": persistent, "configured": configured })
            ));
        }
        TestRunner::with(&[
            ("bin/blixard-volumes", &volume_list.join("\n")),
            ("bin/blixard-data-directories", &directory_list.join("\n")),
        ])
    }

    /// Describes each unused directory as `PATH (VISIBLE) -> SUCCESSORS`.
    fn changes(current: &Runner, next: &Runner) -> String {
        let described =
            unused(current, next).into_iter().map(|UnusedDirectory { path, visible_at, successors, .. }| {
                format!("{path} ({}) -> {}", visible_at.unwrap_or_default(), successors.join(" "))
            });
        described.collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn a_directory_is_unused_if_no_service_finds_its_data() {
        let current = runner("a:/lib", "db:/lib/db db:/lib/db/16 setup:/lib/db/16 cache:/tmpfs web:/share/web");
        for (volumes, directories, expected) in [
            ("a:/lib", "db:/lib/db db:/lib/db/16 web:/share/web new:/lib/new", ""),
            ("a:/lib", "renamed:/lib/db renamed:/lib/db/16 web:/share/web", ""),
            ("renamed:/lib", "db:/lib/db db:/lib/db/16 web:/share/web", ""),
            ("a:/data", "db:/data/db db:/data/db/16 web:/share/web", ""),
            (
                "a:/lib",
                "db:/lib/db db:/lib/db/17 setup:/lib/db/17 web:/share/web",
                "/lib/db/16 (/lib/db/16) -> /lib/db/17",
            ),
            ("a:/lib", "", "/lib/db (/lib/db) -> ; /share/web (/share/web) -> "),
            ("a:/lib", "db:/lib/db db:/lib/db/16 web:/tmpfs/web", "/share/web (/share/web) -> /tmpfs/web"),
            ("a:/data", "db:/lib/db web:/share/web", "/lib/db (/data/db) -> /lib/db"),
            ("a:/lib b:/lib/db", "db:/lib/db web:/share/web", "/lib/db () -> /lib/db"),
            ("", "db:/lib/db web:/share/web", "/lib/db () -> /lib/db"),
            ("a:/lib b:/share", "db:/lib/db db:/lib/db/16 web:/share/web", "/share/web () -> /share/web"),
        ] {
            assert_eq!(changes(&current, &runner(volumes, directories)), expected, "{volumes}, {directories}");
        }
    }

    #[test]
    fn a_configured_directory_is_unused_even_if_it_stays_a_state_directory() {
        let current = runner("a:/lib", "app:/lib/app app:/lib/app! worker:/lib/app");
        let next = runner("a:/lib", "app:/lib/app app:/lib/app/v2! worker:/lib/app");
        assert_eq!(changes(&current, &next), "/lib/app (/lib/app) -> /lib/app/v2");
        assert_eq!(changes(&current, &runner("a:/lib", "app:/lib/app")), "", "the module has dropped its option");
    }

    #[test]
    fn a_runner_without_a_list_says_nothing() {
        let listing = runner("a:/lib", "db:/lib/db");
        let prebuilt = TestRunner::with(&[]);
        assert_eq!([changes(&listing, &prebuilt), changes(&prebuilt, &listing)], ["", ""]);
        assert!(is_unknown(&listing, &prebuilt) && is_unknown(&prebuilt, &listing));
        assert!(!is_unknown(&listing, &listing) && !is_unknown(&prebuilt, &runner("", "cache:/lib/cache")));
    }
}
