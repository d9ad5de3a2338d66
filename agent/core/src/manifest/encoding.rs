//! Text files as editors save them.

/// The reason why such a file can't be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the file is UTF-16: save it as UTF-8")]
pub struct Utf16;

/// The text of a file in UTF-8, without the byte-order mark that some editors begin it with.
///
/// # Errors
/// [`Utf16`], which such editors also write. It is known by its mark, or by a first or second byte that is zero.
pub fn unmarked(file: &[u8]) -> Result<&[u8], Utf16> {
    match file {
        [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] | [0, _, ..] | [_, 0, ..] => Err(Utf16),
        _ => Ok(file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_left_out_and_utf_16_is_named() {
        assert_eq!(unmarked("\u{feff}{ }".as_bytes()), Ok(b"{ }".as_slice()));
        for plain in ["", "{", "é", "[node]\n"] {
            assert_eq!(unmarked(plain.as_bytes()), Ok(plain.as_bytes()));
        }
        let little = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
        let big = |text: &str| text.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<_>>();
        for text in ["\u{feff}{}", "{}"] {
            assert_eq!(unmarked(&little(text)), Err(Utf16));
            assert_eq!(unmarked(&big(text)), Err(Utf16));
        }
    }
}
