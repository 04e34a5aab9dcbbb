//! Saves an object that was edited in the dashboard, as a patch of the edited fields.
//!
//! Controllers write to an object while the user edits its text, so replacing the whole object
//! would often fail with a conflict. A patch keeps the controllers' changes. The user has to decide
//! only if both sides have changed the same field.

use anyhow::bail;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::FIELD_MANAGER;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::is_conflict;
use crate::skiffctl::shared::target::FoundObject;
use crate::skiffctl::shared::{manifest, overwrite, write};

/// The maximum number of attempts to save. An attempt fails if another client writes the object
/// between the read and the patch.
const MAX_ATTEMPTS: u32 = 8;
/// The metadata fields that only the server writes.
const SERVER_METADATA_FIELDS: [&str; 5] =
    ["resourceVersion", "generation", "uid", "creationTimestamp", "managedFields"];

/// Saves the edited `text`. Returns JSON with the saved `object` and the server's `warnings`, or
/// with the `conflict` that prevents saving.
pub(super) async fn save_edited_object(
    session: &Session,
    original: &FoundObject,
    text: &str,
    overwrite: bool,
) -> anyhow::Result<Value> {
    let (mut patch, content_type) = patch_between(original, &parse_edited_object(original, text)?);
    let path = format!("{}?fieldManager={FIELD_MANAGER}&fieldValidation=Strict", original.path());
    for _ in 0..MAX_ATTEMPTS {
        let live = session.get(&original.path()).await?;
        if !overwrite && let Some(conflict) = describe_conflict(original, &patch, &live) {
            return Ok(json!({"conflict": conflict}));
        }
        patch.put(&["metadata", "resourceVersion"], live["metadata"]["resourceVersion"].clone());
        let saved = match session.patch(&path, content_type, &patch).await {
            Err(error) if is_conflict(&error) => continue,
            saved => saved?,
        };
        let warnings = session.take_warnings();
        return Ok(json!({"changed": saved != live, "object": saved, "warnings": warnings}));
    }
    bail!(
        "cannot save {}, because other clients keep changing it; try again",
        original.type_and_name()
    )
}

/// Parses the edited text, and checks that it still describes the same object.
fn parse_edited_object(original: &FoundObject, text: &str) -> anyhow::Result<Value> {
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

/// Returns the patch that turns `original` into `later`, and the patch's content type.
fn patch_between(original: &FoundObject, later: &Value) -> (Value, &'static str) {
    let [before, after] = [&original.object, later].map(|object| {
        let mut object = object.clone();
        if let Some(metadata) = object.place(&["metadata"]).as_object_mut() {
            metadata.retain(|field, _| !SERVER_METADATA_FIELDS.contains(&field.as_str()));
        }
        // `later` is the changed version of the object. If it has no `status`, remove the status
        // from both versions, so that the patch does not try to delete the status.
        if later["status"].is_null()
            && let Some(fields) = object.as_object_mut()
        {
            fields.remove("status");
        }
        object
    });
    write::patch_between(&original.kind, &before, &after)
}

/// Describes the conflict if `patch` would undo a change by another client. Returns `None` if there
/// is no such conflict.
fn describe_conflict(original: &FoundObject, patch: &Value, live: &Value) -> Option<String> {
    if live["metadata"]["uid"] != original.object["metadata"]["uid"] {
        return Some(format!("{} was deleted and created again", original.type_and_name()));
    }
    let field = overwrite::find_conflicting_field(patch, &patch_between(original, live).0)?;
    Some(format!("Somebody else changed {}", field.trim_start_matches('.')))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::skiffctl::shared::discover::Kind;

    const TEXT: &str = "{apiVersion: apps/v1, kind: Deployment, spec: {replicas: 1, paused: true}, \
        metadata: {name: web, namespace: shop, uid: one, generation: 1}, status: {replicas: 0}}";

    fn original_deployment() -> FoundObject {
        let kind = Kind::built_in("apps/v1", "Deployment").unwrap();
        FoundObject { kind, namespace: "shop".into(), object: skiff_yaml::read(TEXT).unwrap() }
    }

    #[test]
    fn only_a_field_that_both_changed_is_a_conflict() {
        let original = original_deployment();
        let text = "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: web}\n\
            spec: {replicas: 2, paused: true}";
        let (patch, _) = patch_between(&original, &parse_edited_object(&original, text).unwrap());
        assert_eq!(patch, json!({"spec": {"replicas": 2}}));
        for (from, to, expected) in [
            ("replicas: 0", "replicas: 1", None),
            ("paused: true", "paused: false", None),
            ("replicas: 1", "replicas: 2", None),
            ("replicas: 1", "replicas: 3", Some("Somebody else changed spec.replicas")),
            ("uid: one", "uid: two", Some("deployment.apps/web was deleted and created again")),
        ] {
            let live = skiff_yaml::read(&TEXT.replace(from, to)).unwrap();
            assert_eq!(describe_conflict(&original, &patch, &live).as_deref(), expected, "{to}");
        }
    }

    #[test]
    fn the_text_must_stay_the_same_object() {
        let twice = format!("{TEXT}\n---\n{TEXT}");
        for text in [String::new(), twice, TEXT.replace("web", "db"), TEXT.replace("shop", "lab")] {
            assert!(parse_edited_object(&original_deployment(), &text).is_err(), "{text}");
        }
    }
}
