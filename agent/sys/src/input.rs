//! Reads files, pipes and devices up to a limit. All input that a user chooses is read through [`read_bounded`], and
//! all text files are decoded here.

use std::fs::File;
use std::io::{self, BufRead, Read};
use std::path::Path;

use blixard_model::limits::{Excess, Limit};
use encoding_rs_io::DecodeReaderBytesBuilder;

/// Reads to the end, or until one byte more than the limit shows that the input is too large.
///
/// # Errors
/// Fails if reading fails.
pub fn read_bounded(reader: impl Read, limit: Limit) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(limit.max as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a whole file.
///
/// # Errors
/// Fails if reading fails, or with [`io::ErrorKind::FileTooLarge`] if the file exceeds the limit.
pub fn read_file(path: impl AsRef<Path>, limit: Limit) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    check_size(read_bounded(&file, limit)?, &file, limit)
}

/// Reads a text file without its byte order mark, and converts UTF-16 with such a mark to UTF-8. Other bytes are left
/// as they are, for formats such as PEM that ignore the text around their data.
///
/// # Errors
/// As [`read_file`]. The limit applies to the result.
pub fn read_decoded(path: impl AsRef<Path>, limit: Limit) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let decoder = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(&file);
    check_size(read_bounded(decoder, limit)?, &file, limit)
}

/// Like [`read_decoded`], for a file that must be text throughout.
///
/// # Errors
/// As [`read_file`], or [`io::ErrorKind::InvalidData`] for another encoding.
pub fn read_text(path: impl AsRef<Path>, limit: Limit) -> io::Result<String> {
    text(read_decoded(path, limit)?)
}

/// Reads one line, with its line break.
///
/// # Errors
/// As [`read_text`].
pub fn read_line(reader: impl BufRead, limit: Limit) -> io::Result<String> {
    let mut line = Vec::new();
    reader.take(limit.max as u64 + 1).read_until(b'\n', &mut line)?;
    if line.len() > limit.max { Err(too_large(None, limit)) } else { text(line) }
}

/// Returns the `bytes` that were read from `file`, unless they exceed the limit.
fn check_size(bytes: Vec<u8>, file: &File, limit: Limit) -> io::Result<Vec<u8>> {
    if bytes.len() > limit.max {
        // Pipes and devices have no size.
        let size = file.metadata().ok().and_then(|file| usize::try_from(file.len()).ok());
        return Err(too_large(size.filter(|size| *size > limit.max), limit));
    }
    Ok(bytes)
}

fn text(bytes: Vec<u8>) -> io::Result<String> {
    match String::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => Ok(text),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "it is not text in UTF-8; save it as UTF-8")),
    }
}

fn too_large(found: Option<usize>, limit: Limit) -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, Excess { field: String::new(), found, limit }.reason())
}

#[cfg(test)]
mod tests {
    use blixard_model::limits::ANSWER;

    use super::*;

    #[test]
    fn endless_input_is_refused_at_the_limit() {
        let endless = io::BufReader::new(io::repeat(b'y'));
        for error in [read_text("/dev/zero", ANSWER).unwrap_err(), read_line(endless, ANSWER).unwrap_err()] {
            assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
            assert!(error.to_string().starts_with("too large, but the limit is 1024 bytes"), "{error}");
        }
        assert_eq!(read_line(&b"yes\nno"[..], ANSWER).unwrap(), "yes\n");
        assert_eq!(read_line(&[b'y'; ANSWER.max][..], ANSWER).unwrap().len(), ANSWER.max);
    }

    #[test]
    fn text_is_decoded_by_its_byte_order_mark_or_refused_with_the_remedy() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(&file, bytes).unwrap();
            read_text(&file, ANSWER).map_err(|error| error.to_string())
        };
        for bytes in [&b"\xc3\xa9\n"[..], b"\xef\xbb\xbf\xc3\xa9\n", b"\xff\xfe\xe9\0\n\0", b"\xfe\xff\0\xe9\0\n"] {
            assert_eq!(read(bytes).as_deref(), Ok("é\n"), "{bytes:?}");
        }
        for short in ["", "a", "ab"] {
            assert_eq!(read(short.as_bytes()).as_deref(), Ok(short));
        }
        for bytes in [&b"{\0}\0"[..], b"\xef\xbb\xbfcaf\xe9", b"caf\xe9"] {
            assert!(read(bytes).unwrap_err().ends_with("save it as UTF-8"), "{bytes:?}");
        }
        assert_eq!(read_decoded(&file, ANSWER).unwrap(), b"caf\xe9");
    }
}
