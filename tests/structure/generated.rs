//! Helpers that generate parts of the manual's reference pages. The unit tests of `cli` also
//! include this file.

use std::path::Path;
use std::{env, fs};

/// Checks that the generated parts of a reference page have the given texts. If `SKIFF_UPDATE_DOCS`
/// is set, rewrites the parts instead. A part lies between the lines `<!-- begin NAME -->` and
/// `<!-- end NAME -->`.
pub(crate) fn check_or_update_page(page: &str, parts: &[(&str, String)]) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference").join(page);
    let observed = fs::read_to_string(&file).unwrap();
    let mut desired = observed.clone();
    for (name, text) in parts {
        let begin = format!("<!-- begin {name} -->");
        let end = format!("<!-- end {name} -->");
        let before = desired.split_once(&begin).map(|(before, _)| before);
        let after = desired.split_once(&end).map(|(_, after)| after);
        let Some((before, after)) = before.zip(after) else {
            panic!("{page} needs the lines {begin} and {end}");
        };
        desired = format!("{before}{begin}\n\n{}\n\n{end}{after}", text.trim());
    }
    if desired == observed {
        return;
    }
    let new = desired.lines().find(|line| !observed.contains(line)).unwrap_or_default();
    let may_update = env::var_os("SKIFF_UPDATE_DOCS").is_some();
    assert!(may_update, "docs/reference/{page} is stale; `make reference` rewrites it\n{new}");
    fs::write(file, desired).unwrap();
}

/// Formats a header and rows as a Markdown table.
pub(crate) fn markdown_table<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut text = format!("| {} |\n|{}\n", head.join(" | "), "---|".repeat(N));
    for row in rows {
        text += &format!("| {} |\n", row.map(|cell| cell.replace('|', r"\|")).join(" | "));
    }
    text
}

/// Formats names as a comma-separated list, with each name in backticks.
pub(crate) fn code_list(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    Vec::from_iter(names.into_iter().map(|name| format!("`{}`", name.as_ref()))).join(", ")
}

/// Joins the lines of a text, and escapes Markdown's special characters outside backticks.
pub(crate) fn escape_markdown(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for character in Vec::from_iter(text.split_whitespace()).join(" ").chars() {
        is_code ^= character == '`';
        if !is_code && r"\<[*~".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
