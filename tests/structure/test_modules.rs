//! A crate has one test program, so a file that its `main.rs` forgets would never run.

use std::fs;

#[test]
fn every_file_of_a_test_program_is_one_of_its_modules() {
    let mut roots = crate::files(|name| name == "main.rs");
    roots.retain(|root| ["tests/main.rs", "e2e/main.rs"].iter().any(|end| root.ends_with(end)));
    assert!(roots.len() > 5, "test programs are found: {roots:?}");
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
