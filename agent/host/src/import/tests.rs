use std::cell::Cell;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::Command;

use blixard_sys::error_chain;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rustix::fs::{XattrFlags, lsetxattr};

use super::format::{Format, HEAD_BYTES, detect};
use super::partitions::{Partition, crc32};
use super::*;
use crate::volumes::progress::VolumeStep;

const MIB: u64 = 1 << 20;

/// A directory with sources, and the volumes of a host.
struct Host {
    dir: tempfile::TempDir,
    volumes: VolumeDir,
    /// Each import uses a new instance, because another test's child process may briefly inherit a lock.
    imports: Cell<u16>,
}

impl Host {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { volumes: VolumeDir::new(&dir.path().join("data")), dir, imports: Cell::new(0) }
    }

    /// Returns a host with `fs.raw`, an ext4 file system of 4 MiB.
    fn with_disk() -> Self {
        let host = Self::new();
        host.run("mkdir tree && seq 300000 > tree/orders && mke2fs -q -t ext4 -O ^has_journal -d tree fs.raw 4M");
        host
    }

    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(name)
    }

    fn run(&self, script: &str) -> String {
        let output = Command::new("bash").args(["-ec", script]).current_dir(self.dir.path()).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy_owned(output.stdout)
    }

    fn request(&self, name: impl AsRef<Path>) -> ImportRequest {
        ImportRequest {
            source: self.path(name),
            image: "data.img".to_owned(),
            selection: DiskSelection::FileSystem,
            size_mib: None,
            replaces: false,
        }
    }

    /// Returns the volume's path and contents, or the error's text after checking that nothing was left behind.
    fn try_import(
        &self,
        request: &ImportRequest,
        progress: &VolumeProgress,
    ) -> Result<(PathBuf, VolumeContents), String> {
        let instance = format!("db-{}", self.imports.replace(self.imports.get() + 1));
        let uid = rustix::process::geteuid().as_raw();
        let gid = rustix::process::getegid().as_raw();
        let owner = AccountIds { uid, gid, groups: Vec::new() };
        let prepared = prepare_import(&self.volumes, &instance.parse().unwrap(), &owner, request, progress);
        assert!(!self.volumes.path(&instance).exists());
        let prepared = prepared.map_err(|error| error_chain(&error))?;
        let imported = (prepared.target.clone(), prepared.contents.clone());
        prepared.commit().unwrap();
        Ok(imported)
    }

    fn whole_disk(&self, name: &str, image: &str) -> ImportRequest {
        ImportRequest { image: image.to_owned(), selection: DiskSelection::for_disk(image), ..self.request(name) }
    }

    fn import(&self, request: &ImportRequest) -> (PathBuf, VolumeContents) {
        self.try_import(request, &VolumeProgress::default()).unwrap()
    }

    fn assert_whole(&self, request: &ImportRequest) -> VolumeContents {
        let (volume, contents) = self.import(request);
        assert!(fs::read(volume).unwrap().starts_with(&fs::read(self.path("fs.raw")).unwrap()), "{request:?}");
        assert_eq!(contents.file_system.as_deref(), Some("ext4"));
        contents
    }

    fn assert_refused(&self, request: &ImportRequest, cause: &str) -> String {
        let error = self.try_import(request, &VolumeProgress::default()).expect_err(cause);
        assert!(error.contains(cause) && error.contains("hint: "), "expected {cause:?}: {error}");
        error
    }

    /// Calls `check` with a request for a FIFO into which `command` writes.
    fn piped<T>(&self, command: &str, check: impl FnOnce(ImportRequest) -> T) -> T {
        self.run("rm -f fifo; mkfifo fifo");
        let script = format!("{command} > fifo");
        let mut writer = Command::new("sh").args(["-c", &script]).current_dir(self.dir.path()).spawn().unwrap();
        let result = check(self.request("fifo"));
        writer.wait().unwrap();
        result
    }

    /// Writes a disk of 8 MiB with `fs.raw` in its first partition, and a second partition.
    fn write_partitioned(&self, name: &str, is_gpt: bool) {
        let disk = File::create(self.path(name)).unwrap();
        let write = |at: u64, data: &[u8]| disk.write_all_at(data, at).unwrap();
        disk.set_len(8 * MIB).unwrap();
        write(MIB, &fs::read(self.path("fs.raw")).unwrap());
        let mbr = |sector: u64, slot: u64, kind: u8, start: u32, sectors: u32| {
            let entry = [[0; 4], [kind, 0, 0, 0], start.to_le_bytes(), sectors.to_le_bytes()].concat();
            write(sector * 512 + 446 + slot * 16, &entry);
            write(sector * 512 + 510, b"\x55\xaa");
        };
        if !is_gpt {
            mbr(0, 0, 0x83, 2048, 8192);
            mbr(0, 1, 0x05, 10240, 6144);
            mbr(10240, 0, 0x83, 2048, 2048);
            return;
        }
        mbr(0, 0, 0xee, 1, 16383);
        let entry =
            |first: u64, last: u64| [&[1; 32][..], &first.to_le_bytes(), &last.to_le_bytes(), &[0; 80]].concat();
        let entries = [entry(2048, 10239), entry(12288, 14335)].concat();
        let mut header = [&b"EFI PART"[..], &[0; 84]].concat();
        for (at, width, value) in [(12, 4, 92), (24, 8, 1), (32, 8, 16383), (72, 8, 2), (80, 4, 2), (84, 4, 128)] {
            header[at..at + width].copy_from_slice(&u64::to_le_bytes(value)[..width]);
        }
        header[88..92].copy_from_slice(&crc32(&entries).to_le_bytes()[..4]);
        let checksum = crc32(&header).to_le_bytes();
        header[16..20].copy_from_slice(&checksum[..4]);
        write(512, &header);
        write(1024, &entries);
    }
}

#[test]
fn an_image_is_converted_unless_it_is_truncated() {
    let host = Host::with_disk();
    for format in ["qcow2", "qcow2 -c", "vhdx", "vmdk", "vmdk -o subformat=streamOptimized", "vdi", "vpc"] {
        host.run(&format!("qemu-img convert -O {format} fs.raw image"));
        assert_eq!(host.assert_whole(&host.request("image")).warnings, [""; 0], "{format}");
        let bytes = fs::metadata(host.path("image")).unwrap().len();
        // These two formats end with padding.
        let near_the_end = if format.contains("stream") || format == "vhdx" { bytes * 7 / 10 } else { bytes - 3000 };
        for size in [bytes / 2, near_the_end] {
            host.run(&format!("head -c {size} image > cut"));
            host.assert_refused(&host.request("cut"), "truncated");
        }
    }
}

#[test]
fn compressed_data_is_unpacked_unless_it_is_truncated_or_damaged() {
    let host = Host::with_disk();
    for program in ["gzip", "xz", "zstd", "bzip2", "lz4"] {
        host.run(&format!("{program} -1 < fs.raw > whole; head -c -2 whole > cut; cp whole damaged"));
        host.run("printf damage | dd of=damaged bs=1 seek=20000 conv=notrunc");
        host.assert_whole(&host.request("whole"));
        for name in ["cut", "damaged"] {
            host.assert_refused(&host.request(name), &format!("the {program} data is truncated or damaged"));
        }
    }
    host.run("head -c 3M fs.raw | gzip -1 > short.gz; echo | gzip | gzip | gzip | gzip > nested");
    host.assert_refused(&host.request("short.gz"), "its ext4 file system ends at byte 4194304");
    host.assert_refused(&host.request("nested"), "compressed more than 3 times");
}

/// The files in `superblocks` are the first bytes of file systems that the real `mkfs` programs created.
#[test]
fn a_truncated_file_system_of_each_type_is_refused() {
    let host = Host::new();
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/import/superblocks");
    let whole_disk = ["xfs", "btrfs", "f2fs", "exfat"].map(|kind| (kind, 320 * MIB));
    let smaller = [("vfat", 335_526_912), ("ntfs", 320 * MIB - 512), ("squashfs", 210_807), ("erofs", 593_920)];
    for (kind, bytes) in whole_disk.into_iter().chain(smaller) {
        let request = host.request(samples.join(format!("{kind}.gz")));
        host.assert_refused(&request, &format!("its {kind} file system ends at byte {bytes},"));
    }
}

#[test]
fn an_image_that_refers_to_another_file_is_refused() {
    let host = Host::with_disk();
    host.run("qemu-img convert -O vmdk fs.raw base.vmdk");
    for (create, cause) in [
        ("-f qcow2 -F raw -b fs.raw image", "depends on another file, \"fs.raw\""),
        ("-f qcow2 -o data_file=other image 4M", "external data file"),
        ("-f vmdk -F vmdk -b base.vmdk image", "depends on another file, \"base.vmdk\""),
        ("-f vmdk -o subformat=monolithicFlat image 4M", "VMDK descriptor"),
        ("-f vmdk -o subformat=twoGbMaxExtentSparse split.vmdk 4M; mv split-s001.vmdk image", "only a part"),
    ] {
        host.run(&format!("qemu-img create {create}"));
        host.assert_refused(&host.request("image"), cause);
    }
}

#[test]
fn what_is_not_a_disk_is_refused_with_its_cause() {
    let host = Host::with_disk();
    for (script, cause) in [
        ("tar -cf source fs.raw", "tar or OVA archive"),
        ("tar --format=v7 -czf source fs.raw", "gzip -dc"),
        (r"printf 'PK\3\4' > source", "unzip"),
        (r"printf 'VMA\0' | zstd > source", "vma extract"),
        ("echo ' <html>Please log in</html>' > source", "HTML"),
        ("seq 500000 > source", "it is text"),
        (": > source", "is empty"),
        ("gzip < /dev/null > source", "is empty"),
        ("truncate -s 1M source; mkswap source", "swap"),
        (r"printf 'LUKS\272\276\0\1' > source; truncate -s 2M source", "cryptsetup open"),
        ("ln -s /dev/null source", "character device"),
    ] {
        host.run(&format!("rm -f source; {script}"));
        host.assert_refused(&host.request("source"), cause);
    }
    host.assert_refused(&ImportRequest { size_mib: Some(64), ..host.request("fs.raw") }, "omit --size");
    host.assert_refused(
        &ImportRequest { selection: DiskSelection::Partition(1), ..host.request("tree") },
        "omit --partition",
    );
    host.assert_refused(&ImportRequest { image: "../a.img".into(), ..host.request("fs.raw") }, "invalid image name");
}

#[test]
fn unknown_data_is_imported_with_a_warning_and_never_replaces_a_volume() {
    let host = Host::new();
    host.run("echo data > raw; truncate -s 64M raw");
    let (volume, contents) = host.import(&host.request("raw"));
    assert!(contents.warnings[0].contains("no file system"));
    assert!(fs::metadata(&volume).unwrap().blocks() < 2048, "the volume is sparse");
    fs::rename(volume.parent().unwrap(), host.volumes.path("web-0")).unwrap();
    let owner = AccountIds { uid: 1, gid: 1, groups: Vec::new() };
    let again = prepare_import(&host.volumes, &"web-0".parse().unwrap(), &owner, &host.request("raw"), &<_>::default());
    assert!(matches!(again, Err(ImportError::Exists(_))));
}

#[test]
fn any_file_name_works_also_in_the_command_of_a_hint() {
    let host = Host::with_disk();
    host.run("qemu-img convert -O qcow2 fs.raw image; tar -cf archive fs.raw");
    for name in [&b"nbd:a,b=c"[..], b"-f", b"it's \"$(a)\" FILE", b"a\nb\x1b\xff"].map(OsStr::from_bytes) {
        fs::copy(host.path("image"), host.path(name)).unwrap();
        host.assert_whole(&host.request(name));
        fs::copy(host.path("archive"), host.path(name)).unwrap();
        let error = host.assert_refused(&host.request(name), "archive");
        assert!(!error.contains(char::is_control), "{error:?}");
        host.run(&format!("{}; cmp fs.raw unpacked/fs.raw; rm -r unpacked", error.split('`').nth(1).unwrap()));
    }
}

#[test]
fn a_pipe_is_imported_unless_it_ends_early() {
    let host = Host::with_disk();
    host.run("qemu-img convert -O qcow2 fs.raw image");
    for command in ["cat fs.raw", "cat image", "gzip -1 < image"] {
        host.piped(command, |request| host.assert_whole(&request));
    }
    for (command, cause) in [("head -c 3M fs.raw", "truncated"), ("head -c 1M image", "truncated"), ("true", "empty")] {
        host.piped(command, |request| host.assert_refused(&request, cause));
    }
}

#[test]
fn an_import_from_an_idle_pipe_can_be_cancelled() {
    let host = Host::new();
    let progress = VolumeProgress::default();
    host.run("mkfifo fifo");
    let fifo = File::options().read(true).write(true).open(host.path("fifo")).unwrap();
    let error = std::thread::scope(|scope| {
        scope.spawn(|| {
            io::Write::write_all(&mut &fifo, &vec![0; HEAD_BYTES]).unwrap();
            while progress.report().step != VolumeStep::Copying {
                std::thread::yield_now();
            }
            progress.cancel();
        });
        host.try_import(&host.request("fifo"), &progress).unwrap_err()
    });
    assert!(error.ends_with("the operation was cancelled"), "{error}");
}

#[test]
fn a_partition_is_imported_and_the_others_are_named() {
    let host = Host::with_disk();
    for (is_gpt, second) in [(false, 5), (true, 2)] {
        host.write_partitioned("disk", is_gpt);
        let partition = |number, request| ImportRequest { selection: DiskSelection::Partition(number), ..request };
        host.assert_refused(&host.request("disk"), &format!("  1: 4 MiB, ext4\n  {second}: 1 MiB"));
        host.assert_refused(&partition(3, host.request("disk")), "has no partition 3");
        let warnings = host.assert_whole(&partition(1, host.request("disk"))).warnings;
        assert_eq!(warnings, [format!("partition {second} (1 MiB) was left out")]);
        host.run("head -c 4M disk > half; head -c 7M disk > most");
        host.assert_refused(&partition(1, host.request("half")), "partition 1 ends at byte 5242880");
        assert!(host.assert_whole(&partition(1, host.request("most"))).warnings[1].contains("truncated"));
        host.piped("cat most", |request| host.assert_refused(&partition(1, request), "truncated"));
    }
    host.run("printf x | dd of=disk bs=1 seek=1060 conv=notrunc");
    host.assert_refused(&host.request("disk"), "the GPT data is truncated or damaged");
}

/// A Nix builder cannot set the setuid bit or extended attributes.
#[test]
fn as_root_a_directory_keeps_its_links_modes_and_attributes() {
    let host = Host::new();
    host.run(
        r"mkdir -p tree/{empty,many,lost+found}; cd tree; seq 99999 > file; ln file hard; chmod 4751 file; chmod 710 .
          ln -s file short; ln -s $(seq -s / 40) long; mkfifo fifo; : > $'a\n\377'; (cd many; touch {1..3000})
          for at in 1 9 20 30 40 5000; do echo x | dd of=sparse bs=1M seek=$at conv=notrunc; done",
    );
    let _socket = std::os::unix::net::UnixListener::bind(host.path("tree/db.sock")).unwrap();
    let acl = [(1_u16, 7_u16, u32::MAX), (2, 5, 1234), (4, 5, u32::MAX), (16, 5, u32::MAX), (32, 0, u32::MAX)];
    let acl = acl.map(|(tag, mode, id)| [&tag.to_le_bytes()[..], &mode.to_le_bytes(), &id.to_le_bytes()].concat());
    let acl = [vec![2, 0, 0, 0], acl.concat()].concat();
    for (path, name, value) in
        [("", "user.a", &b"root"[..]), ("file", "user.b", &[7; 600]), ("empty", "system.posix_acl_default", &acl)]
    {
        lsetxattr(host.path("tree").join(path), name, value, XattrFlags::empty()).unwrap();
    }
    let (volume, contents) = host.import(&host.request("tree"));
    assert_eq!(contents.bytes, 256 * MIB);
    assert!(matches!(&contents.warnings[..], [only] if only.starts_with("sockets") && only.ends_with("db.sock")));
    let ask = |request: &str| host.run(&format!("debugfs -R '{request}' {}", volume.display()));
    assert_eq!(ask("cat hard"), host.run("cat tree/file"));
    for (request, expected) in [
        ("stat file", "04751"),
        ("stat file", "Links: 2"),
        ("stat /", "0710"),
        ("ea_list /", "\"root\""),
        ("ea_list empty", "system.posix_acl_default"),
    ] {
        assert!(ask(request).contains(expected), "{}", ask(request));
    }
    assert_eq!(host.import(&ImportRequest { size_mib: Some(20), ..host.request("tree") }).1.bytes, 20 * MIB);
    host.assert_refused(&ImportRequest { size_mib: Some(2), ..host.request("tree") }, "must be from 16 to");
    host.assert_refused(&host.request(""), "contains this host's volumes");
}

#[test]
fn as_root_a_directory_keeps_its_owners_and_devices() {
    let host = Host::new();
    host.run("mkdir tree; cd tree; mknod small c 1 3; mknod large b 259 70000; touch file; chown 100000:70000 . file");
    let (volume, _) = host.import(&host.request("tree"));
    let listed = host.run(&format!("debugfs -R 'ls -p' {}", volume.display()));
    assert!(listed.contains("/100000/70000/./") && listed.contains("/100000/70000/file/"), "{listed}");
}

#[test]
fn as_root_an_attribute_larger_than_a_block_is_kept() {
    // Unlike ext4 with its default features, tmpfs can store such an attribute.
    let host = Host::new();
    let tree = tempfile::tempdir_in("/dev/shm").unwrap();
    fs::write(tree.path().join("file"), "data").unwrap();
    lsetxattr(tree.path().join("file"), "trusted.large", &vec![b'x'; 20_000], XattrFlags::empty()).unwrap();
    let (volume, _) = host.import(&host.request(tree.path()));
    assert!(host.run(&format!("debugfs -R 'ea_list file' {}", volume.display())).contains("trusted.large (20000)"));
}

#[test]
fn text_in_any_common_encoding_is_not_a_disk_but_random_data_is() {
    let is_text = |head: &[u8]| matches!(detect(head), Format::Unsupported { what: "text, not a disk", .. });
    let utf16: Vec<_> = "\u{feff}Not found\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert!(is_text(&utf16));
    assert!(is_text(b"Seite nicht verf\xfcgbar\n"));
    assert!(is_text(&"見つかりません".as_bytes()[..20]));

    // An encrypted disk may start with the bytes of a byte order mark.
    let mut random = vec![0; 4096];
    fastrand::Rng::with_seed(1).fill(&mut random);
    random[..2].copy_from_slice(b"\xff\xfe");
    assert!(!is_text(&random));
}

/// Signatures at their offsets, which lead random data into each parser.
const SIGNATURES: [(usize, &[u8]); 16] = [
    (0, b"QFI\xfb"),
    (0, b"KDMV"),
    (0, b"conectix"),
    (0, b"XFSB"),
    (0, b"\xff\xfe"),
    (3, b"NTFS    "),
    (3, b"EXFAT   "),
    (450, b"\x05"),
    (450, b"\xee"),
    (510, b"\x55\xaa"),
    (512, b"EFI PART"),
    (600, b"parentFileNameHint"),
    (1024, b"\xe2\xe1\xf5\xe0"),
    (1024, b"\x10\x20\xf5\xf2"),
    (1080, b"\x53\xef"),
    (1120, b"\x80"),
];

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(1000) })]
    #[test]
    fn detection_never_panics(
        noise in prop::collection::vec((0..1400_usize, prop_oneof![Just(0xff), any::<u8>()], 1..9_usize), 0..60),
        signatures in prop::collection::vec(0..SIGNATURES.len(), 0..5),
        length in prop_oneof![0..1500_usize, Just(1500)],
    ) {
        let mut head = vec![0; 1500];
        for (at, byte, count) in noise {
            head[at..at + count].fill(byte);
        }
        for (at, signature) in signatures.into_iter().map(|which| SIGNATURES[which]) {
            head[at..at + signature.len()].copy_from_slice(signature);
        }
        head.truncate(length);
        if let Format::Dependent(name) = detect(&head) {
            prop_assert!(name.chars().count() < 1024);
        }
        prop_assert!(superblock::read(&head).is_none_or(|found| !found.kind.is_empty()));
        let read_at = |at, length| Ok(fields::slice(&head, fields::index(at), length).to_vec());
        if let Ok(table) = partitions::read(&read_at, length as u64) {
            prop_assert!(table.partitions.iter().map(Partition::end).all(|end| end <= table.disk_bytes));
        }
    }
}

#[test]
fn firmware_variables_lose_their_padding_and_others_are_refused() {
    let host = Host::with_disk();
    let write = |length: u64, file_bytes: u64| {
        let file = File::create(host.path("vars")).unwrap();
        file.write_all_at(&[&length.to_le_bytes()[..], b"_FVH"].concat(), 32).unwrap();
        file.set_len(file_bytes).unwrap();
        host.whole_disk("vars", "efivars.img")
    };
    let (volume, contents) = host.import(&write(528 << 10, 4 * MIB));
    assert_eq!((volume.metadata().unwrap().len(), contents.warnings.len()), (528 << 10, 0));
    host.assert_refused(&write(128 << 10, 128 << 10), "not the variable store");
    host.assert_refused(&write(528 << 10, 500 << 10), "truncated");
    host.assert_refused(&host.whole_disk("fs.raw", "efivars.img"), "not the variable store");
    host.assert_refused(&host.whole_disk("fs.raw", "disk1"), "invalid image name");
}
