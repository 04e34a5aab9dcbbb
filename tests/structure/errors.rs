//! Checks that errors have proper types. The number of `Result` types whose error is a plain string
//! may only decrease.

/// The current number of `Result` types with a string error. Most of them are part of a released
/// signature, or parse a flag for clap.
const STRING_ERRORS: usize = 146;

#[test]
fn string_errors_do_not_grow() {
    let files = crate::product_files();
    let counts = files.iter().map(|(path, code)| (path, count_string_errors(code)));
    let counts = Vec::from_iter(counts.filter(|(_, count)| *count > 0));
    let found: usize = counts.iter().map(|(_, count)| count).sum();
    assert!(found <= STRING_ERRORS, "{found} string errors; give the new ones a type: {counts:?}");
    assert_eq!(found, STRING_ERRORS, "lower STRING_ERRORS to keep the gain");
}

#[test]
fn only_the_error_of_a_result_counts() {
    assert_eq!(count_string_errors("Result<String, Error> io::Result<Map<K, String>>"), 0);
    assert_eq!(
        count_string_errors("Result<Box<dyn Fn() -> u8>, String> Result<(), &'static str>"),
        2
    );
    assert_eq!(count_string_errors("Result<\n    Result<(), String>,\n    String,\n>"), 2);
}

fn count_string_errors(code: &str) -> usize {
    let code = code.replace("->", "").replace(char::is_whitespace, "");
    let fails_with_text = |&(offset, opening): &(usize, &str)| {
        let rest = &code[offset + opening.len()..];
        let mut depth = 1;
        let end = rest.find(|c| {
            depth += i32::from(c == '<') - i32::from(c == '>');
            depth == 0
        });
        let types = rest[..end.unwrap_or(0)].trim_end_matches(',');
        [",String", ",&str", ",&'staticstr"].iter().any(|text| types.ends_with(text))
    };
    code.match_indices("Result<").filter(fails_with_text).count()
}
