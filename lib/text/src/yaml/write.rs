//! Writes objects and kubeconfigs in the layout of `kubectl -o yaml`.

use serde::de::Error as _;
use serde_json::Value;

use crate::yaml::Error;

/// Writes a value as a single YAML document. A string is quoted if YAML 1.1 or YAML 1.2 would
/// otherwise read it as another type. Printable text with several lines becomes a literal block.
pub fn write(value: &Value) -> Result<String, Error> {
    let options = serde_saphyr::ser_options! {
        compact_list_indent: true,
        // Long lines are not wrapped, so that they can be searched.
        folded_wrap_chars: usize::MAX,
    };
    serde_saphyr::to_string_with_options(value, options).map_err(Error::custom)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn strings_that_look_like_other_types_are_quoted() {
        let texts = "yes|no|y|on|Off|nO|null|1e3|0123|0o17|1_000|12:30|.inf|2001-01-01|~|=|<<|";
        for text in texts.split('|') {
            let written = write(&json!({text: text})).unwrap();
            assert_eq!(written, format!("\"{text}\": \"{text}\"\n"));
        }
    }

    #[test]
    fn a_kubeconfig_has_the_layout_of_kubectl() {
        let file = json!({"a": [{"name": "admin@skiff", "server": "https://[::1]:6443"}], "b": {}});
        let expected = "a:\n- name: admin@skiff\n  server: https://[::1]:6443\nb: {}\n";
        assert_eq!(write(&file).unwrap(), expected);
    }

    #[test]
    fn nothing_is_lost() {
        let parts =
            ["", "a", "0", "\0", "\\", "\\0", "\"", "'", " ", "\n", "\t", ":", "#", "\u{85}", "é"];
        let pairs = parts.iter().flat_map(|first| parts.map(|second| format!("{first}{second}")));
        let texts = pairs.flat_map(|pair| parts.map(|third| format!("{pair}{third}")));
        for text in texts.chain(["long words ".repeat(200)]) {
            let file = json!({&text: [&text, null, true, -1, 1.5, u64::MAX, [], {}]});
            assert_eq!(crate::yaml::read(&write(&file).unwrap()).unwrap(), file);
        }
    }
}
