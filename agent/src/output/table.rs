//! Aligned columns, coloured on a terminal.

use std::io::IsTerminal as _;

use blixard_core::untrusted::escape;

use super::terminal::control;

/// The spaces between two columns.
const GAP: usize = 2;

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
        // Escaped now, so that the width is right and a line break cannot forge a row.
        Self { text: escape(&text.into()), colour }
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
    format!("{}{text}{}", control(&format!("\u{1b}[{code}m")), control("\u{1b}[0m"))
}

/// Renders rows under a header. Each column is as wide as its widest cell, and trailing spaces are trimmed.
pub fn render(header: &[&str], rows: &[Vec<Cell>], coloured: bool) -> String {
    lines(header, rows, coloured).concat()
}

/// Returns the header's line and one line for each row, each with its newline.
fn lines(header: &[&str], rows: &[Vec<Cell>], coloured: bool) -> Vec<String> {
    let widths = widths(header, rows);
    let head: Vec<Cell> = header.iter().map(|name| Cell::new(*name, Colour::Faint)).collect();
    let line = |row: &Vec<Cell>| {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line.push_str(&paint(&cell.text, cell.colour, coloured));
            line.push_str(&" ".repeat(width - cell.text.chars().count() + GAP));
        }
        format!("{}\n", line.trim_end())
    };
    std::iter::once(&head).chain(rows).map(line).collect()
}

fn widths(header: &[&str], rows: &[Vec<Cell>]) -> Vec<usize> {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.text.chars().count());
        cells.chain([header[column].chars().count()]).max().unwrap_or_default()
    };
    (0..header.len()).map(width).collect()
}

/// A table whose columns can be removed before it is rendered. Every row has a cell for each column.
pub struct Table {
    pub header: Vec<&'static str>,
    pub rows: Vec<Vec<Cell>>,
}

impl Table {
    pub fn render(&self, coloured: bool) -> String {
        render(&self.header, &self.rows, coloured)
    }

    /// Returns the header's line and one line for each row, each with its newline.
    pub fn lines(&self, coloured: bool) -> Vec<String> {
        lines(&self.header, &self.rows, coloured)
    }

    /// Removes a column. Returns whether the table had it.
    pub fn remove_column(&mut self, name: &str) -> bool {
        let Some(column) = self.header.iter().position(|header| *header == name) else { return false };
        self.header.remove(column);
        for row in &mut self.rows {
            row.remove(column);
        }
        true
    }

    /// Removes the `optional` columns in order until the table is at most `width` wide. Returns the removed ones.
    pub fn fit<'a>(&mut self, width: usize, optional: &[&'a str]) -> Vec<&'a str> {
        let mut removed = Vec::new();
        for name in optional {
            let padded: usize = widths(&self.header, &self.rows).iter().map(|column| column + GAP).sum();
            if padded > width + GAP && self.remove_column(name) {
                removed.push(*name);
            }
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::terminal::sanitise;

    #[test]
    fn columns_are_aligned_without_trailing_spaces() {
        let rows = vec![vec!["é".into(), "x".into()], vec!["alpha".into(), "".into()]];
        assert_eq!(render(&["A", "B"], &rows, false), "A      B\né      x\nalpha\n");
    }

    #[test]
    fn colour_does_not_change_the_alignment() {
        let rows = vec![vec![Cell::new("up", Colour::Good), "x".into()]];
        assert_eq!(sanitise(&render(&["A", "B"], &rows, true)).lines().last(), Some("\u{1b}[32mup\u{1b}[0m  x"));
    }
}
