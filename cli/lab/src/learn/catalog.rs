//! Finds lessons. A built-in lesson is found by its name or number, and a teacher's lesson by its
//! folder.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use crate::learn::lesson::{Lesson, LessonFiles, PAGE_FILE};

include!(concat!(env!("OUT_DIR"), "/built_in.rs"));

/// The maximum total size of a lesson's files, which are all read into memory. Without the limit, a
/// `lesson.md` in a home directory would load the whole home directory.
const MAX_LESSON_BYTES: u64 = 64 << 20;

/// Returns the built-in lessons from `lessons/NUMBER-NAME/`, in the order of their numbers.
pub(crate) fn built_in_lessons() -> anyhow::Result<Vec<Lesson>> {
    let mut folders = BTreeMap::<&str, LessonFiles>::new();
    for (path, text) in FILES {
        if let Some((folder, file)) = path.split_once('/') {
            folders.entry(folder).or_default().insert(file.into(), text.as_bytes().into());
        }
    }
    let parse = |(folder, files): (&'static str, LessonFiles)| {
        let name = folder.split_once('-').map_or(folder, |(_, name)| name);
        Lesson::parse(name.to_owned(), files).context(folder)
    };
    folders.into_iter().map(parse).collect()
}

/// Returns the embedded code of a function that a built-in lesson refers to. `source` has the form
/// `NAME in FILE`.
pub(crate) fn embedded_function_code(source: &str) -> Option<&'static str> {
    FUNCTIONS.iter().find(|(name, _)| *name == source).map(|(_, code)| *code)
}

/// Finds a lesson by name, number or path, in this order.
pub(crate) fn find_lesson(wanted: &str) -> anyhow::Result<Lesson> {
    let mut similar = Vec::new();
    for (number, lesson) in (1..).zip(built_in_lessons()?) {
        let folder = format!("{number:02}-{}", lesson.id);
        if wanted == lesson.id || wanted == folder || wanted.parse() == Ok(number) {
            return Ok(lesson);
        }
        if wanted.len() > 2 && lesson.id.contains(&wanted.to_lowercase()) {
            similar.push(lesson.id);
        }
    }
    if wanted.contains('/') || Path::new(wanted).exists() {
        let mut folder =
            Path::new(wanted).canonicalize().with_context(|| format!("cannot open {wanted}"))?;
        if folder.ends_with(PAGE_FILE) {
            folder.pop();
        }
        return read_lesson(&folder);
    }
    ensure!(similar.is_empty(), "there is no lesson {wanted:?}; try {}", similar.join(" or "));
    bail!("there is no lesson {wanted:?}; `skiff learn` lists all lessons")
}

/// Returns the folders of a teacher's lessons in `dir`, sorted by their leading number and then by
/// name.
pub(crate) fn lesson_folders_in(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot open {}", dir.display()))?;
    let mut folders: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    folders.push(dir.to_owned());
    folders.retain(|folder| folder.join(PAGE_FILE).exists());
    ensure!(!folders.is_empty(), "no folder in {} has a {PAGE_FILE}", dir.display());
    folders.sort_by_cached_key(|folder| {
        let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let digits: String = name.chars().take_while(char::is_ascii_digit).collect();
        (digits.parse().unwrap_or(u32::MAX), name)
    });
    Ok(folders)
}

/// Reads a teacher's lesson.
pub(crate) fn read_lesson(folder: &Path) -> anyhow::Result<Lesson> {
    let shown = folder.display();
    ensure!(
        folder.join(PAGE_FILE).exists(),
        "{shown} has no {PAGE_FILE}; if it contains several lessons, `skiff learn list {}` lists \
         them",
        skiff_util::advice::quote(folder)
    );
    let id = folder.canonicalize()?.to_string_lossy().into_owned();
    let lesson = read_files(folder).and_then(|files| Lesson::parse(id, files));
    lesson.with_context(|| format!("cannot load the lesson in {shown}"))
}

/// Reads all files in a folder, except hidden files. Symbolic links to files are followed, but
/// links to directories are not.
fn read_files(folder: &Path) -> anyhow::Result<LessonFiles> {
    let mut files = LessonFiles::new();
    let mut bytes = 0;
    let mut dirs = vec![PathBuf::new()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(folder.join(&dir))? {
            let entry = entry?;
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            let path = dir.join(entry.file_name());
            let unreadable = || format!("cannot read {}", path.display());
            let target = fs::metadata(entry.path()).with_context(unreadable)?;
            if entry.file_type()?.is_dir() {
                dirs.push(path);
            } else if target.is_file() {
                bytes += target.len();
                ensure!(
                    bytes <= MAX_LESSON_BYTES,
                    "the lesson's files exceed the limit of {} MiB",
                    MAX_LESSON_BYTES >> 20
                );
                let content = fs::read(entry.path()).with_context(unreadable)?;
                files.insert(path, content);
            }
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_built_in_lesson_is_whole_and_names_a_function_that_exists() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let manual = fs::read_to_string(root.join("docs/teach/lessons.md")).unwrap();
        let lessons = built_in_lessons().unwrap();
        assert!(lessons.len() >= 20);
        assert!(!FILES.iter().any(|(path, _)| path.split('/').nth(1) == Some("wrong")));
        for (number, lesson) in (1..).zip(lessons) {
            let Lesson { id, hints, explanation, settings, .. } = lesson;
            assert!(hints.len() >= 2 && !explanation.is_empty(), "{id}");
            assert!(root.join(format!("lessons/{number:02}-{id}")).exists(), "{id} is {number}");
            assert!(manual.contains(&format!("`{id}`")), "docs/teach/lessons.md lacks {id}");
            let source = settings.source.unwrap();
            assert!(
                embedded_function_code(&source).is_some(),
                "{id}: there is no function {source}"
            );
        }
    }

    #[test]
    fn a_lesson_is_found_by_name_or_number() {
        for wanted in ["first-pod", "1", "01", "01-first-pod"] {
            assert_eq!(find_lesson(wanted).unwrap().id, "first-pod");
        }
        for (wanted, expected) in [("", "lists"), ("0", "lists"), ("Probe", "try probes")] {
            assert!(find_lesson(wanted).unwrap_err().to_string().contains(expected), "{wanted}");
        }
    }

    #[test]
    fn a_course_is_in_numeric_order() {
        let dir = tempfile::tempdir().unwrap();
        let folders = ["2-b", "10-a", "extra"].map(|name| dir.path().join(name));
        for folder in &folders {
            fs::create_dir(folder).unwrap();
            fs::write(folder.join(PAGE_FILE), "").unwrap();
        }
        fs::create_dir(dir.path().join("slides")).unwrap();
        assert_eq!(lesson_folders_in(dir.path()).unwrap(), folders);
    }
}
