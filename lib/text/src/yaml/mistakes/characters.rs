//! Recognizes invisible and typographic characters, which word processors and web pages put into
//! text.
//!
//! These characters are called *confusable*, because they look like a plain character or like
//! nothing at all.

use crate::yaml::Error;

/// Returns all invisible and typographic characters in `text`, with their byte offsets.
pub(super) fn all_confusable_characters(text: &str) -> impl Iterator<Item = (usize, char)> {
    text.char_indices().filter(|(_, letter)| classify_confusable_character(*letter).is_some())
}

pub(super) fn first_confusable_character(text: &str) -> Option<(usize, char)> {
    all_confusable_characters(text).next()
}

/// Returns the text with typographic characters replaced by plain characters, and with invisible
/// characters removed.
pub(super) fn replace_confusable_characters(text: &str) -> String {
    let plain_form = |character: char| match classify_confusable_character(character) {
        Some((_, replacement)) => replacement,
        None => Some(character),
    };
    text.chars().filter_map(plain_form).collect()
}

/// Builds the error for the invisible or typographic character `letter`. `before` is the part of
/// the line that precedes the character.
pub(super) fn confusable_character_error(line: usize, before: &str, letter: char) -> Error {
    let why = format!(
        "found {}; {}",
        describe_confusable_character(letter),
        fix_for_confusable_character(letter)
    );
    Error { column: Some(before.chars().count() + 1), ..Error::new(line, why) }
}

/// Describes an invisible or typographic character for a message, for example as
/// `a no-break space (U+00A0)`.
pub(super) fn describe_confusable_character(letter: char) -> String {
    format!(
        "{} (U+{:04X})",
        classify_confusable_character(letter).unwrap_or_default().0,
        u32::from(letter)
    )
}

pub(super) fn fix_for_confusable_character(letter: char) -> String {
    match classify_confusable_character(letter).unwrap_or_default().1 {
        None => "delete it".into(),
        Some(' ') => "replace it with a plain space".into(),
        Some('-') => "replace it with a plain hyphen (-)".into(),
        Some(quote @ ('"' | '\'')) => format!("use straight quotes ({quote})"),
        Some(plain) => format!("replace it with a plain {plain}"),
    }
}

/// Returns the name of an invisible or typographic character, and the plain character that should
/// replace it, if any. Returns `None` for an ordinary character.
fn classify_confusable_character(letter: char) -> Option<(&'static str, Option<char>)> {
    Some(match letter {
        '\u{a0}' | '\u{202f}' => ("a no-break space", Some(' ')),
        '\u{2000}'..='\u{200a}' | '\u{205f}' | '\u{3000}' => ("a typographic space", Some(' ')),
        '\u{200b}' => ("an invisible zero-width space", None),
        '\u{feff}' => ("an invisible byte order mark", None),
        '\u{ad}' | '\u{200c}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' => {
            ("an invisible character", None)
        }
        '\u{2018}'..='\u{201b}' | '\u{2032}' | '\u{b4}' => ("a typographic quote", Some('\'')),
        '\u{201c}'..='\u{201f}' | '\u{2033}' | '«' | '»' => ("a typographic quote", Some('"')),
        '\u{2010}'..='\u{2015}' | '\u{2212}' => ("a typographic dash", Some('-')),
        '\u{2022}' => ("a bullet", Some('-')),
        '\u{ff01}'..='\u{ff5e}' => {
            ("a full-width character", char::from_u32(u32::from(letter) - 0xfee0))
        }
        _ if letter.is_control() && !letter.is_ascii_whitespace() => ("a control character", None),
        _ => return None,
    })
}
