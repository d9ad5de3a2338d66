//! Wraps text at spaces.

use blixard_core::untrusted::escape;

/// Returns `text` as lines of at most `width` columns. The first line is indented by `indent`, the others by two more.
///
/// A word or a command in backticks is never split, so that it can be copied. Empty text gives no line.
pub fn wrap(text: &str, indent: usize, width: usize) -> String {
    let mut in_backticks = false;
    let words = text.split(|letter: char| {
        in_backticks ^= letter == '`';
        letter.is_whitespace() && !in_backticks
    });
    let mut lines: Vec<String> = Vec::new();
    for word in words.filter(|word| !word.is_empty()).map(escape) {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => line.extend([" ", &word]),
            Some(_) => lines.push(" ".repeat(indent + 2) + &word),
            None => lines.push(" ".repeat(indent) + &word),
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_filled_and_commands_stay_whole() {
        assert_eq!(wrap("aa bb cc dd", 1, 6), " aa bb\n   cc\n   dd\n");
        assert_eq!(wrap("run `blixard vm ls`, then stop", 0, 12), "run\n  `blixard vm ls`,\n  then stop\n");
        assert_eq!(wrap("", 2, 80), "");
    }
}
