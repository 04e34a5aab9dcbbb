//! Checks the source code for mistakes that no Clippy lint detects.

use std::path::{Path, PathBuf};

/// The paths that are exempt from the check. Their code writes by index only into JSON values that
/// it has created itself.
const EXEMPT_PATHS: [&str; 2] = ["apiserver/src/discovery/mod.rs", "apiserver/src/pki"];

/// The pieces of code that modify a JSON value when they directly follow an index such as
/// `["spec"]`.
const WRITE_OPERATIONS: [&str; 6] =
    [" = ", ".take()", ".as_array_mut()", ".as_object_mut()", ".get_mut(", ".insert("];

fn collect_rust_files(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && !path.ends_with("tests") {
            collect_rust_files(&path, files);
        } else if path.extension().is_some_and(|ext| ext == "rs") {
            files.push(path);
        }
    }
}

/// Returns whether a line of code writes into JSON by index, as in `pod["spec"]["x"] = …` or
/// `&mut pod["spec"]`.
fn writes_by_index(line: &str) -> bool {
    let code = line.trim_start();
    if code.starts_with("//") {
        return false;
    }
    let has_write_after_index = code.match_indices("\"]").any(|(position, end)| {
        let after_index = &code[position + end.len()..];
        WRITE_OPERATIONS.iter().any(|write| after_index.starts_with(write))
    });
    let assigned =
        has_write_after_index && !code.starts_with("let ") && !code.starts_with("const ");
    let borrowed = code.match_indices("&mut ").any(|(position, word)| {
        let after_borrow = &code[position + word.len()..];
        let name_end = after_borrow.find(|c: char| !c.is_alphanumeric() && c != '_' && c != '.');
        name_end.is_some_and(|end| after_borrow[end..].starts_with("[\""))
    });
    assigned || borrowed
}

#[test]
fn untyped_json_is_not_written_by_index() {
    for (line, expected) in [
        (r#"    request["metadata"]["name"] = json!(name);"#, true),
        (r#"let spec = &mut pod["spec"];"#, true),
        (r#"for port in spec["ports"].as_array_mut() {"#, true),
        (r#"if pod["spec"]["nodeName"] == node {"#, false),
        (r#"// spec["x"] = 1"#, false),
        (r#"request.put(&["metadata", "name"], name);"#, false),
    ] {
        assert_eq!(writes_by_index(line), expected, "{line}");
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut files = Vec::new();
    for part in ["apiserver/src", "controllers/src"] {
        collect_rust_files(&root.join(part), &mut files);
    }
    assert!(files.len() > 100, "{}", files.len());
    let mut violations = Vec::new();
    for file in files {
        let name = file.strip_prefix(root).unwrap().display().to_string();
        if name.ends_with("tests.rs") || EXEMPT_PATHS.iter().any(|exempt| name.starts_with(exempt))
        {
            continue;
        }
        let text = std::fs::read_to_string(&file).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let lines = code.lines().enumerate().filter(|(_, line)| writes_by_index(line));
        violations
            .extend(lines.map(|(index, line)| format!("{name}:{}: {}", index + 1, line.trim())));
    }
    assert!(
        violations.is_empty(),
        "these lines write into JSON by index, which panics if the JSON has an unexpected \
         shape; use skiff_api::untyped::Place:\n{}",
        violations.join("\n")
    );
}
