//! NamespaceLifecycle: rejects the creation of objects in a namespace that is missing or
//! terminating. Also rejects the deletion of the namespaces `default`, `kube-system` and
//! `kube-public`.
//!
//! Unlike in Kubernetes, tokens and evictions can be requested in a terminating namespace.

use serde::Deserialize;
use serde_json::Value;
use skiff_api::meta;
use skiff_store::{Compare, Key, Snapshot};

use crate::admission::{Attributes, Operation, Plugin};
use crate::authz::typed::status_of;
use crate::error::{ApiError, Cause};

/// Namespaces that cannot be deleted.
const PROTECTED_NAMESPACES: [&str; 3] = ["default", "kube-system", "kube-public"];

pub(crate) struct NamespaceLifecycle;

impl Plugin for NamespaceLifecycle {
    fn mutate(&self, request: &Attributes<'_>, _: &mut Value) -> Result<(), ApiError> {
        let namespace = request.info.namespace.as_str();
        let is_namespace = request.is_for("", "namespaces");
        if request.operation != Operation::Create || namespace.is_empty() || is_namespace {
            return Ok(());
        }
        let stored = request.objects.get_shared("", "namespaces", "", namespace);
        let stored = stored.ok_or_else(|| ApiError::not_found("", "namespaces", namespace))?;
        reject_if_terminating(request, &stored)
    }

    fn validate(&self, request: &Attributes<'_>, _: &Value) -> Result<(), ApiError> {
        let deletes = request.operation == Operation::Delete && request.is_for("", "namespaces");
        if deletes && PROTECTED_NAMESPACES.contains(&request.info.name.as_str()) {
            return Err(request.forbidden("this namespace may not be deleted"));
        }
        Ok(())
    }
}

/// Returns a transaction condition for committing a new object. The condition ensures that the
/// namespace at `key` is still active. Fails if the namespace is already terminating.
///
/// The deletion of the namespace may begin after admission. The namespace controller then lists the
/// objects to delete. It would miss an object that is created later.
pub(crate) fn active_namespace_condition(
    state: &Snapshot,
    request: &Attributes<'_>,
    key: &Key,
) -> Result<Compare, ApiError> {
    let Some(entry) = state.get(key) else { return Ok(Compare::Present(key.clone())) };
    let damaged = || ApiError::internal("a stored object is damaged");
    let namespace = request.objects.parse_cached(&entry).ok_or_else(damaged)?;
    reject_if_terminating(request, &namespace)?;
    Ok(Compare::Unchanged(key.clone(), entry.modified))
}

/// A view of a Namespace's status.
#[derive(Default, Deserialize)]
struct NamespaceStatus<'a> {
    phase: Option<&'a str>,
}

/// Rejects the request if its namespace is terminating. `stored` is the Namespace object.
fn reject_if_terminating(request: &Attributes<'_>, stored: &Value) -> Result<(), ApiError> {
    let status: NamespaceStatus<'_> = request.view(status_of(stored))?;
    if !meta::is_deleting(stored) && status.phase != Some("Terminating") {
        return Ok(());
    }
    let namespace = &request.info.namespace;
    let mut error = request.forbidden(format!(
        "unable to create new content in namespace {namespace} because it is being terminated"
    ));
    error.causes.push(Cause {
        reason: "NamespaceTerminating",
        message: format!("namespace {namespace} is being terminated"),
        field: "metadata.namespace".to_owned(),
    });
    Err(error)
}
