//! The directories in which a guest's services keep their data, and those that an update leaves unused.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Runner;
use super::declared_volumes::{DeclaredVolume, find, locate};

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
    /// False for a share or a bind mount, although its path is below a volume's mount point. Release 0.5.0 omits it.
    #[serde(default, rename = "onVolume")]
    pub on_volume: Option<bool>,
}

/// A persistent directory of the current system that no service of the next one uses.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnusedDirectory {
    pub unit: String,
    pub path: String,
    /// Its path in the next system, unless that does not mount it.
    pub visible_at: Option<String>,
    /// The directories that the unit has instead. There are none if the unit was removed. One of them is `path` if
    /// another file system is mounted there.
    pub successors: Vec<String>,
}

/// The directories and the volumes of one system.
struct Layout {
    directories: Vec<DataDirectory>,
    volumes: Vec<DeclaredVolume>,
}

/// Returns the directories that an update leaves unused. There are none unless both runners have a list.
pub fn unused(current: &Runner, next: &Runner) -> Vec<UnusedDirectory> {
    let Some(current) = Layout::of(current) else { return Vec::new() };
    let Some(next) = Layout::of(next) else { return Vec::new() };
    let volumes = current.volumes.iter().chain(&next.volumes);
    let mount_points: Vec<_> = volumes.filter_map(|volume| volume.mount_point.clone()).collect();
    current.split_at(&mount_points).unused_in(&next.split_at(&mount_points))
}

/// Returns whether an update may leave data behind unnoticed, because only one of the runners has a list.
pub fn is_unknown(current: &Runner, next: &Runner) -> bool {
    match (current.data_directories(), next.data_directories()) {
        (Some(listed), None) => listed.iter().any(|directory| directory.persistent),
        (None, Some(listed)) => {
            listed.iter().any(|directory| directory.persistent && !is_on_new_root(directory, current, next))
        }
        _ => false,
    }
}

/// Returns whether a directory of `next` is on a root volume that `current` lacks, and so was in memory until now.
fn is_on_new_root(directory: &DataDirectory, current: &Runner, next: &Runner) -> bool {
    let volumes = next.declared_volumes().unwrap_or_default();
    let Some((volume, _)) = locate(&volumes, &directory.path) else { return false };
    let is_new = current.path().exists() && !current.script().mentions(&volume.image);
    volume.is_root() && directory.on_volume == Some(true) && is_new
}

impl Layout {
    fn of(runner: &Runner) -> Option<Self> {
        Some(Self { directories: runner.data_directories()?, volumes: runner.declared_volumes().unwrap_or_default() })
    }

    /// Adds an entry for each of `mount_points` that is inside a directory, because that part may be on another volume.
    fn split_at(mut self, mount_points: &[String]) -> Self {
        let mut parts = Vec::new();
        for outer in &self.directories {
            for path in mount_points.iter().filter(|path| is_inside(path, &outer.path)) {
                let mut part = DataDirectory { path: path.clone(), ..outer.clone() };
                let mounted_at = locate(&self.volumes, path).and_then(|(volume, _)| volume.mount_point.as_ref());
                if mounted_at.is_some_and(|mounted_at| is_inside(mounted_at, &outer.path)) {
                    part.persistent = true;
                    part.on_volume = Some(true);
                }
                parts.push(part);
            }
        }
        self.directories.extend(parts);
        self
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
            let visible_at = self.path_in(old, next).filter(|path| !successors.contains(path));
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
        if !old.persistent {
            return old.path == new.path;
        }
        if !new.persistent {
            return false;
        }
        match (self.is_on_volume(old), next.is_on_volume(new)) {
            (Some(false), Some(false)) => old.path == new.path,
            (Some(false), Some(true)) | (Some(true), Some(false)) => false,
            _ => self.path_in(old, next).as_ref() == Some(&new.path),
        }
    }

    /// Returns whether a directory is on a volume, unless its list does not say and its path allows both.
    fn is_on_volume(&self, directory: &DataDirectory) -> Option<bool> {
        if locate(&self.volumes, &directory.path).is_some() { directory.on_volume } else { Some(false) }
    }

    /// Returns where the `next` system finds what this one has in `directory`.
    fn path_in(&self, directory: &DataDirectory, next: &Self) -> Option<String> {
        let path = &directory.path;
        let Some((volume, within)) = locate(&self.volumes, path) else {
            // A share stays visible above a new root volume, but any other volume hides it.
            return locate(&next.volumes, path).is_none_or(|(volume, _)| volume.is_root()).then(|| path.clone());
        };

        // The launcher itself refuses a renamed image until its file has the new name.
        let is_renamed =
            |other: &&DeclaredVolume| other.shares_mount_point(volume) && find(&self.volumes, &other.image).is_none();
        let kept = find(&next.volumes, &volume.image).or_else(|| next.volumes.iter().find(is_renamed))?;
        let moved: PathBuf = Path::new(kept.mount_point.as_ref()?).components().chain(within.components()).collect();
        let moved = moved.into_os_string().into_string().ok()?;

        // Another volume may be mounted over it.
        (locate(&next.volumes, &moved)?.0 == kept).then_some(moved)
    }
}

fn is_inside(path: &str, directory: &str) -> bool {
    Path::new(path) != Path::new(directory) && Path::new(path).starts_with(directory)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::runner::tests::TestRunner;

    /// Returns a runner with volumes such as `data.img:/var/lib`, and directories such as `db:/var/lib/db`. A directory is
    /// on a share if it starts with `~`, or if it is below `/share` and on no volume. It is configured if it ends with `!`.
    fn runner(volumes: &str, directories: &str) -> TestRunner {
        let pairs = |text: &str| -> Vec<(String, String)> {
            text.split_whitespace()
                .map(|pair| pair.split_once(':').unwrap())
                .map(|(a, b)| (a.into(), b.into()))
                .collect()
        };
        let mut volume_list = Vec::new();
        let mut mount_points = Vec::new();
        for (image, at) in pairs(volumes) {
            volume_list.push(format!("#: volume {}", json!({ "image": image, "mountPoint": at })));
            mount_points.push(at);
        }

        let mut directory_list = Vec::new();
        for (unit, path) in pairs(directories) {
            let configured = path.ends_with('!');
            let is_shared = path.starts_with('~');
            let path = path.trim_matches(['!', '~']);
            let on_volume = !is_shared && mount_points.iter().any(|at| Path::new(path).starts_with(at));
            let persistent = on_volume || is_shared || path.starts_with("/share/");
            let entry = json!({
                "unit": unit, "path": path, "persistent": persistent, "configured": configured, "onVolume": on_volume,
            });
            directory_list.push(format!("#: directory {entry}"));
        }
        TestRunner::with(&[
            ("bin/blixard-volumes", &volume_list.join("\n")),
            ("bin/blixard-data-directories", &directory_list.join("\n")),
        ])
    }

    /// Like [`runner`], with the list of release 0.5.0.
    fn released_runner(volumes: &str, directories: &str) -> TestRunner {
        let runner = runner(volumes, directories);
        let list = std::fs::read_to_string(runner.path().join("bin/blixard-data-directories")).unwrap();
        runner.write("bin/blixard-data-directories", &list.replace("onVolume", "unknown"));
        runner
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
    fn a_directory_that_keeps_its_path_on_another_file_system_is_unused() {
        let on_root = || runner("root:/", "db:/lib/db");
        let on_own = || runner("a:/lib/db root:/", "db:/lib/db");
        let on_share = || runner("root:/", "db:~/lib/db");
        let with_part = || runner("a:/lib/db/wal root:/", "db:/lib/db");
        for (current, next, expected) in [
            (on_root(), on_own(), "/lib/db () -> /lib/db"),
            (on_own(), on_root(), "/lib/db () -> /lib/db"),
            (on_own(), runner("a:/data root:/", "db:/lib/db"), "/lib/db (/data) -> /lib/db"),
            (runner("a:/new root:/", "db:/lib/db"), on_own(), "/lib/db () -> /lib/db"),
            (on_root(), on_share(), "/lib/db () -> /lib/db"),
            (on_share(), on_root(), "/lib/db () -> /lib/db"),
            (on_root(), with_part(), "/lib/db/wal () -> /lib/db/wal"),
            (with_part(), on_root(), "/lib/db/wal () -> /lib/db/wal"),
            (with_part(), with_part(), ""),
            (on_share(), on_share(), ""),
            (on_root(), runner("a:/lib/dbs root:/", "db:/lib/db"), ""),
        ] {
            assert_eq!(changes(&current, &next), expected);
        }
    }

    #[test]
    fn a_new_root_volume_leaves_no_directory_unused() {
        for (volumes, directories) in [
            ("", "db:/lib/db"),
            ("", "db:/lib/db web:~/srv/web"),
            ("a:/lib/db", "db:/lib/db app:/lib/app"),
            ("a:/lib/db/wal", "db:/lib/db"),
            ("a:/lib", "db:/lib/db web:~/lib/web"),
        ] {
            let released = released_runner(volumes, directories);
            let next = runner(&format!("{volumes} root:/"), directories);
            assert_eq!(changes(&released, &next), "", "{volumes}, {directories}");
            assert!(!is_unknown(&released, &next));
        }
    }

    #[test]
    fn a_directory_on_a_new_root_volume_had_no_data_to_compare() {
        let next = runner("a:/data root.img:/", "db:/lib/db");
        let unlisted = |script| TestRunner::with(&[("bin/microvm-run", script)]);
        assert!(!is_unknown(&unlisted("exec qemu"), &next));
        assert!(is_unknown(&unlisted("exec qemu -drive file=root.img"), &next));
        assert!(is_unknown(&Runner::new("/absent"), &next));
        assert!(is_unknown(&unlisted("exec qemu"), &runner("a:/data root.img:/", "db:/data/db")));
        assert!(is_unknown(&unlisted("exec qemu"), &runner("root.img:/", "db:~/lib/db")));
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
