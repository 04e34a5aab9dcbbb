//! Sends the requests that create, change and delete objects, and prints their results.

use anyhow::bail;
use http::Method;
use serde_json::{Value, json};
use skiff_api::catalogue::Outline;
use skiff_api::meta;
use skiff_api::patch::three_way;
use skiff_api::shape::{Full, Shape, Struct, canonicalize};
use skiff_api::untyped::Place as _;

use super::connect::Session;
use super::discover::{Kind, percent_encode};
use super::errors::{is_conflict, is_not_found};
use super::output::{AsList, Format};
use super::overwrite::{Overwrites, merge_edit};
use super::target::FoundObject;
use crate::skiffctl::args::{DryRun, WriteObjectArgs};

/// The content type of a JSON merge patch. The next constants are the content types of the other
/// patch formats.
pub(crate) const MERGE_PATCH: &str = "application/merge-patch+json";
pub(crate) const STRATEGIC_MERGE_PATCH: &str = "application/strategic-merge-patch+json";
pub(crate) const JSON_PATCH: &str = "application/json-patch+json";

/// The maximum number of attempts for a write that conflicts with the writes of other clients.
pub(crate) const MAX_WRITE_ATTEMPTS: u32 = 5;

/// Prints the results of a command that changes objects. It prints one line for each object, or the
/// objects themselves if `--output` is set.
pub(crate) struct ResultPrinter {
    format: Option<Format>,
    dry_run: DryRun,
}

impl ResultPrinter {
    pub(crate) fn new(write: &WriteObjectArgs) -> anyhow::Result<Self> {
        let format = match write.output.as_deref().filter(|output| !output.is_empty()) {
            None => None,
            Some(output) => match Format::parse(output)? {
                Format::Table { .. } => {
                    bail!("--output {output} works only with the `get` command")
                }
                format => Some(format.with_managed_fields(write.show_managed_fields)),
            },
        };
        Ok(Self { format, dry_run: write.dry_run })
    }

    /// Returns `true` if `--output` is set, so that objects are printed instead of result lines.
    pub(crate) fn prints_objects(&self) -> bool {
        self.format.is_some()
    }

    /// Prints all objects of a command as one document. Does nothing unless `--output` is set.
    pub(crate) fn print_list(&self, all: &[FoundObject]) -> anyhow::Result<()> {
        let Some(format) = self.format.as_ref().filter(|_| !all.is_empty()) else { return Ok(()) };
        format.print(
            all.iter().map(|found| (found.kind.clone(), found.object.clone())).collect(),
            AsList::UnlessSingle,
        )
    }

    /// Prints the result for one object. `done` says what happened to the object, such as
    /// `created`.
    pub(crate) fn print_result(
        &self,
        kind: &Kind,
        object: Value,
        done: &str,
    ) -> anyhow::Result<()> {
        match &self.format {
            Some(format) => format.print(vec![(kind.clone(), object)], AsList::UnlessSingle),
            None => {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                println!("{} {done}{}", kind.type_and_name(name), dry_run_suffix(self.dry_run));
                Ok(())
            }
        }
    }
}

/// Returns the text that is appended to each result line during a dry run.
pub(crate) fn dry_run_suffix(dry_run: DryRun) -> &'static str {
    match dry_run {
        DryRun::None => "",
        DryRun::Client => " (dry run)",
        DryRun::Server => " (server dry run)",
    }
}

/// Returns the URL query that sets the field manager of a write request. The default manager is
/// `skiffctl-` followed by `verb`.
pub(crate) fn field_manager_query(write: &WriteObjectArgs, verb: &str) -> String {
    let manager = write.field_manager.clone().unwrap_or_else(|| format!("skiffctl-{verb}"));
    format!("?fieldManager={}", percent_encode(&manager))
}

/// Removes `metadata.resourceVersion`. An exported object has this field, but the server does not
/// create an object that has it.
pub(crate) fn remove_resource_version(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("resourceVersion");
    }
}

/// Removes `field` from a JSON object. Does nothing if `mapping` is not a JSON object.
pub(crate) fn remove_field(mapping: &mut Value, field: &str) {
    if let Value::Object(fields) = mapping {
        fields.remove(field);
    }
}

/// Creates an object that a command has generated.
///
/// In a client dry run, nothing is sent. The returned object has the empty fields that kubectl also
/// prints, such as `resources: {}`. Courses tell students to fill in these fields.
pub(crate) async fn create(
    session: &Session,
    write: &WriteObjectArgs,
    verb: &str,
    kind: &Kind,
    namespace: &str,
    object: Value,
) -> anyhow::Result<Value> {
    if write.dry_run == DryRun::Client {
        let mut canonical = object.clone();
        // Add the empty fields that the kind's schema defines. This fails if a value does not fit
        // the schema, for example if the user wrote dummy text instead of a quantity such as
        // `100m`. In that case, return the object unchanged.
        return match shape_of(kind).filter(|shape| canonicalize(&mut canonical, shape).is_ok()) {
            Some(shape) => Ok(serde_json::to_value(Full(&canonical, Shape::Struct(shape)))?),
            None => Ok(object),
        };
    }
    let path = kind.path(Some(namespace)) + &field_manager_query(write, verb);
    session.request_json(Method::POST, &path, Some(&object)).await
}

/// Changes an object to `after` by sending a patch of the differences. The patch preserves the
/// fields that other clients change at the same time.
pub(crate) async fn update(
    session: &Session,
    write: &WriteObjectArgs,
    verb: &str,
    found: &FoundObject,
    after: &Value,
) -> anyhow::Result<Value> {
    let (patch, content_type) = patch_between(&found.kind, &found.object, after);
    if write.dry_run == DryRun::Client || patch == json!({}) {
        return Ok(after.clone());
    }
    let query = field_manager_query(write, verb);
    // If two items of a list have the same merge key, such as the same `name`, the patch has to
    // replace the whole list. That could overwrite a change by another client.
    if replaces_list(&patch) {
        return save_edit(session, found, None, after, &query).await;
    }
    session.patch(&format!("{}{query}", found.path()), content_type, &patch).await
}

/// The result of [`try_save_edit`].
pub(crate) enum EditOutcome {
    /// The server has accepted the edit, and now has `object`.
    Saved { object: Value, changed: bool },
    /// Nothing was written, because the user has not accepted all of these overwrites.
    WouldOverwrite(Overwrites),
}

/// Merges the change from `original` to `edited` into the object or its `subresource`, unless that
/// overwrites more than the user has `accepted`. `query` has the options of the write request.
pub(crate) async fn try_save_edit(
    session: &Session,
    original: &FoundObject,
    subresource: Option<&str>,
    edited: &Value,
    query: &str,
    accepted: &Overwrites,
) -> anyhow::Result<EditOutcome> {
    let path = original.subresource_path(subresource);
    let shape = shape_of(&original.kind);
    for _ in 0..MAX_WRITE_ATTEMPTS {
        let live = session.get(&path).await?;
        let (merged, overwrites) = merge_edit(original, subresource, edited, &live, shape);
        if !overwrites.are_covered_by(accepted) {
            return Ok(EditOutcome::WouldOverwrite(overwrites));
        }
        // The server refuses the patch if the object has changed since the check above.
        let (mut patch, content_type) = patch_between(&original.kind, &live, &merged);
        patch.put(&["metadata", "resourceVersion"], meta::resource_version(&live));
        let object = match session.patch(&format!("{path}{query}"), content_type, &patch).await {
            Err(error) if is_conflict(&error) => continue,
            patched => patched?,
        };
        return Ok(EditOutcome::Saved { changed: object != live, object });
    }
    bail!(
        "cannot update {}, because other clients keep changing it; try again",
        original.type_and_name()
    )
}

/// Saves an edit as [`try_save_edit`] does, and fails if the edit would overwrite anything. The
/// error names the fields but not their values, because these may be secret.
pub(crate) async fn save_edit(
    session: &Session,
    original: &FoundObject,
    subresource: Option<&str>,
    edited: &Value,
    query: &str,
) -> anyhow::Result<Value> {
    let nothing = Overwrites::default();
    let outcome = try_save_edit(session, original, subresource, edited, query, &nothing).await?;
    let overwrites = match outcome {
        EditOutcome::Saved { object, .. } => return Ok(object),
        EditOutcome::WouldOverwrite(overwrites) => overwrites,
    };
    let name = original.type_and_name();
    if overwrites.new_uid.is_some() {
        bail!("{name} was deleted and created again in the meantime; run the command again");
    }
    let fields = Vec::from_iter(overwrites.conflicts.into_iter().map(|conflict| conflict.field));
    bail!(
        "another client has changed {} of {name} in the meantime; run the command again",
        fields.join(", ")
    )
}

fn replaces_list(patch: &Value) -> bool {
    match patch {
        Value::Object(fields) => patch["$patch"] == "replace" || fields.values().any(replaces_list),
        Value::Array(items) => items.iter().any(replaces_list),
        _ => false,
    }
}

/// Deletes exactly the object that was read, and never a newer object with the same name. Succeeds
/// if the object is already deleted.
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

/// Computes the patch that changes an object from `before` to `after`. Returns the patch and its
/// content type. Built-in types get a strategic merge patch, and other types get a JSON merge
/// patch.
pub(crate) fn patch_between(kind: &Kind, before: &Value, after: &Value) -> (Value, &'static str) {
    three_way_patch(kind, before, after, before)
}

/// Computes the three-way patch that applies the change from `before` to `after` to the `live`
/// object. The patch preserves the other changes in `live`. Returns the patch and its content type.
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
