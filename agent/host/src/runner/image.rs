//! Separates what a guest from a disk image sees of its runner from what an update of nixpkgs changes.
//!
//! A running guest does not see the shell, QEMU, the programs that unpack its sources, or those sources. Nor does it see
//! the file of its firmware, which QEMU reads once. Anything else counts, including store paths in `image.extraArgs`.

use std::path::Path;

use blixard_model::command::ImageDigest;
use blixard_model::types::Hash;

use super::extensions::VOLUMES;
use super::live_update::{RUNNER_DIRS, contents};
use super::{RUN_PROGRAM, Runner};

/// What precedes the path of the firmware; see `modules/image/qemu.nix`.
const FIRMWARE: &str = "if=pflash,unit=0,format=raw,readonly=on,file=";

impl Runner {
    /// Returns `None` unless this is the readable runner of a disk image, all of whose volumes the launcher creates.
    pub fn image_digest(&self) -> Option<ImageDigest> {
        let mut volumes = self.declared_volumes().filter(|volumes| !volumes.is_empty())?;
        for volume in &mut volumes {
            volume.seed.take()?;
        }
        let script = self.qemu_script()?;
        let mut files = contents(self.path(), &RUNNER_DIRS).ok()?;
        files.remove(Path::new(VOLUMES));
        let text = files.get_mut(Path::new(RUN_PROGRAM))?;
        let (_shell, commands) = text.split_once('\n')?;
        *text = without_firmware(commands).replacen(script.program(), "", 1);
        let guest = serde_json::to_vec(&(files, volumes)).ok()?;
        Some(ImageDigest { guest: digest(&guest), hypervisor: digest(script.program().as_bytes()) })
    }
}

fn without_firmware(script: &str) -> String {
    let Some((before, path)) = script.split_once(FIRMWARE) else { return script.to_owned() };
    [before, FIRMWARE, path.trim_start_matches(|letter: char| letter != ',' && !letter.is_whitespace())].concat()
}

fn digest(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(*Hash::of(bytes).to_bytes().first_chunk().expect("a hash is longer"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const FILES: [(&str, &str); 3] = [
        (
            RUN_PROGRAM,
            "#!/a-bash/sh\nexec -a vm /a-qemu/qemu-system-x86_64 -m 1G \\\n \
             -drive 'if=pflash,unit=0,format=raw,readonly=on,file=/a-ovmf' -cdrom /a-iso\n",
        ),
        (
            VOLUMES,
            "#: path /a-xz\n#: volume {\"image\":\"root.img\",\"sizeMiB\":16,\"seed\":{\"source\":\"/a-disk\"}}\n",
        ),
        ("share/cloud-init/user-data", "a-key"),
    ];

    fn digest_with(old: &str, new: &str) -> Option<ImageDigest> {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in FILES {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text.replace(old, new)).unwrap();
        }
        Runner::new(directory.path()).image_digest()
    }

    #[test]
    fn only_what_a_running_guest_can_see_changes_its_digest() {
        let before = digest_with("", "").unwrap();
        let parts = ["a-bash", "a-qemu", "a-ovmf", "a-xz", "a-disk", "1G", "a-iso", "16", "a-key"];
        let changing = |field: fn(ImageDigest) -> u64| -> Vec<_> {
            parts.into_iter().filter(|part| field(digest_with(part, "2").unwrap()) != field(before)).collect()
        };
        assert_eq!(changing(|digest| digest.guest), ["1G", "a-iso", "16", "a-key"]);
        assert_eq!(changing(|digest| digest.hypervisor), ["a-qemu"]);
        assert_eq!(digest_with("seed", "other"), None, "it is a NixOS guest");
    }
}
