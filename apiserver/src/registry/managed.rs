//! Updates `metadata.managedFields` on each write. This list records which client (field manager)
//! has set each field of an object.
//!
//! The list is detached from the object during a write, because it can be as large as the object
//! itself and no validation rule needs it.
//!
//! As in Kubernetes, changes are detected after defaults are applied and before admission. So if
//! the server or a plug-in fills in a field, the client does not become its manager.

use http::header;
use jiff::Timestamp;
use serde_json::Value;
use skiff_api::catalogue::Part;
use skiff_api::managed::{Conflict, Managers, Writer, compare};

use super::ResourceCall;
use super::verbs::patch;
use crate::error::{ApiError, Cause};
use crate::request::options::MAX_FIELD_MANAGER_LENGTH;
use crate::stored::object;

const MANAGED_FIELDS: &str = "managedFields";

/// Describes who makes a write, and when, for `managedFields`. Unlike [`Writer`], this type owns
/// its strings.
pub(super) struct FieldWriter {
    manager: String,
    subresource: String,
    api_version: String,
    now: String,
}

impl FieldWriter {
    pub(super) fn for_request(call: &ResourceCall) -> Self {
        Self {
            manager: field_manager_name(call),
            subresource: call.info.subresource.clone(),
            api_version: call.resource.recorded_version(),
            now: object::timestamp(Timestamp::now()),
        }
    }

    pub(super) fn as_ref(&self) -> Writer<'_> {
        Writer {
            manager: &self.manager,
            subresource: &self.subresource,
            api_version: &self.api_version,
            now: &self.now,
        }
    }
}

/// Returns the name of the call's field manager: the `fieldManager` option, or else the client's
/// name from the `User-Agent` header.
fn field_manager_name(call: &ResourceCall) -> String {
    if !call.options.field_manager.is_empty() {
        return call.options.field_manager.clone();
    }
    let agent = call.headers.get(header::USER_AGENT).and_then(|value| value.to_str().ok());
    let client_name = agent.unwrap_or_default().split('/').next().unwrap_or_default();
    // The header contains only ASCII, so limiting the number of characters also limits the number
    // of bytes.
    client_name.chars().take(MAX_FIELD_MANAGER_LENGTH).collect()
}

/// Whether a call is a server-side apply.
pub(super) fn is_server_side_apply(call: &ResourceCall) -> bool {
    call.info.verb == "patch" && super::body::media_type(&call.headers) == patch::APPLY_PATCH
}

/// Removes `metadata.managedFields` from an object and returns it. If the field is not a list of
/// objects, it is left in place, so that the decoder rejects it later.
pub(super) fn take_managed_fields(object: &mut Value) -> Option<Value> {
    let metadata = object.get_mut("metadata")?.as_object_mut()?;
    if !metadata
        .get(MANAGED_FIELDS)?
        .as_array()?
        .iter()
        .all(|entry| entry.is_object() || entry.is_null())
    {
        return None;
    }
    metadata.remove(MANAGED_FIELDS)
}

/// Puts `list` back into the object's `metadata.managedFields`, after `take_managed_fields` has
/// removed it.
pub(super) fn put_managed_fields(object: &mut Value, list: Option<Value>) {
    if let Some(list) = list
        && let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut)
    {
        metadata.insert(MANAGED_FIELDS.into(), list);
    }
}

/// Computes the field managers of a new object. `given` is the `managedFields` list that the
/// request contained.
pub(super) fn managers_of_new_object(
    call: &ResourceCall,
    object: &Value,
    given: Option<Value>,
) -> Managers {
    let mut managers = Managers::given_or_live(given.as_ref(), None);
    if let Some(types) = call.stored.behaviour.field_types() {
        let has_status = call.stored.subresource("status").is_some();
        managers.create(
            object,
            types.object(),
            &FieldWriter::for_request(call).as_ref(),
            |owned_fields| {
                // Clients cannot set the status of a new object.
                if has_status {
                    owned_fields.remove_field("status");
                }
            },
        );
    }
    managers
}

/// The managed fields of an object after an update.
pub(super) enum ManagedFields {
    /// The update does not change the stored `managedFields` list.
    Unchanged(Option<Value>),
    /// The update replaces the object's `managedFields` list. `before` is the stored list, and
    /// `managers` is the new list.
    Replaced { managers: Managers, before: Option<Value> },
}

impl ManagedFields {
    /// Computes the managed fields after an update. `before` is the `managedFields` list of the
    /// stored object, and `given` is the list that the request contained.
    pub(super) fn after_update(
        call: &ResourceCall,
        part: Part,
        old: &Value,
        new: &Value,
        before: Option<Value>,
        given: Option<Value>,
    ) -> Self {
        let Some(types) = call.stored.behaviour.field_types() else {
            return Self::Unchanged(before);
        };
        if is_server_side_apply(call) {
            // For a server-side apply, merging the applied object has already computed the
            // managers.
            return match given.as_ref().and_then(Managers::parse) {
                Some(managers) => Self::Replaced { managers, before },
                None => Self::Unchanged(before),
            };
        }
        let given = match part {
            Part::Main => given,
            // Binding a pod to a node does not record a field manager.
            Part::Other("binding") => return Self::Unchanged(before),
            // A request to a subresource cannot set `managedFields` directly.
            _ => None,
        };
        let changes = compare(old, new, types.object());
        if changes.is_empty() && (given.is_none() || given == before) {
            return Self::Unchanged(before);
        }
        let mut managers = Managers::given_or_live(given.as_ref(), before.as_ref());
        managers.update(changes, &FieldWriter::for_request(call).as_ref());
        Self::Replaced { managers, before }
    }

    /// Returns whether the update leaves the field managers unchanged, apart from their timestamps.
    pub(super) fn is_unchanged(&self) -> bool {
        match self {
            Self::Unchanged(_) => true,
            Self::Replaced { managers, before } => {
                let before = before.as_ref().and_then(Managers::parse).unwrap_or_default();
                managers.same_but_for_time(&before)
            }
        }
    }

    /// Writes the `managedFields` list into the object that will be stored.
    pub(super) fn attach_to(self, object: &mut Value) -> Result<(), ApiError> {
        match self {
            Self::Unchanged(list) => put_managed_fields(object, list),
            Self::Replaced { managers, .. } => set_managed_fields(object, managers)?,
        }
        Ok(())
    }
}

/// Writes `managers` into the object's `metadata.managedFields`, unless there are no managers.
pub(super) fn set_managed_fields(object: &mut Value, managers: Managers) -> Result<(), ApiError> {
    if !managers.is_empty() {
        let list = serde_json::to_value(managers)
            .map_err(|_| ApiError::internal("managed fields could not be encoded"))?;
        put_managed_fields(object, Some(list));
    }
    Ok(())
}

/// The maximum total length in bytes of the field paths that a conflict error lists.
const MAX_CONFLICT_PATH_BYTES: usize = 256 * 1024;

/// Builds the 409 error for a server-side apply that would change the fields of other field
/// managers.
pub(super) fn field_manager_conflict_error(conflicts: &[Conflict]) -> ApiError {
    let count: usize = conflicts.iter().map(|conflict| conflict.fields.len()).sum();
    let mut bytes_left = MAX_CONFLICT_PATH_BYTES;
    let listed: Vec<(&str, Vec<String>)> = conflicts
        .iter()
        .map(|conflict| {
            let paths = conflict.fields.paths(bytes_left);
            bytes_left -= paths.iter().map(String::len).sum::<usize>();
            (conflict.manager.as_str(), paths)
        })
        .collect();
    let text = match listed.as_slice() {
        [(manager, paths)] if count == 1 => {
            format!("Apply failed with 1 conflict: conflict with {manager}: {}", paths.concat())
        }
        listed => {
            let mut lines = Vec::new();
            for (manager, paths) in listed {
                lines.push(format!("conflicts with {manager}:"));
                lines.extend(paths.iter().map(|path| format!("- {path}")));
            }
            format!("Apply failed with {count} conflicts: {}", lines.join("\n"))
        }
    };
    let cause = |manager: &str, path: String| Cause {
        reason: "FieldManagerConflict",
        message: format!("conflict with {manager}"),
        field: path,
    };
    let mut error = ApiError::new(http::StatusCode::CONFLICT, "Conflict", text);
    error.causes = listed
        .into_iter()
        .flat_map(|(manager, paths)| paths.into_iter().map(move |path| cause(manager, path)))
        .collect();
    error
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn take_removes_only_lists() {
        for (list, taken) in [(json!([]), true), (json!(5), false), (json!(null), false)] {
            let mut object = json!({"metadata": {"managedFields": list}});
            assert_eq!(take_managed_fields(&mut object).is_some(), taken, "{list}");
            assert_eq!(object["metadata"].get("managedFields").is_none(), taken);
        }
    }
}
