//! Elastic tab stops, as Go's `text/tabwriter` sets them, which `kubectl` uses:
//! text before a tab forms a column with the lines above and below that have a tab
//! at the same place.

/// Spaces between a column's longest cell and the next column.
const PADDING: usize = 2;

/// Replaces tabs by spaces.
pub(crate) fn align(text: &str) -> String {
    let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split('\t').collect()).collect();
    let mut aligned = String::with_capacity(text.len() * 2);
    align_block(&lines, &mut Vec::new(), &mut aligned);
    aligned
}

/// Formats lines whose first columns have these widths.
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
