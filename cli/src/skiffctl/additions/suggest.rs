//! Searches for the object that `trace` or `why` was meant to find.

use futures::future::join_all;
use skiff_observability::names::nearest;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::{Kind, encode};
use crate::skiffctl::shared::{errors, target};

/// Kinds that people name without their type, or take for one another.
const CONFUSED: [&str; 7] =
    ["deployments", "statefulsets", "daemonsets", "jobs", "cronjobs", "services", "pods"];
const METADATA: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// Adds a hint to the server's NotFound. Other errors pass.
pub(crate) async fn add_hint(
    session: &Session,
    kind: &Kind,
    name: &str,
    mut error: anyhow::Error,
) -> anyhow::Error {
    if errors::is_not_found(&error)
        && let Some(hint) = hint(session, kind, name).await
        && let Some(kube::Error::Api(status)) = error.downcast_mut()
    {
        status.message += &hint;
    }
    error
}

async fn hint(session: &Session, kind: &Kind, name: &str) -> Option<String> {
    let here = &session.namespace;
    let kinds = session.kinds().await.ok()?;
    let named = format!("{}?fieldSelector=metadata.name%3D{}", kind.path(None), encode(name));
    if let Some(other) =
        listed(session, &named, "namespace").await.first().filter(|_| kind.namespaced)
    {
        return Some(format!(" in namespace {here}; it is in namespace {other}: add -n {other}"));
    }
    let others = CONFUSED.iter().filter_map(|plural| kinds.find(plural).ok());
    let found = join_all(others.map(|other| async move {
        session.get(&other.object_path(here, name)).await.ok().map(|_| other)
    }));
    let meant =
        |kind: &Kind, name: &str| format!("; did you mean {}/{name}?", kind.kind.to_lowercase());
    if let Some(other) = found.await.into_iter().flatten().next() {
        return Some(meant(other, name));
    }
    let names = listed(session, &format!("{}?limit=500", kind.path(Some(here))), "name").await;
    Some(meant(kind, nearest(name, names.iter().map(String::as_str))?))
}

/// One field of each listed object's metadata; none if the user may not list them.
async fn listed(session: &Session, path: &str, field: &str) -> Vec<String> {
    let objects = target::items(session.get_as(path, METADATA).await.unwrap_or_default());
    objects
        .iter()
        .filter_map(|object| Some(object["metadata"][field].as_str()?.to_owned()))
        .collect()
}
