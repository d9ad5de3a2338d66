//! The differences between the declared volumes of this host's instances and their images.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::path::PathBuf;

use blixard_host::import::FIRMWARE_VARIABLES;
use blixard_host::runner::declared_volumes::{DeclaredVolume, find};
use blixard_host::runner::script::Script;
use blixard_host::shared_storage::SharedStorage;
use blixard_host::shell::word;
use blixard_host::volumes::VolumeDir;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

use super::context::{Context, StartedInstance};

const MIB: u64 = 1 << 20;

pub fn problems(context: &Context) -> impl Iterator<Item = Problem> {
    context.started.iter().flat_map(|instance| of_instance(&context.volumes, &context.host, instance))
}

fn of_instance(volumes: &VolumeDir, host: &str, instance: &StartedInstance) -> Vec<Problem> {
    let name = instance.id.to_string();
    let directory = volumes.path(&name);
    let Ok(Some(images)) = volumes.poll_images(&name) else { return Vec::new() };
    // The restart that grows a shortened image would give up its standby's intact copy.
    if volumes.read_note(&name).is_some_and(|note| note.watch.is_damaged()) {
        return Vec::new();
    }
    let files = images.into_iter().filter_map(|image| Some((image.clone(), fs::metadata(directory.join(image)).ok()?)));
    let images = Images { files: files.collect(), name, host, directory };
    match instance.runner.declared_volumes() {
        Some(mut declared) => {
            // Even a look at the size of an image on shared storage may block forever.
            if !matches!(SharedStorage::of_runner(&instance.runner), Ok(None)) {
                declared.retain(DeclaredVolume::is_local);
            }
            images.compare_with_list(&declared, || instance.runner.script())
        }
        None => images.compare_with_script(&instance.runner.script(), instance.disk_mib),
    }
}

/// The images of one instance.
struct Images<'a> {
    name: String,
    host: &'a str,
    directory: PathBuf,
    files: BTreeMap<String, Metadata>,
}

impl Images<'_> {
    fn compare_with_list(&self, declared: &[DeclaredVolume], script: impl FnOnce() -> Script) -> Vec<Problem> {
        let mut problems: Vec<_> = declared.iter().filter_map(|volume| self.size_problem(volume)).collect();
        let mut undeclared: Vec<_> = self.files.keys().filter(|image| find(declared, image).is_none()).collect();
        // A guest that has changed to a BIOS keeps its UEFI variables, in case it changes back.
        undeclared.retain(|image| *image != FIRMWARE_VARIABLES);
        if !undeclared.is_empty() {
            // An image that only the script mentions is made by `preStart`.
            let script = script();
            let unused = undeclared.into_iter().filter(|image| !script.mentions(image));
            problems.extend(unused.map(|image| self.unused(image, |other| find(declared, other).is_some())));
        }
        problems
    }

    fn size_problem(&self, volume: &DeclaredVolume) -> Option<Problem> {
        let Self { name, host, .. } = self;
        let declared_mib = volume.size_mib.filter(|mib| *mib > 0 && volume.is_raw() && !volume.read_only)?;
        let file = fs::metadata(self.directory.join(&volume.image)).ok().filter(Metadata::is_file)?;
        let mib = file.len().div_ceil(MIB);
        let image = word(&volume.image);
        let (code, hint) = if mib > declared_mib {
            let hint =
                format!("images are never shrunk: set its size to {mib}, or copy its data to a new, smaller volume");
            (ProblemCode::VolumeSizeMismatch, hint)
        } else if mib == declared_mib {
            return None;
        } else if volume.is_growable() {
            let hint = format!("run `blixard vm restart {name}`; if it stays smaller, see `blixard logs {name}`");
            (ProblemCode::VolumeTooSmall, hint)
        } else {
            (ProblemCode::VolumeSizeMismatch, self.grow_hint(&volume.image, declared_mib))
        };
        let message =
            format!("the volume {image} of {name} on {host} has {mib} MiB, but is declared with {declared_mib} MiB");
        Some(self.problem(code, message, hint))
    }

    /// Compares the images of a runner without a list. Its `diskMiB` may be a mere reservation, so a mismatch is an error
    /// only if the script confirms it.
    fn compare_with_script(&self, script: &Script, disk_mib: u64) -> Vec<Problem> {
        let (mut used, mut unused): (Vec<&String>, Vec<&String>) =
            self.files.keys().partition(|image| script.mentions(image));
        if used.is_empty() {
            // The script finds its images in some other way, so any of them may be in use.
            used.append(&mut unused);
        }
        let mut problems: Vec<_> =
            unused.iter().map(|image| self.unused(image, |other| script.mentions(other))).collect();

        let bytes = used.iter().map(|image| self.files[*image].len()).fold(0, u64::saturating_add);
        let total_mib = bytes.div_ceil(MIB);
        let created = script.created();

        // An image that is smaller than the script declares explains the difference, so the total is not reported.
        if total_mib < disk_mib {
            let too_small: Vec<_> = created.iter().filter_map(|volume| self.too_small(volume)).collect();
            if !too_small.is_empty() {
                problems.extend(too_small);
                return problems;
            }
        }

        // Each image's size may have been rounded either way.
        let matches = disk_mib > 0 && bytes.abs_diff(disk_mib.saturating_mul(MIB)) < used.len() as u64 * MIB;
        if !matches && !used.is_empty() {
            problems.push(self.total_mismatch(&used, &created, total_mib, disk_mib));
        }
        problems
    }

    fn size_mib(&self, image: &str) -> Option<u64> {
        self.files.get(image).map(|file| file.len().div_ceil(MIB))
    }

    /// Returns the problem of an image that is smaller than the runner's script would create it.
    fn too_small(&self, volume: &DeclaredVolume) -> Option<Problem> {
        let Self { name, host, .. } = self;
        let mib = self.size_mib(&volume.image)?;
        let wanted_mib = volume.size_mib?;
        if mib >= wanted_mib {
            return None;
        }

        let image = word(&volume.image);
        let message =
            format!("the volume {image} of {name} on {host} has {mib} MiB, but its runner declares {wanted_mib} MiB");
        Some(self.problem(ProblemCode::VolumeTooSmall, message, self.grow_hint(&volume.image, wanted_mib)))
    }

    /// Returns whether an image is larger than the runner's script would create it.
    fn has_outgrown(&self, volume: &DeclaredVolume) -> bool {
        self.size_mib(&volume.image).zip(volume.size_mib).is_some_and(|(mib, wanted_mib)| mib > wanted_mib)
    }

    /// Returns the problem that the `used` images together differ from `diskMiB`. `created` lists those of the script.
    fn total_mismatch(&self, used: &[&String], created: &[DeclaredVolume], total_mib: u64, disk_mib: u64) -> Problem {
        let Self { name, host, .. } = self;
        let images = used.iter().map(|image| word(image.as_str())).collect::<Vec<_>>().join(", ");
        let message =
            format!("the volumes of {name} on {host} ({images}) have {total_mib} MiB, but diskMiB is {disk_mib}");

        let fix = format!("set diskMiB to {total_mib}");
        if disk_mib == 0 {
            let hint = format!("to keep the VM with its data, {fix}; otherwise delete the files");
            return self.problem(ProblemCode::VolumeSizeMismatch, message, hint);
        }
        if total_mib < disk_mib {
            let hint = format!("the images of a prebuilt runner are not resized: {fix}, or grow them with `truncate`");
            return self.problem(ProblemCode::VolumeSizeMismatch, message, hint);
        }

        let has_outgrown = created.iter().any(|volume| self.has_outgrown(volume));
        let code = if has_outgrown { ProblemCode::VolumeUnreserved } else { ProblemCode::VolumeSizeMismatch };
        self.problem(code, message, format!("images are never shrunk: {fix}"))
    }

    fn unused(&self, image: &str, is_used: impl Fn(&str) -> bool) -> Problem {
        let Self { name, host, .. } = self;
        let path = word(self.directory.join(image));
        // Only an image that appeared after the last write to this one can have replaced it.
        let written = self.files[image].modified().ok();
        let is_later = |file: &Metadata| file.created().ok().zip(written).is_some_and(|(created, at)| created >= at);
        let later: Vec<_> = self.files.iter().filter(|(other, file)| is_used(other) && is_later(file)).collect();
        let keep = match later[..] {
            [(other, _)] => format!(
                "if it was renamed to {0}, stop the VM, run `mv {path} {1}`, which discards the data in {0}, and start the VM",
                word(other),
                word(self.directory.join(other))
            ),
            _ => "to use it, declare a volume with its name, or update the VM again if it was rolled back".to_owned(),
        };
        let message = format!("{name} does not use the image {} on {host}", word(image));
        self.problem(
            ProblemCode::VolumeUnused,
            message,
            format!("{keep}; otherwise delete {path} or move it elsewhere"),
        )
    }

    fn grow_hint(&self, image: &str, mib: u64) -> String {
        let path = word(self.directory.join(image));
        format!("stop the VM, run `truncate -s '>{mib}M' {path}`, start the VM, and grow the file system in the guest")
    }

    fn problem(&self, code: ProblemCode, message: String, hint: String) -> Problem {
        Problem::new(code, Subject::Instance(&self.name), message, hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_host::runner::Runner;

    /// Returns the codes of the problems of a runner with one `file`, for images with sizes in KiB.
    fn codes(file: &str, text: &str, disk_mib: u64, images: &[(&str, u64)]) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let volumes = VolumeDir::new(dir.path());
        let runner = dir.path().join("runner");
        for directory in [volumes.path("db-0"), runner.join("bin")] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(runner.join("bin").join(file), text).unwrap();
        for (image, kib) in images {
            fs::File::create(volumes.path("db-0").join(image)).unwrap().set_len(kib << 10).unwrap();
        }
        let instance = StartedInstance { id: "db-0".parse().unwrap(), runner: Runner::new(runner), disk_mib };
        of_instance(&volumes, "alpha", &instance).into_iter().map(|problem| problem.code).collect()
    }

    #[test]
    fn images_are_compared_with_the_list_and_not_with_the_reservation() {
        let list = r#"#: volume {"image":"a.img","sizeMiB":8,"autoCreate":true}"#;
        let of = |images: &[_]| codes("blixard-volumes", list, 1, images);
        assert_eq!(of(&[("a.img", 8192), ("efivars.img", 528)]), [""; 0]);
        assert_eq!(of(&[("a.img", 4096)]), ["volume-too-small"]);
        assert_eq!(of(&[("a.img", 9216), ("b.img", 1)]), ["volume-size-mismatch", "volume-unused"]);
    }

    #[test]
    fn a_prebuilt_runner_has_an_error_only_if_its_script_confirms_the_mismatch() {
        let of = |disk_mib, images: &[_]| codes("microvm-run", "truncate -s 8M 'a.img'", disk_mib, images);
        assert_eq!(of(8, &[("a.img", 8192)]), [""; 0]);
        assert_eq!(of(8, &[("a.img", 8200)]), [""; 0], "the size was rounded");
        assert_eq!(of(16, &[("a.img", 16_384)]), [""; 0], "it was grown by hand");
        assert_eq!(of(8, &[("other.img", 8192)]), [""; 0], "the script mentions none of the images");
        for reservation in [0, 1, 100] {
            assert_eq!(of(reservation, &[("a.img", 8192)]), ["volume-size-mismatch"]);
        }
        assert_eq!(of(8, &[("a.img", 4096)]), ["volume-too-small"]);
        assert_eq!(of(8, &[("a.img", 16_384)]), ["volume-unreserved"]);
        assert_eq!(of(8, &[("data.img", 8192), ("a.img", 8192)]), ["volume-unused"]);
    }
}
