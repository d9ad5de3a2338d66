use std::os::unix::fs::FileExt as _;

use super::*;
use crate::runner::tests::runner_with;

const MIB: u64 = 1 << 20;

/// A directory with `disk.raw`, whose only partition ends with the disk, at 4 MiB.
struct Sources(tempfile::TempDir);

impl Sources {
    fn new() -> Self {
        let sources = Self(tempfile::tempdir().unwrap());
        sources.run("seq 400000 | dd of=disk.raw bs=1M seek=1 status=none; truncate -s 4M disk.raw");
        let disk = File::options().write(true).open(sources.path("disk.raw")).unwrap();
        let entry = [[0; 4], [0x83, 0, 0, 0], 2048_u32.to_le_bytes(), 6144_u32.to_le_bytes()].concat();
        disk.write_all_at(&entry, 446).and_then(|()| disk.write_all_at(b"\x55\xaa", 510)).unwrap();
        sources
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn run(&self, script: &str) {
        let output = Command::new("bash").args(["-ec", script]).current_dir(self.0.path()).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn check(&self, name: &str, size_mib: u64) -> Result<u64, String> {
        check(&self.path(name), Some(size_mib), self.0.path(), &VolumeProgress::default())
            .map(|contents| contents.bytes / MIB)
            .map_err(|error| error_chain(&error))
    }
}

#[test]
fn every_format_yields_the_same_disk() {
    let sources = Sources::new();
    let expected = fs::read(sources.path("disk.raw")).unwrap();
    for convert in [
        "cp disk.raw source",
        "xz -0 < disk.raw > source",
        "gzip -1 < disk.raw > source; echo signature >> source",
        "qemu-img convert -c -O qcow2 disk.raw image; bzip2 < image > source",
        "qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw source",
        "qemu-img convert -O vpc -o force_size disk.raw source",
        "qemu-img convert -O vpc -o force_size,subformat=fixed disk.raw image; zstd < image > source",
    ] {
        sources.run(convert);
        let (disk, _) =
            unpack(&sources.path("source"), &Workspace::new(sources.0.path(), &VolumeProgress::default())).unwrap();
        assert!(read_at(&disk, 0, 8 << 20).unwrap() == expected, "{convert}");
    }
}

#[test]
fn an_unusable_source_is_refused_with_the_cause() {
    let sources = Sources::new();
    assert_eq!(sources.check("disk.raw", 4), Ok(4));
    for (make, cause) in [
        ("head -c 3M disk.raw > source", "the partitioned disk ends at byte 4194304"),
        ("xz -0 < disk.raw > source; truncate -s -99 source", "truncated or damaged"),
        ("qemu-img convert -O qcow2 disk.raw source; truncate -s -9999 source", "truncated"),
        ("qemu-img create -f qcow2 -F raw -b disk.raw source", "depends on another file, \"disk.raw\""),
        ("xz -F lzma -0 < disk.raw > source", "compressed with LZMA"),
        ("echo '<html>Not found' > source", "HTML"),
        ("cp disk.raw source; truncate -s +1 source", "sizeMiB to at least 5"),
        ("rm source; mkdir source", "not a file"),
    ] {
        sources.run(make);
        let error = sources.check("source", 4).unwrap_err();
        assert!(error.contains(cause), "{make}: {error}");
    }
}

#[test]
fn a_cdrom_must_be_a_complete_iso() {
    let sources = Sources::new();
    let check = |name| check_cdrom(&sources.path(name)).map_err(|error| error.to_string());
    assert!(check("disk.raw").unwrap_err().contains("neither an ISO 9660"));
    let iso = File::create(sources.path("cd.iso")).unwrap();
    for (at, bytes) in [(0, &b"\x01CD001"[..]), (80, &512_u32.to_le_bytes()), (128, &2048_u16.to_le_bytes())] {
        iso.write_all_at(bytes, (32 << 10) + at).unwrap();
    }
    assert!(check("cd.iso").unwrap_err().contains("ends at byte 1048576"));
    iso.set_len(MIB).unwrap();
    assert_eq!(check("cd.iso"), Ok(1));
}

#[test]
fn as_root_only_missing_volumes_are_created_and_none_without_the_imported_one() {
    let directory = tempfile::tempdir().unwrap();
    let owner = AccountIds { uid: 65534, gid: 65534, groups: Vec::new() };
    owner.chown(directory.path()).unwrap();
    let entry = |image, seed| format!("#: volume {{\"image\":\"{image}\",\"sizeMiB\":2,\"seed\":{seed}}}\n");
    let list = [
        entry("new.img", "{}"),
        entry("touched.img", "{}"),
        entry("kept.img", r#"{"source":"/absent"}"#),
        entry("root.img", r#"{"imported":true}"#),
    ];
    let runner = runner_with("bin/blixard-volumes", &list.concat());
    let path = |name| directory.path().join(name);
    fs::write(path("touched.img"), "").and_then(|()| fs::write(path("kept.img"), "data")).unwrap();
    let error = create_missing(&runner, directory.path(), &owner).unwrap_err();
    assert!(error.to_string().contains("root.img does not exist") && !path("new.img").exists(), "{error}");

    fs::write(path("root.img"), "imported").unwrap();
    create_missing(&runner, directory.path(), &owner).unwrap();
    let sizes = ["new.img", "touched.img", "kept.img", "root.img"].map(|name| path(name).metadata().unwrap().len());
    assert_eq!(sizes, [2 * MIB, 2 * MIB, 4, 8]);
    assert_eq!(path("new.img").metadata().unwrap().uid(), owner.uid);
}
