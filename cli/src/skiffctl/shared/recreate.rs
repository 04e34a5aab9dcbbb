//! Deletes objects and creates them anew, for `apply --force` and `replace --force`.
//!
//! A deletion takes dependents and data with it. So the server checks all new objects
//! first, and if a creation still fails, the old object is created again.

use std::time::Duration;

use anyhow::bail;
use http::Method;
use serde_json::{Value, json};
use skiff_api::quantity::Quantity;
use skiff_api::untyped::Place as _;
use tokio::time::{Instant, timeout_at};

use super::connect::{Session, warn};
use super::errors::{explain, is_not_found, status};
use super::target::Found;
use super::write;
use crate::skiffctl::advanced::wait;

/// Time for the old objects to go, as in kubectl.
const DELETION_TIMEOUT: Duration = Duration::from_secs(300);

/// An object to create, and the one that has its name now.
pub(crate) struct Replacement {
    pub(crate) old: Option<Found>,
    pub(crate) new: Found,
}

/// Replaces `old` by `new`. `query` has the options of the creation.
pub(crate) async fn one(
    session: &Session,
    old: Found,
    new: Value,
    query: &str,
) -> anyhow::Result<Value> {
    let new = Found { object: new, ..old.clone() };
    let replacement = Replacement { old: Some(old), new };
    check(session, &replacement, &[], query).await?;
    all(session, &[replacement], query, None).await.remove(0)
}

/// Tries the creation and the deletion in a dry run. `earlier` will be created first.
pub(crate) async fn check(
    session: &Session,
    replacement: &Replacement,
    earlier: &[Replacement],
    query: &str,
) -> anyhow::Result<()> {
    let Replacement { old, new } = replacement;
    let is_excused = |refusal: &kube::core::Status| {
        let lacks =
            |other: &Replacement| other.old.is_none() && misses(&refusal.message, other.new.name());
        let defines = |other: &Replacement| {
            // The stored schema says nothing about an object of the new one.
            matches!(refusal.code, 400 | 404 | 422)
                && other.new.kind.kind == "CustomResourceDefinition"
                && other.new.name() == new.kind.full_plural()
        };
        let outgrown = old
            .as_ref()
            .is_some_and(|old| outgrows_quota(&refusal.message, &old.object, &new.object));
        (may_be_caused_by_old(refusal) && !outgrown)
            || earlier.iter().any(|other| lacks(other) || defines(other))
    };
    if let Err(error) = create(session, new, &format!("{query}&dryRun=All")).await
        && !status(&error).is_some_and(is_excused)
    {
        return Err(error);
    }
    let Some(old) = old else { return Ok(()) };
    let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "dryRun": ["All"]});
    let path = old.path() + "?dryRun=All";
    match session.call(Method::DELETE, &path, Some(&options)).await {
        Err(error) if !is_not_found(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Carries out checked replacements, and returns a result for each. All deletions come
/// before the first wait, because one object can hold another, as a pod does its claim.
pub(crate) async fn all(
    session: &Session,
    replacements: &[Replacement],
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
        if let (Some(old), Ok(())) = (&replacement.old, deletion) {
            let uid = old.object["metadata"]["uid"].as_str();
            let gone = wait::until_gone(session, &old.kind, &old.namespace, old.name(), uid);
            // The creation shows whether the name is free.
            if let Err(error) =
                timeout_at(deadline, gone).await.unwrap_or_else(|late| Err(late.into()))
            {
                warn(&format!("cannot wait until {} is gone: {}", old.shown(), explain(&error)));
            }
        }
    }
    let mut results = Vec::new();
    for (replacement, deletion) in replacements.iter().zip(deletions) {
        results.push(match deletion {
            Ok(()) => create_or_restore(session, replacement, query).await,
            Err(error) => Err(error),
        });
    }
    results
}

async fn create_or_restore(
    session: &Session,
    replacement: &Replacement,
    query: &str,
) -> anyhow::Result<Value> {
    let created = create(session, &replacement.new, query).await;
    let (Err(error), Some(old)) = (&created, &replacement.old) else { return created };
    let cause = explain(error);
    match create(session, old, query).await {
        Ok(_) => bail!("{cause}; {} was deleted, and created again as it was", old.shown()),
        Err(error) => bail!(
            "{cause}; {} was deleted and could not be restored ({}); create it again",
            old.shown(),
            explain(&error)
        ),
    }
}

/// Creates an object that may have been read from a server.
async fn create(session: &Session, found: &Found, query: &str) -> anyhow::Result<Value> {
    let path = found.kind.path(Some(&found.namespace)) + query;
    let mut object = found.object.clone();
    if let Some(metadata) = object.place(&["metadata"]).as_object_mut() {
        metadata.remove("resourceVersion");
        metadata.remove("uid");
    }
    session.call(Method::POST, &path, Some(&object)).await
}

/// Whether a refusal is about something that the old object may hold: its name, its
/// share of a quota, an address, a node port, or the rank of the default class.
fn may_be_caused_by_old(refusal: &kube::core::Status) -> bool {
    const HELD: [&str; 3] = ["exceeded quota", "already allocated", "already marked as default"];
    refusal.reason == "AlreadyExists" || HELD.iter().any(|text| refusal.message.contains(text))
}

/// Whether a refusal says that the object `name` does not exist.
fn misses(message: &str, name: &str) -> bool {
    message.contains(&format!("{name:?} not found"))
        || message.contains(&format!("with name {name} was found"))
}

/// Whether a quota refuses a claim that needs more of it than the old claim frees.
fn outgrows_quota(message: &str, old: &Value, new: &Value) -> bool {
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
        // It gets the default class, which a quota for that class names.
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
            assert_eq!(outgrows_quota(message, &old, &new), expected, "{old} to {new}");
        }
    }
}
