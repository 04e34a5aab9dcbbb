//! Sends creations, changes and deletions, and reports the results.

use anyhow::bail;
use http::Method;
use serde_json::{Value, json};
use skiff_api::catalogue::Outline;
use skiff_api::patch::three_way;
use skiff_api::shape::{Full, Shape, Struct, canonicalize};
use skiff_api::untyped::Place as _;

use super::connect::Session;
use super::discover::{Kind, percent_encode};
use super::errors::{is_conflict, is_not_found};
use super::output::Format;
use super::overwrite::find_conflicting_field;
use super::target::FoundObject;
use crate::skiffctl::args::{DryRun, WriteArgs};

/// Content types of patches.
pub(crate) const MERGE_PATCH: &str = "application/merge-patch+json";
pub(crate) const STRATEGIC_MERGE_PATCH: &str = "application/strategic-merge-patch+json";
pub(crate) const JSON_PATCH: &str = "application/json-patch+json";

/// Number of attempts after conflicts with other writers.
pub(crate) const MAX_WRITE_ATTEMPTS: u32 = 5;

/// Prints the results of a command that writes: a line for each object, or the
/// objects themselves.
pub(crate) struct ResultPrinter {
    format: Option<Format>,
    dry_run: DryRun,
}

impl ResultPrinter {
    pub(crate) fn new(write: &WriteArgs) -> anyhow::Result<Self> {
        let format = match write.output.as_deref().filter(|output| !output.is_empty()) {
            None => None,
            Some(output) => match Format::parse(output)? {
                Format::Table { .. } => bail!("--output {output} is for `get` only"),
                format => Some(format.with_managed_fields(write.show_managed_fields)),
            },
        };
        Ok(Self { format, dry_run: write.dry_run })
    }

    /// Whether objects are printed instead of lines.
    pub(crate) fn prints_objects(&self) -> bool {
        self.format.is_some()
    }

    /// Prints the objects of a whole command as one document, if objects are printed.
    pub(crate) fn print_list(&self, all: &[FoundObject]) -> anyhow::Result<()> {
        let Some(format) = self.format.as_ref().filter(|_| !all.is_empty()) else { return Ok(()) };
        format.print(
            all.iter().map(|found| (found.kind.clone(), found.object.clone())).collect(),
            true,
        )
    }

    /// Reports that `object` was `done`, such as `created`.
    pub(crate) fn print_result(
        &self,
        kind: &Kind,
        object: Value,
        done: &str,
    ) -> anyhow::Result<()> {
        match &self.format {
            Some(format) => format.print(vec![(kind.clone(), object)], true),
            None => {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                println!("{} {done}{}", kind.type_and_name(name), dry_run_suffix(self.dry_run));
                Ok(())
            }
        }
    }
}

/// Marks the lines of a command that changes nothing.
pub(crate) fn dry_run_suffix(dry_run: DryRun) -> &'static str {
    match dry_run {
        DryRun::None => "",
        DryRun::Client => " (dry run)",
        DryRun::Server => " (server dry run)",
    }
}

/// Query of a write. `verb` is part of the default field manager.
pub(crate) fn field_manager_query(write: &WriteArgs, verb: &str) -> String {
    let manager = write.field_manager.clone().unwrap_or_else(|| format!("skiffctl-{verb}"));
    format!("?fieldManager={}", percent_encode(&manager))
}

/// Removes the version from an exported object, with which it could not be created.
pub(crate) fn remove_resource_version(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("resourceVersion");
    }
}

/// Removes a field. A value that is no mapping stays as it is.
pub(crate) fn remove_field(mapping: &mut Value, field: &str) {
    if let Value::Object(fields) = mapping {
        fields.remove(field);
    }
}

/// Creates a generated object, unless the command only shows it. Then it gets the empty fields
/// that kubectl prints, such as `resources: {}`, which courses tell students to fill.
pub(crate) async fn create(
    session: &Session,
    write: &WriteArgs,
    verb: &str,
    kind: &Kind,
    namespace: &str,
    object: Value,
) -> anyhow::Result<Value> {
    if write.dry_run == DryRun::Client {
        let mut canonical = object.clone();
        // A template may have placeholders where the type wants a quantity.
        return match shape_of(kind).filter(|shape| canonicalize(&mut canonical, shape).is_ok()) {
            Some(shape) => Ok(serde_json::to_value(Full(&canonical, Shape::Struct(shape)))?),
            None => Ok(object),
        };
    }
    let path = kind.path(Some(namespace)) + &field_manager_query(write, verb);
    session.request_json(Method::POST, &path, Some(&object)).await
}

/// Changes an object to `after` with a patch of the differences. Fields that
/// others change meanwhile stay.
pub(crate) async fn update(
    session: &Session,
    write: &WriteArgs,
    verb: &str,
    found: &FoundObject,
    after: &Value,
) -> anyhow::Result<Value> {
    let (patch, content_type) = patch_between(&found.kind, &found.object, after);
    if write.dry_run == DryRun::Client || patch == json!({}) {
        return Ok(after.clone());
    }
    send_patch(
        session,
        found,
        &(found.path() + &field_manager_query(write, verb)),
        content_type,
        patch,
    )
    .await
}

/// Sends a [`difference`] from `found`. A list with a repeated key is replaced as a whole,
/// so such a patch is sent only if it undoes no change since the read.
pub(crate) async fn send_patch(
    session: &Session,
    found: &FoundObject,
    path: &str,
    content_type: &str,
    mut patch: Value,
) -> anyhow::Result<Value> {
    if !replaces_list(&patch) {
        return session.patch(path, content_type, &patch).await;
    }
    remove_resource_version(&mut patch);
    for _ in 0..MAX_WRITE_ATTEMPTS {
        let live = session.get(&found.path()).await?;
        let (changes_by_others, _) = patch_between(&found.kind, &found.object, &live);
        if let Some(field) = find_conflicting_field(&patch, &changes_by_others) {
            bail!(
                "somebody else changed {field} of {}; run the command again",
                found.type_and_name()
            );
        }
        let mut versioned_patch = patch.clone();
        versioned_patch
            .put(&["metadata", "resourceVersion"], live["metadata"]["resourceVersion"].clone());
        match session.patch(path, content_type, &versioned_patch).await {
            Err(error) if is_conflict(&error) => {}
            patched => return patched,
        }
    }
    bail!("others keep changing {}; try again", found.type_and_name())
}

fn replaces_list(patch: &Value) -> bool {
    match patch {
        Value::Object(fields) => patch["$patch"] == "replace" || fields.values().any(replaces_list),
        Value::Array(items) => items.iter().any(replaces_list),
        _ => false,
    }
}

/// Deletes exactly the object that was read, never a later one of its name. It may be
/// gone already.
pub(crate) async fn delete(
    session: &Session,
    found: &FoundObject,
    grace_seconds: Option<i64>,
) -> anyhow::Result<()> {
    let mut options = json!({"kind": "DeleteOptions", "apiVersion": "v1",
        "propagationPolicy": "Background", "preconditions": {"uid": found.object["metadata"]["uid"]}});
    if let Some(seconds) = grace_seconds {
        options.put(&["gracePeriodSeconds"], seconds);
    }
    match session.request_json(Method::DELETE, &found.path(), Some(&options)).await {
        Err(error) if !is_not_found(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Computes the patch from one state of an object to another, and its content
/// type: a strategic merge for known types, otherwise a merge patch.
pub(crate) fn patch_between(kind: &Kind, before: &Value, after: &Value) -> (Value, &'static str) {
    three_way_patch(kind, before, after, before)
}

/// The same for a live object that differs from `before`: changes of others stay.
pub(crate) fn three_way_patch(
    kind: &Kind,
    before: &Value,
    after: &Value,
    live: &Value,
) -> (Value, &'static str) {
    let shape = shape_of(kind);
    let content_type = if shape.is_some() { STRATEGIC_MERGE_PATCH } else { MERGE_PATCH };
    (three_way(before, after, live, shape), content_type)
}

fn shape_of(kind: &Kind) -> Option<&'static Struct> {
    Outline::find(&kind.group, &kind.version, &kind.plural).and_then(Outline::shape)
}
