//! What the script of a runner reveals about its volumes. A prebuilt runner has no other list of them.

use std::collections::BTreeSet;
use std::path::Path;

use super::cleanup::SCRATCH;
use super::declared::{DeclaredVolume, read_text};

/// The text of `bin/microvm-run`, which is empty if it cannot be read.
pub struct RunnerScript(String);

impl RunnerScript {
    pub fn read(runner: &Path) -> Self {
        let mut text = read_text(&runner.join("bin/microvm-run")).unwrap_or_default();
        // Firecracker's drives are in a file of their own.
        let config = text.split_once("--config-file").and_then(|(_, rest)| rest.split_whitespace().next());
        let config = config.map(|path| path.trim_matches('\'')).filter(|path| path.starts_with("/nix/store/"));
        if let Some(config) = config.and_then(|path| read_text(Path::new(path))) {
            text = format!("{text}\n{config}");
        }
        Self(text)
    }

    /// Returns whether the script contains `image` as a whole file name.
    pub fn mentions(&self, image: &str) -> bool {
        let is_in_name = |letter: char| letter.is_alphanumeric() || "._-".contains(letter);
        self.0.match_indices(image).any(|(at, _)| {
            let before = &self.0[..at];
            let after = &self.0[at + image.len()..];
            !before.ends_with(is_in_name) && !after.starts_with(is_in_name) && !after.starts_with(['/', '='])
        })
    }

    /// Returns the files that the script renames or removes, and that its last `exec` does not name.
    pub fn temporary_files(&self) -> BTreeSet<String> {
        let exec = self.0.rmatch_indices("exec ").find(|(at, _)| !self.0[..*at].ends_with(char::is_alphanumeric));
        let hypervisor = Self(exec.map(|(at, _)| self.0[at..].to_owned()).unwrap_or_default());
        let mut files = BTreeSet::new();
        for command in self.0.split(['\n', ';', '&', '|', '{', '}', '(', ')']) {
            let words = command.split_whitespace().map(|word| word.trim_matches(['\'', '"']));
            let mut words = words.skip_while(|word| ["then", "else", "do"].contains(word));
            let program = words.next().and_then(|path| path.rsplit('/').next());
            let operands: Vec<_> = words.filter(|word| !word.starts_with('-')).collect();
            let consumed = match (program, &operands[..]) {
                (Some("rm"), all) => all,
                (Some("mv"), [sources @ .., _]) => sources,
                _ => &[],
            };
            let names = consumed.iter().map(|path| path.trim_start_matches("./"));
            files.extend(
                names.filter(|name| !name.contains(['/', '$']) && !hypervisor.mentions(name)).map(str::to_owned),
            );
        }
        files
    }

    /// Returns each local image that the script formats with a label as microvm.nix does, with
    /// `mkfs.ext4 -L 'data' 'data.img'`, and that label.
    pub fn ext_labels(&self) -> Vec<(String, String)> {
        let parse = |line: &str| {
            let words = shlex::split(line.trim_start().strip_prefix("mkfs.ext")?)?;
            let [_, option, label, .., image] = &words[..] else { return None };
            let image = image.trim_start_matches("./");
            let is_local = !image.starts_with('/') && !Path::new(image).starts_with(SCRATCH);
            (option == "-L" && is_local).then(|| (image.to_owned(), label.clone()))
        };
        self.0.lines().filter_map(parse).collect()
    }

    /// Returns the images that the script creates as microvm.nix does, with `truncate -s 64M 'data.img'`.
    pub fn created(&self) -> Vec<DeclaredVolume> {
        let parse = |rest: &str| {
            let (size, rest) = rest.split_once("M '")?;
            let size_mib = size.parse().ok()?;
            let image = rest.split_once('\'')?.0.trim_start_matches("./").to_owned();
            Some(DeclaredVolume { image, size_mib: Some(size_mib), auto_create: true, ..DeclaredVolume::default() })
        };
        let created = self.0.split("truncate -s ").skip(1).filter_map(parse);
        created.filter(|volume| !Path::new(&volume.image).starts_with(SCRATCH)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_file_names_are_mentions() {
        let script = RunnerScript("exec qemu -append root=fstab -drive file=pgdata.img,if=none ./a.img 'b c'".into());
        assert!(["pgdata.img", "a.img", "b c"].iter().all(|image| script.mentions(image)));
        assert!(!["data.img", "pgdata", "root"].iter().any(|image| script.mentions(image)));
    }

    #[test]
    fn a_file_is_temporary_if_the_script_consumes_it_and_the_hypervisor_does_not_get_it() {
        let script = "[ -e data.img ] || { truncate -s 2M .new; /bin/mv -f './.new' data.img; }\n\
                      if true; then rm -f root.img unpacked.raw /tmp/a; fi\nexec qemu -drive file=root.img,if=none\n";
        assert_eq!(Vec::from_iter(RunnerScript(script.into()).temporary_files()), [".new", "unpacked.raw"]);
    }

    #[test]
    fn created_images_exclude_scratch_and_internal_disks() {
        let script = "truncate -s 32K .saved-files\ntruncate -s 64M './data.img'\ntruncate -s 8M '.scratch/0'\n";
        let created = RunnerScript(script.into()).created();
        assert_eq!(created.iter().map(|one| (&*one.image, one.size_mib)).collect::<Vec<_>>(), [("data.img", Some(64))]);
    }
}
