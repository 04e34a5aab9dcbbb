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

/// Tries the creation and the deletion in a server dry run. `earlier` contains the replacements
/// that will be carried out before this one. A rejection is ignored if the old object causes it, or
/// if an earlier replacement will remove its cause.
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
            // The dry run used the stored CRD, if any. Its result says nothing about
            // whether the new CRD accepts the object.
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

/// Carries out replacements that have passed the dry run, and returns one result for each. All old
/// objects are deleted before the function waits for any of them, because one object can block the
/// deletion of another. For example, a pod blocks the deletion of its claim.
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
    let deadline = skiff_clock::after(Instant::now(), DELETION_TIMEOUT);
    for (replacement, deletion) in replacements.iter().zip(&deletions) {
        if let Some(old) = &replacement.old
            && deletion.is_ok()
        {
            let uid = old.object["metadata"]["uid"].as_str();
            let gone = wait::until_gone(session, &old.kind, &old.namespace, old.name(), uid);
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

/// Returns `true` if the server rejected the new object because of something that the old object
/// may still occupy. That can be the name, a share of a quota, an IP address, a node port, or the
/// role of the default class.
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

/// Returns `true` if a quota rejected a PersistentVolumeClaim, and deleting the old claim may not
/// free enough of the quota. This is the case if the new claim is larger, or has another storage
/// class.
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
        // A claim without a class gets the default class. If a quota for that class rejected the
        // claim, the class's name is in the message.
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
