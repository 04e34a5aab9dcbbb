//! Collects the objects that belong to a CSI volume from the caches, and finds the volumes that a
//! changed object affects.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use skiff_api::csi;
use skiff_api::node::is_ready;

use super::plan::{CsiVolume, VolumeUser, is_exclusive, is_out_of_service, volumes_in_use};
use crate::framework::cache::Cache;
use crate::framework::context::Caches;
use crate::framework::indexes::{
    attached_volumes, attachment_volume_names, claim_key, csi_unique_name, index_key_for_claim_ref,
};
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::volume::{bound_claim_uid, volume_name};

/// Collects the pods, attachments and nodes of the CSI volume with the unique name `name`. If
/// `listed` is given, it contains all attachments from the API server, and is used instead of the
/// cache.
pub(super) fn collect_csi_volume_state(
    caches: &Caches,
    name: &str,
    listed: Option<Vec<VolumeAttachment>>,
) -> CsiVolume {
    let sources = caches.volumes.find_by_index_key(name);
    let mut volume = CsiVolume { name: name.to_owned(), ..CsiVolume::default() };
    volume.is_exclusive = sources.iter().any(|source| is_exclusive(source));
    if csi::requires_attach(caches.csi_drivers.get(&Key::new("", volume.driver_name())).as_deref())
    {
        volume.users = sources
            .iter()
            .filter_map(|source| pods_using_volume(caches, source))
            .flatten()
            .collect();
    }
    volume.users.sort_by_key(|VolumeUser { pod, .. }| {
        (!has_running_container(pod), pod.metadata.creation_timestamp.clone())
    });

    let terms =
        Vec::from_iter(sources.iter().map(|source| meta::name(&source.metadata)).chain([name]));
    let belongs = |attachment: &VolumeAttachment| {
        attachment_volume_names(attachment).iter().any(|term| terms.contains(&term.as_str()))
    };
    volume.attachments = match listed {
        Some(listed) => listed.into_iter().filter(belongs).map(Arc::new).collect(),
        None => caches.attachments.find_by_index_keys(&terms),
    };
    volume.attachments.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
    volume.attachments.dedup_by(|a, b| a.metadata.name == b.metadata.name);

    let attached_nodes =
        volume.attachments.iter().map(|attachment| attachment.spec.node_name.as_str());
    let names = volume.users.iter().map(|user| pods::node_name(&user.pod)).chain(attached_nodes);
    let mut nodes = caches.nodes.find_by_index_key(name);
    nodes.extend(names.filter_map(|node| caches.nodes.get(&Key::new("", node))));
    volume.nodes =
        nodes.into_iter().map(|node| (meta::name(&node.metadata).to_owned(), node)).collect();
    volume
}

/// Returns the pods that need a PersistentVolume, or `None` if the volume is not bound to a claim.
fn pods_using_volume(caches: &Caches, volume: &PersistentVolume) -> Option<Vec<VolumeUser>> {
    let key = claim_key(volume)?;
    let source = meta::name(&volume.metadata);
    let claim = caches.claims.get(&key).filter(|claim| {
        bound_claim_uid(volume) == Some(meta::uid(&claim.metadata))
            && volume_name(claim) == Some(source)
    })?;
    let mut claim_pods = caches.pods.find_by_index_key(&pods::index_key_for_pods_using_claim(&key));
    claim_pods.retain(|pod| {
        // An ephemeral volume never uses a claim that has its name but another owner. So the pod
        // must own the claim, or refer to it with `claimName`.
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let mut named = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
        let is_owner = meta::is_controlled_by(&claim.metadata, meta::uid(&pod.metadata));
        needs_volumes(pod)
            && (is_owner || named.any(|claim_source| claim_source.claim_name == key.name))
    });
    Some(claim_pods.into_iter().map(|pod| VolumeUser { pod, source: source.to_owned() }).collect())
}

fn needs_volumes(pod: &Pod) -> bool {
    !pods::node_name(pod).is_empty()
        && !pods::is_terminal(pod)
        && (!meta::is_deleting(&pod.metadata) || has_running_container(pod))
}

fn has_running_container(pod: &Pod) -> bool {
    let lists = pod.status.iter().flat_map(|status| {
        [
            &status.init_container_statuses,
            &status.container_statuses,
            &status.ephemeral_container_statuses,
        ]
    });
    lists
        .flatten()
        .flatten()
        .any(|container| container.state.as_ref().is_some_and(|state| state.running.is_some()))
}

/// Subscribes `queue` to the caches, so that each change queues the unique names of the CSI volumes
/// that it affects.
pub(super) fn queue_volumes_on_cache_changes(queue: &Queue<String>, caches: &Caches) {
    queue.watches(&caches.volumes, |old, new| {
        Vec::from_iter(old.into_iter().chain(new).filter_map(|volume| csi_unique_name(volume)))
    });
    let volumes = caches.volumes.clone();
    queue.watches(&caches.claims, move |old, new| {
        csi_names_of_claims(&volumes, new.or(old).map(|claim| Key::of(&claim.metadata)))
    });
    let volumes = caches.volumes.clone();
    queue.watches(&caches.pods, move |old, new| {
        csi_names_of_claims(
            &volumes,
            old.into_iter().chain(new).flat_map(|pod| pods::claim_keys(pod)),
        )
    });
    let volumes = caches.volumes.clone();
    queue.watches(&caches.csi_drivers, move |_, _| {
        Vec::from_iter(volumes.all().iter().filter_map(|volume| csi_unique_name(volume)))
    });
    let volumes = caches.volumes.clone();
    queue.watches(&caches.attachments, move |old, new| {
        new.or(old)
            .map(|attachment| csi_volume_names_in_attachment(&volumes, attachment))
            .unwrap_or_default()
    });
    let volumes = caches.volumes.clone();
    let attachments = caches.attachments.clone();
    let all_pods = caches.pods.clone();
    queue.watches(&caches.nodes, move |old, new| {
        let mut names = Vec::from_iter(
            (&volumes_in_node_status(old) ^ &volumes_in_node_status(new))
                .into_iter()
                .map(|entry| entry.1),
        );
        let state = |node: &Arc<Node>| (is_ready(node), is_out_of_service(node));
        if let Some(node) = new.or(old).filter(|_| old.map(state) != new.map(state)) {
            let on_this_node = pods::index_key_for_node(meta::name(&node.metadata));
            for pod in all_pods.find_by_index_key(&on_this_node) {
                names.extend(csi_names_of_claims(&volumes, pods::claim_keys(&pod)));
            }
            for attachment in attachments.find_by_index_key(&on_this_node) {
                names.extend(csi_volume_names_in_attachment(&volumes, &attachment));
            }
        }
        names
    });
}

fn csi_names_of_claims(
    volumes: &Cache<PersistentVolume>,
    claims: impl IntoIterator<Item = Key>,
) -> Vec<String> {
    let bound = claims
        .into_iter()
        .flat_map(|claim| volumes.find_by_index_key(&index_key_for_claim_ref(&claim)));
    bound.filter_map(|volume| csi_unique_name(&volume)).collect()
}

fn csi_volume_names_in_attachment(
    volumes: &Cache<PersistentVolume>,
    attachment: &VolumeAttachment,
) -> Vec<String> {
    let resolve = |term: String| match volumes.get(&Key::new("", &term)) {
        Some(volume) => csi_unique_name(&volume),
        None => csi::split_unique_name(&term).is_some().then_some(term),
    };
    attachment_volume_names(attachment).into_iter().filter_map(resolve).collect()
}

/// Returns the names of the CSI volumes in a Node's status. A name from `volumesInUse` is paired
/// with the string `in use`, and a name from `volumesAttached` with the string `attached`.
fn volumes_in_node_status(node: Option<&Arc<Node>>) -> BTreeSet<(&'static str, String)> {
    let Some(node) = node else { return BTreeSet::new() };
    let used = volumes_in_use(node).iter().map(|name| ("in use", name.clone()));
    let attached = attached_volumes(node).into_iter().map(|name| ("attached", name));
    used.chain(attached).filter(|(_, name)| csi::split_unique_name(name).is_some()).collect()
}
