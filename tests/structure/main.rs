//! Tests that check rules about the source tree itself. They read files and start no cluster.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod annotations;
mod console;
mod deadlines;
mod generated;
mod layers;
mod manual;
mod metrics;
mod portable;
mod test_modules;
mod tour;
mod wordings;

use std::fs;
use std::path::{Path, PathBuf};

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Returns Skiff's files whose names `is_wanted` accepts. The course and a student's copies of it
/// are separate programs, so the rules for Skiff's code do not apply to them.
fn files(is_wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let separate = ["course", "student"].map(|name| repository().join(name));
    let mut found = files_below(repository(), is_wanted);
    found.retain(|file| !separate.iter().any(|directory| file.starts_with(directory)));
    found
}

/// Returns the files below `root` whose names `is_wanted` accepts. Hidden directories and build
/// output are skipped.
fn files_below(root: &Path, is_wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
            let name = entry.file_name().to_string_lossy().into_owned();
            if is_wanted(&name) {
                found.push(entry.path());
            } else if entry.file_type().unwrap().is_dir()
                && !name.starts_with('.')
                && name != "target"
            {
                directories.push(entry.path());
            }
        }
    }
    found.sort();
    found
}

/// Returns the path and the code of each Rust file, except for tests, simulations, benchmarks and
/// examples. The code has no comments and no test items.
fn product_files() -> Vec<(String, String)> {
    let others = ["test", "bench/", "examples/", "fuzzing", "/sim/", "cli/src/reference/"];
    let with_code = |file: PathBuf| {
        let path = file.strip_prefix(repository()).unwrap().to_str().unwrap();
        (!others.iter().any(|part| path.contains(part)))
            .then(|| (path.to_owned(), read_product_code(&file)))
    };
    files(|name| name.ends_with(".rs")).into_iter().filter_map(with_code).collect()
}

/// Reads a Rust file, and removes its comment lines and its `#[cfg(test)]` items.
fn read_product_code(file: &Path) -> String {
    let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{file:?}: {error}"));
    let mut lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    let mut code = String::new();
    while let Some(line) = lines.next() {
        if line.trim_start() != "#[cfg(test)]" {
            code.push_str(line);
            code.push('\n');
            continue;
        }
        let indent = &line[..line.len() - line.trim_start().len()];
        let item = lines.find(|line| !line.trim_start().starts_with("#["));
        if item.is_some_and(|item| !item.ends_with([';', ',', '}'])) {
            lines.find(|line| line.strip_prefix(indent) == Some("}"));
        }
    }
    code
}
