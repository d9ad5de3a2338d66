//! Aligned columns, coloured on a terminal.

use std::io::IsTerminal as _;

/// The colour of a cell. It is used only on a terminal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Colour {
    Plain,
    Good,
    Bad,
    Waiting,
    Faint,
}

pub struct Cell {
    text: String,
    colour: Colour,
}

impl Cell {
    pub fn new(text: impl Into<String>, colour: Colour) -> Self {
        Self { text: text.into(), colour }
    }
}

impl<T: Into<String>> From<T> for Cell {
    fn from(text: T) -> Self {
        Self::new(text, Colour::Plain)
    }
}

/// Returns whether standard output is a terminal and `NO_COLOR` is unset or empty.
pub fn wants_colour() -> bool {
    std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

pub fn paint(text: &str, colour: Colour, coloured: bool) -> String {
    let code = match colour {
        _ if !coloured => return text.to_owned(),
        Colour::Plain => return text.to_owned(),
        Colour::Good => 32,
        Colour::Bad => 31,
        Colour::Waiting => 33,
        Colour::Faint => 2,
    };
    format!("\u{1b}[{code}m{text}\u{1b}[0m")
}

/// Renders rows under a header. Each column is as wide as its widest cell, and trailing spaces are trimmed.
pub fn render(header: &[&str], rows: &[Vec<Cell>], coloured: bool) -> String {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.text.chars().count());
        cells.chain([header[column].chars().count()]).max().unwrap_or_default()
    };
    let widths: Vec<usize> = (0..header.len()).map(width).collect();
    let mut text = String::new();
    let head: Vec<Cell> = header.iter().map(|name| Cell::new(*name, Colour::Faint)).collect();
    for row in std::iter::once(&head).chain(rows) {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            let padding = " ".repeat(width - cell.text.chars().count() + 2);
            line.push_str(&paint(&cell.text, cell.colour, coloured));
            line.push_str(&padding);
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_without_trailing_spaces() {
        let rows = vec![vec!["é".into(), "x".into()], vec!["alpha".into(), "".into()]];
        assert_eq!(render(&["A", "B"], &rows, false), "A      B\né      x\nalpha\n");
    }

    #[test]
    fn colour_does_not_change_the_alignment() {
        let rows = vec![vec![Cell::new("up", Colour::Good), "x".into()]];
        assert_eq!(render(&["A", "B"], &rows, true).lines().last(), Some("\u{1b}[32mup\u{1b}[0m  x"));
    }
}
