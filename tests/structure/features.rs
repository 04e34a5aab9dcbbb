//! Checks that each feature in the README's list has an end-to-end test that `make test` runs.

#[test]
fn every_feature_has_a_core_test() {
    let read = |file| std::fs::read_to_string(crate::repository().join(file)).unwrap();
    let readme = read("README.md");
    let core = read("tests/e2e/core.txt");
    let section = readme.split("\n## ").find(|section| section.starts_with("Features")).unwrap();
    let features = Vec::from_iter(section.lines().filter(|line| line.starts_with("- ")));
    assert!(features.len() > 4, "the features are found: {features:?}");
    for line in features {
        let name = line.trim_start_matches(['-', ' ', '*', '[']).split([':', ']']).next().unwrap();
        let first = core.lines().skip_while(|line| *line != format!("[{name}]")).nth(1);
        // Only the form of the line is checked here. `scripts/run-tests` checks that the test
        // exists.
        let is_test = |line: &str| line.starts_with(char::is_lowercase);
        assert!(first.is_some_and(is_test), "add a test below [{name}] in tests/e2e/core.txt");
    }
}
