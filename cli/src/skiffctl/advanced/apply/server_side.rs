//! Server-side apply (`apply --server-side`): the server merges the manifest into the object, and
//! records the field manager of each field.
//!
//! Fields from an earlier client-side apply belong to another field manager. Removing such a field
//! from the file would not delete it from the object. Like `kubectl`, this module therefore
//! transfers these fields to the new manager after the apply has succeeded. A second apply then
//! deletes the fields that are no longer in the file.

use serde_json::{Value, json};
use skiff_api::managed::LAST_APPLIED;
use skiff_api::patch::apply_merge;
use skiff_api::untyped::Place as _;

use super::{ApplyArgs, CLIENT_SIDE_MANAGER, MAX_WRITE_ATTEMPTS, write_options_query};
use crate::skiffctl::args::DryRun;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::Kind;
use crate::skiffctl::shared::errors::{format_error, is_conflict};

/// The default field manager of a server-side apply. `kubectl` uses the same name, so that users
/// can switch between the two clients.
const DEFAULT_MANAGER: &str = "kubectl";

/// The field manager that owns the last-applied annotation after a switch to server-side apply.
/// `kubectl` uses the same name.
const ANNOTATION_MANAGER: &str = "kubectl-last-applied";

/// The default field managers of client-side apply in `skiffctl` and in `kubectl`. They are treated
/// as one manager, because users can switch between the two clients.
const CLIENT_SIDE_MANAGERS: [&str; 2] = [CLIENT_SIDE_MANAGER, "kubectl-client-side-apply"];

/// Sends `desired` as a server-side apply, and returns the resulting object.
pub(super) async fn apply(
    session: &Session,
    args: &ApplyArgs,
    kind: &Kind,
    path: &str,
    desired: &Value,
) -> anyhow::Result<Value> {
    let manager = args.write.field_manager.as_deref().unwrap_or(DEFAULT_MANAGER);
    let force = if args.force_conflicts { "&force=true" } else { "" };
    let target = format!("{path}{}{force}", write_options_query(args, manager));
    let send = || session.patch(&target, "application/apply-patch+yaml", desired);
    let display_name = kind.type_and_name(skiff_api::meta::name(desired));
    let applied = send().await.map_err(|error| match error.downcast_ref::<kube::Error>() {
        Some(kube::Error::Api(status)) if is_field_manager_conflict(status) => anyhow::anyhow!(
            "{display_name}: {}; remove these fields from the manifest, or take them over with \
             --force-conflicts",
            status.message.replace('\n', " "),
        ),
        _ => error,
    })?;
    if args.write.dry_run == DryRun::Server {
        return Ok(applied);
    }
    let second_apply =
        match transfer_client_side_fields(session, path, manager, applied.clone()).await {
            Ok(false) => return Ok(applied),
            Ok(true) => send().await,
            Err(error) => Err(error),
        };
    Ok(second_apply.unwrap_or_else(|error| {
        let cause = format_error(&error);
        warn(&format!(
            "{display_name} is applied, but it keeps the other fields from its earlier \
             client-side apply (fields that are no longer in the manifest), because they could \
             not be removed: {cause}"
        ));
        applied
    }))
}

/// Returns whether a conflict is about fields that other field managers own, rather than about an
/// outdated resource version.
fn is_field_manager_conflict(status: &kube::core::Status) -> bool {
    let causes = status.details.as_ref().map(|details| details.causes.as_slice());
    causes.unwrap_or_default().iter().any(|cause| cause.reason == "FieldManagerConflict")
}

/// Transfers the fields of an earlier client-side apply to the field manager `manager`. Returns
/// whether there were fields to transfer.
async fn transfer_client_side_fields(
    session: &Session,
    path: &str,
    manager: &str,
    mut live: Value,
) -> anyhow::Result<bool> {
    for attempt in 1.. {
        let Some(patch) = plan_takeover_of_client_side_fields(&live, manager) else { break };
        match session.patch(path, "application/json-patch+json", &patch).await {
            Err(error) if attempt < MAX_WRITE_ATTEMPTS && is_conflict(&error) => {
                live = session.get(path).await?
            }
            patched => return patched.map(|_| true),
        }
    }
    Ok(false)
}

/// Computes the JSON patch that transfers the fields of a client-side apply to `manager`. Returns
/// `None` if there are no such fields.
///
/// A client-side apply is recognized only by the field manager that owns the last-applied
/// annotation.
fn plan_takeover_of_client_side_fields(live: &Value, manager: &str) -> Option<Value> {
    let managed_fields = live["metadata"]["managedFields"].as_array()?;
    let annotation = format!("f:{LAST_APPLIED}");
    let is_update = |entry: &Value| {
        entry["operation"] == "Update" && entry["subresource"].as_str().is_none_or(str::is_empty)
    };
    let annotation_owner = managed_fields.iter().find(|entry| {
        is_update(entry)
            && entry["fieldsV1"]["f:metadata"]["f:annotations"][&annotation].is_object()
    })?;
    let has_default_manager =
        |entry: &Value| CLIENT_SIDE_MANAGERS.iter().any(|name| entry["manager"] == *name);
    let is_client_side_apply = |entry: &Value| {
        is_update(entry)
            && (entry["manager"] == annotation_owner["manager"]
                || has_default_manager(entry) && has_default_manager(annotation_owner))
    };
    let is_apply_by_manager = |entry: &Value| {
        entry["operation"] == "Apply"
            && entry["manager"] == manager
            && entry["subresource"].as_str().is_none_or(str::is_empty)
    };
    let (client_side_entries, mut new_entries): (Vec<Value>, Vec<Value>) =
        managed_fields.iter().cloned().partition(is_client_side_apply);
    let newest = client_side_entries.last()?.clone();
    // Choose the entry of `managedFields` that receives the transferred fields. This is the entry
    // of `manager` if there is one. Otherwise start from the newest entry that a client-side apply
    // has written.
    let mut entry = match new_entries.iter().position(is_apply_by_manager) {
        Some(index) => new_entries.remove(index),
        None => newest,
    };
    entry.put(&["manager"], json!(manager));
    entry.put(&["operation"], "Apply");
    for client_side_entry in &client_side_entries {
        // A set of fields is stored as nested JSON objects, so merging two sets gives their union.
        apply_merge(entry.place(&["fieldsV1"]), &client_side_entry["fieldsV1"]);
    }
    // Make a separate field manager the owner of the last-applied annotation. Otherwise the next
    // apply would remove the annotation, which `--prune` needs. Do this only for the default field
    // manager, because the server keeps the annotation up to date only for that manager.
    if manager == DEFAULT_MANAGER && live["metadata"]["annotations"][LAST_APPLIED].is_string() {
        let mut annotation_entry = entry.clone();
        annotation_entry.put(&["manager"], json!(ANNOTATION_MANAGER));
        annotation_entry
            .put(&["fieldsV1"], json!({"f:metadata": {"f:annotations": {annotation: {}}}}));
        new_entries.retain(|existing| existing["manager"] != ANNOTATION_MANAGER);
        new_entries.push(annotation_entry);
    }
    new_entries.push(entry);
    Some(json!([
        {"op": "replace", "path": "/metadata/managedFields", "value": new_entries},
        {"op": "replace", "path": "/metadata/resourceVersion", "value": live["metadata"]["resourceVersion"]},
    ]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn managed_fields_entry(manager: &str, operation: &str, fields: Value) -> Value {
        json!({"manager": manager, "operation": operation, "apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": fields})
    }

    fn entries_after_transfer(list: Value) -> Option<Value> {
        let live = json!({"metadata": {"resourceVersion": "7", "managedFields": list}});
        let mut patch = plan_takeover_of_client_side_fields(&live, "me")?;
        assert_eq!(patch[1]["value"], "7", "only this state is changed");
        Some(patch[0]["value"].take())
    }

    #[test]
    fn fields_of_client_side_apply_are_transferred() {
        let saved = json!({"f:annotations": {format!("f:{LAST_APPLIED}"): {}}});
        let a = json!({"f:data": {"f:a": {}}, "f:metadata": saved});
        let b = json!({"f:data": {"f:b": {}}});
        let both = json!({"f:data": {"f:a": {}, "f:b": {}}, "f:metadata": saved});
        let other = managed_fields_entry("other", "Update", b.clone());
        let client = managed_fields_entry("kubectl-client-side-apply", "Update", a.clone());
        assert_eq!(
            entries_after_transfer(json!([client, other])),
            Some(json!([other, managed_fields_entry("me", "Apply", a.clone())]))
        );
        let skiffctl_client = managed_fields_entry(CLIENT_SIDE_MANAGER, "Update", b.clone());
        assert_eq!(
            entries_after_transfer(json!([client, skiffctl_client])),
            Some(json!([managed_fields_entry("me", "Apply", both.clone())]))
        );
        assert_eq!(
            entries_after_transfer(json!([managed_fields_entry("me", "Apply", b), client])),
            Some(json!([managed_fields_entry("me", "Apply", both)]))
        );
        assert_eq!(
            entries_after_transfer(json!([other, managed_fields_entry("me", "Apply", a.clone())])),
            None
        );
        assert_eq!(entries_after_transfer(json!([])), None);
        assert_eq!(
            entries_after_transfer(json!([skiffctl_client])),
            None,
            "the annotation was removed"
        );
        assert_eq!(
            entries_after_transfer(json!([
                skiffctl_client,
                managed_fields_entry("ci", "Update", a.clone())
            ])),
            Some(json!([skiffctl_client, managed_fields_entry("me", "Apply", a)]))
        );
    }
}
