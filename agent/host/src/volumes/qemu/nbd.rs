//! A read-only NBD client for disks that QEMU exports.
//!
//! It implements only the `fixed newstyle` handshake and simple replies.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;

const GREETING: &[u8; 16] = b"NBDMAGICIHAVEOPT";
/// `NBD_FLAG_C_FIXED_NEWSTYLE | NBD_FLAG_C_NO_ZEROES`.
const CLIENT_FLAGS: u32 = 0b11;
const EXPORT_NAME: u32 = 1;
const REQUEST: u32 = 0x2560_9513;
const REPLY: u32 = 0x6744_6698;

/// An open NBD export.
#[derive(Debug)]
pub struct Export {
    stream: UnixStream,
    pub bytes: u64,
}

impl Export {
    /// Performs the handshake and opens the export `name`.
    ///
    /// # Errors
    /// Fails if the export does not exist or the peer is not an NBD server.
    pub fn open(mut stream: UnixStream, name: &str) -> io::Result<Self> {
        let mut greeting = [0; GREETING.len() + 2];
        stream.read_exact(&mut greeting)?;
        if !greeting.starts_with(GREETING) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut option = CLIENT_FLAGS.to_be_bytes().to_vec();
        option.extend(&GREETING[8..]);
        option.extend(EXPORT_NAME.to_be_bytes());
        option.extend(u32::try_from(name.len()).map_err(io::Error::other)?.to_be_bytes());
        option.extend(name.as_bytes());
        stream.write_all(&option)?;
        let mut export = [0; 10];
        stream.read_exact(&mut export)?;
        let bytes = u64::from_be_bytes(*export.first_chunk().expect("the reply has at least 8 bytes"));
        Ok(Self { stream, bytes })
    }

    /// Fills `chunk` from offset `at`.
    ///
    /// # Errors
    /// Fails if the server returns an error or disconnects.
    pub fn read(&mut self, at: u64, chunk: &mut [u8]) -> io::Result<()> {
        // The flags, the type (`NBD_CMD_READ`) and the cookie are all 0.
        let mut request = REQUEST.to_be_bytes().to_vec();
        request.extend([0; 12]);
        request.extend(at.to_be_bytes());
        request.extend(u32::try_from(chunk.len()).map_err(io::Error::other)?.to_be_bytes());
        self.stream.write_all(&request)?;
        let mut reply = [0; 16];
        self.stream.read_exact(&mut reply)?;
        let [magic, error] =
            [0, 4].map(|at| u32::from_be_bytes(reply[at..at + 4].try_into().expect("the slice has four bytes")));
        match error.cast_signed() {
            _ if magic != REPLY => Err(io::ErrorKind::InvalidData.into()),
            0 => self.stream.read_exact(chunk),
            error => Err(io::Error::from_raw_os_error(error)),
        }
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
        let mut export = Export::open(own, "disk").unwrap();
        let mut chunk = [0; 4];
        export.read(7, &mut chunk).unwrap();
        assert_eq!((export.bytes, &chunk), (512, b"data"));
        assert_eq!(export.read(7, &mut chunk).unwrap_err().raw_os_error(), Some(5));
        serving.join().unwrap();
        export.read(7, &mut chunk).unwrap_err();
    }
}
