//! Turns the attributes of a terminal cell into the colours and the font that the page draws.
//!
//! The terminal is dark in both of the page's themes, so one palette is enough.

use alacritty_terminal::term::cell::{Cell, Flags};
use alacritty_terminal::vte::ansi::{Color, Rgb};
use serde::Serialize;

/// The colours of `.console` in the page's style sheet.
const FOREGROUND: Rgb = rgb(0xd9e2ec);
const BACKGROUND: Rgb = rgb(0x0a0e14);
/// Black, red, green, yellow, blue, magenta, cyan and white, and then their bright forms.
const PALETTE: [u32; 16] = [
    0x0a0e14, 0xe5534b, 0x3cb371, 0xd9a93c, 0x4184e4, 0xb877db, 0x39b5c4, 0xc5ced9, 0x768394,
    0xff8a8f, 0x6fdd9b, 0xf5d36b, 0x7db8ff, 0xd6b0ff, 0x72dde8, 0xffffff,
];
/// Text with a lower contrast ratio (as WCAG defines it) is made lighter or darker.
const MIN_CONTRAST: f64 = 3.0;

const CLASSES: [(Flags, &str); 4] = [
    (Flags::BOLD, "bold"),
    (Flags::ITALIC, "italic"),
    (Flags::ALL_UNDERLINES, "underline"),
    (Flags::STRIKEOUT, "strikeout"),
];

/// The attributes of a cell that decide its look.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Attributes {
    foreground: Color,
    background: Color,
    flags: Flags,
}

impl Attributes {
    pub(super) fn of(cell: &Cell) -> Self {
        let layout = Flags::WRAPLINE | Flags::WIDE_CHAR;
        Self { foreground: cell.fg, background: cell.bg, flags: cell.flags.difference(layout) }
    }
}

/// The look of some text. The terminal's default colours are left out.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct Style {
    #[serde(skip_serializing_if = "Option::is_none")]
    color: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    background: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    classes: Vec<&'static str>,
}

impl From<Attributes> for Style {
    fn from(Attributes { foreground, background, flags }: Attributes) -> Self {
        let mut foreground = resolve(foreground).unwrap_or(FOREGROUND);
        let mut background = resolve(background).unwrap_or(BACKGROUND);
        if flags.contains(Flags::INVERSE) {
            std::mem::swap(&mut foreground, &mut background);
        }
        if flags.contains(Flags::DIM) {
            foreground = mix(foreground, background);
        }
        foreground = if flags.contains(Flags::HIDDEN) {
            background
        } else {
            make_readable(foreground, background)
        };
        let classes = CLASSES.iter().filter(|(flag, _)| flags.intersects(*flag));
        Self {
            color: (foreground != FOREGROUND).then(|| foreground.to_string()),
            background: (background != BACKGROUND).then(|| background.to_string()),
            classes: classes.map(|&(_, class)| class).collect(),
        }
    }
}

/// Returns `None` for the terminal's default colours.
fn resolve(color: Color) -> Option<Rgb> {
    match color {
        Color::Spec(exact) => Some(exact),
        Color::Indexed(index) => Some(indexed_color(index)),
        Color::Named(name) => PALETTE.get(name as usize).copied().map(rgb),
    }
}

/// Returns one of xterm's 256 colours: the palette, a cube of 6×6×6 colours, and 24 greys.
fn indexed_color(index: u8) -> Rgb {
    match index {
        0..16 => rgb(PALETTE[usize::from(index)]),
        16..232 => {
            let level = |step: u8| if step == 0 { 0 } else { 55 + 40 * step };
            let position = index - 16;
            Rgb { r: level(position / 36), g: level(position / 6 % 6), b: level(position % 6) }
        }
        232.. => {
            let grey = 8 + 10 * (index - 232);
            Rgb { r: grey, g: grey, b: grey }
        }
    }
}

fn make_readable(mut text: Rgb, background: Rgb) -> Rgb {
    let white = rgb(0xffffff);
    let black = rgb(0x000000);
    let is_dark = white.contrast(background) > black.contrast(background);
    let best = if is_dark { white } else { black };
    // The loop ends, because `best` has a contrast of at least 4.5 on any background.
    while text.contrast(background) < MIN_CONTRAST {
        text = mix(text, best);
    }
    text
}

/// Moves `color` a quarter of the way towards `other`.
fn mix(color: Rgb, other: Rgb) -> Rgb {
    let channel = |own: u8, other: u8| own.midpoint(own.midpoint(other));
    Rgb { r: channel(color.r, other.r), g: channel(color.g, other.g), b: channel(color.b, other.b) }
}

const fn rgb(hex: u32) -> Rgb {
    let [_, r, g, b] = hex.to_be_bytes();
    Rgb { r, g, b }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_colour_is_readable_on_every_other() {
        for background in (0..=u8::MAX).map(indexed_color) {
            for text in (0..=u8::MAX).map(indexed_color) {
                let shown = make_readable(text, background);
                assert!(shown.contrast(background) >= MIN_CONTRAST, "{text} on {background}");
            }
        }
    }
}
