//! The `describe` output for kinds that have no layout of their own, and for objects that cannot be
//! decoded. It shows all fields, with readable titles.

use serde_json::Value;
use skiff_api::meta;

use super::format::{TextMap, bracketed};
use super::page::{Page, put};

/// The fields that `describe` skips when it prints all fields of an object. The name, namespace,
/// labels and annotations are already at the top of the output, and `managedFields` does not help
/// the reader.
const SKIPPED_FIELDS: [&str; 5] = [
    ".metadata.managedFields",
    ".metadata.name",
    ".metadata.namespace",
    ".metadata.labels",
    ".metadata.annotations",
];

/// The words that are written in capital letters in a field's title.
const ACRONYMS: [&str; 5] = ["API", "URL", "UID", "OSB", "GUID"];

pub(super) fn describe_any_object(page: &mut Page, object: &Value) {
    put!(page, 0, "Name:\t{}", meta::name(object));
    put!(page, 0, "Namespace:\t{}", meta::namespace(object));
    page.write_labels("", "Labels", &text_map(&object["metadata"]["labels"]));
    page.write_annotations("", &text_map(&object["metadata"]["annotations"]));
    write_fields(page, 0, object, "");
}

/// Writes all fields of a JSON object, sorted by name. `path` is the position of `value` in the
/// described object, such as `.spec`.
pub(super) fn write_fields(page: &mut Page, level: usize, value: &Value, path: &str) {
    let mut fields = Vec::from_iter(value.as_object().into_iter().flatten());
    fields.sort_by_key(|(field, _)| *field);
    for (field, value) in fields {
        let path = format!("{path}.{field}");
        if SKIPPED_FIELDS.contains(&path.as_str()) {
            continue;
        }
        let title = field_title(field);
        match value {
            Value::Object(_) => {
                put!(page, level, "{title}:");
                write_fields(page, level + 1, value, &path);
            }
            Value::Array(items) => {
                put!(page, level, "{title}:");
                for item in items {
                    if item.is_object() {
                        write_fields(page, level + 1, item, &path);
                    } else {
                        put!(page, level + 1, "{}", value_text(item));
                    }
                }
            }
            Value::Null => put!(page, level, "{title}:\t<nil>"),
            plain => put!(page, level, "{title}:\t{}", value_text(plain)),
        }
    }
}

fn text_map(map: &Value) -> TextMap {
    Some(map.as_object()?.iter().map(|(key, value)| (key.clone(), value_text(value))).collect())
}

/// Formats a JSON value as text. A missing value becomes an empty string.
fn value_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => bracketed(&Vec::from_iter(items.iter().map(value_text))),
        other => other.to_string(),
    }
}

/// Converts a field name into a readable title. For example, `podIP` becomes `Pod IP`.
fn field_title(field: &str) -> String {
    if !field.chars().all(|c| c.is_alphabetic() || c == '-') {
        return field.to_owned();
    }
    let characters: Vec<char> = field.chars().collect();
    let mut words = vec![String::new()];
    for (index, character) in characters.iter().enumerate() {
        let before = index.checked_sub(1).map(|previous_index| characters[previous_index]);
        let after = characters.get(index + 1);
        let starts_word = before.is_some_and(|before| {
            character.is_uppercase()
                && (before.is_lowercase() || after.is_some_and(|after| after.is_lowercase()))
        });
        if starts_word {
            words.push(String::new());
        }
        if let Some(word) = words.last_mut() {
            if word.is_empty() {
                word.extend(character.to_uppercase());
            } else {
                word.push(*character);
            }
        }
    }
    for word in &mut words {
        let upper = word.to_uppercase();
        if ACRONYMS.contains(&upper.as_str()) {
            *word = upper;
        }
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn titles_are_readable() {
        let cases = [
            ("podIP", "Pod IP"),
            ("apiVersion", "API Version"),
            ("creationTimestamp", "Creation Timestamp"),
            ("uid", "UID"),
            ("HTTPServer", "HTTP Server"),
            ("app.kubernetes.io/name", "app.kubernetes.io/name"),
        ];
        for (field, expected) in cases {
            assert_eq!(field_title(field), expected);
        }
    }

    #[test]
    fn every_field_is_shown() {
        let mut page = Page::default();
        describe_any_object(
            &mut page,
            &json!({"kind": "Widget", "metadata": {"name": "a", "uid": "u", "managedFields": [{}]},
                "spec": {"sizes": [1, 2], "parts": [{"id": "x"}]}}),
        );
        let expected = "\
Name:         a
Namespace:    
Labels:       <none>
Annotations:  <none>
Kind:         Widget
Metadata:
  UID:  u
Spec:
  Parts:
    Id:  x
  Sizes:
    1
    2
";
        assert_eq!(page.finish(), expected);
    }
}
