//! Plain-text tables.

use crate::common::failure::Failure;
use crate::common::output;

/// Column alignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Align {
    Left,
    Right,
}

/// Renders a heading line and `rows`, with columns two spaces apart. Every line ends in a newline.
pub fn render<const N: usize>(columns: [(&str, Align); N], rows: &[[String; N]]) -> String {
    render_columns(&columns, &rows.iter().map(|row| row.to_vec()).collect::<Vec<_>>())
}

/// Like [`render`], for a column count known only at run time. Each row must have one cell per column.
pub fn render_columns(columns: &[(&str, Align)], rows: &[Vec<String>]) -> String {
    let mut widths: Vec<usize> = columns.iter().map(|(title, _)| title.chars().count()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut text = String::new();
    let mut line = |cells: Vec<&str>| {
        let mut padded = String::new();
        for ((cell, width), (_, align)) in cells.into_iter().zip(&widths).zip(columns) {
            match align {
                Align::Left => padded.push_str(&format!("{cell:<width$}")),
                Align::Right => padded.push_str(&format!("{cell:>width$}")),
            }
            padded.push_str("  ");
        }
        text.push_str(padded.trim_end());
        text.push('\n');
    };
    line(columns.iter().map(|(title, _)| *title).collect());
    for row in rows {
        line(row.iter().map(String::as_str).collect());
    }
    text
}

/// A table of any length on stdout. It is printed in parts with a heading each, so that its memory is bounded.
///
/// An empty cell is shown as a dash, and a column is left out of a part in which all of its cells are empty.
pub struct LongTable<const N: usize> {
    columns: [(&'static str, Align); N],
    rows: Vec<[String; N]>,
}

impl<const N: usize> LongTable<N> {
    const PART_ROWS: usize = 10_000;

    pub fn new(columns: [(&'static str, Align); N]) -> Self {
        Self { columns, rows: Vec::new() }
    }

    pub fn push(&mut self, row: [String; N]) -> Result<(), Failure> {
        if self.rows.len() == Self::PART_ROWS {
            output::print(&self.render())?;
            self.rows.clear();
        }
        self.rows.push(row);
        Ok(())
    }

    /// Prints the last part, or `if_empty` if there was no row.
    pub fn finish(self, if_empty: &str) -> Result<(), Failure> {
        if self.rows.is_empty() { output::print(if_empty) } else { output::print(&self.render()) }
    }

    fn render(&self) -> String {
        let used = Vec::from_iter((0..N).filter(|column| self.rows.iter().any(|row| !row[*column].is_empty())));
        let or_dash = |cell: &String| if cell.is_empty() { "-".to_owned() } else { cell.clone() };
        let rows = self.rows.iter().map(|row| used.iter().map(|column| or_dash(&row[*column])).collect());
        render_columns(&Vec::from_iter(used.iter().map(|column| self.columns[*column])), &Vec::from_iter(rows))
    }
}

#[cfg(test)]
mod tests {
    use super::{Align, render};

    #[test]
    fn columns_line_up() {
        let rows = [["alice".to_owned(), "7".to_owned()], ["b".to_owned(), "1,000".to_owned()]];
        let text = render([("NAME", Align::Left), ("BACKLOG", Align::Right)], &rows);
        assert_eq!(text, "NAME   BACKLOG\nalice        7\nb        1,000\n");
    }
}
