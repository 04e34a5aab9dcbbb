//! Applies the manifests that the user has pasted into the dashboard, and reports on each object.
//!
//! A dry run creates nothing, so the server cannot check an object whose Namespace or
//! CustomResourceDefinition is new too. Such an object is reported as waiting, not as invalid.

use std::collections::BTreeSet;

use anyhow::{Context, bail};
use kube::core::Status;
use serde::Serialize;
use serde_json::Value;
use skiff_api::meta;

use super::FIELD_MANAGER;
use crate::skiffctl::advanced::apply::{self, ApplyArgs};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::manifest::Manifest;
use crate::skiffctl::shared::target::{self, FoundObject};
use crate::skiffctl::shared::{errors, manifest, request};

/// The maximum size of a manifest for a client-side apply. Such an apply stores a copy of the
/// manifest in an annotation. All annotations of an object together are limited to 256 KiB.
const MAX_CLIENT_SIDE_APPLY_BYTES: usize = 128 << 10;

/// Applies each object in `text`, and returns a list with the result for each object. A failure
/// does not stop the remaining objects, unless the server no longer answers.
pub(super) async fn apply_manifests(
    session: &Session,
    text: &str,
    dry_run: bool,
) -> anyhow::Result<Value> {
    let manifests = parse_in_order_of_creation(text).context("Nothing was applied")?;
    if manifests.is_empty() {
        bail!("The text has no objects. Paste a manifest with apiVersion, kind and metadata.");
    }
    session.kinds().await?;
    // The Namespaces and CustomResourceDefinitions that a dry run has accepted but not created.
    let mut pending = Vec::new();
    let mut results = Vec::new();
    for manifest in manifests {
        let desired = manifest.object.clone();
        let applied = apply_manifest(session, manifest).await;
        let mut result = ApplyResult::new(&desired, session);
        match applied {
            Ok((done, live)) => {
                result.done = Some(done);
                result.namespace = meta::namespace(&live).to_owned();
                if meta::is_deleting(&live) {
                    let warning = "This object is being deleted; apply it again when it is gone.";
                    result.warnings.insert(warning.into());
                }
                if dry_run && is_prerequisite(&desired) {
                    pending.push(desired);
                }
            }
            Err(error) if error.is::<errors::Unanswered>() => return Err(error),
            Err(error) => {
                if errors::is_not_found(&error) {
                    result.waits_for = find_prerequisite(&pending, &desired, &session.namespace);
                }
                if result.waits_for.is_none() {
                    let status = errors::api_status_of(&error);
                    result.refusal = status.filter(|status| status.code == 403).cloned();
                    result.error = Some(errors::format_without_error_prefix(&error));
                }
            }
        }
        results.push(result);
    }
    Ok(serde_json::to_value(results)?)
}

/// What happened to one object of the text. Exactly one of `done`, `waits_for` and `error` is set.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct ApplyResult {
    api_version: String,
    kind: String,
    namespace: String,
    name: String,
    /// A word for the outcome, such as `created`.
    done: Option<&'static str>,
    /// The object of the same text that has to exist before a dry run can check this object.
    waits_for: Option<String>,
    error: Option<String>,
    /// The server's answer if it has forbidden the request. The page explains such answers.
    refusal: Option<Status>,
    warnings: BTreeSet<String>,
}

impl ApplyResult {
    /// Starts the result for the object `desired`, with the session's new warnings.
    fn new(desired: &Value, session: &Session) -> Self {
        Self {
            api_version: text_field(desired, "apiVersion").to_owned(),
            kind: text_field(desired, "kind").to_owned(),
            namespace: meta::namespace(desired).to_owned(),
            name: meta::name(desired).to_owned(),
            warnings: session.take_warnings(),
            ..Self::default()
        }
    }
}

fn text_field<'a>(object: &'a Value, name: &str) -> &'a str {
    object.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Parses the manifests, and moves the objects that other objects may need to the front.
fn parse_in_order_of_creation(text: &str) -> anyhow::Result<Vec<Manifest>> {
    let text = skiff_text::yaml::decode(text.as_bytes())?;
    skiff_text::yaml::reject_repeated_keys(&text)?;
    let mut manifests = manifest::parse_with_origins(&text)?;
    manifests.sort_by_key(|manifest| !is_prerequisite(&manifest.object));
    Ok(manifests)
}

fn is_prerequisite(object: &Value) -> bool {
    matches!(text_field(object, "kind"), "Namespace" | "CustomResourceDefinition")
}

/// Finds the Namespace or the CustomResourceDefinition of `object` among the `pending` objects.
/// Returns its kind and name.
fn find_prerequisite(pending: &[Value], object: &Value, default_namespace: &str) -> Option<String> {
    let namespace = match meta::namespace(object) {
        "" => default_namespace,
        given => given,
    };
    let is_kind_of_object = |kind: &Kind| {
        kind.kind == text_field(object, "kind")
            && kind.api_version() == text_field(object, "apiVersion")
    };
    let needed = pending.iter().find(|candidate| match text_field(candidate, "kind") {
        "Namespace" => meta::name(candidate) == namespace,
        _ => Kind::defined_by_crd(candidate).iter().any(is_kind_of_object),
    })?;
    Some(format!("{} {}", text_field(needed, "kind"), meta::name(needed)))
}

/// Applies one manifest. Returns a word for the outcome, such as `created`, and the resulting
/// object.
async fn apply_manifest(
    session: &Session,
    manifest: Manifest,
) -> anyhow::Result<(&'static str, Value)> {
    manifest.kind(session).await?;
    apply_object(session, manifest.object)
        .await
        .map_err(|error| manifest.origin.add_manifest_hint_to_error(error))
}

async fn apply_object(session: &Session, object: Value) -> anyhow::Result<(&'static str, Value)> {
    let found = resolve_kind_and_namespace(session, object).await?;
    let on_server = apply::encode_json_like_go(&found.object)?.len() > MAX_CLIENT_SIDE_APPLY_BYTES
        || session.get(&found.path()).await.is_ok_and(|live| was_applied_on_server(&live));
    let args = if on_server {
        ApplyArgs::forced_server_side(FIELD_MANAGER)
    } else {
        ApplyArgs::with_default_flags()
    };
    apply::apply_object(session, &args, &found.kind, &found.namespace, found.object).await
}

/// Whether the dashboard has written this object with server-side apply before. If so, only the
/// server knows the previous manifest. Only the server can then remove the fields that a new
/// manifest leaves out.
fn was_applied_on_server(live: &Value) -> bool {
    let mut entries = live["metadata"]["managedFields"].as_array().into_iter().flatten();
    entries.any(|entry| entry["manager"] == FIELD_MANAGER && entry["operation"] == "Apply")
}

/// Checks that a manifest has a valid name and namespace. Then finds its resource type, and the
/// namespace in which the object belongs.
pub(super) async fn resolve_kind_and_namespace(
    session: &Session,
    mut object: Value,
) -> anyhow::Result<FoundObject> {
    manifest::check_name_and_namespace(&mut object, &session.namespace)?;
    let kind = session.kind_of(&object).await?;
    let name = object["metadata"]["name"].as_str();
    request::check_name(name.context("metadata.name is missing")?)?;
    let namespace = target::namespace_of(session, &kind, &object)?;
    Ok(FoundObject { kind, namespace, object })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "
{apiVersion: v1, kind: ConfigMap, metadata: {name: a, namespace: shop}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: example.org/v1, kind: Note, metadata: {name: b, namespace: lab}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: notes.example.org}
spec: {group: example.org, names: {kind: Note, plural: notes}, versions: [{name: v1}]}
---
{apiVersion: example.org/v2, kind: Note, metadata: {name: c}}
";

    #[test]
    fn an_object_waits_only_for_its_own_namespace_or_definition() {
        let manifests = parse_in_order_of_creation(TEXT).unwrap();
        let objects = Vec::from_iter(manifests.into_iter().map(|manifest| manifest.object));
        let names = Vec::from_iter(objects.iter().map(meta::name));
        assert_eq!(names, ["shop", "notes.example.org", "a", "b", "c"]);

        let (pending, others) = objects.split_at(2);
        for (index, default_namespace, expected) in [
            (0, "default", Some("Namespace shop")),
            (1, "shop", Some("CustomResourceDefinition notes.example.org")),
            (2, "default", None),
            (2, "shop", Some("Namespace shop")),
        ] {
            let found = find_prerequisite(pending, &others[index], default_namespace);
            assert_eq!(found.as_deref(), expected, "{index} in {default_namespace}");
        }
    }

    #[test]
    fn manifests_without_a_separator_are_refused() {
        let text = "apiVersion: v1\nkind: ConfigMap\napiVersion: v1\nkind: Secret\n";
        let error = parse_in_order_of_creation(text).unwrap_err().to_string();
        assert!(error.starts_with("line 3: ") && error.contains("---"), "{error}");
    }
}
