//! Builds an ext4 volume from a directory with `mke2fs -d`, which needs no mount.

mod compare;
mod ext4;
mod survey;

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, BufRead as _, Seek as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use self::survey::DirectorySurvey;
use super::VolumeContents;
use super::error::ImportSourceError;
use super::program::{ImportProgram, memory_file, path_of};
use super::workspace::Workspace;
use crate::volumes::copy::disable_copy_on_write;
use crate::volumes::progress::VolumeStep;

const MKE2FS: ImportProgram = ImportProgram::new("mke2fs", "e2fsprogs");
const DEBUGFS: ImportProgram = ImportProgram::new("debugfs", "e2fsprogs");
const E2FSCK: ImportProgram = ImportProgram::new("e2fsck", "e2fsprogs");
/// The features are listed so that the host's `mke2fs.conf` cannot add one that the guest or the comparison lacks.
const FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,\
                        large_file,huge_file,dir_nlink,extra_isize,metadata_csum";
const MIB: u64 = 1 << 20;
const MIN_SIZE_MIB: u64 = 16;
/// Below the 16 TiB up to which ext4 can hold an image file.
const MAX_SIZE_MIB: u64 = 15 << 20;
/// The default size is a multiple of this.
const SIZE_STEP_MIB: u64 = 256;
/// The usual density of ext4.
const BYTES_PER_INODE: u64 = 16 << 10;

/// Returns the space that a volume with the contents of `directory` needs on the host.
pub fn needed_bytes(workspace: &Workspace<'_>, directory: &Path) -> Result<u64, ImportSourceError> {
    let survey = DirectorySurvey::of(&directory.canonicalize().map_err(ImportSourceError::Read)?, workspace)?;
    Ok(host_bytes(&survey, default_size_mib(&survey)))
}

/// Formats the empty file `target` with the contents of `directory`, and compares the result with the directory.
pub fn build(
    workspace: &Workspace<'_>,
    directory: &Path,
    size_mib: Option<u64>,
    target: &File,
) -> Result<VolumeContents, ImportSourceError> {
    let directory = directory.canonicalize().map_err(ImportSourceError::Read)?;
    let survey = DirectorySurvey::of(&directory, workspace)?;

    let size_mib = size_mib.unwrap_or_else(|| default_size_mib(&survey));
    let min_mib = survey.bytes.div_ceil(MIB).max(MIN_SIZE_MIB);
    if !(min_mib..=MAX_SIZE_MIB).contains(&size_mib) {
        return Err(ImportSourceError::Size { size_mib, min_mib, max_mib: MAX_SIZE_MIB });
    }
    workspace.ensure_room(host_bytes(&survey, size_mib))?;

    let built = populate(workspace, &directory, &survey, size_mib, target).and_then(|()| {
        workspace.progress.begin(VolumeStep::Verifying, 0);
        check(workspace, target)?;
        workspace.progress.begin(VolumeStep::Verifying, survey.file_bytes);
        compare::compare(&directory, target, workspace.progress)
    });

    // A change of the directory is reported first, because it also explains most failures of the build.
    if DirectorySurvey::of(&directory, workspace)?.version != survey.version {
        return Err(ImportSourceError::Changed);
    }
    built?;

    Ok(VolumeContents {
        bytes: size_mib * MIB,
        file_system: Some("ext4".to_owned()),
        layout: None,
        warnings: survey.warnings(),
    })
}

fn check(workspace: &Workspace<'_>, image: &File) -> Result<(), ImportSourceError> {
    let checked = workspace.wait(E2FSCK.start(|command| command.arg("-fn").arg(path_of(image)))?)?;
    if checked.status.success() {
        return Ok(());
    }
    // e2fsck prints its findings on standard output.
    let finding = checked.stdout.lines().map_while(Result::ok).find(|line| !line.starts_with("Pass "));
    let output = finding.map_or(checked.messages, |line| line.replace(char::is_control, " "));
    let hint = "check this host's disk, or try a newer mke2fs (`nix shell nixpkgs#e2fsprogs`)";
    Err(ImportSourceError::Failed { program: E2FSCK.name, output, hint })
}

/// Returns twice the size of the contents, so that the guest has room to work.
fn default_size_mib(survey: &DirectorySurvey) -> u64 {
    (survey.bytes.div_ceil(MIB) * 2).next_multiple_of(SIZE_STEP_MIB).min(MAX_SIZE_MIB)
}

/// The image is sparse, so it needs space only for the contents and for the metadata of its block groups.
fn host_bytes(survey: &DirectorySurvey, size_mib: u64) -> u64 {
    survey.bytes + size_mib * MIB / 4096 + 2 * MIB
}

fn populate(
    workspace: &Workspace<'_>,
    directory: &Path,
    survey: &DirectorySurvey,
    size_mib: u64,
    target: &File,
) -> Result<(), ImportSourceError> {
    disable_copy_on_write(target);
    target.set_len(size_mib * MIB).map_err(ImportSourceError::Write)?;
    let inodes = (size_mib * MIB / BYTES_PER_INODE).max(2 * survey.entries + 16).to_string();
    let features = if survey.has_large_attributes { format!("{FEATURES},ea_inode") } else { FEATURES.to_owned() };
    let running = MKE2FS.start(|command| {
        command.args(["-q", "-F", "-t", "ext4", "-b", "4096", "-I", "256", "-N", &inodes, "-O", &features]);
        command.args(["-E", "lazy_itable_init=1,lazy_journal_init=1", "-d"]).arg(directory).arg(path_of(target))
    })?;
    let finished = workspace.wait_for_writer(running, target, survey.bytes)?;
    finished.require_success("if it ran out of blocks or inodes, use `blixard volume import` with a larger --size")?;

    if survey.has_large_attributes {
        // mke2fs 1.47 omits such attributes from a file's block count. The check that follows judges this repair.
        workspace.wait(E2FSCK.start(|command| command.arg("-fy").arg(path_of(target)))?)?;
    }

    let script = ownership_script(directory).map_err(ImportSourceError::Read)?;
    let running = DEBUGFS.start(|command| command.args(["-w", "-f", "-"]).arg(path_of(target)).stdin(script))?;
    workspace.wait(running)?.require_success("check this host's disk")?;
    target.sync_all().map_err(ImportSourceError::Write)?;
    // This is only advice to verify what is on the disk.
    _ = rustix::fs::fadvise(target, 0, None, rustix::fs::Advice::DontNeed);
    Ok(())
}

/// Returns the `debugfs` commands that set the attributes of the directories that `mke2fs` creates itself.
fn ownership_script(directory: &Path) -> io::Result<File> {
    let mut script = String::new();
    for name in ["", "lost+found"] {
        let entry = match fs::symlink_metadata(directory.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entry => entry?,
        };
        for (field, value) in [("mode", entry.mode()), ("uid", entry.uid()), ("gid", entry.gid())] {
            _ = writeln!(script, "set_inode_field /{name} {field} {value}");
        }
        _ = writeln!(script, "set_inode_field /{name} mtime @{}", entry.mtime());
    }
    let mut file = memory_file()?;
    file.write_all(script.as_bytes())?;
    file.rewind()?;
    Ok(file)
}
