//! Explains why a PersistentVolumeClaim gets no volume, by comparing the claim with the
//! StorageClasses and PersistentVolumes that exist.
//!
//! A claim gets either a new volume from its class's provisioner, or an existing free volume. An
//! existing volume must have the claim's class, access modes, volume mode and labels, and it must
//! be large enough. The advice names each of these fields that differs from the most similar
//! volume.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Amount;
use skiff_api::quantity::Quantity;
use skiff_api::selector::LabelSelector;
use skiff_api::volume::{
    LOCAL_PROVISIONER, PROVISIONED_BY, SHARED_PROVISIONER, class_of_claim, class_of_volume,
    is_bound_to, is_built_in, is_for_many,
};

use super::correction::Correction;
use super::labels::correct_selector_for_labels;
use super::scheduling::correct_node_selector_terms;
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::Object;
use crate::reader::name_in;

/// The provisioner of a StorageClass whose volumes are all created by hand.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// This sentence follows all advice that changes a claim. The advice is given only for a claim that
/// has no volume yet, so deleting the claim loses no data.
const RECREATE: &str =
    "An existing claim does not accept this change, so delete the claim and create it again.";

/// Returns advice for the first claim of a pending `pod` that has a wrong value. `is_blocked` says
/// whether the scheduler has stopped waiting for one of the claims.
pub(super) fn correct_claims_of_pod(
    cluster: &Cluster,
    pod: &Object,
    is_blocked: bool,
) -> Option<String> {
    pod.claim_names().find_map(|name| {
        let check = ClaimCheck::new(cluster, &pod.metadata.namespace, name)?;
        let advice = check.correct_claim().or_else(|| check.correct_node_affinity());
        let advice = advice.or_else(|| is_blocked.then(|| check.correct_provisioner())?)?;
        let owner = cluster.controlling_owner(pod);
        let is_from_template = owner.is_some_and(|owner| owner.kind == Kind::StatefulSet)
            && name.ends_with(pod.name());
        let source = if is_from_template {
            " It comes from volumeClaimTemplates, so a change also needs a new StatefulSet."
        } else {
            ""
        };
        Some(format!("Claim {name} gets no usable volume.{source} {advice}"))
    })
}

/// Returns advice for a `claim` that cannot get a volume because one of its values is wrong.
pub(super) fn correct_claim(cluster: &Cluster, claim: &Object) -> Option<String> {
    ClaimCheck::new(cluster, &claim.metadata.namespace, claim.name())?.correct_claim()
}

/// One claim, and the storage that the cluster offers.
///
/// A cluster can have thousands of volumes, and most claims are right. So each list is read only
/// when a check needs it.
struct ClaimCheck<'a> {
    cluster: &'a Cluster,
    claim: PersistentVolumeClaim,
    class: OnceCell<Option<StorageClass>>,
    classes: OnceCell<Option<Vec<StorageClass>>>,
    volumes: OnceCell<Option<Vec<PersistentVolume>>>,
}

impl<'a> ClaimCheck<'a> {
    fn new(cluster: &'a Cluster, namespace: &str, name: &str) -> Option<Self> {
        Some(Self {
            cluster,
            claim: cluster.read(namespace, name)?,
            class: OnceCell::new(),
            classes: OnceCell::new(),
            volumes: OnceCell::new(),
        })
    }

    fn correct_claim(&self) -> Option<String> {
        if matches!(self.phase(), "Bound" | "Lost") {
            return None;
        }
        if let Some(name) = self.volume_name() {
            return self.correct_volume_name(name);
        }

        let advice = match self.class() {
            Some(class) if is_built_in(&class.provisioner) => self.correct_unsupported_field(class),
            Some(class) if class.provisioner != NO_PROVISIONER => None,
            // No provisioner creates a volume, so the claim needs an existing volume.
            Some(_) => self.fit_existing_volume(),
            None if self.class_name().is_empty() || self.has_volume_of_class() => {
                self.fit_existing_volume()
            }
            None => self.correct_class_name(),
        };
        // A claim that fits a free volume needs no change.
        advice.filter(|_| self.fitting_volumes().next().is_none())
    }

    /// Returns advice for a claim that asks for the volume `name`.
    fn correct_volume_name(&self, name: &str) -> Option<String> {
        let Some(volume) = self.read_volume(name) else {
            self.volumes()?;
            let free_names = self.free_volumes().map(|volume| name_in(&volume.metadata));
            let change = match Correction::find(name, free_names) {
                Some(correction) => correction.advise("the claim's volumeName"),
                None => "Remove the claim's volumeName".to_owned(),
            };
            return Some(format!(
                "PersistentVolume {name} does not exist. {change}. {RECREATE} Or create the \
                 missing volume."
            ));
        };
        if !self.is_free(&volume) {
            return Some(self.describe_taken_volume(&volume));
        }
        self.fit_volume(&volume)
    }

    /// Returns advice for a claim whose StorageClass does not exist.
    fn correct_class_name(&self) -> Option<String> {
        let name = self.class_name();
        let classes = self.classes()?.iter().map(|class| name_in(&class.metadata));
        // Volumes that were created by hand can have a class that does not exist as an object.
        let classes_of_volumes = self.free_volumes().map(class_of_volume);
        let existing = classes.chain(classes_of_volumes).filter(|class| !class.is_empty());
        let correction = Correction::find(name, existing)?;
        let doubt = match self.volumes() {
            Some(_) => "",
            None => {
                " The name may still be right if a PersistentVolume has this class, but the trace \
                 cannot list the PersistentVolumes."
            }
        };
        Some(format!(
            "StorageClass {name} does not exist.{doubt} {}. {RECREATE} To compare the classes: \
             skiffctl get storageclasses",
            correction.advise("the claim's storageClassName")
        ))
    }

    /// Returns advice for a claim that asks a built-in provisioner for something that it cannot
    /// create.
    fn correct_unsupported_field(&self, class: &StorageClass) -> Option<String> {
        let spec = self.claim.spec.as_ref()?;
        let name = self.class_name();
        if spec.selector.is_some() {
            return Some(self.fit_most_similar_volume().unwrap_or_else(|| {
                format!(
                    "Remove the claim's selector, because StorageClass {name} creates a new \
                     volume instead of choosing an existing volume. {RECREATE}"
                )
            }));
        }
        if spec.volume_mode.as_deref() == Some("Block") {
            return Some(format!(
                "Change the claim's volumeMode from Block to Filesystem, and use volumeMounts \
                 instead of volumeDevices. {RECREATE}"
            ));
        }
        if class.provisioner != LOCAL_PROVISIONER || !is_for_many(&self.claim) {
            return None;
        }

        let modes = spec.access_modes.as_deref().unwrap_or_default().join(",");
        let shared_class = self.class_with_provisioner(SHARED_PROVISIONER).map(|shared| {
            format!(
                " If pods on several nodes need the volume, change storageClassName from {name} \
                 to {shared} instead."
            )
        });
        Some(format!(
            "Change the claim's accessModes from {modes} to ReadWriteOnce.{} {RECREATE}",
            shared_class.unwrap_or_default()
        ))
    }

    /// Returns advice for a claim whose StorageClass has a provisioner that is not part of Skiff.
    fn correct_provisioner(&self) -> Option<String> {
        let provisioner = &self.class()?.provisioner;
        if self.volume_name().is_some() || is_built_in(provisioner) || provisioner == NO_PROVISIONER
        {
            return None;
        }
        let name = self.class_name();
        let built_in = [LOCAL_PROVISIONER, SHARED_PROVISIONER, NO_PROVISIONER];
        if let Some(correction) = Correction::find_similar(provisioner, built_in) {
            let field = format!("the provisioner of StorageClass {name}");
            return Some(format!("{}, and create the class again.", correction.advise(&field)));
        }

        let working_class = self.built_in_class_for_claim()?;
        let claim = name_in(&self.claim.metadata);
        let namespace = self.claim.metadata.namespace.as_deref().unwrap_or_default();
        Some(format!(
            "StorageClass {name} needs the provisioner {provisioner}. If that provisioner is not \
             installed, create the claim again with the storageClassName {working_class} instead \
             of {name}. Otherwise, read the provisioner's Events: skiffctl describe pvc {claim} \
             -n {namespace}"
        ))
    }

    /// Returns advice if the claim's volume was created by hand, and its `nodeAffinity` matches no
    /// node.
    fn correct_node_affinity(&self) -> Option<String> {
        let volume = match self.volume_name() {
            Some(name) => self.read_volume(name)?,
            // A provisioner creates a new volume if no existing volume is usable.
            None if self.class().is_some_and(|class| class.provisioner != NO_PROVISIONER) => {
                return None;
            }
            None => {
                // Another fitting volume may be usable, so give advice only if there is just one.
                let mut fitting = self.fitting_volumes();
                fitting.next().filter(|_| fitting.next().is_none())?.clone()
            }
        };
        let annotations = volume.metadata.annotations.as_ref();
        if annotations.is_some_and(|annotations| annotations.contains_key(PROVISIONED_BY)) {
            return None;
        }
        let required = volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?;
        let nodes: Vec<&Object> = self.cluster.list(Kind::Node, "").collect();
        let field = format!("the nodeAffinity of PersistentVolume {}", name_in(&volume.metadata));
        let correction = correct_node_selector_terms(&field, required, &nodes)?;
        if self.phase() != "Bound" {
            return Some(format!(
                "{correction} A nodeAffinity cannot be edited, so delete the PersistentVolume and \
                 create it again."
            ));
        }
        Some(format!(
            "If the volume's node has left the cluster, bring that node back, because the data \
             stays on the old node. The following change does not move any data. {correction} A \
             nodeAffinity cannot be edited, so you must create the PersistentVolume and its claim \
             again."
        ))
    }

    /// Returns advice for a claim that only an existing volume can satisfy.
    fn fit_existing_volume(&self) -> Option<String> {
        let volumes = self.volumes()?;
        let name = self.class_name();
        let has_class = |volume: &&PersistentVolume| class_of_volume(volume) == name;
        let are_all_taken = self.free_volumes().find(has_class).is_none();
        if are_all_taken && let Some(volume) = volumes.iter().find(has_class) {
            return Some(self.describe_taken_volume(volume));
        }
        if let Some(advice) = self.fit_most_similar_volume() {
            return Some(advice);
        }

        let working_class = self.built_in_class_for_claim()?;
        Some(format!(
            "No free PersistentVolume exists, and nothing creates one for this claim. Change the \
             claim's storageClassName from {name:?} to {working_class}, or create a \
             PersistentVolume. {RECREATE}"
        ))
    }

    fn fit_most_similar_volume(&self) -> Option<String> {
        let dissimilarity = |volume: &&PersistentVolume| {
            let has_other_class = class_of_volume(volume) != self.class_name();
            (self.differences_from(volume).len(), has_other_class)
        };
        self.fit_volume(self.free_volumes().min_by_key(dissimilarity)?)
    }

    /// Tells the user how to change the claim so that it fits `volume`. Returns `None` if the claim
    /// already fits.
    fn fit_volume(&self, volume: &PersistentVolume) -> Option<String> {
        let differences = self.differences_from(volume);
        (!differences.is_empty()).then(|| {
            format!(
                "To use PersistentVolume {}, {}. {RECREATE}",
                name_in(&volume.metadata),
                differences.join(", and ")
            )
        })
    }

    /// Lists the changes after which the claim fits `volume`, such as `change the claim's
    /// volumeMode from Block to Filesystem`.
    fn differences_from(&self, volume: &PersistentVolume) -> Vec<String> {
        let mut changes = Vec::new();
        let (Some(wanted), Some(offered)) = (&self.claim.spec, &volume.spec) else {
            return changes;
        };

        let wanted_class = self.class_name();
        let offered_class = class_of_volume(volume);
        if wanted_class != offered_class {
            changes.push(format!(
                "change the claim's storageClassName from {wanted_class:?} to {offered_class:?}"
            ));
        }

        let requests = wanted.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let wanted_size = storage_in(requests);
        let offered_size = storage_in(offered.capacity.as_ref());
        if wanted_size > offered_size {
            changes.push(format!(
                "change the claim's storage request from {wanted_size} to at most {offered_size}"
            ));
        }

        let wanted_modes = wanted.access_modes.as_deref().unwrap_or_default();
        let offered_modes = offered.access_modes.as_deref().unwrap_or_default();
        if !wanted_modes.iter().all(|mode| offered_modes.contains(mode)) {
            let wrong = wanted_modes.join(",");
            changes.push(format!(
                "change the claim's accessModes from {wrong} to {}",
                offered_modes.join(" or ")
            ));
        }

        let wanted_mode = wanted.volume_mode.as_deref().unwrap_or("Filesystem");
        let offered_mode = offered.volume_mode.as_deref().unwrap_or("Filesystem");
        if wanted_mode != offered_mode {
            changes.push(format!(
                "change the claim's volumeMode from {wanted_mode} to {offered_mode}"
            ));
        }

        changes.extend(self.selector_difference_from(volume));
        changes
    }

    fn selector_difference_from(&self, volume: &PersistentVolume) -> Option<String> {
        let selector = self.claim.spec.as_ref()?.selector.as_ref()?;
        let selector = LabelSelector::from_object(selector).ok()?;
        let labels = volume.metadata.labels.as_ref();
        // A claim that names its volume ignores the selector.
        if self.volume_name().is_some() || selector.matches_labels(labels) {
            return None;
        }
        let pairs = labels.into_iter().flatten();
        let existing: Vec<(&str, &str)> =
            pairs.map(|(key, value)| (key.as_str(), value.as_str())).collect();
        Some(match correct_selector_for_labels(&selector, &existing) {
            Some(correction) => {
                format!("change the claim's selector from {}", correction.wrong_to_right())
            }
            None => format!("remove the claim's selector {selector}"),
        })
    }

    fn class_name(&self) -> &str {
        class_of_claim(&self.claim).unwrap_or_default()
    }

    fn volume_name(&self) -> Option<&str> {
        self.claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
    }

    fn phase(&self) -> &str {
        let status = self.claim.status.as_ref();
        status.and_then(|status| status.phase.as_deref()).unwrap_or_default()
    }

    fn class(&self) -> Option<&StorageClass> {
        let name = Some(self.class_name()).filter(|name| !name.is_empty())?;
        self.class.get_or_init(|| self.cluster.read("", name)).as_ref()
    }

    /// Returns all StorageClasses, or `None` if the user may not list them.
    fn classes(&self) -> Option<&[StorageClass]> {
        self.classes.get_or_init(|| self.cluster.read_all("")).as_deref()
    }

    /// Returns all PersistentVolumes, or `None` if the user may not list them.
    fn volumes(&self) -> Option<&[PersistentVolume]> {
        self.volumes.get_or_init(|| self.cluster.read_all("")).as_deref()
    }

    /// Returns a StorageClass for which Skiff itself creates a volume with the claim's access
    /// modes.
    fn built_in_class_for_claim(&self) -> Option<&str> {
        let needed = if is_for_many(&self.claim) { SHARED_PROVISIONER } else { LOCAL_PROVISIONER };
        self.class_with_provisioner(needed)
    }

    fn class_with_provisioner(&self, provisioner: &str) -> Option<&str> {
        let class = self.classes()?.iter().find(|class| class.provisioner == provisioner)?;
        Some(name_in(&class.metadata))
    }

    /// Returns whether a volume has the claim's class, which is known not to exist as an object.
    fn has_volume_of_class(&self) -> bool {
        let has_class = |volume: &PersistentVolume| class_of_volume(volume) == self.class_name();
        self.classes().is_some() && self.volumes().unwrap_or_default().iter().any(has_class)
    }

    fn read_volume(&self, name: &str) -> Option<PersistentVolume> {
        self.cluster.read("", name)
    }

    fn free_volumes(&self) -> impl Iterator<Item = &PersistentVolume> {
        self.volumes().unwrap_or_default().iter().filter(|volume| self.is_free(volume))
    }

    fn fitting_volumes(&self) -> impl Iterator<Item = &PersistentVolume> {
        self.free_volumes().filter(|volume| self.differences_from(volume).is_empty())
    }

    /// Returns whether no other claim uses or has reserved `volume`.
    fn is_free(&self, volume: &PersistentVolume) -> bool {
        let has_claim = volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some());
        !has_claim || is_bound_to(volume, &self.claim)
    }

    /// Returns advice for a claim that cannot use `volume`, because the volume belongs to another
    /// claim.
    fn describe_taken_volume(&self, volume: &PersistentVolume) -> String {
        let name = name_in(&volume.metadata);
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        if phase == Some("Released") {
            return format!(
                "PersistentVolume {name} is Released: it still has the data of a deleted claim. \
                 Create another PersistentVolume. If the new claim may have that data, remove \
                 spec.claimRef from the volume instead."
            );
        }
        let reference =
            volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
        // A pod can use only the claims of its own namespace.
        let remedy = if reference.namespace == self.claim.metadata.namespace {
            "Let the pod use that claim, or create another PersistentVolume."
        } else {
            "That claim is in another namespace, so create another PersistentVolume."
        };
        format!(
            "PersistentVolume {name} belongs to the claim {}/{}, and a volume serves only one \
             claim. {remedy}",
            reference.namespace.unwrap_or_default(),
            reference.name.unwrap_or_default()
        )
    }
}

fn storage_in(amounts: Option<&BTreeMap<String, Amount>>) -> Quantity {
    let amount = amounts.and_then(|amounts| amounts.get("storage"));
    amount.and_then(|amount| amount.0.parse().ok()).unwrap_or_default()
}
