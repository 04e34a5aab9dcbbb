//! A PodDisruptionBudget covers the pods of some workloads. This module adds up the desired
//! replicas of these workloads.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::CrossVersionObjectReference;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::Resource;

use crate::framework::cache::Cache;
use crate::framework::context::Caches;
use crate::framework::error::Error;
use crate::framework::meta::{self, Key};
use crate::workloads::replicaset::Replicated;
use crate::workloads::scale::ScaleClient;

/// Returns the sum of the desired replicas of the workloads that control `pods`.
///
/// Fails if the replicas of one workload cannot be read. Counting the existing pods would not help,
/// because they do not show how many pods are missing.
pub(super) async fn sum_workload_replicas(
    caches: &Caches,
    scale_client: &ScaleClient,
    pods: &[Arc<Pod>],
) -> Result<i32, Error> {
    let mut replicas_by_workload = BTreeMap::new();
    for pod in pods {
        let namespace = meta::namespace(&pod.metadata);
        let Some(owner) = meta::controller_of(&pod.metadata) else { continue };
        let owner =
            controlling_deployment(caches, namespace, owner).unwrap_or_else(|| owner.clone());
        if replicas_by_workload.contains_key(&owner.uid) {
            continue;
        }
        let replicas = match cached_replicas(caches, namespace, &owner) {
            Some(replicas) => replicas,
            None => fetch_replicas_from_scale(scale_client, namespace, &owner).await?,
        };
        replicas_by_workload.insert(owner.uid, replicas);
    }
    Ok(replicas_by_workload.into_values().fold(0, i32::saturating_add))
}

/// If `owner` is a ReplicaSet that a Deployment controls, returns the reference to this Deployment.
fn controlling_deployment(
    caches: &Caches,
    namespace: &str,
    owner: &OwnerReference,
) -> Option<OwnerReference> {
    let replica_set = find_owner_in_cache(&caches.replica_sets, namespace, owner)?;
    let parent = meta::controller_of(&replica_set.metadata)?;
    find_owner_in_cache(&caches.deployments, namespace, parent).map(|_| parent.clone())
}

/// Reads the desired replicas of a built-in workload from the caches. Returns `None` if no cache
/// contains `owner`.
fn cached_replicas(caches: &Caches, namespace: &str, owner: &OwnerReference) -> Option<i32> {
    match owner.kind.as_str() {
        "Deployment" => {
            find_owner_in_cache(&caches.deployments, namespace, owner)?.spec.as_ref()?.replicas
        }
        "StatefulSet" => {
            find_owner_in_cache(&caches.stateful_sets, namespace, owner)?.spec.as_ref()?.replicas
        }
        "ReplicaSet" => {
            Some(find_owner_in_cache(&caches.replica_sets, namespace, owner)?.replicas())
        }
        "ReplicationController" => {
            Some(find_owner_in_cache(&caches.replication_controllers, namespace, owner)?.replicas())
        }
        _ => None,
    }
}

/// Looks up `owner` in `cache`. The UID must match too, because a custom resource could have the
/// same kind and name.
fn find_owner_in_cache<K>(
    cache: &Cache<K>,
    namespace: &str,
    owner: &OwnerReference,
) -> Option<Arc<K>>
where
    K: Resource + Clone + Send + Sync + 'static,
{
    let object = cache.get(&Key::new(namespace, &owner.name))?;
    let has_same_uid = meta::uid(object.meta()) == owner.uid;
    has_same_uid.then_some(object)
}

/// Fetches the desired replicas of `owner` from its `scale` subresource.
async fn fetch_replicas_from_scale(
    scale_client: &ScaleClient,
    namespace: &str,
    owner: &OwnerReference,
) -> Result<i32, Error> {
    let OwnerReference { api_version, kind, name, uid, .. } = owner.clone();
    let target = CrossVersionObjectReference { api_version: Some(api_version), kind, name };
    let cause = match scale_client.get_scale(namespace, &target).await {
        Ok(scale) if scale.metadata.uid == Some(uid) => {
            return Ok(scale.spec.and_then(|spec| spec.replicas).unwrap_or(0));
        }
        Ok(_) => "the owner was replaced by another object with the same name".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Error::Unfinished(format!(
        "cannot read the scale of {} {}: {cause}; if you set minAvailable to a whole number, \
         the budget does not need the scale (the workload's desired number of replicas)",
        owner.kind, owner.name
    )))
}
