//! Reads files, pipes and devices up to a limit. All input that a user chooses is read through [`read_bounded`].

use std::fs::File;
use std::io::{self, BufRead, Read};
use std::path::Path;

use blixard_model::limits::{Excess, Limit};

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
    let bytes = read_bounded(&file, limit)?;
    if bytes.len() > limit.max {
        // Pipes and devices have no size.
        let size = file.metadata().ok().and_then(|file| usize::try_from(file.len()).ok());
        return Err(too_large(size.filter(|size| *size > limit.max), limit));
    }
    Ok(bytes)
}

/// Reads a whole file as UTF-8.
///
/// # Errors
/// As [`read_file`], or [`io::ErrorKind::InvalidData`] for another encoding.
pub fn read_text(path: impl AsRef<Path>, limit: Limit) -> io::Result<String> {
    utf8(read_file(path, limit)?)
}

/// Reads one line, with its line break.
///
/// # Errors
/// As [`read_text`].
pub fn read_line(reader: impl BufRead, limit: Limit) -> io::Result<String> {
    let mut line = Vec::new();
    reader.take(limit.max as u64 + 1).read_until(b'\n', &mut line)?;
    if line.len() > limit.max { Err(too_large(None, limit)) } else { utf8(line) }
}

fn utf8(bytes: Vec<u8>) -> io::Result<String> {
    String::from_utf8(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.utf8_error()))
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
}
