//! Emulates a terminal with the library of Alacritty, and reports what has changed as frames.
//!
//! The page shows one list of rows: the scrollback, and then the screen. A row keeps its place in
//! this list when it scrolls off the screen, so the user's selection survives new output.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use alacritty_terminal::Term;
use alacritty_terminal::event::{Event, EventListener};
use alacritty_terminal::grid::Dimensions;
use alacritty_terminal::index::Line;
use alacritty_terminal::term::cell::Flags;
use alacritty_terminal::term::{Config, Osc52, TermMode};
use serde::{Deserialize, Serialize};

use super::limits::{LimitedParser, Scrollback};
use super::row::Row;

/// The number of rows that the page keeps above the screen.
const SCROLLBACK_ROWS: usize = 1000;
/// The scrollback may grow to this size between two frames. Its growth tells how far the screen has
/// scrolled. If it reaches this size, all the rows that the page had are too old anyway.
const SCROLLBACK_CAPACITY: usize = 2 * SCROLLBACK_ROWS;

/// The size of the screen, in cells.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(super) struct Size {
    pub(super) columns: u16,
    pub(super) rows: u16,
}

impl Size {
    /// Returns the nearest size that has room for a wide character and needs little memory.
    pub(super) fn within_limits(self) -> Self {
        Self { columns: self.columns.clamp(2, 500), rows: self.rows.clamp(1, 250) }
    }
}

impl Dimensions for Size {
    fn total_lines(&self) -> usize {
        self.screen_lines()
    }

    fn screen_lines(&self) -> usize {
        self.rows.into()
    }

    fn columns(&self) -> usize {
        self.columns.into()
    }
}

/// The changes to the page's list of rows since the previous frame.
#[derive(Serialize)]
pub(super) struct Frame {
    /// The number of rows to remove from the start of the list. The indices below apply after that.
    dropped: usize,
    /// The new length of the list.
    length: usize,
    /// The new and the changed rows, with their indices in ascending order.
    rows: Vec<(usize, Row)>,
    /// `None` if the program has hidden the cursor.
    cursor: Option<Cursor>,
    modes: Modes,
}

#[derive(Serialize)]
struct Cursor {
    row: usize,
    column: usize,
    /// The width of the character at the cursor.
    columns: usize,
}

/// The settings with which a program chooses what keys, pastes and the mouse wheel send.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Modes {
    application_cursor: bool,
    bracketed_paste: bool,
    alternate_screen: bool,
    /// Whether the program wants mouse events in the SGR format.
    reports_mouse: bool,
}

/// A terminal, and a copy of the rows that the page shows.
pub(super) struct Emulator {
    term: Term<Replies>,
    parser: LimitedParser,
    replies: Replies,
    size: Size,
    shown: VecDeque<Row>,
    /// The number of rows at the start of `shown` that are in the scrollback, and so cannot change.
    settled: usize,
}

impl Emulator {
    pub(super) fn new(size: Size) -> Self {
        let config = Config {
            scrolling_history: SCROLLBACK_CAPACITY,
            osc52: Osc52::Disabled,
            ..Config::default()
        };
        let replies = Replies::default();
        Self {
            term: Term::new(config, &size, replies.clone()),
            parser: LimitedParser::default(),
            replies,
            size,
            shown: VecDeque::new(),
            settled: 0,
        }
    }

    /// Processes a program's output, and returns the replies to the queries in it.
    pub(super) fn feed(&mut self, output: &[u8]) -> String {
        self.change_or_reset(|emulator| {
            if emulator.parser.advance(&mut emulator.term, output) == Scrollback::Cleared {
                emulator.settled = 0;
            }
        });
        self.replies.0.take()
    }

    pub(super) fn resize(&mut self, size: Size) {
        self.size = size;
        // The lines of the scrollback are wrapped again.
        self.settled = 0;
        self.change_or_reset(|emulator| emulator.term.resize(size));
    }

    /// Returns the changes since the previous call.
    pub(super) fn next_frame(&mut self) -> Frame {
        let dropped = self.trim_scrollback();
        let scrollback_rows = self.term.history_size();
        let length = self.term.total_lines();
        self.shown.truncate(length);

        // The alternate screen has no scrollback, so it replaces the settled rows too.
        let first_unsettled = self.settled.min(scrollback_rows);
        let mut rows = Vec::new();
        for index in first_unsettled..length {
            let row = self.row(index);
            match self.shown.get_mut(index) {
                Some(shown) if *shown == row => continue,
                Some(shown) => shown.clone_from(&row),
                None => self.shown.push_back(row.clone()),
            }
            rows.push((index, row));
        }
        self.settled = scrollback_rows;
        Frame { dropped, length, rows, cursor: self.cursor(), modes: self.modes() }
    }

    /// Returns the text of the screen, without the scrollback.
    pub(super) fn screen_text(&self) -> String {
        let indices = self.term.history_size()..self.term.total_lines();
        indices.map(|index| self.row(index).text()).collect()
    }

    /// Calls `change`. If the library panics, the terminal starts empty, and the shell keeps running.
    fn change_or_reset(&mut self, change: impl FnOnce(&mut Self)) {
        if skiff_util::panics::catch_expected(|| change(self)).is_none() {
            let shown = std::mem::take(&mut self.shown);
            *self = Self { shown, ..Self::new(self.size) };
        }
    }

    /// Removes the oldest rows of the scrollback, and returns how many of them the page has.
    fn trim_scrollback(&mut self) -> usize {
        let excess = self.term.history_size().saturating_sub(SCROLLBACK_ROWS);
        if excess > 0 {
            self.term.grid_mut().update_history(SCROLLBACK_ROWS);
            self.term.grid_mut().update_history(SCROLLBACK_CAPACITY);
        }
        self.settled = self.settled.saturating_sub(excess);
        let dropped = excess.min(self.shown.len());
        self.shown.drain(..dropped);
        dropped
    }

    /// Returns the row at `index` of the page's list.
    fn row(&self, index: usize) -> Row {
        let line: Line = self.term.topmost_line() + index;
        Row::new(&self.term.grid()[line][..])
    }

    fn cursor(&self) -> Option<Cursor> {
        if !self.term.mode().contains(TermMode::SHOW_CURSOR) {
            return None;
        }
        let grid = self.term.grid();
        let point = grid.cursor.point;
        let is_wide = grid[point].flags.contains(Flags::WIDE_CHAR);
        Some(Cursor {
            row: grid.history_size() + usize::try_from(point.line.0).ok()?,
            column: point.column.0,
            columns: if is_wide { 2 } else { 1 },
        })
    }

    fn modes(&self) -> Modes {
        let mode = self.term.mode();
        Modes {
            application_cursor: mode.contains(TermMode::APP_CURSOR),
            bracketed_paste: mode.contains(TermMode::BRACKETED_PASTE),
            alternate_screen: mode.contains(TermMode::ALT_SCREEN),
            reports_mouse: mode.intersects(TermMode::MOUSE_MODE)
                && mode.contains(TermMode::SGR_MOUSE),
        }
    }
}

/// Collects the terminal's replies to queries, and ignores all its other events.
#[derive(Clone, Default)]
struct Replies(Rc<RefCell<String>>);

impl EventListener for Replies {
    fn send_event(&self, event: Event) {
        if let Event::PtyWrite(reply) = event {
            self.0.borrow_mut().push_str(&reply);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const SIZE: Size = Size { columns: 10, rows: 3 };

    fn emulator_after(output: &str) -> Emulator {
        let mut emulator = Emulator::new(SIZE);
        emulator.feed(output.as_bytes());
        emulator
    }

    fn first_row_after(output: &str) -> Value {
        serde_json::to_value(emulator_after(output).row(0)).unwrap()
    }

    #[test]
    fn spans_have_colours_and_exact_widths() {
        let row = first_row_after("a\x1b[1;38;5;196mb\x1b[0;48;2;1;2;3mc\x1b[m日e\u{301}\tz");
        let spans = json!([
            {"text": "a", "columns": 1},
            {"text": "b", "columns": 1, "color": "#ff0000", "classes": ["bold"]},
            {"text": "c", "columns": 1, "background": "#010203"},
            {"text": "日", "columns": 2},
            {"text": "e\u{301}", "columns": 1},
            {"text": "  z", "columns": 3},
        ]);
        assert_eq!(row, json!({"spans": spans, "wraps": false}));
    }

    #[test]
    fn a_wrapped_line_stays_one_line_at_any_width() {
        for line in ["123456789 abc", "123456789日本"] {
            let mut emulator = emulator_after(line);
            assert_eq!(emulator.screen_text().trim_end(), line);
            emulator.resize(Size { columns: 20, rows: 3 });
            assert_eq!(emulator.row(0).text().trim_end(), line);
        }
    }

    #[test]
    fn queries_get_replies_but_the_clipboard_and_the_title_do_not() {
        let mut emulator = emulator_after("ab");
        assert_eq!(emulator.feed(b"\x1b[6n\x1b[c"), "\x1b[1;3R\x1b[?6c");
        assert_eq!(emulator.feed(b"\x1b]52;c;?\x07\x1b]2;ls\x07\x1b[21t"), "");
    }

    #[test]
    fn a_cell_keeps_few_combining_characters() {
        for base in ["e", "日", "123456789e"] {
            let emulator = emulator_after(&format!("{base}\u{301}{}", "\x1b[65535b".repeat(3)));
            assert!(emulator.screen_text().len() < 100, "{base}");
        }
    }

    #[test]
    fn scrolling_sends_only_the_new_row() {
        let lines: Vec<String> = (0..3 * SCROLLBACK_ROWS).map(|line| line.to_string()).collect();
        let mut emulator = emulator_after(&lines.join("\r\n"));
        assert_eq!(emulator.next_frame().rows.len(), SCROLLBACK_ROWS + 3);

        emulator.feed(b"\r\nnew");
        let frame = emulator.next_frame();
        let rows: Vec<_> = frame.rows.iter().map(|(index, row)| (*index, row.text())).collect();
        assert_eq!(frame.dropped, 1);
        assert_eq!(rows, [(SCROLLBACK_ROWS + 2, "new\n".to_owned())]);
    }

    #[test]
    fn frames_keep_the_page_equal_to_the_terminal() {
        let numbers = |range: std::ops::Range<usize>| -> String {
            range.map(|number| format!("{number}\r\n")).collect()
        };
        let steps = [
            (numbers(0..10), 10),
            (format!("\x1b[3J{}", numbers(10..30)), 10),
            (format!("{}\x1b[?1049hvim", numbers(30..40)), 10),
            ("\x1b[?1049la long line of text\r\n".into(), 4),
            (numbers(0..SCROLLBACK_ROWS), 12),
            (numbers(0..SCROLLBACK_CAPACITY + 7), 12),
            (format!("\x1bc{}", numbers(5..SCROLLBACK_ROWS + 20)), 12),
        ];
        let mut emulator = Emulator::new(SIZE);
        let mut page: Vec<Option<Row>> = Vec::new();
        for (step, (output, columns)) in steps.into_iter().enumerate() {
            emulator.feed(output.as_bytes());
            if columns != emulator.size.columns {
                emulator.resize(Size { columns, rows: 3 });
            }
            let frame = emulator.next_frame();
            page.drain(..frame.dropped);
            page.resize(frame.length, None);
            for (index, row) in frame.rows {
                page[index] = Some(row);
            }
            let expected = (0..frame.length).map(|index| Some(emulator.row(index)));
            assert!(expected.eq(page.iter().cloned()), "step {step}");
        }
    }
}
