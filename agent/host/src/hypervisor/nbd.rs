//! A read-only NBD client for disks that QEMU exports.
//!
//! It implements only the `fixed newstyle` handshake. Reads use simple replies, so holes and changes are found on other connections.

pub mod protocol;

use std::io::{self, Read as _, Write as _};
use std::ops::Range;
use std::os::unix::net::UnixStream;

use self::protocol::{
    GREETING_MAGIC, OPTION_EXPORT_NAME, OPTION_MAGIC, OPTION_SET_META_CONTEXT, OPTION_STRUCTURED_REPLY, REPLY_ACK,
    REPLY_META_CONTEXT, REQUEST_MAGIC, SIMPLE_REPLY_MAGIC,
};

/// `NBD_FLAG_C_FIXED_NEWSTYLE | NBD_FLAG_C_NO_ZEROES`.
const CLIENT_FLAGS: u32 = 0b11;
const ALLOCATION_CONTEXT: &str = "base:allocation";
/// `NBD_CMD_READ`, and `NBD_CMD_BLOCK_STATUS` with `NBD_CMD_FLAG_REQ_ONE`.
const READ: u32 = 0;
const BLOCK_STATUS: u32 = 8 << 16 | 7;
const STATE_ZERO: u32 = 2;
const STATE_DIRTY: u32 = 1;
/// The range of one request for the block status.
const MAX_STATUS_BYTES: u32 = 0xffff_0000;
/// The start of a structured reply that has one chunk, of the type `NBD_REPLY_TYPE_BLOCK_STATUS`.
const STATUS_REPLY: [u8; 8] = [0x66, 0x8e, 0x33, 0xef, 0, 1, 0, 5];

/// An open NBD export.
#[derive(Debug)]
pub struct NbdExport {
    stream: UnixStream,
    pub bytes: u64,
}

impl NbdExport {
    /// Performs the handshake and opens the export `name`.
    ///
    /// # Errors
    /// Fails if the export does not exist or the peer is not an NBD server.
    pub fn open(mut stream: UnixStream, name: &str) -> io::Result<Self> {
        greet(&mut stream)?;
        let bytes = choose_export(&mut stream, name)?;
        Ok(Self { stream, bytes })
    }

    /// Fills `chunk` from offset `at`.
    ///
    /// # Errors
    /// Fails if the server returns an error or disconnects.
    pub fn read(&mut self, at: u64, chunk: &mut [u8]) -> io::Result<()> {
        send_request(&mut self.stream, READ, at, length_of(chunk)?)?;
        let mut reply = [0; 16];
        self.stream.read_exact(&mut reply).map_err(explain_timeout)?;
        match number(&reply, 4).cast_signed() {
            _ if number(&reply, 0) != SIMPLE_REPLY_MAGIC => Err(io::ErrorKind::InvalidData.into()),
            0 => self.stream.read_exact(chunk).map_err(explain_timeout),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }
}

/// A connection to an export that tells data from zeros.
#[derive(Debug)]
pub struct Allocation {
    stream: UnixStream,
    bytes: u64,
}

/// A range at the start of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NbdExtent {
    pub bytes: u64,
    pub is_zero: bool,
}

impl Allocation {
    /// # Errors
    /// Fails like [`NbdExport::open`], or if the server has no block status.
    pub fn open(mut stream: UnixStream, name: &str) -> io::Result<Self> {
        let bytes = open_context(&mut stream, name, ALLOCATION_CONTEXT)?;
        Ok(Self { stream, bytes })
    }

    /// Returns the extent that starts at the offset `at`, which is inside the export.
    ///
    /// # Errors
    /// Fails if the server returns an error or disconnects. The connection is then unusable.
    pub fn extent(&mut self, at: u64) -> io::Result<NbdExtent> {
        let (bytes, state) = block_status(&mut self.stream, at..self.bytes)?;
        Ok(NbdExtent { bytes, is_zero: state & STATE_ZERO != 0 })
    }
}

/// Returns the ranges that are set in a dirty bitmap of the export `name`.
///
/// # Errors
/// Fails like [`NbdExport::open`], or if the export lacks that bitmap.
pub fn dirty_ranges(mut stream: UnixStream, name: &str, bitmap: &str) -> io::Result<Vec<Range<u64>>> {
    let end = open_context(&mut stream, name, &format!("qemu:dirty-bitmap:{bitmap}"))?;
    let mut ranges = Vec::new();
    let mut at = 0;
    while at < end {
        let (bytes, state) = block_status(&mut stream, at..end)?;
        if state & STATE_DIRTY != 0 {
            ranges.push(at..at + bytes);
        }
        at += bytes;
    }
    Ok(ranges)
}

/// Performs the handshake for the block status in one context, and returns the size of the export.
fn open_context(stream: &mut UnixStream, name: &str, context: &str) -> io::Result<u64> {
    greet(stream)?;
    negotiate(stream, OPTION_STRUCTURED_REPLY, &[])?;
    let query = [&counted(name)?[..], &1_u32.to_be_bytes(), &counted(context)?].concat();
    negotiate(stream, OPTION_SET_META_CONTEXT, &query)?;
    choose_export(stream, name)
}

/// Returns the length and the state of the first extent in `range`.
fn block_status(stream: &mut UnixStream, range: Range<u64>) -> io::Result<(u64, u32)> {
    let length = u32::try_from(range.end.saturating_sub(range.start)).unwrap_or(u32::MAX).min(MAX_STATUS_BYTES);
    send_request(stream, BLOCK_STATUS, range.start, length)?;
    // The header ends with the cookie and the length of the rest, which is the context and one descriptor.
    let mut header = [0; 20];
    let mut payload = [0; 12];
    stream.read_exact(&mut header).map_err(explain_timeout)?;
    if !header.starts_with(&STATUS_REPLY) || number(&header, 16) != length_of(&payload)? {
        return Err(io::ErrorKind::InvalidData.into());
    }
    stream.read_exact(&mut payload)?;
    match number(&payload, 4).min(length) {
        0 => Err(io::ErrorKind::InvalidData.into()),
        bytes => Ok((bytes.into(), number(&payload, 8))),
    }
}

fn greet(stream: &mut UnixStream) -> io::Result<()> {
    let mut greeting = [0; GREETING_MAGIC.len() + 2];
    stream.read_exact(&mut greeting)?;
    if !greeting.starts_with(GREETING_MAGIC) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    stream.write_all(&CLIENT_FLAGS.to_be_bytes())
}

fn send_option(stream: &mut UnixStream, option: u32, data: &[u8]) -> io::Result<()> {
    stream.write_all(&[OPTION_MAGIC, &option.to_be_bytes(), &length_of(data)?.to_be_bytes(), data].concat())
}

/// Sends an option, and waits until the server has accepted it. That may follow the description of one context.
fn negotiate(stream: &mut UnixStream, option: u32, data: &[u8]) -> io::Result<()> {
    send_option(stream, option, data)?;
    for _ in 0..2 {
        let mut reply = [0; 20];
        stream.read_exact(&mut reply)?;
        io::copy(&mut (&*stream).take(number(&reply, 16).into()), &mut io::sink())?;
        match number(&reply, 12) {
            REPLY_ACK => return Ok(()),
            REPLY_META_CONTEXT => {}
            _ => break,
        }
    }
    Err(io::ErrorKind::Unsupported.into())
}

/// Ends the handshake, and returns the size of the export.
fn choose_export(stream: &mut UnixStream, name: &str) -> io::Result<u64> {
    send_option(stream, OPTION_EXPORT_NAME, name.as_bytes())?;
    let mut export = [0; 10];
    stream.read_exact(&mut export)?;
    Ok(u64::from_be_bytes(*export.first_chunk().expect("the reply has at least 8 bytes")))
}

/// Sends a command, whose upper half is its flags. The cookie is always 0.
fn send_request(stream: &mut UnixStream, command: u32, at: u64, length: u32) -> io::Result<()> {
    let fields =
        [&REQUEST_MAGIC.to_be_bytes()[..], &command.to_be_bytes(), &[0; 8], &at.to_be_bytes(), &length.to_be_bytes()];
    stream.write_all(&fields.concat())
}

/// Returns `text` after its length.
fn counted(text: &str) -> io::Result<Vec<u8>> {
    Ok([&length_of(text.as_bytes())?.to_be_bytes(), text.as_bytes()].concat())
}

fn length_of(data: &[u8]) -> io::Result<u32> {
    u32::try_from(data.len()).map_err(io::Error::other)
}

fn number(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(*bytes[at..].first_chunk().expect("the field is in the message"))
}

fn explain_timeout(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::WouldBlock {
        io::Error::new(io::ErrorKind::TimedOut, "QEMU does not respond; the VM may have been suspended")
    } else {
        error
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn reads_return_data_or_the_server_error() {
        let (own, mut server) = UnixStream::pair().unwrap();
        let serving = thread::spawn(move || {
            server.write_all(b"NBDMAGICIHAVEOPT\0\x03").unwrap();
            let mut option = [0; 4 + 16 + 4];
            server.read_exact(&mut option).unwrap();
            assert!(option.starts_with(b"\0\0\0\x03IHAVEOPT\0\0\0\x01") && option.ends_with(b"disk"));
            server.write_all(&[0, 0, 0, 0, 0, 0, 2, 0, 0, 1]).unwrap();
            for (error, data) in [(0, &b"data"[..]), (5, b"")] {
                let mut request = [0; 28];
                server.read_exact(&mut request).unwrap();
                assert_eq!(request[16..], [0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 4]);
                server.write_all(&[0x67, 0x44, 0x66, 0x98, 0, 0, 0, error, 0, 0, 0, 0, 0, 0, 0, 0]).unwrap();
                server.write_all(data).unwrap();
            }
        });
        let mut export = NbdExport::open(own, "disk").unwrap();
        let mut chunk = [0; 4];
        export.read(7, &mut chunk).unwrap();
        assert_eq!((export.bytes, &chunk), (512, b"data"));
        assert_eq!(export.read(7, &mut chunk).unwrap_err().raw_os_error(), Some(5));
        serving.join().unwrap();
        export.read(7, &mut chunk).unwrap_err();
    }
}
