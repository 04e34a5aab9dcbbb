//! Publishes the cluster's settings in a ConfigMap, together with the Role and the RoleBinding that
//! let nodes read this ConfigMap.

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use kube::Client;
use kube::api::{Patch, PatchParams, PostParams};
use serde::Serialize;
use serde_json::{Value, json};
use skiff_api::cluster_settings::{ClusterSettings, KEY, NAME, NAMESPACE};
use skiff_api::untyped::Place as _;
use skiff_client::{Api, chain};
use skiff_store::{KeyRange, Revision, Store, StoreError};
use tracing::warn;

use super::Masters;
use crate::stored::object_keys;

const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Writes the cluster-wide settings that nodes need, such as the masters' addresses, to a
/// ConfigMap. Writes them again after each change of the masters, the ConfigMap or its RBAC
/// objects. This function never returns.
pub(crate) async fn keep_cluster_settings_published(
    masters: &Masters,
    settings: &ClusterSettings,
    client: Client,
) {
    loop {
        let masters_changed = masters.wait_for_change();
        let seen_revision = masters.store.revision();
        let settings = ClusterSettings { masters: masters.voter_addresses(), ..settings.clone() };
        let error = match publish(&client, &settings).await {
            Err(error) => format!("cannot publish the cluster's settings: {}", chain(&error)),
            Ok(()) => tokio::select! {
                () = masters_changed => continue,
                changed = changed(&masters.store, seen_revision) => match changed {
                    Ok(()) => continue,
                    Err(error) => chain(&error),
                },
            },
        };
        // Try again, because a lost quorum may come back. If it does not, this master's term as
        // leader ends, which stops this task.
        warn!(
            error,
            "cannot keep the cluster's settings published, will try again; nodes read these \
             settings from a ConfigMap, which may be out of date"
        );
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Reads the cluster-wide settings for nodes from their ConfigMap in `store`. Returns `None` if
/// there are no valid settings, as in a new cluster.
pub fn stored(store: &Store) -> Option<ClusterSettings> {
    let key = object_keys::object("", "configmaps", NAMESPACE, NAME);
    let entry = store.snapshot().get(&key)?;
    let parsed = serde_json::from_slice(&entry.value)
        .and_then(|json| skiff_codec::decode::<ConfigMap>(&json))
        .and_then(|config_map| ClusterSettings::parse(&config_map));
    if let Err(error) = &parsed {
        warn!(error = chain(error), "cannot parse the cluster's settings");
    }
    parsed.ok()
}

/// Waits until the ConfigMap with the cluster's settings is changed or deleted after the revision
/// `seen`. A change of the Role or RoleBinding that lets nodes read the ConfigMap also ends the
/// wait.
pub async fn changed(store: &Store, seen: Revision) -> Result<(), StoreError> {
    const RBAC: &str = "rbac.authorization.k8s.io";
    let mut changes = Vec::new();
    for (group, resource) in [("", "configmaps"), (RBAC, "roles"), (RBAC, "rolebindings")] {
        let key = object_keys::object(group, resource, NAMESPACE, NAME);
        let mut watch = store.watch(KeyRange::one(&key), seen)?;
        changes.push(Box::pin(async move { watch.next().await.map(drop) }));
    }
    futures::future::select_all(changes).await.0
}

/// Publishes the settings, and the RBAC objects that let nodes read them. An object that is already
/// up to date is not changed.
pub async fn publish(client: &Client, settings: &ClusterSettings) -> kube::Result<()> {
    let data = json!({KEY: serde_json::to_string(settings).map_err(kube::Error::SerdeError)?});
    ensure_object(&Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE), json!({"data": data}))
        .await?;
    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": [NAME], "verbs": ["get", "list", "watch"]}]);
    ensure_object(&Api::<Role>::namespaced(client.clone(), NAMESPACE), json!({"rules": rules}))
        .await?;
    let binding = json!({
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": NAME},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "system:nodes"}]
    });
    ensure_object(&Api::<RoleBinding>::namespaced(client.clone(), NAMESPACE), binding).await
}

async fn ensure_object<K>(api: &Api<K>, mut desired: Value) -> kube::Result<()>
where
    K: Serialize + serde::de::DeserializeOwned,
{
    // Patch without reading the object first. A patch that changes nothing does not create a new
    // revision.
    match api.patch(NAME, &PatchParams::default(), &Patch::Merge(&desired)).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => {}
        patched => return patched.map(drop),
    }
    desired.put(&["metadata"], json!({"name": NAME}));
    let object = skiff_codec::decode::<K>(&desired).map_err(kube::Error::SerdeError)?;
    api.create(&PostParams::default(), &object).await.map(drop)
}
