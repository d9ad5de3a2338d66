//! What the script of a runner reveals about its volumes. A prebuilt runner has no other list of them.

use std::collections::BTreeSet;
use std::path::Path;

use super::Script;
use crate::runner::declared_volumes::DeclaredVolume;
use crate::runner::tokeniser::{EXPANSION, SimpleCommand, tokenise};
use crate::runner::{RUNTIME_DISKS, Runner, SCRATCH};
use crate::shell::word;

/// Each removed file costs a search of the hypervisor's command. Any further ones count as volumes.
const MAX_REMOVED_FILES: usize = 1000;

impl Runner {
    /// Describes the writable images that would start empty on another host, for a VM that states no disk space.
    /// Returns `None` if there are none. An image that the runner does not create fails such a start instead.
    pub fn unreserved_images(&self) -> Option<String> {
        let mut volumes = self.declared_volumes().unwrap_or_else(|| self.script().created());
        volumes
            .retain(|volume| volume.is_local() && !volume.read_only && (volume.auto_create || volume.seed.is_some()));
        if volumes.is_empty() {
            return None;
        }
        let images: Vec<_> = volumes.iter().map(|volume| word(&volume.image)).collect();
        let mib = volumes.iter().filter_map(|volume| volume.size_mib).fold(0, u64::saturating_add);
        Some(format!("the runner creates {} with {mib} MiB, which a move would leave behind", images.join(", ")))
    }

    /// Describes a writable drive for which Firecracker ignores the guest's flushes, if there is one.
    pub fn unflushed_drive(&self) -> Option<String> {
        let image = unflushed_image(&self.script().config_file()?)?;
        Some(format!("Firecracker ignores flushes of {}, so a crash of its host can corrupt it", word(image)))
    }
}

/// Returns the first image with data in Firecracker's `config` whose cache is the default, which is unsafe.
fn unflushed_image(config: &str) -> Option<String> {
    let config: serde_json::Value = serde_json::from_str(config).ok()?;
    for drive in config["drives"].as_array()? {
        let Some(image) = drive["path_on_host"].as_str().map(|path| path.trim_start_matches("./")) else { continue };
        let is_temporary = image.split('/').next().is_some_and(|name| RUNTIME_DISKS.contains(&name));
        if drive["is_read_only"] != true && drive["cache_type"] != "Writeback" && !is_temporary {
            return Some(image.to_owned());
        }
    }
    None
}

impl Script {
    /// Returns whether the script contains `image` as a whole file name.
    pub fn mentions(&self, image: &str) -> bool {
        has_file_name(&self.text, image) || self.config_file().is_some_and(|config| has_file_name(&config, image))
    }

    /// Returns the files that the script renames or removes, and that the hypervisor does not get.
    pub fn temporary_files(&self) -> BTreeSet<String> {
        let hypervisor = format!("{}\n{}", self.command(), self.config_file().unwrap_or_default());
        let removed = self.commands().flat_map(|command| removed_files(&command)).take(MAX_REMOVED_FILES);
        removed.filter(|name| !has_file_name(&hypervisor, name)).collect()
    }

    /// Returns each local image that the script formats with a label as microvm.nix does, with
    /// `mkfs.ext4 -L 'data' 'data.img'`, and that label.
    pub fn ext_labels(&self) -> Vec<(String, String)> {
        let parse = |line: &str| {
            let command = tokenise(line).commands.into_iter().next()?;
            let [option, label, .., image] = command.arguments() else { return None };
            let image = image.trim_start_matches("./");
            let is_local = !image.starts_with('/') && !Path::new(image).starts_with(SCRATCH);
            let is_known = !label.is_empty() && !label.contains(EXPANSION) && !image.contains(EXPANSION);
            (option == "-L" && is_local && is_known).then(|| (image.to_owned(), label.clone()))
        };
        self.text.lines().filter(|line| line.trim_start().starts_with("mkfs.ext")).filter_map(parse).collect()
    }

    /// Returns the images that the script creates as microvm.nix does, with `truncate -s 64M 'data.img'`.
    ///
    /// The contract requires this exact text, with its quotes. Other files that a script truncates are no volumes.
    pub fn created(&self) -> Vec<DeclaredVolume> {
        let parse = |rest: &str| {
            let (size, rest) = rest.split_once("M '")?;
            let size_mib = size.parse().ok()?;
            let image = rest.split_once('\'')?.0.trim_start_matches("./").to_owned();
            Some(DeclaredVolume { image, size_mib: Some(size_mib), auto_create: true, ..DeclaredVolume::default() })
        };
        let created = self.text.split("truncate -s ").skip(1).filter_map(parse);
        created.filter(|volume| !Path::new(&volume.image).starts_with(SCRATCH)).collect()
    }
}

/// Returns the files of the working directory that a command renames or removes.
fn removed_files(command: &SimpleCommand) -> Vec<String> {
    let operands: Vec<_> = command.arguments().iter().filter(|word| !word.starts_with('-')).collect();
    let paths = match (command.name(), &operands[..]) {
        ("rm", paths) | ("mv", [paths @ .., _]) => paths,
        _ => &[],
    };
    // `a{,.xz}` stands for `a` and another file.
    let names = paths.iter().filter_map(|path| path.trim_start_matches("./").split("{,").next());
    names.filter(|name| !name.contains(['/', '$', EXPANSION])).map(str::to_owned).collect()
}

fn has_file_name(text: &str, name: &str) -> bool {
    let is_in_name = |letter: char| letter.is_alphanumeric() || "._-".contains(letter);
    text.match_indices(name).any(|(at, _)| {
        let before = &text[..at];
        let after = &text[at + name.len()..];
        !before.ends_with(is_in_name) && !after.starts_with(is_in_name) && !after.starts_with(['/', '='])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::tests::TestRunner;

    #[test]
    fn only_whole_file_names_are_mentions() {
        let script = Script::new("exec qemu -append root=fstab -drive file=pgdata.img,if=none ./a.img 'b c'".into());
        assert!(["pgdata.img", "a.img", "b c"].iter().all(|image| script.mentions(image)));
        assert!(!["data.img", "pgdata", "root"].iter().any(|image| script.mentions(image)));
    }

    #[test]
    fn a_file_is_temporary_if_the_script_consumes_it_and_the_hypervisor_does_not_get_it() {
        let script = "[ -e data.img ] || { truncate -s 2M .new; /bin/mv -f './.new' data.img; }\n\
                      if true; then rm -f root.img unpacked.raw /tmp/a; fi\nexec qemu -drive file=root.img,if=none\n";
        assert_eq!(Vec::from_iter(Script::new(script.into()).temporary_files()), [".new", "unpacked.raw"]);
    }

    #[test]
    fn a_command_within_quotes_or_with_a_variable_consumes_its_file() {
        for script in [
            "mv new.img \"${IMAGE}\"",
            "trap 'sync; rm -f new.img' EXIT",
            "trap 'rm new.img' EXIT",
            "flock lock -c 'sync; rm new.img'",
            "function clean { rm new.img{,.xz}; }",
            "cat <<END\nit's\nEND\nrm new.img",
        ] {
            assert!(Script::new(script.into()).temporary_files().contains("new.img"), "{script}");
        }
    }

    #[test]
    fn a_message_a_comment_or_a_redirection_makes_no_volume_temporary() {
        for script in ["echo 'rm data.img'", "# sync; rm data.img", "mv /a data.img 2>/dev/null", "rm 'old data.img'"] {
            assert!(!Script::new(script.into()).temporary_files().contains("data.img"), "{script}");
        }
    }

    #[test]
    fn only_a_literal_label_is_set() {
        let script = "mkfs.ext4 -L \"$label\" a.img\nmkfs.ext4 -L '' b.img\n  mkfs.ext4 -L 'c d' ./c.img && sync e.img";
        assert_eq!(Script::new(script.into()).ext_labels(), [("c.img".to_owned(), "c d".to_owned())]);
    }

    #[test]
    fn only_images_that_would_start_empty_need_disk_space() {
        let of = |file, text| TestRunner::with(&[(file, text)]).unreserved_images();
        let found =
            of("bin/microvm-run", "truncate -s 64M 'a.img'\ntruncate -s 8M 'b.img'\ntruncate -s 8M '.scratch/0'");
        assert!(found.as_ref().is_some_and(|found| found.contains("a.img, b.img with 72 MiB")), "{found:?}");
        assert_eq!(of("bin/microvm-run", "exec qemu -drive file=provided.img"), None);
        for (fields, is_needed) in [
            (r#""image":"a.img","autoCreate":true"#, true),
            (r#""image":"a.img","seed":{}"#, true),
            (r#""image":"a.img","autoCreate":true,"readOnly":true"#, false),
            (r#""image":"/mnt/a.img","autoCreate":true"#, false),
        ] {
            let runner = TestRunner::with(&[("bin/blixard-volumes", &format!("#: volume {{{fields}}}"))]);
            assert_eq!(runner.unreserved_images().is_some(), is_needed, "{fields}");
        }
    }

    #[test]
    fn a_drive_of_firecracker_with_data_needs_a_writeback_cache() {
        for (drive, expected) in [
            (r#""path_on_host":"a.img","is_read_only":false"#, Some("a.img")),
            (r#""path_on_host":"a.img","cache_type":"Unsafe""#, Some("a.img")),
            (r#""path_on_host":"a.img","cache_type":"Writeback""#, None),
            (r#""path_on_host":"/nix/store/a","is_read_only":true"#, None),
            (r#""path_on_host":".scratch/0""#, None),
        ] {
            assert_eq!(unflushed_image(&format!(r#"{{"drives":[{{{drive}}}]}}"#)).as_deref(), expected, "{drive}");
        }
    }

    #[test]
    fn created_images_exclude_scratch_and_internal_disks() {
        let script = "truncate -s 32K .saved-files\ntruncate -s 64M './data.img'\ntruncate -s 8M '.scratch/0'\n";
        let created = Script::new(script.into()).created();
        assert_eq!(created.iter().map(|one| (&*one.image, one.size_mib)).collect::<Vec<_>>(), [("data.img", Some(64))]);
    }
}
