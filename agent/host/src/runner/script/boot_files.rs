//! The files that a runner's script names, as they were when its hypervisor started.
//!
//! A guest keeps the disk that it has opened, but the target of a migration opens whatever is at that path by then. The
//! relay may not look at a hypervisor's descriptors, so the launcher records what they will be.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::qemu::QemuScript;
use crate::files::FileIdentity;
use crate::runner::Runner;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BootFiles(BTreeMap<PathBuf, FileIdentity>);

impl BootFiles {
    /// Identifies the regular files whose absolute paths appear only in the QEMU command of `runner`. An earlier command
    /// that names a file may recreate it.
    pub fn named_in(runner: &Runner) -> Self {
        let Some(QemuScript { script, arguments, .. }) = runner.qemu_script() else { return Self::default() };
        let is_separator = |letter: char| "'\",=".contains(letter);
        let words = arguments.iter().flat_map(|argument| argument.split(is_separator));
        let paths = words
            .filter(|word| !script.preparation().contains(word))
            .map(Path::new)
            .filter(|path| path.is_absolute() && path.is_file());
        Self(paths.filter_map(|path| Some((path.to_owned(), FileIdentity::of(path)?))).collect())
    }

    /// Returns whether `path` is known to have been another file at the start.
    pub fn is_replaced(&self, path: &Path) -> bool {
        self.0.get(path).is_some_and(|known| FileIdentity::of(path) != Some(*known))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::runner::RUN_PROGRAM;
    use crate::runner::tests::runner_with;

    #[test]
    fn a_rename_or_another_link_target_replaces_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        for name in ["kept", "renamed", "seed", "old", "new", "other"] {
            fs::write(path(name), name).unwrap();
        }
        symlink("old", path("link")).unwrap();
        let root = directory.path().display();
        let script = format!(
            "#!/bin/sh\ncp x {root}/seed\nexec qemu-system-x86_64 -drive 'file={root}/kept,if=none' -cdrom {root}/renamed \
             -hda \"{root}/link\" -hdb {root}/seed\n"
        );
        let files = BootFiles::named_in(&runner_with(RUN_PROGRAM, &script));
        fs::rename(path("other"), path("renamed")).unwrap();
        fs::remove_file(path("seed")).unwrap();
        fs::remove_file(path("link")).unwrap();
        symlink("new", path("link")).unwrap();
        let replaced = ["kept", "renamed", "link", "seed"].map(|name| files.is_replaced(&path(name)));
        assert_eq!(replaced, [false, true, true, false]);
    }
}
