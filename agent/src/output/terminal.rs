//! Keeps control characters from users, hosts and guests away from the terminal.
//!
//! All text that the CLI prints passes through [`sanitise`]: standard output in `stdout`, and everything else in the
//! macros below, which replace the standard library's throughout this crate. The CLI's own control sequences carry a
//! random mark, which no input can contain.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;

use blixard_model::untrusted::escape_except;
use unicode_width::UnicodeWidthStr;

static MARK: LazyLock<String> = LazyLock::new(|| format!("\0{:016x}", RandomState::new().hash_one(0)));

/// Marks a control sequence of the CLI's own, so that [`sanitise`] lets its first character pass.
pub fn control(sequence: &str) -> String {
    format!("{}{sequence}", *MARK)
}

/// Returns the sequences that clear the screen and move the cursor to its top.
pub fn clear_screen() -> String {
    control("\u{1b}[2J") + &control("\u{1b}[H")
}

/// Returns the number of columns that `text` fills. Colours from [`control`] fill none.
pub fn columns(text: &str) -> usize {
    let mut parts = text.split(MARK.as_str());
    let first = parts.next().unwrap_or_default();
    let visible = parts.map(|part| part.split_once('m').map_or(part, |(_, rest)| rest));
    visible.chain([first]).map(UnicodeWidthStr::width).sum()
}

/// Escapes all control characters except line breaks, tabs and those marked by [`control`].
pub fn sanitise(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for (index, part) in text.split(MARK.as_str()).enumerate() {
        // Every part but the first follows a mark, so its first character passes unescaped.
        let marked = if index == 0 { 0 } else { part.chars().next().map_or(0, char::len_utf8) };
        safe.push_str(&part[..marked]);
        safe.push_str(&escape_except(&part[marked..], &['\n', '\t']));
    }
    safe
}

macro_rules! eprint {
    ($($argument:tt)*) => { std::eprint!("{}", $crate::output::terminal::sanitise(&format!($($argument)*))) };
}

macro_rules! eprintln {
    () => { std::eprintln!() };
    ($($argument:tt)*) => { eprint!("{}\n", format_args!($($argument)*)) };
}

macro_rules! println {
    ($($argument:tt)*) => { std::println!("{}", $crate::output::terminal::sanitise(&format!($($argument)*))) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marked_control_characters_pass() {
        let text = format!("{}\u{1b}[31m\ta\r\u{9b}\u{202e}\n", control("\u{1b}[32m"));
        assert_eq!(sanitise(&text), "\u{1b}[32m\\u001b[31m\ta\\u000d\\u009b\\u202e\n");
    }
}
