//! Wraps text at spaces.

use blixard_model::untrusted::escape;

use super::terminal::columns;

/// Returns `text` as lines of at most `width` columns. The first line is indented by `indent`, the others by two more.
///
/// Control characters are escaped. Empty text gives no line.
pub fn wrap(text: &str, indent: usize, width: usize) -> String {
    let words: Vec<_> = text.split_whitespace().map(escape).collect();
    if words.is_empty() { String::new() } else { fill(&" ".repeat(indent), &words.join(" "), indent + 2, width) + "\n" }
}

/// Wraps the lines of `text` that exceed `width`. Their continuations are indented by two more columns.
pub fn fold(text: &str, width: usize) -> String {
    let fold_line = |line: &str| {
        let (margin, rest) = line.split_at(line.len() - line.trim_start_matches(' ').len());
        fill(margin, rest, margin.len() + 2, width)
    };
    text.split('\n').map(fold_line).collect::<Vec<_>>().join("\n")
}

/// Returns `prefix` followed by `text`, whose continuations are aligned with its start.
pub fn hang(prefix: &str, text: &str, width: usize) -> String {
    fill(prefix, text, columns(prefix), width)
}

/// Breaks `text` at spaces. A word is never split, nor is a command in backticks that fits a line, so that both can be
/// copied. A word that is too long for the indentation starts further left.
fn fill(prefix: &str, text: &str, indent: usize, width: usize) -> String {
    let mut in_backticks = false;
    let phrases = text.split(|letter: char| {
        in_backticks ^= letter == '`';
        letter == ' ' && !in_backticks
    });
    let words = phrases.flat_map(|phrase| phrase.splitn(if columns(phrase) > width { usize::MAX } else { 1 }, ' '));

    let mut filled = prefix.to_owned();
    let mut used = columns(prefix);
    for (position, word) in words.enumerate() {
        let length = columns(word);
        let gap = usize::from(position > 0);
        // A new line does not help the first word if that is too long for any line.
        let stays = used + gap + length <= width || word.is_empty() || (position == 0 && length > width);
        if stays {
            filled.push_str(&" ".repeat(gap));
            used += gap;
        } else {
            filled.truncate(filled.trim_end_matches(' ').len());
            if !filled.is_empty() {
                filled.push('\n');
            }
            used = if length > width { indent } else { indent.min(width - length) };
            filled.push_str(&" ".repeat(used));
        }

        filled.push_str(word);
        used += length;
    }
    filled
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::table::{Colour, paint};

    #[test]
    fn lines_are_filled_and_commands_stay_whole() {
        assert_eq!(wrap("aa bb cc dd", 1, 6), " aa bb\n   cc\n   dd\n");
        assert_eq!(wrap("run `blixard vm ls`, then stop", 0, 18), "run\n  `blixard vm ls`,\n  then stop\n");
        assert_eq!(wrap("", 2, 80), "");
    }

    #[test]
    fn only_long_lines_are_folded_and_colours_take_no_columns() {
        assert_eq!(fold("a  b\n  cc dd ee\n", 8), "a  b\n  cc dd\n    ee\n");
        assert_eq!(fold("`aa bb cc`", 6), "`aa bb\n  cc`");
        assert_eq!(hang("key  ", "aa bb cccccccc", 10), "key  aa bb\n  cccccccc");
        let coloured = format!("{} b", paint("aaaa", Colour::Good, true));
        assert_eq!(fold(&coloured, 6), coloured);
    }
}
