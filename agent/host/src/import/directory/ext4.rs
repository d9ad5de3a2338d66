//! Reads the ext4 file system that `mke2fs` has just built and `e2fsck` has checked.
//!
//! Mounting it would need a loop device, and the output of `debugfs` is ambiguous for arbitrary file names. Only the
//! features that an import enables are supported. The kernel's `Documentation/filesystems/ext4` describes the layout.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;

use super::survey::Attributes;
use crate::import::fields::{index, le, slice};
use crate::volumes::copy::ReadableDisk;

pub const BLOCK_BYTES: u64 = 4096;
pub const ROOT_INODE: u64 = 2;
const INODE_BYTES: u64 = 256;
const GROUP_DESCRIPTOR_BYTES: u64 = 64;
const ATTRIBUTES_MAGIC: u64 = 0xea02_0000;
/// The prefixes of attribute names, by their index.
const ATTRIBUTE_PREFIXES: [&str; 9] = [
    "",
    "user.",
    "system.posix_acl_access",
    "system.posix_acl_default",
    "trusted.",
    "",
    "security.",
    "system.",
    "system.richacl",
];

pub struct Ext4<'a> {
    image: &'a File,
    inodes_per_group: u64,
}

pub struct Inode(Vec<u8>);

impl Inode {
    fn field(&self, low: Range<usize>, high: Range<usize>) -> u64 {
        le(&self.0, low.start, low.len()) | (le(&self.0, high.start, high.len()) << (8 * low.len()))
    }

    pub fn mode(&self) -> u64 {
        le(&self.0, 0, 2)
    }

    /// Returns the UID and the GID.
    pub fn owner(&self) -> (u64, u64) {
        (self.field(2..4, 120..122), self.field(24..26, 122..124))
    }

    pub fn bytes(&self) -> u64 {
        self.field(4..8, 108..112)
    }

    /// Returns the low 32 bits of the modification time in seconds.
    pub fn modified(&self) -> u64 {
        le(&self.0, 16, 4)
    }

    /// Returns the major and minor number of a device.
    pub fn device(&self) -> (u64, u64) {
        match (le(&self.0, 40, 4), le(&self.0, 44, 4)) {
            (0, new) => ((new >> 8) & 0xfff, (new & 0xff) | ((new >> 12) & 0xf_ff00)),
            (old, _) => ((old >> 8) & 0xff, old & 0xff),
        }
    }
}

impl<'a> Ext4<'a> {
    pub fn open(image: &'a File) -> io::Result<Self> {
        Ok(Self { image, inodes_per_group: le(&read(image, 1024, 1024)?, 40, 4).max(1) })
    }

    pub fn inode(&self, number: u64) -> io::Result<Inode> {
        let group = (number - 1) / self.inodes_per_group;
        let slot = (number - 1) % self.inodes_per_group;
        let descriptor = read(self.image, BLOCK_BYTES + group * GROUP_DESCRIPTOR_BYTES, GROUP_DESCRIPTOR_BYTES)?;
        let table = le(&descriptor, 8, 4) | (le(&descriptor, 40, 4) << 32);
        read(self.image, table * BLOCK_BYTES + slot * INODE_BYTES, INODE_BYTES).map(Inode)
    }

    pub fn contents(&self, inode: &Inode) -> io::Result<FileContents<'a>> {
        let mut extents = Vec::new();
        self.add_extents(slice(&inode.0, 40, 60), &mut extents)?;
        Ok(FileContents { image: self.image, bytes: inode.bytes(), extents })
    }

    fn add_extents(&self, node: &[u8], extents: &mut Vec<Extent>) -> io::Result<()> {
        /// A longer extent is allocated but unwritten, and reads as zeros.
        const MAX_WRITTEN_BLOCKS: u64 = 1 << 15;
        for entry in node.as_chunks::<12>().0.iter().skip(1).take(index(le(node, 2, 2))) {
            if le(node, 6, 2) > 0 {
                self.add_extents(&read(self.image, le(entry, 4, 6) * BLOCK_BYTES, BLOCK_BYTES)?, extents)?;
            } else if le(entry, 4, 2) <= MAX_WRITTEN_BLOCKS {
                let start = le(entry, 0, 4) * BLOCK_BYTES;
                let block = (le(entry, 6, 2) << 32) | le(entry, 8, 4);
                extents.push(Extent { start, end: start + le(entry, 4, 2) * BLOCK_BYTES, at: block * BLOCK_BYTES });
            }
        }
        Ok(())
    }

    fn read_all(&self, inode: &Inode) -> io::Result<Vec<u8>> {
        let mut all = vec![0; index(inode.bytes())];
        self.contents(inode)?.read(0, &mut all)?;
        Ok(all)
    }

    pub fn link_target(&self, link: &Inode) -> io::Result<Vec<u8>> {
        if link.bytes() < 60 { Ok(slice(&link.0, 40, index(link.bytes())).to_vec()) } else { self.read_all(link) }
    }

    /// Returns the inode numbers of a directory's entries.
    pub fn entries(&self, directory: &Inode) -> io::Result<BTreeMap<OsString, u64>> {
        let data = self.read_all(directory)?;
        let mut at = 0;
        let mut entries = BTreeMap::new();
        while at < data.len() {
            let number = le(&data, at, 4);
            let name = slice(&data, at + 8, index(le(&data, at + 6, 1)));
            if number != 0 && name != b"." && name != b".." {
                entries.insert(OsStr::from_bytes(name).to_owned(), number);
            }
            at += index(le(&data, at + 4, 2)).max(8);
        }
        Ok(entries)
    }

    /// Returns an inode's extended attributes. ACLs are in the form that [`stored_acl`] returns.
    pub fn attributes(&self, inode: &Inode) -> io::Result<Attributes> {
        let mut all = Attributes::new();
        let inline_at = 128 + index(le(&inode.0, 128, 2));
        if le(&inode.0, inline_at, 4) == ATTRIBUTES_MAGIC {
            self.add_attributes(slice(&inode.0, inline_at + 4, usize::MAX), 0, &mut all)?;
        }
        let block = inode.field(104..108, 118..120);
        if block != 0 {
            self.add_attributes(&read(self.image, block * BLOCK_BYTES, BLOCK_BYTES)?, 32, &mut all)?;
        }
        Ok(all)
    }

    fn add_attributes(&self, area: &[u8], mut at: usize, all: &mut Attributes) -> io::Result<()> {
        while le(area, at, 4) != 0 {
            let name = slice(area, at + 16, index(le(area, at, 1)));
            let prefix = ATTRIBUTE_PREFIXES.get(index(le(area, at + 1, 1))).unwrap_or(&"");
            let value = match le(area, at + 4, 4) {
                0 => slice(area, index(le(area, at + 2, 2)), index(le(area, at + 8, 4))).to_vec(),
                inode => self.read_all(&self.inode(inode)?)?,
            };
            all.insert([prefix.as_bytes(), name].concat(), value);
            at += 16 + name.len().next_multiple_of(4);
        }
        Ok(())
    }
}

/// Converts an ACL from the form of `getxattr` to that of ext4, in which only named users and groups have an id.
pub fn stored_acl(acl: &[u8]) -> Vec<u8> {
    let entries = slice(acl, 4, usize::MAX).as_chunks::<8>().0.iter();
    let stored = entries.flat_map(|entry| if matches!(le(entry, 0, 2), 2 | 8) { entry } else { &entry[..4] });
    [1, 0, 0, 0].iter().chain(stored).copied().collect()
}

fn read(image: &File, at: u64, bytes: u64) -> io::Result<Vec<u8>> {
    let mut data = vec![0; index(bytes)];
    image.read_exact_at(&mut data, at)?;
    Ok(data)
}

/// The bytes `start..end` of a file, which are at offset `at` of the image.
struct Extent {
    start: u64,
    end: u64,
    at: u64,
}

pub struct FileContents<'a> {
    image: &'a File,
    bytes: u64,
    /// In ascending order.
    extents: Vec<Extent>,
}

impl FileContents<'_> {
    fn extents_from(&self, at: u64) -> &[Extent] {
        &self.extents[self.extents.partition_point(|extent| extent.end <= at)..]
    }
}

impl ReadableDisk for FileContents<'_> {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&mut self, at: u64, chunk: &mut [u8]) -> io::Result<()> {
        chunk.fill(0);
        let end = at + chunk.len() as u64;
        for extent in self.extents_from(at).iter().take_while(|extent| extent.start < end) {
            let from = extent.start.max(at);
            let to = extent.end.min(end);
            self.image.read_exact_at(&mut chunk[index(from - at)..index(to - at)], extent.at + from - extent.start)?;
        }
        Ok(())
    }

    fn next_data(&mut self, at: u64) -> u64 {
        self.extents_from(at).first().map_or(self.bytes, |extent| extent.start.max(at))
    }
}
