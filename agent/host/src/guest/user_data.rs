//! Finds out whether cloud-init would ignore a guest's user data. That may be a secret, so no result contains any of it.

use std::collections::BTreeMap;
use std::fmt;

use blixard_model::limits;
use blixard_sys::input;
use encoding_rs::{Encoding, UTF_8};
use flate2::read::MultiGzDecoder;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// The beginnings that cloud-init recognises, apart from that of a plain cloud-config.
const OTHER_HEADERS: [&str; 7] = [
    "#!",
    "## template: jinja",
    "#cloud-boothook",
    "#cloud-config-archive",
    "#cloud-config-jsonp",
    "#include",
    "#part-handler",
];
/// How far cloud-init looks for the header of a MIME archive.
const HEAD_BYTES: usize = 4096;
/// The YAML parser's time grows with the square of the nesting.
const MAX_BRACKETS: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UserDataDefect {
    NoHeader,
    ByteOrderMark,
    Utf16,
    NotUtf8,
    DamagedGzip,
    InvalidYaml { line: Option<usize> },
    NotMapping,
}

impl fmt::Display for UserDataDefect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoHeader => "it does not start with a header such as #cloud-config or #!",
            Self::ByteOrderMark => "it starts with a byte order mark (BOM)",
            Self::Utf16 => "it is encoded in UTF-16 instead of UTF-8",
            Self::NotUtf8 => "it is not encoded in UTF-8",
            Self::DamagedGzip => "its gzip data is truncated or damaged",
            Self::InvalidYaml { line: Some(line) } => {
                return write!(f, "it is invalid YAML at line {line}; look for a tab, or a value that needs quotes");
            }
            Self::InvalidYaml { line: None } => "it is invalid YAML, or has several documents",
            Self::NotMapping => "its YAML does not consist of keys and values",
        })
    }
}

/// Returns why cloud-init would ignore `data`. Templates, the parts of archives and huge files are not examined.
pub fn defect(data: &[u8]) -> Option<UserDataDefect> {
    if !data.starts_with(b"\x1f\x8b") {
        return of_text(data);
    }
    match input::read_bounded(MultiGzDecoder::new(data), limits::CLOUD_INIT) {
        Ok(text) if text.len() > limits::CLOUD_INIT.max => None,
        Ok(text) => of_text(&text),
        Err(_) => Some(UserDataDefect::DamagedGzip),
    }
}

fn of_text(data: &[u8]) -> Option<UserDataDefect> {
    // The guest gets the file unchanged, and cloud-init finds no header after a byte order mark.
    if let Some((encoding, _)) = Encoding::for_bom(data) {
        return Some(if encoding == UTF_8 { UserDataDefect::ByteOrderMark } else { UserDataDefect::Utf16 });
    }

    let text = String::from_utf8_lossy(data);
    let head = text.trim_start().chars().take(HEAD_BYTES).collect::<String>().to_lowercase();
    if head.is_empty() || head.contains("mime-version:") || OTHER_HEADERS.iter().any(|other| head.starts_with(other)) {
        None
    } else if head.starts_with("#cloud-config") {
        str::from_utf8(data).map_or(Some(UserDataDefect::NotUtf8), of_yaml)
    } else if head.contains('\0') {
        Some(UserDataDefect::NotUtf8)
    } else {
        // JSON cannot have a header, so a notice about Ignition's configuration could never be cleared.
        (!(head.starts_with('{') && text.contains("\"ignition\""))).then_some(UserDataDefect::NoHeader)
    }
}

/// Checks only the syntax and the outermost value, because cloud-init also accepts repeated keys.
#[expect(clippy::zero_sized_map_values, reason = "a set would be read from a sequence")]
fn of_yaml(text: &str) -> Option<UserDataDefect> {
    if text.matches(['[', '{']).count() > MAX_BRACKETS {
        return None;
    }
    if let Err(error) = serde_norway::from_str::<IgnoredAny>(text) {
        return Some(UserDataDefect::InvalidYaml { line: error.location().map(|at| at.line()) });
    }
    serde_norway::from_str::<Option<BTreeMap<String, IgnoredAny>>>(text).is_err().then_some(UserDataDefect::NotMapping)
}

#[cfg(test)]
mod tests;
