//! Finds tests that would never run, for example because the `main.rs` of a test binary does not
//! declare their module.

use std::fs;

#[test]
fn every_file_of_a_test_program_is_one_of_its_modules() {
    let mut roots = crate::files(|name| name == "main.rs");
    roots.retain(|root| ["tests/main.rs", "e2e/main.rs"].iter().any(|end| root.ends_with(end)));
    assert!(roots.len() >= 5, "test programs are found: {roots:?}");
    for root in roots {
        let directory = root.parent().unwrap();
        let modules = fs::read_to_string(&root).unwrap();
        let manifest = fs::read_to_string(directory.with_file_name("Cargo.toml")).unwrap();
        for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            let is_module =
                path.extension().is_some_and(|end| end == "rs") || path.join("mod.rs").exists();
            let name = path.file_stem().unwrap().to_str().unwrap();
            let runs = name == "common"
                || modules.contains(&format!("mod {name};"))
                || manifest.contains(&format!("name = \"{name}\""));
            assert!(!is_module || runs || path == root, "add `mod {name};` to {}", root.display());
        }
    }
}

#[test]
fn a_program_that_is_not_compiled_for_tests_has_none() {
    let manifest = fs::read_to_string(crate::repository().join("bench/Cargo.toml")).unwrap();
    let benches = manifest.lines().filter(|line| line.contains("test = false"));
    let benches = benches.map(|line| format!("bench/src/bin/{}", line.split('"').nth(1).unwrap()));
    let others = ["cli/src/bin", "examples/operator/src"].map(String::from);
    let programs = Vec::from_iter(benches.chain(others).map(|path| crate::repository().join(path)));
    for file in crate::files(|name| name.ends_with(".rs")) {
        if programs.iter().any(|program| file.with_extension("").starts_with(program)) {
            let has_tests = fs::read_to_string(&file).unwrap().contains("test]");
            assert!(!has_tests, "the tests of {file:?} do not run; remove its `test = false`");
        }
    }
}
