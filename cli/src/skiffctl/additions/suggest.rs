//! Suggests which object the user probably meant, when `trace` or `why` cannot find an object.

use futures::future::join_all;
use skiff_diagnosis::names::nearest;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::{Kind, percent_encode};
use crate::skiffctl::shared::{errors, target};

/// If an object is not found, `skiffctl` looks for an object with the same name among these
/// resources. Users often give the wrong one of these types, or give no type at all.
const OFTEN_CONFUSED_RESOURCES: [&str; 7] =
    ["deployments", "statefulsets", "daemonsets", "jobs", "cronjobs", "services", "pods"];
/// The `Accept` header that requests only the metadata of the listed objects.
const ACCEPT_METADATA_ONLY: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// Adds a hint about a similar object to the server's `NotFound` error. Returns all other errors
/// unchanged.
pub(crate) async fn add_not_found_hint(
    session: &Session,
    kind: &Kind,
    name: &str,
    mut error: anyhow::Error,
) -> anyhow::Error {
    if errors::is_not_found(&error)
        && let Some(hint) = similar_object_hint(session, kind, name).await
        && let Some(kube::Error::Api(status)) = error.downcast_mut()
    {
        status.message += &hint;
    }
    error
}

/// Looks for the name in other namespaces, then among other kinds, and then for a similar name.
/// Returns the text to append to the error, or `None` if nothing matches.
async fn similar_object_hint(session: &Session, kind: &Kind, name: &str) -> Option<String> {
    let namespace = &session.namespace;
    let kinds = session.kinds().await.ok()?;
    let same_name_path =
        format!("{}?fieldSelector=metadata.name%3D{}", kind.path(None), percent_encode(name));
    if let Some(other) = list_metadata_field(session, &same_name_path, "namespace")
        .await
        .first()
        .filter(|_| kind.namespaced)
    {
        return Some(format!(
            " in namespace {namespace}; it is in namespace {other}: add -n {other}"
        ));
    }
    let others = OFTEN_CONFUSED_RESOURCES.iter().filter_map(|plural| kinds.find(plural).ok());
    let lookups = join_all(others.map(|other| async move {
        session.get(&other.object_path(namespace, name)).await.ok().map(|_| other)
    }));
    let did_you_mean =
        |kind: &Kind, name: &str| format!("; did you mean {}/{name}?", kind.kind.to_lowercase());
    if let Some(other) = lookups.await.into_iter().flatten().next() {
        return Some(did_you_mean(other, name));
    }
    let names =
        list_metadata_field(session, &format!("{}?limit=500", kind.path(Some(namespace))), "name")
            .await;
    Some(did_you_mean(kind, nearest(name, names.iter().map(String::as_str))?))
}

/// Lists the objects at `path`, and returns one metadata field of each object. The result is empty
/// if the request fails, for example because the user may not list the objects.
async fn list_metadata_field(session: &Session, path: &str, field: &str) -> Vec<String> {
    let objects = target::into_list_items(
        session.get_with_accept(path, ACCEPT_METADATA_ONLY).await.unwrap_or_default(),
    );
    objects
        .iter()
        .filter_map(|object| Some(object["metadata"][field].as_str()?.to_owned()))
        .collect()
}
