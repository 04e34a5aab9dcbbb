//! Turns a row of the emulator's cells into spans of text that the page can place on a grid.

use alacritty_terminal::term::cell::{Cell, Flags};
use serde::Serialize;

use super::style::{Attributes, Style};

/// One row of the screen or of the scrollback.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Row {
    spans: Vec<Span>,
    /// Whether the line was too long, and continues in the next row.
    wraps: bool,
}

/// Text with one style. Each character outside ASCII has a separate span, because the browser may
/// take it from a font with another width.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Span {
    text: String,
    columns: usize,
    #[serde(flatten)]
    style: Style,
}

impl Row {
    pub(super) fn new(cells: &[Cell]) -> Self {
        let wraps = cells.last().is_some_and(|cell| cell.flags.contains(Flags::WRAPLINE));
        let length = cells.iter().rposition(|cell| !is_blank(cell)).map_or(0, |last| last + 1);
        let cells = &cells[..length];

        let mut spans = Vec::new();
        let mut column = 0;
        while let Some(first) = cells.get(column) {
            // This cell is the gap before a wide character that did not fit into the row.
            if first.flags.contains(Flags::LEADING_WIDE_CHAR_SPACER) && column + 1 == length {
                break;
            }
            let span = first_span(first, &cells[column..]);
            column += span.columns;
            spans.push(span);
        }
        Self { spans, wraps }
    }

    /// Returns the row's text. It ends with a line break unless the line continues.
    pub(super) fn text(&self) -> String {
        let line_break = if self.wraps { "" } else { "\n" };
        self.spans.iter().map(|span| span.text.as_str()).chain([line_break]).collect()
    }
}

/// Returns the span at the start of `cells`. `first` is the first of these cells.
fn first_span(first: &Cell, cells: &[Cell]) -> Span {
    let attributes = Attributes::of(first);
    let style = Style::from(attributes);
    if is_ascii(first) {
        let run =
            cells.iter().take_while(|cell| is_ascii(cell) && Attributes::of(cell) == attributes);
        let text: String = run.map(character_of).collect();
        return Span { columns: text.len(), text, style };
    }
    let mut text = String::from(character_of(first));
    text.extend(first.zerowidth().unwrap_or_default());
    let columns = if first.flags.contains(Flags::WIDE_CHAR) { 2 } else { 1 };
    Span { text, columns, style }
}

/// A cell in which a tab began contains the tab, but is only one column wide.
fn character_of(cell: &Cell) -> char {
    if cell.c == '\t' { ' ' } else { cell.c }
}

fn is_ascii(cell: &Cell) -> bool {
    cell.c.is_ascii() && cell.zerowidth().is_none_or(<[char]>::is_empty)
}

/// Whether a cell can be left out at the end of a row.
fn is_blank(cell: &Cell) -> bool {
    let visible = Flags::INVERSE | Flags::ALL_UNDERLINES | Flags::STRIKEOUT | Flags::WRAPLINE;
    character_of(cell) == ' '
        && is_ascii(cell)
        && cell.bg == Cell::default().bg
        && !cell.flags.intersects(visible)
}
