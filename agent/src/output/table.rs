//! Aligned columns, coloured on a terminal.
//!
//! A table library would lose two guarantees. On a narrow terminal, `comfy-table` squeezes the columns and splits words,
//! so that names and commands cannot be copied; here, columns move below their row instead. Its colours also lack the
//! mark by which [`terminal`](super::terminal) tells the CLI's own control sequences from those in a guest's text.

use std::io::IsTerminal as _;

use blixard_model::untrusted::escape;

use super::terminal::{columns, control};
use super::width;
use super::wrap::{fold, hang};

/// The spaces between two columns.
const GAP: usize = 2;
/// The narrowest last column in which text is wrapped.
const MIN_WRAPPED_WIDTH: usize = 24;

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

/// Renders rows under a header, for standard output. Each column is as wide as its widest cell.
pub fn render(header: &[&str], rows: &[Vec<Cell>], coloured: bool) -> String {
    render_within(header, rows, coloured, width::stdout())
}

/// Like [`render`], for `width` columns. The last column is wrapped if that suffices. Otherwise the columns that do not
/// fit are listed below each row.
pub fn render_within(header: &[&str], rows: &[Vec<Cell>], coloured: bool, width: usize) -> String {
    lines(header, rows, coloured, width).concat()
}

/// Returns the text of the header and of each row, each with its newline.
fn lines(header: &[&str], rows: &[Vec<Cell>], coloured: bool, width: usize) -> Vec<String> {
    let widths = widths(header, rows);
    let shown = fitting_columns(&widths, width);

    let head: Vec<Cell> = header[..shown].iter().map(|name| Cell::new(*name, Colour::Faint)).collect();
    let mut lines = vec![aligned_line(&head, &widths, coloured, width)];
    for row in rows {
        let (fitting, overflow) = row.split_at(shown.min(row.len()));
        let below = overflow_line(&header[shown..], overflow, coloured);
        lines.push(aligned_line(fitting, &widths, coloured, width) + &fold(&below, width));
    }
    lines
}

/// Pads each cell to the width of its column. The last cell is wrapped at `width` instead.
fn aligned_line(cells: &[Cell], column_widths: &[usize], coloured: bool, width: usize) -> String {
    let Some((last, others)) = cells.split_last() else { return "\n".to_owned() };

    let mut start = String::new();
    for (cell, column_width) in others.iter().zip(column_widths) {
        start.push_str(&paint(&cell.text, cell.colour, coloured));
        start.push_str(&" ".repeat(column_width - columns(&cell.text) + GAP));
    }
    format!("{}\n", hang(&start, &paint(&last.text, last.colour, coloured), width).trim_end())
}

/// Lists the cells that do not fit their row, each after its column's name. Cells without a value are omitted.
fn overflow_line(names: &[&str], cells: &[Cell], coloured: bool) -> String {
    let mut fields = Vec::new();
    for (name, cell) in names.iter().zip(cells) {
        if !matches!(cell.text.as_str(), "" | "-") {
            fields.push(format!("{}: {}", name.to_lowercase(), paint(&cell.text, cell.colour, coloured)));
        }
    }
    if fields.is_empty() { String::new() } else { format!("  {}\n", fields.join("; ")) }
}

/// Returns how many columns fit `width`, counted from the left. The first always does.
fn fitting_columns(widths: &[usize], width: usize) -> usize {
    let mut start = 0;
    for (position, own) in widths.iter().copied().enumerate() {
        let needed = if position + 1 == widths.len() { own.min(MIN_WRAPPED_WIDTH) } else { own };
        if position > 0 && start + needed > width {
            return position;
        }
        start += own + GAP;
    }
    widths.len()
}

fn widths(header: &[&str], rows: &[Vec<Cell>]) -> Vec<usize> {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| columns(&cell.text));
        cells.chain([columns(header[column])]).max().unwrap_or_default()
    };
    (0..header.len()).map(width).collect()
}

/// A table whose columns can be removed before it is rendered. Every row has a cell for each column.
pub struct TextTable {
    pub header: Vec<&'static str>,
    pub rows: Vec<Vec<Cell>>,
}

impl TextTable {
    pub fn render(&self, coloured: bool) -> String {
        render(&self.header, &self.rows, coloured)
    }

    /// Returns the text of the header and of each row, each with its newline.
    pub fn lines(&self, coloured: bool) -> Vec<String> {
        lines(&self.header, &self.rows, coloured, width::stdout())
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
    fn wide_and_combining_characters_keep_the_alignment() {
        let rows = vec![vec!["東京".into(), "x".into()], vec!["e\u{301}".into(), "y".into()]];
        assert_eq!(render(&["A", "B"], &rows, false), "A     B\n東京  x\ne\u{301}     y\n");
    }

    #[test]
    fn a_wide_table_wraps_its_last_column_or_moves_columns_below_the_row() {
        let rows = vec![vec!["alpha".into(), "running".into(), "one two three four five six seven".into()]];
        let fitted = |width| render_within(&["HOST", "STATE", "WHY"], &rows, false, width);
        assert_eq!(
            fitted(40),
            "HOST   STATE    WHY\nalpha  running  one two three four five\n                six seven\n"
        );
        assert_eq!(fitted(30), "HOST   STATE\nalpha  running\n  why: one two three four five\n    six seven\n");
    }

    #[test]
    fn colour_does_not_change_the_alignment() {
        let rows = vec![vec![Cell::new("up", Colour::Good), "x".into()]];
        assert_eq!(sanitise(&render(&["A", "B"], &rows, true)).lines().last(), Some("\u{1b}[32mup\u{1b}[0m  x"));
    }
}
