//! The messages between relays. The standby responds to every request, in order.
//!
//! A primary sends no request until [`ReplicationResponse::Welcome`] has arrived. The standby may admit a connection that the
//! primary has given up after a newer one, and its requests would overwrite newer data.
//!
//! The protocol's version is its ALPN name. A change that an older relay cannot decode needs a new name, unless a relay
//! sends it only to a peer that has shown that it can.

use blixard_host::volumes::note::Note;
use blixard_model::replication::Denial;
use blixard_model::types::{Attempt, InstanceId};
use serde::{Deserialize, Serialize};

pub const PROTOCOL: &[u8] = b"blixard-relay/1";
/// Maximum size of a request's payload.
pub const MAX_PAYLOAD_BYTES: u32 = 4 << 20;
/// Maximum number of an instance's images.
pub const MAX_IMAGES: usize = 64;
/// Maximum size of an image: 1 PiB.
pub const MAX_IMAGE_BYTES: u64 = 1 << 50;

/// The BLAKE3 hash of a chunk.
pub type Digest = [u8; 32];
/// The CRC-32 of a page of 4 KiB.
pub type PageChecksum = [u8; 4];
/// A random name for the content of a copy. A primary that recognises it, and accepts the copy's [`Proof`], knows
/// which chunks may differ.
pub type Lineage = [u8; 16];

/// Returns the name of the state in which a connection leaves the copy, from the new lineage in its [`ReplicationHello`].
///
/// A lineage outlasts writes, so it does not reveal that a host was rolled back. This name is valid only until the next
/// connection.
pub fn closed_lineage(attempt: Attempt, offered: Lineage) -> Lineage {
    let hash = blake3::Hasher::new().update(&attempt.0.to_le_bytes()).update(&offered).finalize();
    *hash.as_bytes().first_chunk().expect("a hash is longer than a lineage")
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ImageSpec {
    pub name: String,
    pub bytes: u64,
}

/// The first message of a connection. Its payload is a [`HelloPayload`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicationHello {
    pub instance: InstanceId,
    pub attempt: Attempt,
    /// Whether the primary guarantees that the copy is in sync.
    pub resumes: bool,
    pub images: Vec<ImageSpec>,
    /// The disk space that the images take, without their holes.
    pub allocated_bytes: u64,
    /// The lineage that the primary knows, and the one for a copy of any other lineage. The primary adopts the second
    /// only with the response, so a copy never counts as known before it has been compared.
    pub lineages: [Lineage; 2],
}

/// The volumes' note as JSON, with one more field. A relay of release 0.5.0 does not send that, and ignores it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HelloPayload {
    #[serde(flatten)]
    pub note: Note,
    /// What the primary's file system has now.
    #[serde(default)]
    pub watermark: Option<Watermark>,
}

/// How far a primary's file system has come. It grows while its copy changes, and goes back only with that file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Watermark {
    /// A random number. Watermarks of different series, such as those of two hosts, have no order.
    pub series: u64,
    pub count: u64,
}

impl Watermark {
    pub const fn is_behind(self, other: Self) -> bool {
        self.series == other.series && self.count < other.count
    }

    /// Returns the payload of a [`ReplicationRequest::Ping`].
    pub fn encode(self) -> Vec<u8> {
        postcard::to_vec(&self).expect("it is serialisable")
    }

    pub fn decode(payload: &[u8]) -> Option<Self> {
        postcard::from_bytes(payload).ok()
    }
}

/// A byte range of one of the images in [`ReplicationHello`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ImageExtent {
    pub image: usize,
    pub offset: u64,
    pub bytes: u64,
}

/// A set of a chunk's pages, with one bit for each.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PageSet([u8; 32]);

impl PageSet {
    /// Adds a page, which must be one of the 256 in a chunk.
    pub const fn insert(&mut self, page: usize) {
        self.0[page / 8] |= 1 << (page % 8);
    }

    /// Returns the pages in ascending order.
    pub fn pages(self) -> impl Iterator<Item = usize> {
        (0..8 * self.0.len()).filter(move |page| self.0[page / 8] & (1 << (page % 8)) != 0)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReplicationRequest {
    /// A guest's write, with its data as the payload.
    Write(ImageExtent),
    Zero(ImageExtent),
    /// Compares one chunk with its digest, or any number of chunks with zeros.
    ///
    /// In a resync, the payload is the summary of a chunk that has a digest, which asks for [`ReplicationResponse::PagesDiffer`].
    /// A relay of release 0.5.0 does not send that, and ignores it.
    Compare(ImageExtent, Option<Digest>),
    /// Replaces one chunk with the payload. The standby reads it back from its disk before the resync ends.
    Repair(ImageExtent, Digest),
    /// Ends a resync.
    Finish,
    /// The payload is the volumes' current note.
    Note,
    /// The payload is empty, or a [`Watermark`] that is on the primary's disk. A relay of release 0.5.0 ignores it.
    Ping,
    /// Replaces these pages of one chunk with the payload, if the chunk then has the digest. It is read back like a repair.
    /// Otherwise nothing changes, and the response is [`ReplicationResponse::Differs`].
    ///
    /// It follows only a [`ReplicationResponse::PagesDiffer`], so a relay of release 0.5.0 never receives it.
    Patch(ImageExtent, Digest, PageSet),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReplicationResponse {
    Done,
    Differs,
    Welcome(AssumedContent),
    Denied(Denial),
    /// The standby's error message. The connection ends.
    Failed(String),
    /// A chunk that was compared with a summary differs, and the copy's pages have these checksums.
    PagesDiffer(Vec<PageChecksum>),
}

/// What a primary may assume about the copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AssumedContent {
    /// It has the lineage that the primary knows.
    Known,
    /// It consists of holes.
    Blank,
    Unknown,
}

/// The first part of a response's payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Durability {
    /// With [`AssumedContent::Unknown`]: the copy had the lineage that the primary knows, until it lost its unsynced writes.
    Crashed,
    /// This many of the connection's requests are on disk, which is none in a welcome.
    Synced(u64),
    /// With [`AssumedContent::Unknown`]: the primary has sent the [`closed_lineage`] of the copy, which has not changed since.
    Closed,
}

/// How far a copy has come. It grows with each sync that the standby reports, and goes back only with the standby's disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct CopyPosition {
    /// The attempt of the last sync.
    pub attempt: Attempt,
    pub syncs: u64,
}

impl CopyPosition {
    /// Returns the position of a copy that has not been synced since it was made in `attempt`.
    pub const fn first(attempt: Attempt) -> Self {
        Self { attempt, syncs: 0 }
    }
}

/// Shows which writes a copy has. It follows the [`Durability`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Proof {
    /// The copy has every write that the standby has reported as synced, up to this position.
    pub position: CopyPosition,
    /// In a welcome: the [`closed_lineage`] of the connection of which the copy has all writes, synced or not.
    pub closed: Option<Lineage>,
}

/// The whole payload of a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Receipt {
    pub durability: Option<Durability>,
    pub proof: Option<Proof>,
}

impl Receipt {
    pub fn encode(durability: Durability, proof: Proof) -> Vec<u8> {
        postcard::to_vec(&(durability, proof)).expect("it is serialisable")
    }

    /// Returns as much as the standby's release has sent.
    pub fn decode(payload: &[u8]) -> Self {
        let Ok((durability, rest)) = postcard::take_from_bytes(payload) else { return Self::default() };
        Self { durability: Some(durability), proof: postcard::from_bytes(rest).ok() }
    }
}
