//! Checks that the timeouts in unit and integration tests are multiplied by `TEST_SLOWDOWN`.

/// Pieces of source code that come directly before a timeout's value.
const TIMEOUT_PREFIXES: &[&str] =
    &["timeout(", "timeout(Some(", "elapsed() <", "deadline = Instant::now() +"];

/// Finds the timeouts in test code that begin with a literal or a constant, and so are not scaled.
/// Tests with a paused Tokio clock are skipped.
fn unscaled_timeouts(tests: &str) -> Vec<&str> {
    let real_time_tests =
        tests.split("#[tokio::test").filter(|test| !test.starts_with("(start_paused"));
    let after_prefixes = real_time_tests.flat_map(|test| {
        TIMEOUT_PREFIXES.iter().flat_map(move |prefix| test.split(*prefix).skip(1))
    });
    let limits = after_prefixes.filter_map(|code| code.trim_start().lines().next());
    let limits = limits.map(|limit| limit.trim_start_matches("std::time::"));
    Vec::from_iter(limits.filter(|limit| {
        let is_fixed =
            limit.starts_with(|first: char| first.is_ascii_uppercase() || first.is_ascii_digit());
        is_fixed
            && !["Some(", "None", "Duration::ZERO"].iter().any(|start| limit.starts_with(start))
    }))
}

#[test]
fn deadlines_are_scaled() {
    assert_eq!(unscaled_timeouts("timeout(scaled(LIMIT), a); timeout(\n LIMIT, b)"), ["LIMIT, b)"]);
    for file in crate::files(|name| name.ends_with(".rs")) {
        let path = file.strip_prefix(crate::repository()).unwrap().to_str().unwrap();
        // Skip the end-to-end tests, because the helpers in `tests/support` scale their timeouts.
        if path.starts_with("tests/") {
            continue;
        }
        let text = std::fs::read_to_string(&file).unwrap();
        let start = if path.contains("tests") { Some(0) } else { text.find("mod tests {") };
        let found = unscaled_timeouts(&text[start.unwrap_or(text.len())..]);
        assert!(found.is_empty(), "{path}: use skiff_test_needs::scaled for {found:?}");
    }
}
