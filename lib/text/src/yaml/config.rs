//! Writes Skiff's configuration files, such as kubeconfigs, with `serde_yaml`.
//!
//! `serde_yaml` decides which strings to quote by the rules of YAML 1.2. But kubectl and PyYAML
//! follow YAML 1.1, where an unquoted `no`, `1_000` or `12:30` is not a string. `serde_yaml` has no
//! option to force quotes. However, it always uses double quotes for a string that contains a NUL
//! character. So this module appends a NUL to every string that could be misread. Then it removes
//! the NUL's escape sequence from the output.

use serde::de::Error as _;
use serde_json::Value;

use crate::yaml::{Error, Scalar};

/// Writes a value as a single YAML document. Strings and keys are quoted so that both YAML 1.1 and
/// YAML 1.2 read them as strings.
pub fn write_config(value: &Value) -> Result<String, Error> {
    let text = serde_yaml::to_string(&with_quotes_forced(value)).map_err(Error::custom)?;
    // `with_quotes_forced` appended a NUL character to some strings, so that `serde_yaml` puts them
    // in double quotes. Now remove each NUL, which is written as `\0` just before the closing
    // quote.
    //
    // The pattern cannot match anywhere else. A quote inside a quoted string always follows a
    // backslash, and unquoted strings contain no quote or backslash.
    Ok(text.replace(r#"\0""#, "\""))
}

fn with_quotes_forced(value: &Value) -> Value {
    let force_quotes = |text: &str| {
        if is_safe_without_quotes(text) { text.to_owned() } else { format!("{text}\0") }
    };
    match value {
        Value::String(text) => force_quotes(text).into(),
        Value::Array(items) => items.iter().map(with_quotes_forced).collect(),
        Value::Object(map) => {
            map.iter().map(|(key, value)| (force_quotes(key), with_quotes_forced(value))).collect()
        }
        other => other.clone(),
    }
}

/// Returns true if the text is a name, a path, a URL or base64, and every YAML parser reads it as a
/// string.
fn is_safe_without_quotes(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:@+=[]".contains(c))
        && Scalar::of(&text.to_ascii_lowercase()) == Scalar::Text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn strings_that_look_like_other_types_are_quoted() {
        let texts = "no|y|on|Off|nO|null|1e3|0123|0o17|1_000|12:30|.inf|2001-01-01|~|=|<<|";
        for text in texts.split('|') {
            let written = write_config(&json!({text: text})).unwrap();
            assert_eq!(written, format!("\"{text}\": \"{text}\"\n"));
        }
    }

    #[test]
    fn a_kubeconfig_has_the_layout_of_kubectl() {
        let file = json!({"a": [{"name": "admin@skiff", "server": "https://[::1]:6443"}], "b": {}});
        let expected = "a:\n- name: admin@skiff\n  server: https://[::1]:6443\nb: {}\n";
        assert_eq!(write_config(&file).unwrap(), expected);
    }

    #[test]
    fn nothing_is_lost() {
        let parts =
            ["", "a", "0", "\0", "\\", "\\0", "\"", "'", " ", "\n", "\t", ":", "#", "\u{85}", "é"];
        let pairs = parts.iter().flat_map(|first| parts.map(|second| format!("{first}{second}")));
        let texts = pairs.flat_map(|pair| parts.map(|third| format!("{pair}{third}")));
        for text in texts.chain(["long words ".repeat(200)]) {
            let file = json!({&text: [&text, null, true, -1, 1.5, u64::MAX, [], {}]});
            assert_eq!(crate::yaml::read(&write_config(&file).unwrap()).unwrap(), file);
        }
    }
}
