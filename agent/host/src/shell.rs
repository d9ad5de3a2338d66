//! Quoting for shell commands, and for names in messages that users paste into a shell.

use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

/// Quotes text as one word for a shell that is not interactive.
pub fn quoted(text: &str) -> String {
    let quoter = shlex::Quoter::new().allow_nul(true);
    quoter.quote(text).expect("only a NUL can be refused").into_owned()
}

/// Returns a name or path as one word that is safe in a terminal and in a shell command.
pub fn word(path: impl AsRef<Path>) -> String {
    let path = path.as_ref();
    let bytes = path.as_os_str().as_bytes();
    let prefix = if bytes.starts_with(b"-") { "./" } else { "" };
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-+:,@".contains(byte);
    let is_printable = |letter: char| "'\"\\".contains(letter) || letter.escape_debug().len() == 1;
    match path.to_str() {
        Some(text) if !text.is_empty() && bytes.iter().all(is_plain) => format!("{prefix}{text}"),
        Some(text) if text.chars().all(is_printable) => quoted(&format!("{prefix}{text}")),
        // shlex would pass control characters through.
        _ => {
            let mut word = format!("$'{prefix}");
            for byte in bytes {
                _ = if is_plain(byte) { word.write_char(char::from(*byte)) } else { write!(word, "\\{byte:03o}") };
            }
            word + "'"
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_word_has_no_control_characters_and_a_shell_reads_it_back() {
        assert_eq!(["a/b.img", "a b", "-f"].map(word), ["a/b.img", "'a b'", "./-f"]);
        for name in ["it's; b", "$(a) `b` \\ !c", "é\"", "a\x1b[2J\n", ""] {
            let word = word(name);
            assert!(!word.contains(char::is_control), "{word:?}");
            let printed = Command::new("bash").args(["-c", &format!("printf %s {word}")]).output().unwrap();
            assert_eq!(String::from_utf8(printed.stdout).unwrap(), name);
        }
    }
}
