//! Build script that embeds `lessons/` in the binary, together with the source code of the
//! functions that the lessons refer to. The lessons therefore work without a checkout of the
//! repository.

use std::path::Path;
use std::{env, fs, io};

const REPOSITORY_ROOT: &str = "../..";

fn main() -> io::Result<()> {
    let lessons = Path::new(REPOSITORY_ROOT).join("lessons");
    println!("cargo:rerun-if-changed={}", lessons.display());
    let mut files = Vec::new();
    collect_lesson_files(&lessons, "", &mut files)?;
    files.sort();

    let pages = files.iter().filter(|(path, _)| path.ends_with("/lesson.md"));
    let sources =
        pages.filter_map(|(_, page)| page.lines().find_map(|line| line.strip_prefix("source: ")));
    // Skip a function that cannot be found, so that renaming a function fails a test and not the
    // build.
    let functions: Vec<_> =
        sources.filter_map(|source| Some((source, extract_function_code(source)?))).collect();
    let code = format!(
        "static FILES: &[(&str, &str)] = &{files:?};\nstatic FUNCTIONS: &[(&str, &str)] = &{functions:?};"
    );
    let out = env::var("OUT_DIR").map_err(io::Error::other)?;
    fs::write(Path::new(&out).join("built_in.rs"), code)
}

fn collect_lesson_files(
    dir: &Path,
    prefix: &str,
    files: &mut Vec<(String, String)>,
) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // A lesson's `wrong/` contains wrong solutions. Only `make lessons` runs them, so they are
        // not embedded.
        let is_in_lesson = prefix.matches('/').count() == 1;
        if name.starts_with('.') || (is_in_lesson && name == "wrong") {
            continue;
        }
        if entry.path().is_dir() {
            collect_lesson_files(&entry.path(), &format!("{prefix}{name}/"), files)?;
        } else {
            files.push((format!("{prefix}{name}"), fs::read_to_string(entry.path())?));
        }
    }
    Ok(())
}

/// Returns the code of the function that `source` specifies as `NAME in FILE`, with its doc comment
/// and with line numbers. The file must be formatted by rustfmt.
fn extract_function_code(source: &str) -> Option<String> {
    let (name, file) = source.split_once(" in ")?;
    println!("cargo:rerun-if-changed={REPOSITORY_ROOT}/{file}");
    let code = fs::read_to_string(Path::new(REPOSITORY_ROOT).join(file)).ok()?;
    let lines: Vec<&str> = code.lines().collect();
    let heads = [format!("fn {name}("), format!("fn {name}<")];
    let head = lines.iter().position(|line| heads.iter().any(|head| line.contains(head)))?;
    let indent = lines[head].len() - lines[head].trim_start().len();
    let is_doc = |line: &&&str| line.trim_start().starts_with(['/', '#']);
    let first = head - lines[..head].iter().rev().take_while(is_doc).count();
    let last = head + lines[head..].iter().position(|line| line.get(indent..) == Some("}"))?;
    let numbered =
        |index: usize| format!("{:4}  {}", index + 1, lines[index].get(indent..).unwrap_or(""));
    Some(Vec::from_iter((first..=last).map(numbered)).join("\n"))
}
