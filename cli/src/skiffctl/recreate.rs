//! Deletes an object and creates it anew, for `apply --force` and `replace --force`.
//!
//! A deletion takes dependents and data with it. So the server checks the new object
//! first, and if the creation still fails, the old object is created again.

use anyhow::bail;
use http::Method;
use serde_json::Value;

use super::connect::Session;
use super::errors::{explain, status};
use super::target::Found;
use super::{wait, write};

/// Replaces `old` by `new`. `query` has the options of the creation.
pub(super) async fn run(
    session: &Session,
    old: &Found,
    new: &Value,
    query: &str,
    grace_seconds: Option<i64>,
) -> anyhow::Result<Value> {
    let path = old.kind.path(Some(&old.namespace)) + query;
    match create(session, &format!("{path}&dryRun=All"), new).await {
        Err(error) if !status(&error).is_some_and(may_be_caused_by_old) => return Err(error),
        _ => {}
    }
    write::delete(session, old, grace_seconds).await?;
    let replaced = async {
        let uid = old.object["metadata"]["uid"].as_str();
        wait::until_gone(session, &old.kind, &old.namespace, old.name(), uid).await?;
        create(session, &path, new).await
    };
    let cause = match replaced.await {
        Ok(created) => return Ok(created),
        Err(error) => explain(&error),
    };
    match create(session, &path, &old.object).await {
        Ok(_) => bail!("{cause}; {} was deleted, and created again as it was", old.shown()),
        Err(error) => bail!(
            "{cause}; {} was deleted and could not be restored ({}); create it again",
            old.shown(),
            explain(&error)
        ),
    }
}

/// Creates an object that may have been read from a server.
pub(super) async fn create(session: &Session, path: &str, object: &Value) -> anyhow::Result<Value> {
    let mut object = object.clone();
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.remove("resourceVersion");
        metadata.remove("uid");
    }
    session.call(Method::POST, path, Some(&object)).await
}

/// Whether a refusal is about something that the old object may hold: its name, its
/// share of a quota, an address, a node port, or the rank of the default class.
fn may_be_caused_by_old(refusal: &kube::core::Status) -> bool {
    const HELD: [&str; 3] = ["exceeded quota", "already allocated", "already marked as default"];
    refusal.reason == "AlreadyExists" || HELD.iter().any(|text| refusal.message.contains(text))
}
