//! Makes text from users, hosts and guests safe to display: escaped, and short.

use std::fmt::Write as _;

/// Returns whether a character can move the cursor, start an escape sequence or reorder the text around it.
pub fn is_control(character: char) -> bool {
    let is_layout =
        matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    character.is_control() || is_layout
}

/// Escapes all control characters except those in `keep`. The notation is JSON's, so escaping a JSON document does not
/// change its value.
pub fn escape_except(text: &str, keep: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_control(character) && !keep.contains(&character) {
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Escapes all control characters, including line breaks.
pub fn escape(text: &str) -> String {
    escape_except(text, &[])
}

/// Escapes `text` and shortens it to about `max_bytes`. The middle is omitted, because an error message that quotes
/// its input has the cause at one end and the position or the remedy at the other.
pub fn abbreviate(text: &str, max_bytes: usize) -> String {
    let text = escape(text);
    if text.len() <= max_bytes {
        return text;
    }
    let is_boundary = |at: &usize| text.is_char_boundary(*at);
    let head = (0..=max_bytes / 4).rfind(is_boundary).unwrap_or(0);
    let tail = (text.len() - (max_bytes - max_bytes / 4)..text.len()).find(is_boundary).unwrap_or(text.len());
    format!("{}…{}", &text[..head], &text[tail..])
}

/// Applies [`abbreviate`] to each line of a message.
pub fn abbreviate_lines(text: &str, max_bytes: usize) -> String {
    text.lines().map(|line| abbreviate(line, max_bytes)).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_json_keeps_its_value() {
        let text = "é\u{1b}[2J\r\n\u{7f}\u{9b}\u{202e}\u{2066}א";
        assert_eq!(escape(text), r"é\u001b[2J\u000d\u000a\u007f\u009b\u202e\u2066א");
        let json = escape(&serde_json::to_string(text).unwrap());
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }

    #[test]
    fn long_text_keeps_both_ends() {
        let short = abbreviate(&format!("unknown {}, expected a", "é\u{1b}".repeat(1000)), 101);
        assert!(short.len() <= 104 && short.starts_with("unknown é") && short.ends_with(", expected a"), "{short}");
        assert_eq!(abbreviate("short", 5), "short");
    }
}
