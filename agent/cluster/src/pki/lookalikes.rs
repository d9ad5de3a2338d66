//! Secrets that look the same in an editor but have different bytes. They serve only to explain a mismatch: the bytes
//! of the file remain the secret, because existing clusters derive their keys from them.

use std::fmt;

const BOM: &[u8] = "\u{feff}".as_bytes();
/// The blanks that editors, shells and the clipboard typically add before or after a secret.
const BLANKS: [&[u8]; 9] = [b"", b" ", b"  ", b"   ", b"    ", b"\t", b"\n", b"\r\n", b"\n "];

/// How another secret differs from this host's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InvisibleDifference {
    bom: bool,
    blanks: bool,
    /// Whether the other secret is this host's without those additions.
    is_local: bool,
}

impl fmt::Display for InvisibleDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match (self.bom, self.blanks) {
            (true, true) => "a byte-order mark and blanks (whitespace)",
            (true, false) => "a byte-order mark",
            (false, _) => "blanks (whitespace)",
        };
        write!(f, "the secrets differ only by {cause}{}", if self.is_local { " in this host's file" } else { "" })
    }
}

/// Returns the likely contents of other files with the same visible text as `own`.
pub(super) fn lookalikes(own: &[u8]) -> Vec<(Vec<u8>, InvisibleDifference)> {
    let decoded = from_utf16(own);
    let unmarked = decoded.as_deref().or_else(|| own.strip_prefix(BOM));
    let has_bom = unmarked.is_some();
    let text = unmarked.unwrap_or(own);

    // The other file may have any of the variants, with or without a byte-order mark.
    let mut found = Vec::new();
    for variant in whitespace_variants(text) {
        let blanks = variant != text;
        let is_local = variant.len() <= text.len();
        let with_bom = [BOM, &variant].concat();
        found.push((with_bom, InvisibleDifference { bom: !has_bom, blanks, is_local: is_local && has_bom }));
        found.push((variant, InvisibleDifference { bom: has_bom, blanks, is_local }));
    }

    found.retain(|(other, _)| other != own);
    found
}

/// Returns `text` as it is, without any whitespace, with either kind of line ending, and between any two [`BLANKS`].
fn whitespace_variants(text: &[u8]) -> Vec<Vec<u8>> {
    let trimmed = text.trim_ascii();
    let one_line: Vec<u8> = trimmed.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    let unix_lines: Vec<u8> = trimmed.iter().copied().filter(|byte| *byte != b'\r').collect();
    let dos_lines = unix_lines.split(|byte| *byte == b'\n').collect::<Vec<_>>().join(&b"\r\n"[..]);

    let mut variants = vec![text.to_vec(), one_line, unix_lines, dos_lines];
    for before in BLANKS {
        for after in BLANKS {
            variants.push([before, trimmed, after].concat());
        }
    }
    variants
}

/// Converts a file that starts with a UTF-16 byte-order mark, as Windows PowerShell writes it.
fn from_utf16(file: &[u8]) -> Option<Vec<u8>> {
    let units = file.strip_prefix(&[0xFF, 0xFE])?.as_chunks::<2>().0.iter().map(|unit| u16::from_le_bytes(*unit));
    let text = String::from_utf16(&units.collect::<Vec<_>>()).ok()?;
    Some(text.trim_end_matches(['\r', '\n']).into())
}
