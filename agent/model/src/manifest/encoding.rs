//! Handling of byte-order marks and UTF-16 in text files.

/// The error for a file that is encoded as UTF-16.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the file is UTF-16; save it as UTF-8")]
pub struct Utf16;

/// Returns the contents of a UTF-8 file without its byte-order mark, if any.
///
/// # Errors
/// [`Utf16`] if the file has a UTF-16 byte-order mark, or if its first or second byte is zero.
pub fn strip_bom(file: &[u8]) -> Result<&[u8], Utf16> {
    match file {
        [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] | [0, _, ..] | [_, 0, ..] => Err(Utf16),
        _ => Ok(file.trim_prefix("\u{feff}".as_bytes())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bom_is_stripped_and_utf_16_is_rejected() {
        assert_eq!(strip_bom("\u{feff}{ }".as_bytes()), Ok(b"{ }".as_slice()));
        for plain in ["", "{", "é", "[node]\n"] {
            assert_eq!(strip_bom(plain.as_bytes()), Ok(plain.as_bytes()));
        }
        let little = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
        let big = |text: &str| text.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<_>>();
        for text in ["\u{feff}{}", "{}"] {
            assert_eq!(strip_bom(&little(text)), Err(Utf16));
            assert_eq!(strip_bom(&big(text)), Err(Utf16));
        }
    }
}
