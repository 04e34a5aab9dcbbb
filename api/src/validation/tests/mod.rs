//! Validation tests that cover many kinds at once.

mod manifests;

/// Searches the validation code for patterns that compare each list item with all earlier items.
///
/// A client controls the length of a list. For a request body of three megabytes, such quadratic
/// code takes minutes, while a `HashSet` takes almost no time.
#[test]
fn validation_is_not_quadratic() {
    fn collect_source_files(
        directory: &std::path::Path,
        source_files: &mut Vec<std::path::PathBuf>,
    ) {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            match path.is_dir() {
                true if !path.ends_with("tests") => collect_source_files(&path, source_files),
                false if path.ends_with("tests.rs") => {}
                false => source_files.push(path),
                true => {}
            }
        }
    }
    let mut source_files = Vec::new();
    for directory in ["kinds", "validation"] {
        collect_source_files(
            &std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(directory),
            &mut source_files,
        );
    }
    assert!(source_files.len() > 30);
    for path in source_files {
        for (line, text) in std::fs::read_to_string(&path).unwrap().lines().enumerate() {
            let quadratic_patterns = ["[..index]", "[..at]", "[..nth]", "seen.contains("];
            let location = format!("{}:{}", path.display(), line + 1);
            assert!(
                !quadratic_patterns.iter().any(|pattern| text.contains(pattern)),
                "{location}: use a HashSet: {text}"
            );
        }
    }
}
