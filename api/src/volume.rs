//! Matches PersistentVolumes to PersistentVolumeClaims.
//!
//! Two components use these rules. The controller uses them to bind claims to volumes. The
//! scheduler uses them to pick a node that can reach the volume. The rules and their order follow
//! `FindMatchingVolume` in Kubernetes (k8s.io/component-helpers/storage/volume).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeSpec,
    Volume,
};

use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Amount;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::quantity::Quantity;
use crate::selector::LabelSelector;

/// Finalizer of a claim, removed when no pod uses the claim.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// Finalizer of a volume, removed when the volume is bound to no claim.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// Annotation of a claim whose binding is complete.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation of a claim or volume. It says that the controller, not the user, chose the binding.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Annotation of a volume: the provisioner that created it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Annotation of a claim: the provisioner that has to create its volume.
pub const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// Annotation of a claim: the node that the scheduler chose for its first pod.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The legacy annotation that specifies the StorageClass. The field `storageClassName` is its
/// successor.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// Annotation that marks the default StorageClass.
pub const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
const BETA_DEFAULT_CLASS: &str = "storageclass.beta.kubernetes.io/is-default-class";
/// The name of Skiff's built-in provisioner of local volumes, which are directories on one node.
pub const LOCAL_PROVISIONER: &str = "skiff.dev/local";
/// Annotation of a Node that contains the directory in which the node stores its local volumes.
pub const LOCAL_VOLUMES_DIR: &str = "skiff.dev/local-volumes";
/// The name of Skiff's built-in provisioner of shared volumes, which pods on several nodes can
/// mount.
pub const SHARED_PROVISIONER: &str = "skiff.dev/shared";
/// The name of the StorageClass for shared volumes, which every Skiff cluster has.
pub const SHARED_CLASS: &str = "shared";
/// Annotation of a shared volume that contains the name of the node that stores the volume's data.
/// A volume on a NAS does not have this annotation.
pub const HOME: &str = "skiff.dev/home";
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// Binding mode of a class that delays binding until a pod uses the claim.
pub const WAIT_FOR_CONSUMER: &str = "WaitForFirstConsumer";

/// Restricts where the volume for a claim may be located.
#[derive(Clone, Copy)]
pub enum Place<'a> {
    /// The volume's location does not matter.
    Anywhere,
    /// The scheduler has not chosen a node yet. A volume can match only if it is already reserved
    /// for the claim.
    Undecided,
    /// The claim can use a volume only if the pod's node can reach that volume. The function
    /// receives a volume, and returns whether the node can reach it.
    Reached(&'a dyn Fn(&PersistentVolume) -> bool),
}

/// Returns the name of the claim's StorageClass. The result is `None` if the class is not set, and
/// `Some("")` if the claim explicitly requests no class.
pub fn class_of_claim(claim: &PersistentVolumeClaim) -> Option<&str> {
    let annotations = claim.metadata.annotations.as_ref();
    annotations
        .and_then(|all| all.get(CLASS_ANNOTATION))
        .or_else(|| claim.spec.as_ref()?.storage_class_name.as_ref())
        .map(String::as_str)
}

/// Returns the name of the claim's StorageClass like [`class_of_claim`], but takes the claim as
/// JSON.
pub(crate) fn class_of_untyped_claim(claim: &serde_json::Value) -> Option<&str> {
    crate::meta::annotation(claim, CLASS_ANNOTATION)
        .or_else(|| claim["spec"]["storageClassName"].as_str())
}

/// Returns the name of the default StorageClass, given the metadata of all StorageClasses. If
/// several classes are marked as the default, the newest class is chosen. Ties go to the first name
/// in alphabetical order.
pub fn default_class<'a>(classes: impl IntoIterator<Item = &'a ObjectMeta>) -> Option<&'a str> {
    let is_default = |class: &&ObjectMeta| {
        let annotations = class.annotations.as_ref();
        [DEFAULT_CLASS, BETA_DEFAULT_CLASS].iter().any(|name| {
            annotations.and_then(|all| all.get(*name)).is_some_and(|text| text == "true")
        })
    };
    let defaults = classes.into_iter().filter(is_default);
    let first = defaults.min_by_key(|class| {
        (class.creation_timestamp.as_ref().map(|time| Reverse(time.0)), class.name.as_deref())
    });
    first?.name.as_deref()
}

/// Returns the name of the volume's StorageClass, or `""` if the volume has no class.
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    let field = volume_spec_or_default(volume).storage_class_name.as_deref();
    volume_annotation(volume, CLASS_ANNOTATION).or(field).unwrap_or_default()
}

/// Whether the provisioner is built into Skiff.
pub fn is_built_in(provisioner: &str) -> bool {
    matches!(provisioner, LOCAL_PROVISIONER | SHARED_PROVISIONER)
}

/// Whether the claim requests an access mode that lets several nodes mount the volume, such as
/// `ReadWriteMany`.
pub fn is_for_many(claim: &PersistentVolumeClaim) -> bool {
    claim_spec_or_default(claim).access_modes.iter().flatten().any(|mode| mode.ends_with("Many"))
}

/// Whether this is a shared volume that one node stores and serves to pods on all nodes. The result
/// is `false` for a volume on a NAS, which is an ordinary `nfs` volume.
pub fn is_shared(volume: &PersistentVolume) -> bool {
    volume_annotation(volume, PROVISIONED_BY) == Some(SHARED_PROVISIONER) && home(volume).is_some()
}

/// Returns the node that stores a local or shared volume, or `None` for all other volumes.
///
/// The result is the node's name for a shared volume, but the node's hostname label for a local
/// volume. Use [`is_home`] to compare either form with a node.
pub fn home(volume: &PersistentVolume) -> Option<&str> {
    match volume_annotation(volume, PROVISIONED_BY)? {
        SHARED_PROVISIONER => volume_annotation(volume, HOME),
        LOCAL_PROVISIONER => {
            let required =
                volume_spec_or_default(volume).node_affinity.as_ref()?.required.as_ref()?;
            let terms = required.node_selector_terms.iter();
            let mut expressions = terms.flat_map(|term| term.match_expressions.iter().flatten());
            let hostname = expressions.find(|expression| expression.key == HOSTNAME_LABEL)?;
            hostname.values.as_ref()?.first().map(String::as_str)
        }
        _ => None,
    }
}

/// Whether `node` is the home node of a local or shared volume. The home node is the node that
/// stores the volume's data.
pub fn is_home(volume: &PersistentVolume, node: &Node) -> bool {
    let label = node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME_LABEL));
    let name = label.filter(|_| !is_shared(volume)).or(node.metadata.name.as_ref());
    name.is_some_and(|name| home(volume) == Some(name.as_str()))
}

pub(crate) fn volume_annotation<'a>(volume: &'a PersistentVolume, name: &str) -> Option<&'a str> {
    volume.metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

/// Returns the name of the PersistentVolumeClaim that a pod's volume uses, or `None` if the volume
/// uses no claim. `pod` is the pod's name. The claim of a generic ephemeral volume is called
/// `POD-VOLUME`.
pub fn claim_name(pod: &str, volume: &Volume) -> Option<String> {
    match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => Some(source.claim_name.clone()),
        (None, Some(_)) => Some(format!("{pod}-{}", volume.name)),
        (None, None) => None,
    }
}

/// Whether the volume is bound to this claim or reserved for it by name.
pub fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let Some(reference) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else {
        return false;
    };
    if reference.name != claim.metadata.name || reference.namespace != claim.metadata.namespace {
        return false;
    }
    // A reference without a UID reserves the volume for any claim that has this name.
    let uid = reference.uid.as_ref();
    uid.is_none_or(|uid| uid.is_empty() || Some(uid) == claim.metadata.uid.as_ref())
}

/// Annotation of a provisioned volume which records that the volume's directory was created on its
/// node.
pub const CREATED: &str = "skiff.dev/created";

/// Whether the volume's directory was ever created. If so, a missing directory means that the data
/// is lost. If not, the volume has simply never been used.
pub fn was_created(volume: &PersistentVolume) -> bool {
    volume_annotation(volume, CREATED).is_some()
}

/// Annotation of a claim or a volume. If its value is `false`, backups do not include the volume's
/// files.
pub const BACKUP: &str = "skiff.dev/backup";

/// Whether the annotation [`BACKUP`] of a claim or a volume excludes its files from backups.
pub fn is_excluded_from_backups(metadata: &ObjectMeta) -> bool {
    let value = metadata.annotations.as_ref().and_then(|annotations| annotations.get(BACKUP));
    value.is_some_and(|value| value == "false")
}

/// Annotation of a volume whose claim was being deleted during a restore or an import. The volume
/// was given the reclaim policy `Retain`, so that it is not deleted with the claim.
/// `skiff restore --volume` gives this volume back to the claim.
pub const RESCUED: &str = "skiff.dev/rescued";

/// Annotation of a provisioned volume whose capacity is enforced as a size limit.
pub const SIZE_ENFORCED: &str = "skiff.dev/size-enforced";

/// Returns the size of the volume's file system in bytes, or `None` if the volume lacks the
/// annotation [`SIZE_ENFORCED`]. The size is the capacity rounded up to whole MiB. It is at least 8
/// MiB, so that the file system's journal fits.
pub fn size_limit(volume: &PersistentVolume) -> Option<u64> {
    const MIB: u64 = 1 << 20;
    volume.metadata.annotations.as_ref()?.get(SIZE_ENFORCED)?;
    let bytes =
        u64::try_from(storage_capacity(volume_spec_or_default(volume)).bytes()).unwrap_or_default();
    Some(bytes.next_multiple_of(MIB).max(8 * MIB))
}

/// The reason why a claim cannot be bound to a volume. The messages are the same as in Kubernetes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The volume is being deleted.
    #[error("the volume is marked for deletion")]
    Deleted,
    /// The volume is smaller than the claim requests.
    #[error("requested PV is too small")]
    TooSmall,
    /// The volume has another StorageClass.
    #[error("storageClassName does not match")]
    StorageClass,
    /// The volume has another VolumeAttributesClass.
    #[error("volumeAttributesClassName does not match")]
    AttributesClass,
    /// One side is a block device, and the other side is a file system.
    #[error("incompatible volumeMode")]
    VolumeMode,
    /// The volume lacks an access mode that the claim requests.
    #[error("incompatible accessMode")]
    AccessMode,
}

/// Checks whether a claim can be bound to the volume that the claim requests by name.
pub fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), Mismatch> {
    let offered = volume_spec_or_default(volume);
    let wanted = claim_spec_or_default(claim);
    if volume.metadata.deletion_timestamp.is_some() {
        return Err(Mismatch::Deleted);
    }
    if storage_capacity(offered) < requested_storage(wanted) {
        return Err(Mismatch::TooSmall);
    }
    if class_of_volume(volume) != class_of_claim(claim).unwrap_or_default() {
        return Err(Mismatch::StorageClass);
    }
    if !attributes_class_matches(offered, wanted) {
        return Err(Mismatch::AttributesClass);
    }
    if volume_mode_or_default(offered.volume_mode.as_deref())
        != volume_mode_or_default(wanted.volume_mode.as_deref())
    {
        return Err(Mismatch::VolumeMode);
    }
    if !offers_requested_access_modes(offered, wanted) {
        return Err(Mismatch::AccessMode);
    }
    Ok(())
}

/// Chooses the best volume for `claim`, or returns `None` if no volume matches.
///
/// A volume that is reserved for the claim is preferred. Otherwise the result is the smallest
/// available volume that is large enough. Ties go to the first name in alphabetical order.
///
/// For [`Place::Anywhere`], having fewer access modes matters more than being smaller. This leaves
/// the shareable volumes for the claims that need them.
pub fn best_match<'a>(
    claim: &PersistentVolumeClaim,
    volumes: impl IntoIterator<Item = &'a PersistentVolume>,
    place: Place<'_>,
) -> Option<&'a PersistentVolume> {
    let wanted = claim_spec_or_default(claim);
    // An invalid selector matches no volume. Validation normally rejects such a selector.
    let selector = match &wanted.selector {
        None => None,
        Some(selector) => Some(LabelSelector::from_object(selector).ok()?),
    };
    let mut best: Option<(_, &PersistentVolume)> = None;
    for volume in volumes {
        let offered = volume_spec_or_default(volume);
        let size = storage_capacity(offered);
        if volume.metadata.deletion_timestamp.is_some()
            || (offered.claim_ref.is_some() && !is_bound_to(volume, claim))
            || size < requested_storage(wanted)
            || !offers_requested_access_modes(offered, wanted)
            || volume_mode_or_default(offered.volume_mode.as_deref())
                != volume_mode_or_default(wanted.volume_mode.as_deref())
        {
            continue;
        }
        let is_reachable = match place {
            Place::Anywhere | Place::Undecided => true,
            Place::Reached(reaches) => reaches(volume),
        };
        if is_bound_to(volume, claim) {
            return is_reachable.then_some(volume);
        }
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        let labels = volume.metadata.labels.as_ref();
        if matches!(place, Place::Undecided)
            || phase != Some("Available")
            || selector.as_ref().is_some_and(|selector| !selector.matches_labels(labels))
            || class_of_volume(volume) != class_of_claim(claim).unwrap_or_default()
            || !attributes_class_matches(offered, wanted)
            || !is_reachable
        {
            continue;
        }
        let modes = offered.access_modes.as_ref().filter(|_| matches!(place, Place::Anywhere));
        let rank = (modes.map(Vec::len), size, &volume.metadata.name);
        if best.is_none_or(|(best_rank, _)| rank < best_rank) {
            best = Some((rank, volume));
        }
    }
    best.map(|(_, volume)| volume)
}

fn claim_spec_or_default(claim: &PersistentVolumeClaim) -> &PersistentVolumeClaimSpec {
    static EMPTY_SPEC: LazyLock<PersistentVolumeClaimSpec> = LazyLock::new(Default::default);
    claim.spec.as_ref().unwrap_or(&EMPTY_SPEC)
}

fn volume_spec_or_default(volume: &PersistentVolume) -> &PersistentVolumeSpec {
    static EMPTY_SPEC: LazyLock<PersistentVolumeSpec> = LazyLock::new(Default::default);
    volume.spec.as_ref().unwrap_or(&EMPTY_SPEC)
}

fn requested_storage(claim_spec: &PersistentVolumeClaimSpec) -> Quantity {
    let requests = claim_spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    storage_quantity(requests)
}

pub(crate) fn storage_capacity(volume_spec: &PersistentVolumeSpec) -> Quantity {
    storage_quantity(volume_spec.capacity.as_ref())
}

fn storage_quantity(list: Option<&BTreeMap<String, Amount>>) -> Quantity {
    let amount = list.and_then(|list| list.get("storage"));
    amount.and_then(|amount| amount.0.parse().ok()).unwrap_or_default()
}

fn volume_mode_or_default(mode: Option<&str>) -> &str {
    mode.unwrap_or("Filesystem")
}

/// Whether the volume has the VolumeAttributesClass that the claim requests. Only CSI volumes have
/// such a class, so all other volumes match.
fn attributes_class_matches(
    volume_spec: &PersistentVolumeSpec,
    claim_spec: &PersistentVolumeClaimSpec,
) -> bool {
    let offered = volume_spec.volume_attributes_class_name.as_deref().unwrap_or_default();
    volume_spec.csi.is_none()
        || offered == claim_spec.volume_attributes_class_name.as_deref().unwrap_or_default()
}

fn offers_requested_access_modes(
    volume_spec: &PersistentVolumeSpec,
    claim_spec: &PersistentVolumeClaimSpec,
) -> bool {
    let offered = volume_spec.access_modes.as_deref().unwrap_or_default();
    claim_spec.access_modes.iter().flatten().all(|mode| offered.contains(mode))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn claim(spec: Value) -> PersistentVolumeClaim {
        let mut object = json!({
            "metadata": {"name": "data", "namespace": "a", "uid": "u1"},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "fast", "resources": {"requests": {"storage": "1Gi"}}},
        });
        crate::patch::apply_merge(&mut object["spec"], &spec);
        serde_json::from_value(object).unwrap()
    }

    fn volume(name: &str, spec: Value) -> PersistentVolume {
        let mut object = json!({
            "metadata": {"name": name, "labels": {"disk": "ssd"}},
            "spec": {"accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "storageClassName": "fast",
                     "capacity": {"storage": "1Gi"}, "local": {"path": "/x"}},
            "status": {"phase": "Available"},
        });
        crate::patch::apply_merge(&mut object["spec"], &spec);
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn the_newest_default_class_wins() {
        let class = |name: &str, default: &str, year: u16| -> ObjectMeta {
            let meta = json!({
                "name": name, "annotations": {DEFAULT_CLASS: default},
                "creationTimestamp": format!("{year}-01-01T00:00:00Z"),
            });
            serde_json::from_value(meta).unwrap()
        };
        let cases = [
            (vec![("a", "false", 2024), ("b", "", 2024)], None),
            (vec![("a", "true", 2024), ("b", "true", 2025), ("c", "false", 2026)], Some("b")),
            (vec![("b", "true", 2024), ("a", "true", 2024)], Some("a")),
        ];
        for (classes, expected) in cases {
            let classes: Vec<_> = classes
                .iter()
                .map(|(name, is_default, year)| class(name, is_default, *year))
                .collect();
            assert_eq!(default_class(&classes), expected, "{classes:?}");
        }
    }

    #[test]
    fn a_volume_must_meet_every_requirement() {
        let reserved = json!({"claimRef": {"name": "data", "namespace": "a", "uid": "u1"}});
        let cases = [
            ("equal", json!({}), json!({}), true),
            ("smaller", json!({}), json!({"capacity": {"storage": "1023Mi"}}), false),
            ("another class", json!({}), json!({"storageClassName": "slow"}), false),
            ("no class", json!({"storageClassName": ""}), json!({"storageClassName": null}), true),
            ("attributes", json!({"volumeAttributesClassName": "a"}), json!({"csi": {}}), false),
            ("mode", json!({"volumeMode": "Block"}), json!({}), false),
            ("access", json!({"accessModes": ["ReadWriteMany"]}), json!({}), false),
            ("selector", json!({"selector": {"matchLabels": {"disk": "ssd"}}}), json!({}), true),
            (
                "not selected",
                json!({"selector": {"matchLabels": {"disk": "hdd"}}}),
                json!({}),
                false,
            ),
            ("taken", json!({}), json!({"claimRef": {"name": "other", "namespace": "a"}}), false),
            (
                "an earlier life's",
                json!({}),
                json!({"claimRef": {"name": "data", "namespace": "a", "uid": "u0"}}),
                false,
            ),
            (
                "kept for it",
                json!({}),
                json!({"claimRef": {"name": "data", "namespace": "a"}}),
                true,
            ),
            (
                "kept for it, access",
                json!({"accessModes": ["ReadWriteMany"]}),
                reserved.clone(),
                false,
            ),
            (
                "kept for it, whatever the class",
                json!({"storageClassName": "slow"}),
                reserved,
                true,
            ),
        ];
        for (name, claim_spec, volume_spec, fits) in cases {
            let volumes = [volume("v", volume_spec)];
            let found = best_match(&claim(claim_spec), &volumes, Place::Anywhere);
            assert_eq!(found.is_some(), fits, "{name}");
        }
        let mut busy = volume("v", json!({}));
        busy.status = None;
        assert!(best_match(&claim(json!({})), [&busy], Place::Anywhere).is_none(), "not ready yet");
    }

    #[test]
    fn the_smallest_reachable_volume_is_chosen() {
        let size = |name: &str, size: &str| volume(name, json!({"capacity": {"storage": size}}));
        let volumes = [size("big", "9Gi"), size("b", "2Gi"), size("a", "2Gi"), size("tiny", "1Mi")];
        let name = |place| {
            best_match(&claim(json!({})), &volumes, place)
                .and_then(|found| found.metadata.name.clone())
        };
        assert_eq!(name(Place::Anywhere).as_deref(), Some("a"));
        let big = |volume: &PersistentVolume| volume.metadata.name.as_deref() == Some("big");
        assert_eq!(name(Place::Reached(&big)).as_deref(), Some("big"));
        assert_eq!(name(Place::Reached(&|_| false)), None);
        assert_eq!(name(Place::Undecided), None);
    }

    #[test]
    fn mismatches_have_upstreams_messages() {
        let cases = [
            (json!({}), Ok(())),
            (json!({"capacity": {"storage": "1"}}), Err("requested PV is too small")),
            (json!({"storageClassName": "x"}), Err("storageClassName does not match")),
            (json!({"volumeMode": "Block"}), Err("incompatible volumeMode")),
            (json!({"accessModes": ["ReadOnlyMany"]}), Err("incompatible accessMode")),
        ];
        for (offer, expected) in cases {
            let result = mismatch(&volume("v", offer.clone()), &claim(json!({})));
            let message = result.map_err(|mismatch| mismatch.to_string());
            assert_eq!(message, expected.map_err(str::to_owned), "{offer}");
        }
    }

    #[test]
    fn immediate_binding_prefers_fewer_access_modes_to_a_smaller_size() {
        let offer =
            |size, modes: &[&str]| json!({"capacity": {"storage": size}, "accessModes": modes});
        let volumes = [
            volume("shared", offer("2Gi", &["ReadWriteOnce", "ReadWriteMany"])),
            volume("big", offer("9Gi", &["ReadWriteOnce"])),
        ];
        let chosen = |place| best_match(&claim(json!({})), &volumes, place);
        assert_eq!(chosen(Place::Anywhere), Some(&volumes[1]));
        assert_eq!(chosen(Place::Reached(&|_| true)), Some(&volumes[0]));
    }
}
