//! Aligns text into columns ("elastic tab stops"), as kubectl does with Go's `text/tabwriter`.
//!
//! A cell forms a column with the cells at the same position in the neighbouring lines. The last
//! cell of a line belongs to no column.

use std::io::Write as _;

use tabwriter::TabWriter;

/// Replaces each tab with enough spaces to align the columns, two spaces apart.
pub(crate) fn align(text: &str) -> String {
    let rows: Vec<Vec<&str>> = text.lines().map(|line| line.split('\t').collect()).collect();
    align_cells(&rows, 2).into_iter().map(|line| line + "\n").collect()
}

/// Formats each row as one line. `padding` is the number of spaces between a column's longest cell
/// and the next column.
///
/// In kubectl, every character has the width 1. But `TabWriter` measures how wide a terminal shows
/// a character, so it would indent differently after Chinese text, for example. It therefore aligns
/// a placeholder for each character, and the real characters are filled in afterwards.
pub(super) fn align_cells(rows: &[Vec<impl AsRef<str>>], padding: usize) -> Vec<String> {
    let mut writer = TabWriter::new(Vec::<u8>::new()).minwidth(0).padding(padding);
    for row in rows {
        let placeholders = row.iter().map(|cell| "x".repeat(cell.as_ref().chars().count()));
        // Writing to a `Vec` cannot fail.
        let _ = writeln!(writer, "{}", placeholders.collect::<Vec<_>>().join("\t"));
    }
    let layout = writer.into_inner().unwrap_or_default();

    let mut lines = Vec::new();
    for (row, positions) in rows.iter().zip(layout.split(|byte| *byte == b'\n')) {
        let mut characters = row.iter().flat_map(|cell| cell.as_ref().chars());
        let fill = |position: &u8| if *position == b' ' { Some(' ') } else { characters.next() };
        lines.push(positions.iter().filter_map(fill).collect::<String>());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_end_where_a_line_has_none() {
        let cases = [
            ("a\tb\nccc\td\n", "a    b\nccc  d\n"),
            ("a\tb\nplain\nccccc\td\n", "a  b\nplain\nccccc  d\n"),
            ("Labels:\ta=b\n\tc=d\n", "Labels:  a=b\n         c=d\n"),
            ("  x\ty\tz\n  long\tyyy\tz\n  s\tt\n", "  x     y    z\n  long  yyy  z\n  s     t\n"),
            ("\ta\n\nb\t\n", "  a\n\nb  \n"),
            ("", ""),
        ];
        for (text, expected) in cases {
            assert_eq!(align(text), expected, "{text:?}");
        }
    }

    #[test]
    fn every_character_has_the_same_width() {
        let text = "日本\ta\ne\u{301}\tb\nx y\tc\n";
        assert_eq!(align(text), "日本   a\ne\u{301}   b\nx y  c\n");
    }
}
