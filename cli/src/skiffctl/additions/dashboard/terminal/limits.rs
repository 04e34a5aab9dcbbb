//! Limits the memory and the time that a container's output can use in the emulator.
//!
//! The library limits its scrollback, but not the length of an OSC sequence, the combining
//! characters in a cell, or the work that a short sequence with a large count causes.

use std::time::Duration;

use alacritty_terminal::Term;
use alacritty_terminal::event::EventListener;
use alacritty_terminal::grid::Dimensions;
use alacritty_terminal::index::Column;
use alacritty_terminal::vte::ansi::{
    Attr, CharsetIndex, ClearMode, Handler, LineClearMode, Mode, PrivateMode, Processor,
    StandardCharset, TabulationClearMode, Timeout,
};

/// A cell with more combining characters than this loses all of them.
const MAX_COMBINING_CHARACTERS: usize = 16;
/// The number of characters that the sequence REP (repeat) may add to one piece of output. This is
/// enough to fill the largest screen.
const MAX_REPEATED_CHARACTERS: usize = 1 << 17;

const BELL: u8 = 0x07;
const CANCEL: u8 = 0x18;
const SUBSTITUTE: u8 = 0x1a;
const ESCAPE: u8 = 0x1b;

/// Parses a program's output, and applies it to a terminal.
#[derive(Default)]
pub(super) struct LimitedParser {
    processor: Processor<NoBuffering>,
    osc_filter: OscFilter,
}

/// What a piece of output did to the lines that were already in the scrollback.
#[derive(PartialEq)]
pub(super) enum Scrollback {
    Kept,
    Cleared,
}

impl LimitedParser {
    pub(super) fn advance<T: EventListener>(
        &mut self,
        term: &mut Term<T>,
        output: &[u8],
    ) -> Scrollback {
        let mut filtered = output.to_vec();
        filtered.retain(|&byte| self.osc_filter.keeps(byte));
        let characters_left = output.len() + MAX_REPEATED_CHARACTERS;
        let mut handler = LimitedHandler { term, characters_left, scrollback: Scrollback::Kept };
        self.processor.advance(&mut handler, &filtered);
        handler.scrollback
    }
}

/// Removes the content of OSC sequences (operating system commands), because the parser would
/// buffer all of it. These sequences set the clipboard, the title, links and the palette.
#[derive(Clone, Copy, Default)]
enum OscFilter {
    #[default]
    Outside,
    AfterEscape,
    Inside,
}

impl OscFilter {
    fn keeps(&mut self, byte: u8) -> bool {
        *self = match (*self, byte) {
            (_, ESCAPE) => Self::AfterEscape,
            (_, CANCEL | SUBSTITUTE) | (Self::Inside, BELL) => Self::Outside,
            (Self::Inside, _) => return false,
            (Self::AfterEscape, b']') => Self::Inside,
            (Self::AfterEscape, b' '..=b'~') => Self::Outside,
            // Other bytes do not end an escape sequence in the parser either.
            (state, _) => state,
        };
        true
    }
}

/// Turns off synchronized updates, in which the parser holds back output until a timer expires.
#[derive(Default)]
struct NoBuffering;

impl Timeout for NoBuffering {
    fn set_timeout(&mut self, _: Duration) {}

    fn clear_timeout(&mut self) {}

    fn pending_timeout(&self) -> bool {
        false
    }
}

/// Passes the parser's operations to the terminal. Operations that are not listed are ignored.
struct LimitedHandler<'a, T> {
    term: &'a mut Term<T>,
    characters_left: usize,
    scrollback: Scrollback,
}

impl<T> LimitedHandler<'_, T> {
    fn limit_combining_characters(&mut self) {
        let grid = self.term.grid_mut();
        let cursor = grid.cursor.point;
        // A combining character joins the previous character, which may be two cells wide.
        let first = Column(cursor.column.0.saturating_sub(2));
        for cell in &mut grid[cursor.line][first..cursor.column + 1] {
            if cell.zerowidth().is_some_and(|marks| marks.len() > MAX_COMBINING_CHARACTERS) {
                cell.extra = None;
            }
        }
    }

    /// A line has no more tab stops than columns.
    fn limit_tab_count(&self, count: u16) -> u16 {
        count.min(u16::try_from(self.term.columns()).unwrap_or(u16::MAX))
    }
}

/// Defines methods of `Handler` that call the same method of the terminal.
macro_rules! forward {
    ($($method:ident($($name:ident: $type:ty),*);)*) => {
        $(fn $method(&mut self, $($name: $type),*) {
            Handler::$method(self.term, $($name),*);
        })*
    };
}

impl<T: EventListener> Handler for LimitedHandler<'_, T> {
    fn input(&mut self, character: char) {
        let Some(characters_left) = self.characters_left.checked_sub(1) else { return };
        self.characters_left = characters_left;
        self.term.input(character);
        if !character.is_ascii() {
            self.limit_combining_characters();
        }
    }

    fn move_forward_tabs(&mut self, count: u16) {
        self.term.move_forward_tabs(self.limit_tab_count(count));
    }

    fn move_backward_tabs(&mut self, count: u16) {
        self.term.move_backward_tabs(self.limit_tab_count(count));
    }

    fn clear_screen(&mut self, mode: ClearMode) {
        if matches!(mode, ClearMode::Saved) {
            self.scrollback = Scrollback::Cleared;
        }
        self.term.clear_screen(mode);
    }

    fn reset_state(&mut self) {
        self.scrollback = Scrollback::Cleared;
        self.term.reset_state();
    }

    forward! {
        // The cursor.
        goto(line: i32, column: usize);
        goto_line(line: i32);
        goto_col(column: usize);
        move_up(count: usize);
        move_down(count: usize);
        move_forward(count: usize);
        move_backward(count: usize);
        move_up_and_cr(count: usize);
        move_down_and_cr(count: usize);
        backspace();
        carriage_return();
        save_cursor_position();
        restore_cursor_position();
        // Tab stops.
        put_tab(count: u16);
        set_horizontal_tabstop();
        clear_tabs(mode: TabulationClearMode);
        // Scrolling.
        linefeed();
        newline();
        reverse_index();
        scroll_up(count: usize);
        scroll_down(count: usize);
        set_scrolling_region(top: usize, bottom: Option<usize>);
        // Editing.
        insert_blank(count: usize);
        insert_blank_lines(count: usize);
        delete_chars(count: usize);
        delete_lines(count: usize);
        erase_chars(count: usize);
        clear_line(mode: LineClearMode);
        // Attributes and modes.
        terminal_attribute(attribute: Attr);
        set_active_charset(index: CharsetIndex);
        configure_charset(index: CharsetIndex, charset: StandardCharset);
        set_mode(mode: Mode);
        unset_mode(mode: Mode);
        set_private_mode(mode: PrivateMode);
        unset_private_mode(mode: PrivateMode);
        // Queries. No reply contains text that the program has chosen.
        identify_terminal(intermediate: Option<char>);
        device_status(query: usize);
        report_mode(mode: Mode);
        report_private_mode(mode: PrivateMode);
        text_area_size_chars();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_of_an_osc_sequence_never_reaches_the_parser() {
        let cases = [
            ("a\x1b]52;c;aGk=\x07b", "a\x1b]\x07b"),
            ("\x1b]0;title\x1b\\b", "\x1b]\x1b\\b"),
            ("\x1b]0;one\x1b]0;two\x18b", "\x1b]\x1b]\x18b"),
            ("\x1b\n\x7fé]never ends", "\x1b\n\x7fé]"),
            ("\x1b[1m[a]b\x1b(]c", "\x1b[1m[a]b\x1b(]c"),
        ];
        for (output, expected) in cases {
            let mut filter = OscFilter::default();
            let kept: Vec<u8> = output.bytes().filter(|&byte| filter.keeps(byte)).collect();
            assert_eq!(kept, expected.as_bytes(), "{output:?}");
        }
    }
}
