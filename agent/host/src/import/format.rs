//! Recognises the format of a source from its first bytes. The file name is never used.

use super::fields::{be, has, index, le, slice};
use super::program::ImportProgram;

/// The number of bytes that contain every supported signature and superblock.
pub const HEAD_BYTES: usize = 68 << 10;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Format {
    /// A disk, or data that could be one.
    Raw,
    Compressed(ImportProgram),
    /// A self-contained image, with its format's name in `qemu-img`.
    Image(&'static str),
    /// An image whose data is partly in another file. That file is never opened: the image's author chose its name.
    Dependent(String),
    /// `FILE` in the hint stands for the source.
    Unsupported {
        what: &'static str,
        hint: &'static str,
    },
}

pub const FLATTEN: &str = "check with `qemu-img info FILE` that the files it refers to belong to the disk, run \
                           `qemu-img convert -O raw FILE disk.raw`, and use disk.raw";
const CONVERT: &str = "run `qemu-img convert -O raw FILE disk.raw`, and use disk.raw";
const UNLZMA: &str = "run `xz -dc FILE > disk.img`, and use disk.img";
const UNTAR: &str = "run `mkdir unpacked && tar --numeric-owner --xattrs --xattrs-include='*' --acls -xf - -C unpacked \
                     < FILE`, and use the disk image in it, or import the whole directory";
const UNZIP: &str = "run `unzip FILE -d unpacked`, and use the disk image in it";
const EXTRACT: &str = "run `mkdir unpacked && bsdtar -xf FILE -C unpacked` (package libarchive), and use the disk \
                       image in it, or import the whole directory";
const VMA: &str = "run `vma extract FILE unpacked` on a Proxmox host, and use the disks in it";
const RECEIVE: &str = "receive it with `zfs receive` or `btrfs receive`, and use the resulting device or directory";
const DECRYPT: &str = "decrypt it, and use the result";
const ONE_FILE: &str = "to put a file on a volume, import the directory that contains it";
const DOWNLOAD: &str = "look at it with `head FILE`; a failed download often saves a login or error page";

const COMPRESSORS: [(&[u8], ImportProgram); 8] = [
    (b"\x1f\x8b\x08", ImportProgram::new("gzip", "gzip")),
    (b"\xfd7zXZ\0", ImportProgram::new("xz", "xz")),
    (b"\x28\xb5\x2f\xfd", ImportProgram::new("zstd", "zstd")),
    // pzstd starts with a skippable frame.
    (b"\x50\x2a\x4d\x18", ImportProgram::new("zstd", "zstd")),
    (b"BZh", ImportProgram::new("bzip2", "bzip2")),
    (b"\x04\x22\x4d\x18", ImportProgram::new("lz4", "lz4")),
    (b"\x02\x21\x4c\x18", ImportProgram::new("lz4", "lz4")),
    (b"\x89LZO", ImportProgram::new("lzop", "lzop")),
];

const UNSUPPORTED: [(&[u8], &str, &str); 22] = [
    (b"VMA\0", "a Proxmox backup", VMA),
    (b"PK\x03\x04", "a zip archive, not a disk", UNZIP),
    (b"PK\x05\x06", "a zip archive, not a disk", UNZIP),
    (b"7z\xbc\xaf\x27\x1c", "a 7-Zip archive, not a disk", EXTRACT),
    (b"Rar!\x1a\x07", "a RAR archive, not a disk", EXTRACT),
    (b"07070", "a cpio archive, not a disk", EXTRACT),
    (b"LZIP", "compressed with lzip", "run `lzip -dc FILE > disk.img`, and use disk.img"),
    (b"\x5d\0\0\x80\0", "compressed with LZMA", UNLZMA),
    (b"QED\0", "a QED image", FLATTEN),
    (b"COWD", "a VMware snapshot", FLATTEN),
    (b"# Disk DescriptorFile", "a VMDK descriptor, whose data is in other files", FLATTEN),
    (b"WithoutFreeSpace", "a Parallels image", CONVERT),
    (b"WithouFreSpacExt", "a Parallels image", CONVERT),
    (b"partclone-image", "a Partclone image", "run `partclone.restore -W -s FILE -O disk.raw`, and use disk.raw"),
    (b"btrfs-stream\0", "a Btrfs send stream, not a disk", RECEIVE),
    (b"age-encryption.org/", "encrypted with age", DECRYPT),
    (b"Salted__", "encrypted with OpenSSL", DECRYPT),
    (b"SQLite format 3\0", "an SQLite database, not a disk", ONE_FILE),
    (b"PGDMP", "a PostgreSQL dump, not a disk", ONE_FILE),
    (b"\x7fELF", "a program, not a disk", ONE_FILE),
    (b"%PDF-", "a PDF document, not a disk", ONE_FILE),
    (b"\x89PNG", "a picture, not a disk", ONE_FILE),
];

/// Returns the format of the data that starts with `head`.
pub fn detect(head: &[u8]) -> Format {
    let unsupported = |what, hint| Format::Unsupported { what, hint };
    // A tar archive starts with the name of a member, which may look like any signature.
    if is_tar(head) {
        return unsupported("a tar or OVA archive, not a disk", UNTAR);
    }
    if let Some((_, program)) = COMPRESSORS.iter().find(|(magic, _)| head.starts_with(magic)) {
        return Format::Compressed(*program);
    }
    if let Some((_, what, hint)) = UNSUPPORTED.into_iter().find(|(magic, ..)| head.starts_with(magic)) {
        return unsupported(what, hint);
    }
    if head.starts_with(b"QFI\xfb") {
        qcow(head)
    } else if head.starts_with(b"KDMV") {
        vmdk(head)
    } else if head.starts_with(b"\x5d\0\0") && le(head, 5, 8) == u64::MAX {
        unsupported("compressed with LZMA", UNLZMA)
    } else if head.starts_with(b"vhdxfile") {
        Format::Image("vhdx")
    } else if head.starts_with(b"conectix") && be(head, 60, 4) == 4 {
        // QEMU would read the parent's blocks as zeros.
        unsupported("a differencing VHD, which lacks its parent's data", "merge it with `Merge-VHD` in Hyper-V")
    } else if head.starts_with(b"conectix") {
        Format::Image("vpc")
    } else if le(head, 64, 4) == 0xbeda_107f {
        Format::Image("vdi")
    } else if le(head, 0, 8) == 0 && le(head, 8, 8) == 0x2_f5ba_cbac {
        unsupported("a ZFS send stream, not a disk", RECEIVE)
    } else if is_text(head) {
        let is_markup = head.trim_ascii_start().starts_with(b"<");
        unsupported(if is_markup { "an HTML or XML document, not a disk" } else { "text, not a disk" }, DOWNLOAD)
    } else {
        Format::Raw
    }
}

fn qcow(head: &[u8]) -> Format {
    const EXTERNAL_DATA_FILE: u64 = 1 << 2;
    let version = be(head, 4, 4);
    let backing_at = be(head, 8, 8);
    if backing_at != 0 {
        let name = slice(head, index(backing_at), index(be(head, 16, 4).min(1023)));
        Format::Dependent(String::from_utf8_lossy(name).into_owned())
    } else if version == 1 {
        Format::Unsupported { what: "a qcow version 1 image", hint: CONVERT }
    } else if version >= 3 && be(head, 72, 8) & EXTERNAL_DATA_FILE != 0 {
        Format::Unsupported { what: "a qcow2 image with an external data file", hint: FLATTEN }
    } else if be(head, 32, 4) != 0 {
        let hint = "run `qemu-img convert -O raw --object secret,id=key,file=KEY --image-opts \
                    encrypt.key-secret=key,file.filename=FILE disk.raw`, and use disk.raw";
        Format::Unsupported { what: "an encrypted qcow2 image", hint }
    } else {
        Format::Image("qcow2")
    }
}

fn vmdk(head: &[u8]) -> Format {
    let text = String::from_utf8_lossy(head);
    if let Some((_, rest)) = text.split_once("parentFileNameHint") {
        return Format::Dependent(rest.split('"').nth(1).unwrap_or_default().chars().take(1023).collect());
    }
    // Without a capacity, QEMU opens the extents that the embedded descriptor names.
    if le(head, 12, 8) != 0 && ["\"monolithicSparse\"", "\"streamOptimized\""].iter().any(|kind| text.contains(kind)) {
        return Format::Image("vmdk");
    }
    let hint = "run `qemu-img convert -O raw NAME.vmdk disk.raw` on the disk's descriptor file, and use disk.raw";
    Format::Unsupported { what: "only a part of a VMDK image", hint }
}

/// Checks the header's checksum, because the oldest tar format has no signature.
fn is_tar(head: &[u8]) -> bool {
    let Some(header) = head.get(..512) else { return false };
    let stated = String::from_utf8_lossy(&header[148..156]);
    let sum: u64 = [&header[..148], b"        ", &header[156..]].concat().into_iter().map(u64::from).sum();
    has(header, 257, b"ustar") || u64::from_str_radix(stated.trim_matches([' ', '\0']), 8) == Ok(sum)
}

fn is_text(head: &[u8]) -> bool {
    let (text, ..) = encoding_rs::UTF_8.decode(head);
    let is_control = |letter: char| letter.is_ascii_control() && !letter.is_ascii_whitespace() && letter != '\x1b';
    // The head may end inside a character.
    let is_valid = !text.trim_suffix(char::REPLACEMENT_CHARACTER).contains(char::REPLACEMENT_CHARACTER);
    let is_mostly_ascii = text.chars().filter(|letter| !letter.is_ascii()).count() < text.chars().count() / 4;
    !text.is_empty() && !text.contains(is_control) && (is_valid || is_mostly_ascii)
}
