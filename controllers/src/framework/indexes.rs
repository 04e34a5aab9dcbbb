//! Index terms of the cached EndpointSlices, volumes, attachments, Nodes and Secrets.
//! Those of pods are in `pods`.

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use skiff_api::csi;

use crate::framework::meta::{self, Key};
use crate::framework::pods;

/// Annotation of a VolumeAttachment: its volume's unique name, which outlasts the PersistentVolume.
pub(crate) const ATTACHED_VOLUME_ANNOTATION: &str = "skiff.dev/volume";

/// Label of an EndpointSlice: the service it belongs to.
pub(crate) const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// The index terms of a cached EndpointSlice.
pub(crate) fn slice_index_terms(slice: &EndpointSlice) -> Vec<String> {
    service_of(slice).iter().map(Key::to_string).collect()
}

/// Key of the service that an EndpointSlice belongs to.
pub(crate) fn service_of(slice: &EndpointSlice) -> Option<Key> {
    let service = meta::labels(&slice.metadata).get(SERVICE_NAME_LABEL)?;
    Some(Key::new(meta::namespace(&slice.metadata), service))
}

/// Whether a Service selects its pods by labels.
pub(crate) fn has_selector(service: &Service) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|labels| !labels.is_empty())
}

/// Index term of the volumes that refer to a claim.
pub(crate) fn claim_ref_term(claim: &Key) -> String {
    claim.to_string()
}

/// The index terms of a volume.
pub(crate) fn volume_index_terms(volume: &PersistentVolume) -> Vec<String> {
    let claim_term = claim_key(volume).map(|claim| claim_ref_term(&claim));
    let unique_name = csi_unique_name(volume);
    claim_term.into_iter().chain(unique_name).collect()
}

/// The unique name of a CSI volume.
pub(crate) fn csi_unique_name(volume: &PersistentVolume) -> Option<String> {
    let source = csi::source(volume)?;
    Some(csi::unique_name(&source.driver, &source.volume_handle))
}

/// The index terms of an attachment: those of its volume, and its node.
pub(crate) fn attachment_index_terms(attachment: &VolumeAttachment) -> Vec<String> {
    let volume_names = attachment_volume_names(attachment);
    let node_term = pods::node_term(&attachment.spec.node_name);
    [volume_names, vec![node_term]].concat()
}

/// The name of an attachment's PersistentVolume, and its unique name.
pub(crate) fn attachment_volume_names(attachment: &VolumeAttachment) -> Vec<String> {
    let volume_name = attachment.spec.source.persistent_volume_name.as_deref();
    let unique_name = meta::annotation(&attachment.metadata, ATTACHED_VOLUME_ANNOTATION);
    volume_name.into_iter().chain(unique_name).map(str::to_owned).collect()
}

/// The index terms of a Node: the unique names in `volumesAttached`.
pub(crate) fn attached_volumes(node: &Node) -> Vec<String> {
    let volumes = node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
    volumes.map(|volume| volume.name.clone()).collect()
}

/// The claim that the volume refers to.
pub(crate) fn claim_key(volume: &PersistentVolume) -> Option<Key> {
    let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(Key::new(reference.namespace.as_deref()?, reference.name.as_deref()?))
}

/// The ServiceAccount that a token Secret names.
pub(crate) fn service_account_key(secret: &Secret) -> Key {
    let name = meta::annotation(&secret.metadata, "kubernetes.io/service-account.name");
    Key::new(meta::namespace(&secret.metadata), name.unwrap_or_default())
}
