//! Deletes objects and creates them again, for `apply --force` and `replace --force`.
//!
//! A deletion also removes the object's dependents and data. The server therefore first checks all
//! new objects in a dry run. If a creation still fails, the old object is created again.

use std::time::Duration;

use anyhow::bail;
use http::Method;
use serde_json::{Value, json};
use skiff_api::quantity::Quantity;
use skiff_api::untyped::Place as _;
use tokio::time::{Instant, timeout_at};

use super::connect::{Session, warn};
use super::errors::{api_status_of, format_error, is_not_found};
use super::target::FoundObject;
use super::write;
use crate::skiffctl::advanced::wait;

/// How long to wait until the old objects are deleted. kubectl uses the same time.
const DELETION_TIMEOUT: Duration = Duration::from_secs(300);

/// A new object to create, and the existing object with the same name, if there is one.
pub(crate) struct ObjectToRecreate {
    pub(crate) old: Option<FoundObject>,
    pub(crate) new: FoundObject,
}

/// Deletes the `old` object and creates the `new` object. `query` is the URL query for the create
/// request.
pub(crate) async fn delete_and_recreate_object(
    session: &Session,
    old: FoundObject,
    new: Value,
    query: &str,
) -> anyhow::Result<Value> {
    let new = FoundObject { object: new, ..old.clone() };
    let replacement = ObjectToRecreate { old: Some(old), new };
    check_with_dry_run(session, &replacement, &[], query).await?;
    delete_and_recreate_objects(session, &[replacement], query, None).await.remove(0)
}

/// Uses a server-side dry run to check that the old object can be deleted and the new object can be
/// created. `earlier` lists the objects that the same command will create before this one.
///
/// The dry run changes nothing, so the server may reject a new object that it would accept in the
/// real run. Such a rejection is ignored if it has one of two causes: the old object still exists,
/// or an object in `earlier` was not created yet.
pub(crate) async fn check_with_dry_run(
    session: &Session,
    replacement: &ObjectToRecreate,
    earlier: &[ObjectToRecreate],
    query: &str,
) -> anyhow::Result<()> {
    let ObjectToRecreate { old, new } = replacement;
    let is_expected = |rejection: &kube::core::Status| {
        let creates_missing_object = |other: &ObjectToRecreate| {
            other.old.is_none() && reports_missing_object(&rejection.message, other.new.name())
        };
        let replaces_crd = |other: &ObjectToRecreate| {
            // The same command may first create or replace the CRD that defines the object's kind.
            // The dry run cannot see that new CRD, so a rejection does not show whether the new CRD
            // accepts the object.
            matches!(rejection.code, 400 | 404 | 422)
                && other.new.kind.kind == "CustomResourceDefinition"
                && other.new.name() == new.kind.plural_with_group()
        };
        let exceeds_quota = old.as_ref().is_some_and(|old| {
            new_claim_exceeds_quota(&rejection.message, &old.object, &new.object)
        });
        if may_be_caused_by_old_object(rejection) && !exceeds_quota {
            return true;
        }
        earlier.iter().any(|other| creates_missing_object(other) || replaces_crd(other))
    };
    if let Err(error) =
        create_without_version_and_uid(session, new, &format!("{query}&dryRun=All")).await
        && !api_status_of(&error).is_some_and(is_expected)
    {
        return Err(error);
    }
    let Some(old) = old else { return Ok(()) };
    let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "dryRun": ["All"]});
    let path = old.path() + "?dryRun=All";
    match session.request_json(Method::DELETE, &path, Some(&options)).await {
        Err(error) if !is_not_found(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Deletes the old objects and creates the new objects, and returns one result for each pair. Check
/// each pair with [`check_with_dry_run`] first.
///
/// One object can block the deletion of another. For example, a pod blocks the deletion of its
/// PersistentVolumeClaim. The function therefore requests all deletions before it waits for any of
/// them.
pub(crate) async fn delete_and_recreate_objects(
    session: &Session,
    replacements: &[ObjectToRecreate],
    query: &str,
    grace_seconds: Option<i64>,
) -> Vec<anyhow::Result<Value>> {
    let mut deletions = Vec::new();
    for replacement in replacements {
        deletions.push(match &replacement.old {
            Some(old) => write::delete(session, old, grace_seconds).await,
            None => Ok(()),
        });
    }
    let deadline = skiff_util::clock::after(Instant::now(), DELETION_TIMEOUT);
    for (replacement, deletion) in replacements.iter().zip(&deletions) {
        if let Some(old) = &replacement.old
            && deletion.is_ok()
        {
            let uid = old.object["metadata"]["uid"].as_str();
            let gone = wait::wait_until_object_deleted(
                session,
                &old.kind,
                &old.namespace,
                old.name(),
                uid,
            );
            // A failed wait is only a warning. If the old object still exists, the creation below
            // will fail.
            if let Err(error) =
                timeout_at(deadline, gone).await.unwrap_or_else(|elapsed| Err(elapsed.into()))
            {
                warn(&format!(
                    "cannot wait for the deletion of {}: {}",
                    old.type_and_name(),
                    format_error(&error)
                ));
            }
        }
    }
    let mut results = Vec::new();
    for (replacement, deletion) in replacements.iter().zip(deletions) {
        results.push(match deletion {
            Ok(()) => create_new_object_or_restore_old(session, replacement, query).await,
            Err(error) => Err(error),
        });
    }
    results
}

async fn create_new_object_or_restore_old(
    session: &Session,
    replacement: &ObjectToRecreate,
    query: &str,
) -> anyhow::Result<Value> {
    let created = create_without_version_and_uid(session, &replacement.new, query).await;
    let Err(error) = &created else { return created };
    let Some(old) = &replacement.old else { return created };
    let cause = format_error(error);
    match create_without_version_and_uid(session, old, query).await {
        Ok(_) => bail!(
            "{cause}; {} was deleted, and has been created again in its previous form",
            old.type_and_name()
        ),
        Err(error) => bail!(
            "{cause}; {} was deleted and could not be restored ({}); create it again",
            old.type_and_name(),
            format_error(&error)
        ),
    }
}

/// Creates an object. The object may have been read from a server, so its `resourceVersion` and
/// `uid` are removed first.
async fn create_without_version_and_uid(
    session: &Session,
    found: &FoundObject,
    query: &str,
) -> anyhow::Result<Value> {
    let path = found.kind.path(Some(&found.namespace)) + query;
    let mut object = found.object.clone();
    if let Some(metadata) = object.place(&["metadata"]).as_object_mut() {
        metadata.remove("resourceVersion");
        metadata.remove("uid");
    }
    session.request_json(Method::POST, &path, Some(&object)).await
}

/// Returns `true` if the server may have rejected a new object only because the old object still
/// exists. The old object may still use the name, a part of a quota, an IP address or a node port.
/// It may also still be marked as the default, as a PriorityClass can be.
fn may_be_caused_by_old_object(rejection: &kube::core::Status) -> bool {
    const PHRASES: [&str; 3] = ["exceeded quota", "already allocated", "already marked as default"];
    rejection.reason == "AlreadyExists"
        || PHRASES.iter().any(|text| rejection.message.contains(text))
}

/// Returns `true` if the server's error message says that the object `name` does not exist.
fn reports_missing_object(message: &str, name: &str) -> bool {
    message.contains(&format!("{name:?} not found"))
        || message.contains(&format!("with name {name} was found"))
}

/// Returns `true` if the `new` PersistentVolumeClaim may exceed a quota even after it has replaced
/// the `old` claim. `message` is the server's error from a dry run. The result is `true` if that
/// error reports an exceeded quota, and the new claim is larger or has another storage class.
fn new_claim_exceeds_quota(message: &str, old: &Value, new: &Value) -> bool {
    if new["kind"] != "PersistentVolumeClaim" || !message.contains("exceeded quota") {
        return false;
    }
    let size = |claim: &Value| {
        let request = claim["spec"]["resources"]["requests"]["storage"].to_string();
        request.trim_matches('"').parse::<Quantity>().ok()
    };
    let old_class = old["spec"]["storageClassName"].as_str().unwrap_or_default();
    let changes_class = match new["spec"]["storageClassName"].as_str() {
        Some(class) => class != old_class,
        // A claim that names no storage class gets the default class. If the quota for that class
        // was exceeded, the API server's error message contains the class's name. So read the name
        // from that message.
        None => message
            .split([' ', ','])
            .filter_map(|word| word.split_once(".storageclass."))
            .any(|(class, _)| class != old_class),
    };
    changes_class || size(new) > size(old)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_claim_frees_only_its_own_size_and_class() {
        let claim = |size: &str, class: Option<&str>| {
            json!({"kind": "PersistentVolumeClaim",
                "spec": {"storageClassName": class, "resources": {"requests": {"storage": size}}}})
        };
        let message =
            "exceeded quota: q, requested: a.storageclass.storage.k8s.io/requests.storage";
        for (old_class, size, class, expected) in [
            ("a", "1024Mi", Some("a"), false),
            ("a", "1Mi", None, false),
            ("a", "2Gi", Some("a"), true),
            ("b", "1Gi", Some("a"), true),
            ("b", "1Gi", None, true),
        ] {
            let old = claim("1Gi", Some(old_class));
            let new = claim(size, class);
            assert_eq!(new_claim_exceeds_quota(message, &old, &new), expected, "{old} to {new}");
        }
    }
}
