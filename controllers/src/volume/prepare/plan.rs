//! Plans the size limit, the initial content and the expansion of a volume that Skiff provisions.
//! This file does no I/O.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Amount;
use skiff_api::quantity::Quantity;
use skiff_api::volume::{SIZE_ENFORCED, home};
use skiff_api::volume_transfer::{TRANSFER, Transfer};

use crate::framework::error::Error;
use crate::framework::meta::{self, Key};
use crate::volume::{bound_claim_uid, claim_phase};

/// The StorageClass parameter that turns the requested size of its volumes into an enforced limit.
const ENFORCE_SIZE: &str = "enforceSize";
/// The value of the annotation [`SIZE_ENFORCED`] until the node has reserved the space.
const PENDING: &str = "pending";

/// Returns the key of the claim that `claim` clones, or `None` if its data source is not a claim.
pub(in crate::volume) fn source_claim(claim: &PersistentVolumeClaim) -> Option<Key> {
    let source = claim.spec.as_ref()?.data_source.as_ref()?;
    let is_claim = source.kind == "PersistentVolumeClaim"
        && source.api_group.as_deref().is_none_or(str::is_empty);
    is_claim.then(|| Key::new(meta::namespace(&claim.metadata), &source.name))
}

/// If `volume` still has to be cloned, returns the name of its source volume.
pub(in crate::volume) fn source_volume(volume: &PersistentVolume) -> Option<String> {
    match Transfer::of(volume)? {
        Transfer::Clone { source } => Some(source),
        _ => None,
    }
}

/// Returns true if the volume's space is not reserved yet or its content is not copied yet. Such a
/// volume must not be bound.
pub(in crate::volume) fn is_unfinished(volume: &PersistentVolume) -> bool {
    meta::annotation(&volume.metadata, SIZE_ENFORCED) == Some(PENDING)
        || source_volume(volume).is_some()
}

/// Adds annotations to a new volume that say how it must be prepared before use: by enforcing its
/// size, by cloning another volume, or both.
///
/// If `claim` requests a clone, `source` contains the claim to clone (see [`source_claim`]) and
/// that claim's volume. It is `None` if one of them does not exist.
pub(in crate::volume) fn annotate_pending_work(
    volume: &mut PersistentVolume,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    source: Option<(&PersistentVolumeClaim, &PersistentVolume)>,
) -> Result<(), Error> {
    let mut work = BTreeMap::new();
    match class
        .parameters
        .as_ref()
        .and_then(|parameters| parameters.get(ENFORCE_SIZE))
        .map(String::as_str)
    {
        None | Some("false") => {}
        Some("true") => work.extend([(SIZE_ENFORCED.to_owned(), PENDING.to_owned())]),
        Some(other) => {
            return Err(Error::Unfinished(format!(
                "the StorageClass parameter {ENFORCE_SIZE} is {other:?}; use \"true\" or \
                 \"false\""
            )));
        }
    }
    if let Some(key) = source_claim(claim) {
        let source = check_clone_source(claim, source);
        let source =
            source.map_err(|why| Error::Unfinished(format!("cannot clone claim {key}: {why}")))?;
        work.insert(TRANSFER.to_owned(), Transfer::Clone { source }.to_string());
    }
    if home(volume).is_none() && !work.is_empty() {
        return Err(Error::Unfinished(format!(
            "{ENFORCE_SIZE} and dataSource need a volume on a node; use a StorageClass without \
             the parameter server"
        )));
    }
    volume.metadata.annotations.get_or_insert_default().extend(work);
    Ok(())
}

/// Returns a warning if a local StorageClass has unknown parameters. Such a class still provisions
/// volumes.
pub(in crate::volume) fn unknown_parameters_warning(class: &StorageClass) -> Option<String> {
    let keys = class.parameters.as_ref()?.keys();
    let unknown: Vec<&String> = keys.filter(|key| key.as_str() != ENFORCE_SIZE).collect();
    (!unknown.is_empty()).then(|| {
        format!(
            "StorageClass {:?} has the unknown parameters {unknown:?}; the only supported \
             parameter is {ENFORCE_SIZE}. If you meant that parameter, create the class and the \
             claim again",
            meta::name(&class.metadata)
        )
    })
}

/// The reason why a claim cannot be cloned.
#[derive(Debug, thiserror::Error)]
enum CloneSourceError {
    #[error("the source claim is missing or not bound; create it, and start a pod that uses it")]
    Unbound,
    #[error("the source claim is being deleted; choose another source")]
    Deleting,
    #[error("Skiff did not provision the source's volume on a node; copy the files with a pod")]
    Foreign,
    #[error("the source is larger than this claim; request at least {0}")]
    Larger(Quantity),
}

/// Checks that the source claim can be cloned, and returns the name of the volume to copy.
fn check_clone_source(
    claim: &PersistentVolumeClaim,
    source: Option<(&PersistentVolumeClaim, &PersistentVolume)>,
) -> Result<String, CloneSourceError> {
    // Check that the claim to be cloned really owns its volume. Any user can write the name of
    // another user's volume into a claim, so the volume must also refer back to that claim.
    let bound = source.filter(|(source, volume)| {
        claim_phase(source) == Some("Bound")
            && bound_claim_uid(volume) == source.metadata.uid.as_deref()
    });
    let (source, volume) = bound.ok_or(CloneSourceError::Unbound)?;
    if meta::is_deleting(&source.metadata) {
        Err(CloneSourceError::Deleting)
    } else if home(volume).is_none() {
        Err(CloneSourceError::Foreign)
    } else if requested_storage(claim) < volume_capacity(volume) {
        Err(CloneSourceError::Larger(volume_capacity(volume)))
    } else {
        Ok(meta::name(&volume.metadata).to_owned())
    }
}

/// Returns the new size for the volume of a bound claim, or `None` if the volume needs no
/// expansion.
pub(super) fn plan_volume_expansion(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Option<Quantity> {
    let observed = storage_quantity(claim.status.as_ref()?.capacity.as_ref());
    let desired = requested_storage(claim).max(volume_capacity(volume));
    let is_bound = claim_phase(claim) == Some("Bound")
        && crate::volume::volume_name(claim) == volume.metadata.name.as_deref();
    (is_bound && observed < desired).then_some(desired)
}

fn requested_storage(claim: &PersistentVolumeClaim) -> Quantity {
    storage_quantity(
        claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()),
    )
}

fn volume_capacity(volume: &PersistentVolume) -> Quantity {
    storage_quantity(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

fn storage_quantity(list: Option<&BTreeMap<String, Amount>>) -> Quantity {
    list.and_then(|list| list.get("storage")?.0.parse().ok()).unwrap_or_default()
}
