//! Saves an object that was edited in the dashboard.
//!
//! Controllers write to an object while the user edits its text, so replacing the whole object
//! would often fail with a conflict. A merge keeps the controllers' changes. The user has to decide
//! only if both sides have changed the same field.

use anyhow::bail;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::FIELD_MANAGER;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::manifest;
use crate::skiffctl::shared::overwrite::Overwrites;
use crate::skiffctl::shared::target::FoundObject;
use crate::skiffctl::shared::write::{self, EditOutcome};

/// Saves the edited `text`, unless it overwrites more than the user has `accepted`. Returns JSON
/// with the saved object's `text` and the server's `warnings`, or with the `overwrites` that the
/// user has to decide on.
pub(super) async fn save_edited_object(
    session: &Session,
    original: &FoundObject,
    text: &str,
    accepted: &Overwrites,
) -> anyhow::Result<Value> {
    let edited = parse_edited_object(original, text)?;
    let query = format!("?fieldManager={FIELD_MANAGER}&fieldValidation=Strict");
    match write::try_save_edit(session, original, None, &edited, &query, accepted).await? {
        EditOutcome::Saved { object, changed } => {
            let text = skiff_text::yaml::write(&object)?;
            Ok(json!({"text": text, "changed": changed, "warnings": session.take_warnings()}))
        }
        EditOutcome::WouldOverwrite(overwrites) => Ok(json!({"overwrites": overwrites})),
    }
}

/// Parses the edited text, and checks that it still describes the same object.
fn parse_edited_object(original: &FoundObject, text: &str) -> anyhow::Result<Value> {
    skiff_text::yaml::reject_repeated_keys(text)?;
    let Ok([mut edited]) = <[Value; 1]>::try_from(manifest::parse(text)?) else {
        bail!(
            "The text must have exactly one object. To apply several objects, use the button \
             Apply YAML."
        );
    };
    if original.kind.namespaced && edited["metadata"]["namespace"].is_null() {
        edited.put(&["metadata", "namespace"], original.namespace.as_str());
    }
    let identity = ["/apiVersion", "/kind", "/metadata/name", "/metadata/namespace"];
    if identity.iter().any(|field| edited.pointer(field) != original.object.pointer(field)) {
        bail!(
            "apiVersion, kind, name and namespace cannot change. To create a copy, use the \
             button Apply YAML."
        );
    }
    Ok(edited)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::skiffctl::shared::discover::Kind;

    const TEXT: &str = "{apiVersion: apps/v1, kind: Deployment, spec: {replicas: 1}, \
        metadata: {name: web, namespace: shop}}";

    fn parse(text: &str) -> anyhow::Result<Value> {
        let kind = Kind::built_in("apps/v1", "Deployment").unwrap();
        let object = skiff_text::yaml::read(TEXT).unwrap();
        parse_edited_object(&FoundObject { kind, namespace: "shop".into(), object }, text)
    }

    #[test]
    fn the_text_must_stay_the_same_object() {
        assert_eq!(parse(&TEXT.replace(", namespace: shop", "")).unwrap(), parse(TEXT).unwrap());
        let twice = format!("{TEXT}\n---\n{TEXT}");
        for text in [String::new(), twice, TEXT.replace("web", "db"), TEXT.replace("shop", "lab")] {
            assert!(parse(&text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_repeated_key_is_refused() {
        let text = TEXT.replace("replicas: 1", "replicas: 1,\n replicas: 2");
        let error = parse(&text).unwrap_err().to_string();
        assert!(error.starts_with("line 2: key \"replicas\" is repeated"), "{error}");
    }
}
