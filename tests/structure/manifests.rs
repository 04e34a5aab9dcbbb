//! Checks the Cargo feature `schemars`. Every library enables `k8s-openapi/schemars` by default for
//! outside crates that depend on it, but Skiff's own builds never compile that feature.

use std::fs;

/// The crates that contain only binaries or tests.
const NON_LIBRARY_CRATES: [&str; 4] = ["cli", "bench", "tests", "examples/operator"];

#[test]
fn schemars_is_a_default_that_the_workspace_switches_off() {
    let root = crate::repository();
    let workspace = fs::read_to_string(root.join("Cargo.toml")).unwrap();
    let mut libraries = 0;
    for file in crate::files(|name| name == "Cargo.toml") {
        let directory = file.parent().unwrap().strip_prefix(root).unwrap().to_str().unwrap();
        let manifest = fs::read_to_string(&file).unwrap();
        let needs = manifest.split("[dev-dependencies]").next().unwrap();
        let has_types = ["k8s-openapi", "skiff-api", "skiff-client", "skiff-codec"]
            .iter()
            .any(|name| needs.contains(&format!("\n{name}.workspace")));
        if has_types && !NON_LIBRARY_CRATES.contains(&directory) {
            assert!(manifest.contains(r#"default = ["schemars"]"#), "{file:?} lacks the feature");
            let with_defaults = format!(r#"{{ path = "{directory}" }}"#);
            assert!(
                !workspace.contains(&with_defaults),
                "{directory} needs default-features = false"
            );
            libraries += 1;
        }
    }
    assert!(libraries > 10, "libraries are found");
}
