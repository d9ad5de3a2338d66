//! Record framing: a length and a CRC-32C (four bytes each, little-endian), followed by the payload.

/// Size of the length and the checksum.
pub const HEADER_BYTES: usize = 8;
/// Maximum record size. A larger length indicates corruption.
const MAX_BYTES: u32 = 64 << 20;

/// Returns the header to write before `record`, or `None` if the record is too long.
pub fn encode_header(record: &[u8]) -> Option<[u8; HEADER_BYTES]> {
    let bytes = u32::try_from(record.len()).ok().filter(|bytes| *bytes <= MAX_BYTES)?;
    let mut head = [0; HEADER_BYTES];
    head[..4].copy_from_slice(&bytes.to_le_bytes());
    head[4..].copy_from_slice(&crc32c::crc32c(record).to_le_bytes());
    Some(head)
}

/// The length and the checksum of a record.
pub struct RecordHeader {
    pub bytes: usize,
    checksum: u32,
}

impl RecordHeader {
    /// Decodes a header, or returns `None` if its length exceeds the maximum.
    pub fn read(head: [u8; HEADER_BYTES]) -> Option<Self> {
        let [bytes, checksum] = [0, 4].map(|at| u32::from_le_bytes(std::array::from_fn(|byte| head[at + byte])));
        (bytes <= MAX_BYTES).then_some(Self { bytes: bytes as usize, checksum })
    }

    /// Returns whether `record` has this header's length and checksum.
    pub fn matches(&self, record: &[u8]) -> bool {
        record.len() == self.bytes && crc32c::crc32c(record) == self.checksum
    }
}
