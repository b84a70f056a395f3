//! Fits text and tables to a width in terminal cells.

use ratatui::style::{Style, Stylize as _};
use ratatui::text::{Line, Span};

use crate::common::table::Align;

/// Cells between two columns.
const GAP: usize = 2;
/// Columns are left out until the first one has this width, or all that it needs.
const FIRST_WIDTH_MIN: usize = 20;

/// The longest run of `graphemes` that takes at most `width` cells.
fn take_cells<'a>(graphemes: impl Iterator<Item = &'a str>, width: usize) -> Vec<&'a str> {
    let mut used = 0;
    let fits = |grapheme: &&str| {
        used += Span::raw(*grapheme).width();
        used <= width
    };
    graphemes.take_while(fits).collect()
}

/// Shortens `span` to `width` cells. An ellipsis replaces what precedes its last `kept_end` cells.
pub fn shorten(span: Span<'static>, width: usize, kept_end: usize) -> Span<'static> {
    if span.width() <= width {
        return span;
    }
    let Some(room) = width.checked_sub(1) else { return Span::default() };
    let graphemes: Vec<&str> = span.styled_graphemes(Style::new()).map(|grapheme| grapheme.symbol).collect();
    let kept_end = kept_end.min(room);
    let start = take_cells(graphemes.iter().copied(), room - kept_end);
    let mut end = take_cells(graphemes.iter().rev().copied(), kept_end);
    end.reverse();
    Span::styled(format!("{}…{}", start.concat(), end.concat()), span.style)
}

/// Joins `spans`, and cuts off what exceeds `width`.
pub fn line(spans: impl IntoIterator<Item = Span<'static>>, mut width: usize) -> Line<'static> {
    let fit = |span| {
        let span = shorten(span, width, 0);
        width = width.saturating_sub(span.width());
        span
    };
    spans.into_iter().map(fit).collect()
}

/// A heading and one line per row, in `width` cells. The first column holds names, which are shortened in the middle
/// because related names tend to differ at the end. The last columns are left out if necessary, and no other cell is
/// ever cut.
pub fn table(columns: &[(&str, Align)], rows: Vec<Vec<Span<'static>>>, width: usize) -> Vec<Line<'static>> {
    let heading = columns.iter().map(|(title, _)| Span::from(title.to_string()).dim()).collect();
    let rows: Vec<Vec<Span<'static>>> = std::iter::once(heading).chain(rows).collect();
    let widest = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(Span::width).max().unwrap_or(0);
    let mut widths: Vec<usize> = (0..columns.len()).map(widest).collect();
    let others = |widths: &[usize]| widths[1..].iter().map(|width| width + GAP).sum::<usize>();
    while widths.len() > 1 && widths[0].min(FIRST_WIDTH_MIN) + others(&widths) > width {
        widths.pop();
    }
    widths[0] = widths[0].min(width - others(&widths));
    let line_of = |row: Vec<Span<'static>>| {
        let cells = row.into_iter().zip(&widths).zip(columns).enumerate();
        let spans = cells.flat_map(|(index, ((cell, width), (_, align)))| {
            let cell = shorten(cell, *width, width / 3);
            let gap = if index == 0 { 0 } else { GAP };
            let padding = width.saturating_sub(cell.width());
            let (before, after) = if *align == Align::Left { (gap, padding) } else { (gap + padding, 0) };
            [Span::from(" ".repeat(before)), cell, Span::from(" ".repeat(after))]
        });
        spans.collect::<Line<'static>>()
    };
    rows.into_iter().map(line_of).collect()
}

/// Shares `lines` among sections that want these numbers of them, one line at a time and in turn.
pub fn share<const N: usize>(mut lines: usize, wanted: [usize; N]) -> [usize; N] {
    let mut given = [0; N];
    while lines > 0 && given != wanted {
        for (given, wanted) in given.iter_mut().zip(wanted) {
            if lines > 0 && *given < wanted {
                *given += 1;
                lines -= 1;
            }
        }
    }
    given
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_characters_count_twice_and_are_never_split() {
        let short = |text: &'static str, width, kept_end| shorten(Span::from(text), width, kept_end).to_string();
        assert_eq!([short("東京都", 6, 0), short("東京都", 5, 0), short("東京都", 4, 0)], ["東京都", "東京…", "東…"]);
        assert_eq!([short("orders.eu.17", 9, 3), short("ab", 1, 3), short("ab", 0, 3)], ["order….17", "…", ""]);
    }

    #[test]
    fn lines_that_one_section_does_not_need_go_to_the_others() {
        assert_eq!([share(9, [1, 20, 20]), share(9, [2, 0, 3]), share(0, [1, 1, 1])], [[1, 4, 4], [2, 0, 3], [0; 3]]);
    }
}
