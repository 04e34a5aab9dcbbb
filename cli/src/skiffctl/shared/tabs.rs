//! Aligns text into columns at its tabs ("elastic tab stops"). kubectl does the same with Go's
//! `text/tabwriter`.
//!
//! The text before a tab is a cell. It forms a column with the cells at the same position in the
//! neighbouring lines.

/// The number of spaces between a column's longest cell and the next column.
const PADDING: usize = 2;

/// Replaces each tab with enough spaces to align the columns.
pub(crate) fn align(text: &str) -> String {
    let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split('\t').collect()).collect();
    let mut aligned = String::with_capacity(text.len() * 2);
    align_block(&lines, &mut Vec::new(), &mut aligned);
    aligned
}

/// Appends the aligned `lines` to `text`. `widths` contains the widths of the first columns, which
/// are already known. Each recursive call measures one more column.
fn align_block(lines: &[Vec<&str>], widths: &mut Vec<usize>, text: &mut String) {
    let column = widths.len();
    let has_column = |line: &Vec<&str>| column + 1 < line.len();
    let mut remaining = lines;
    while let Some(start) = remaining.iter().position(has_column) {
        write_padded_lines(&remaining[..start], widths, text);
        remaining = &remaining[start..];
        let end = remaining.iter().position(|line| !has_column(line)).unwrap_or(remaining.len());
        let widest = remaining[..end].iter().map(|line| line[column].chars().count()).max();
        widths.push(widest.unwrap_or(0) + PADDING);
        align_block(&remaining[..end], widths, text);
        widths.pop();
        remaining = &remaining[end..];
    }
    write_padded_lines(remaining, widths, text);
}

fn write_padded_lines(lines: &[Vec<&str>], widths: &[usize], text: &mut String) {
    for line in lines {
        for (index, cell) in line.iter().enumerate() {
            text.push_str(cell);
            if index + 1 < line.len() {
                let width = widths.get(index).copied().unwrap_or(0);
                let gap = width.saturating_sub(cell.chars().count());
                text.extend(std::iter::repeat_n(' ', gap));
            }
        }
        text.push('\n');
    }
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
            ("", ""),
        ];
        for (text, expected) in cases {
            assert_eq!(align(text), expected, "{text:?}");
        }
    }
}
