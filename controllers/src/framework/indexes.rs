//! Computes the index keys of cached EndpointSlices, volumes, attachments, Nodes and Secrets.
//!
//! A controller often needs a few related objects, such as the EndpointSlices of one Service.
//! Scanning the whole cache for them would be slow. A cache therefore has an index, in which it
//! stores each object under some strings. These strings are the object's *index keys*. The cache
//! can look up all objects that have a given index key.
//!
//! The index keys of pods are in the module `pods`.

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use skiff_api::csi;

use crate::framework::meta::{self, Key};
use crate::framework::pods;

/// The annotation of a VolumeAttachment that contains the unique name of the attached volume. The
/// annotation still identifies the volume after the PersistentVolume has been deleted.
pub(crate) const ATTACHED_VOLUME_ANNOTATION: &str = "skiff.dev/volume";

/// The label of an EndpointSlice that contains the name of the slice's Service.
pub(crate) const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// Returns an EndpointSlice's lookup strings for the cache's index. The only such string is the
/// namespace and name of the slice's Service.
pub(crate) fn endpoint_slice_index_keys(slice: &EndpointSlice) -> Vec<String> {
    service_of(slice).iter().map(Key::to_string).collect()
}

/// Returns the key of the Service that an EndpointSlice belongs to, or `None` if the slice has no
/// label with a Service's name.
pub(crate) fn service_of(slice: &EndpointSlice) -> Option<Key> {
    let service = meta::labels(&slice.metadata).get(SERVICE_NAME_LABEL)?;
    Some(Key::new(meta::namespace(&slice.metadata), service))
}

/// Returns whether a Service has a non-empty label selector for its pods.
pub(crate) fn has_selector(service: &Service) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|labels| !labels.is_empty())
}

/// Returns the cache's index key for the PersistentVolumes whose `claimRef` refers to `claim`.
pub(crate) fn index_key_for_claim_ref(claim: &Key) -> String {
    claim.to_string()
}

/// Returns a PersistentVolume's keys for the cache's index. These are the claim that the volume
/// refers to, and the unique name of a CSI volume.
pub(crate) fn volume_index_keys(volume: &PersistentVolume) -> Vec<String> {
    let claim_term = claim_key(volume).map(|claim| index_key_for_claim_ref(&claim));
    let unique_name = csi_unique_name(volume);
    claim_term.into_iter().chain(unique_name).collect()
}

/// Returns the name that a Node's status uses for a CSI volume. Returns `None` if the volume is not
/// a CSI volume.
pub(crate) fn csi_unique_name(volume: &PersistentVolume) -> Option<String> {
    let source = csi::source(volume)?;
    Some(csi::unique_name(&source.driver, &source.volume_handle))
}

/// Returns a VolumeAttachment's keys for the cache's index. These are the names of its volume, and
/// a string that identifies its node.
pub(crate) fn volume_attachment_index_keys(attachment: &VolumeAttachment) -> Vec<String> {
    let volume_names = attachment_volume_names(attachment);
    let node_term = pods::index_key_for_node(&attachment.spec.node_name);
    [volume_names, vec![node_term]].concat()
}

/// Returns the names that a VolumeAttachment uses for its volume: the name of the PersistentVolume,
/// and the volume's unique name. Either name may be missing.
pub(crate) fn attachment_volume_names(attachment: &VolumeAttachment) -> Vec<String> {
    let volume_name = attachment.spec.source.persistent_volume_name.as_deref();
    let unique_name = meta::annotation(&attachment.metadata, ATTACHED_VOLUME_ANNOTATION);
    volume_name.into_iter().chain(unique_name).map(str::to_owned).collect()
}

/// Returns the unique names of the volumes in a Node's `status.volumesAttached`. The cache indexes
/// Nodes by these names, so that controllers can find the nodes where a volume is attached.
pub(crate) fn attached_volumes(node: &Node) -> Vec<String> {
    let volumes = node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
    volumes.map(|volume| volume.name.clone()).collect()
}

/// Returns the key of the claim in the volume's `claimRef`, or `None` if the volume refers to no
/// claim.
pub(crate) fn claim_key(volume: &PersistentVolume) -> Option<Key> {
    let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(Key::new(reference.namespace.as_deref()?, reference.name.as_deref()?))
}

/// Returns the key of the ServiceAccount that a token Secret belongs to.
pub(crate) fn service_account_key(secret: &Secret) -> Key {
    let name = meta::annotation(&secret.metadata, "kubernetes.io/service-account.name");
    Key::new(meta::namespace(&secret.metadata), name.unwrap_or_default())
}
