//! Checks that the repository can be checked out completely on Windows and macOS, where
//! `vagrant up` builds from the checkout.

use std::collections::BTreeSet;
use std::fs;

#[test]
fn no_file_is_a_link_or_has_a_name_that_a_laptop_cannot_store() {
    let mut seen = BTreeSet::new();
    let mut directories = vec![crate::repository().to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().to_lowercase();
            if name.starts_with('.') || ["target", "node_modules"].contains(&name.as_str()) {
                continue;
            }
            assert!(!path.is_symlink(), "Git for Windows makes a text file of the link {path:?}");
            let is_device = ["aux", "con", "nul", "prn"].contains(&name.split('.').next().unwrap());
            let is_refused = is_device || name.contains(['<', '>', ':', '"', '\\', '|', '?', '*']);
            assert!(!is_refused, "Windows refuses the name of {path:?}");
            assert!(seen.insert(path.with_file_name(name)), "only case sets {path:?} apart");
            if path.is_dir() {
                directories.push(path);
            }
        }
    }
    assert!(seen.contains(&crate::repository().join("vagrant/provision")));
}

/// The script exists twice, because users copy either file alone to their machines, and the
/// repository may not contain symbolic links.
#[test]
fn both_provision_scripts_are_equal() {
    let read = |path| fs::read(crate::repository().join(path)).unwrap();
    let is_equal = read("packaging/provision") == read("vagrant/provision");
    assert!(is_equal, "run `cp packaging/provision vagrant/`");
}
