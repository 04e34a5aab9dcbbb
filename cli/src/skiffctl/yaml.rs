//! Reads and writes YAML like `kubectl`.
//!
//! Manifests follow YAML 1.1, in which `0440` is an octal number and `yes` a
//! boolean. The output quotes text that YAML 1.1 would read as another type.

use serde_json::Value;
use serde_saphyr::{DuplicateKeyPolicy, Options, SerializerOptions};

/// Parses all documents except empty ones. JSON has its own parser, because it
/// may be indented by tabs, which YAML forbids.
pub(super) fn documents(text: &str) -> anyhow::Result<Vec<Value>> {
    if text.trim_start().starts_with('{')
        && let Ok(documents) = serde_json::Deserializer::from_str(text).into_iter().collect()
    {
        return Ok(documents);
    }
    let documents: Vec<Value> = serde_saphyr::from_multiple_with_options(text, reading())?;
    Ok(documents.into_iter().filter(|document| !document.is_null()).collect())
}

/// Formats a value as one document.
pub(crate) fn to_string(value: &Value) -> anyhow::Result<String> {
    Ok(serde_saphyr::to_string_with_options(value, writing())?)
}

fn reading() -> Options {
    serde_saphyr::options! {
        legacy_octal_numbers: true,
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        // No size limit for the user's own files.
        budget: None,
        // Errors have one line.
        with_snippet: false,
    }
}

fn writing() -> SerializerOptions {
    serde_saphyr::ser_options! {
        compact_list_indent: true,
        // Long lines are not wrapped, so that they can be searched.
        folded_wrap_chars: usize::MAX,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn scalars_are_read_like_kubectl() {
        let cases = [
            ("0440", json!(288)),
            ("0o440", json!(288)),
            ("'0440'", json!("0440")),
            ("1_000", json!(1000)),
            ("yes", json!(true)),
            ("\"yes\"", json!("yes")),
            ("!!str 5", json!("5")),
            ("2001-12-14", json!("2001-12-14")),
            ("12:30", json!("12:30")),
            ("1.2.3", json!("1.2.3")),
            ("512Mi", json!("512Mi")),
            ("18446744073709551615", json!(u64::MAX)),
            ("~", json!(null)),
        ];
        for (text, expected) in cases {
            let read = documents(&format!("a: {text}\n")).unwrap();
            assert_eq!(read, [json!({"a": expected})], "{text}");
        }
        let merged = documents("a: &a {b: 1, c: 2}\nd: {<<: *a, c: 3}\n").unwrap();
        assert_eq!(merged[0]["d"], json!({"b": 1, "c": 3}));
    }

    #[test]
    fn documents_are_separated() {
        let text = "# first\n---\na: 1\n---\n---\na: 2\n...\n---\nnull\n";
        assert_eq!(documents(text).unwrap(), [json!({"a": 1}), json!({"a": 2})]);
        assert_eq!(documents("{\n\t\"a\": 1\n}\n{\"a\": 2}").unwrap().len(), 2);
        let error = documents("a: [\n").unwrap_err().to_string();
        assert!(error.contains("line 1") && !error.contains('\n'), "{error}");
    }

    #[test]
    fn text_is_quoted_for_yaml_1_1() {
        for text in ["yes", "no", "on", "y", "N", "null", "~", "1_000", "0440", "12:30", "=", "1e3"]
            .into_iter()
            .chain(["2001-12-14", "2026-01-01T00:00:00Z", "0x1f", "", "- a", "a: b"])
        {
            assert_eq!(to_string(&json!({"a": text})).unwrap(), format!("a: \"{text}\"\n"));
        }
        let long = "word ".repeat(50) + "end";
        let value = json!({"args": ["-c", "a\nb\n", " x\n y"], "long": long, "yes": 1, "e": {}});
        let written = to_string(&value).unwrap();
        assert!(written.contains(&format!("long: {long}\n")), "{written}");
        assert!(written.contains("args:\n- -c\n- |\n  a\n  b\n"), "{written}");
        assert_eq!(documents(&written).unwrap(), [value]);
    }
}
