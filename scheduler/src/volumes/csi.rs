//! Checks the limits of CSI drivers: how many volumes a node can attach (Kubernetes' plug-in
//! `NodeVolumeLimits`), and how much storage is free for new volumes.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, VolumeAttachment};
use skiff_api::quantity::Quantity;
use skiff_api::selector::LabelSelector;
use skiff_api::volume::{SELECTED_NODE, class_of_claim};
use skiff_client::{Change, Key};

use super::{Volumes, Wants, claim_annotation, claims_of, volume_name};
use crate::node_info::NodeInfo;

/// A change from the watch of one of the four kinds of objects that describe CSI drivers.
pub(crate) enum CsiChange {
    Driver(Box<Change<CSIDriver>>),
    Node(Box<Change<CSINode>>),
    Capacity(Box<Change<CSIStorageCapacity>>),
    Attachment(Box<Change<VolumeAttachment>>),
}

/// The scheduler's cache of the limits, capacities and attached volumes of CSI drivers.
#[derive(Debug, Clone, Default)]
pub(crate) struct CsiCache {
    /// The CSI drivers that publish their free storage in CSIStorageCapacity objects.
    drivers_with_capacity: WatchedValuesByGroupName<()>,
    /// For each node, the maximum number of volumes that each driver can attach to the node.
    volume_limits: WatchedValuesByGroupName<HashMap<String, usize>>,
    /// The CSIStorageCapacity objects, grouped by StorageClass. Each entry contains a selector for
    /// nodes, and the maximum size of a new volume for these nodes.
    capacities: WatchedValuesByGroupName<(LabelSelector, Quantity)>,
    /// The names of the attached PersistentVolumes, grouped by the name of their node.
    attachments: WatchedValuesByGroupName<String>,
}

impl CsiCache {
    /// Updates the cache from a watch event about a CSIDriver, CSINode, CSIStorageCapacity or
    /// VolumeAttachment. Keeps only the data that scheduling needs.
    pub(crate) fn apply(&mut self, change: CsiChange) {
        let key_in_group =
            |group: &str, uid: &Option<String>| Key::new(group, uid.as_deref().unwrap_or_default());

        match change {
            CsiChange::Driver(change) => self.drivers_with_capacity.apply(*change, |driver| {
                let publishes_capacity = driver.spec.storage_capacity == Some(true);
                (Key::of(&driver.metadata), publishes_capacity.then_some(()))
            }),
            CsiChange::Node(change) => self.volume_limits.apply(*change, |node| {
                let limits = node.spec.drivers.into_iter().filter_map(|driver| {
                    let max_volumes = usize::try_from(driver.allocatable?.count?).ok()?;
                    Some((driver.name, max_volumes))
                });
                (Key::of(&node.metadata), Some(limits.collect()))
            }),
            CsiChange::Capacity(change) => self.capacities.apply(*change, |capacity| {
                let key = key_in_group(&capacity.storage_class_name, &capacity.metadata.uid);
                let node_selector = capacity
                    .node_topology
                    .and_then(|selector| LabelSelector::from_object(&selector).ok());
                let largest_volume = capacity.maximum_volume_size.or(capacity.capacity);
                let largest_volume =
                    largest_volume.and_then(|size| size.0.parse::<Quantity>().ok());
                (key, node_selector.zip(largest_volume))
            }),
            CsiChange::Attachment(change) => self.attachments.apply(*change, |attachment| {
                let key = key_in_group(&attachment.spec.node_name, &attachment.metadata.uid);
                (key, attachment.spec.source.persistent_volume_name)
            }),
        }
    }

    /// Returns `true` if the watches have delivered the complete lists of CSIDriver, CSINode,
    /// CSIStorageCapacity and VolumeAttachment objects.
    pub(crate) fn is_listed(&self) -> bool {
        self.drivers_with_capacity.is_listed
            && self.volume_limits.is_listed
            && self.capacities.is_listed
            && self.attachments.is_listed
    }
}

/// Identifies a CSI volume by the name of its driver and its volume handle. For a claim that has no
/// volume yet, the claim's UID replaces the handle.
type CsiVolumeId<'a> = (&'a str, &'a str);

impl Volumes {
    /// Returns `true` if the pod's volumes would raise the number of volumes on `node` above the
    /// limit of a CSI driver.
    ///
    /// A volume counts only once, even if several pods use it. It keeps counting until it is
    /// detached from the node.
    pub(super) fn exceeds_volume_limit(&self, wants: &Wants<'_>, node: &NodeInfo) -> bool {
        let Some(limits) = self.csi.volume_limits.get(node.name()) else { return false };
        if limits.is_empty() {
            return false;
        }

        // Collect the volumes that the node's pods use, and the volumes that are still attached.
        let claims_on_node = node.pods.iter().flat_map(|pod| claims_of(pod));
        let used =
            claims_on_node.filter_map(|key| self.csi_volume_id_of_claim(self.claims.get(&key)?));
        let attached_names = self.csi.attachments.values_in_group(node.name());
        let attached = attached_names.filter_map(|name| csi_volume_id(self.volumes.get(name)?));
        let mut volumes_on_node: HashSet<CsiVolumeId<'_>> = used.chain(attached).collect();

        // Add the new pod's volumes one by one, and check the limit of each volume's driver.
        let existing = wants.bound_volumes.iter().copied().filter_map(csi_volume_id);
        let planned =
            wants.waiting_claims.iter().filter_map(|claim| self.csi_volume_id_of_claim(claim));
        for (driver, handle) in existing.chain(planned) {
            let is_new_on_node = volumes_on_node.insert((driver, handle));
            if !is_new_on_node {
                continue;
            }
            let Some(limit) = limits.get(driver) else { continue };
            let volume_count =
                volumes_on_node.iter().filter(|(other_driver, _)| *other_driver == driver).count();
            if volume_count > *limit {
                return true;
            }
        }
        false
    }

    /// Returns the pair of CSI driver name and volume handle that identifies the claim's volume. If
    /// the claim has no known volume yet, returns the provisioner's name and the claim's UID
    /// instead.
    fn csi_volume_id_of_claim<'a>(
        &'a self,
        claim: &'a PersistentVolumeClaim,
    ) -> Option<CsiVolumeId<'a>> {
        match volume_name(claim).and_then(|name| self.volumes.get(name)) {
            Some(volume) => csi_volume_id(volume),
            None => {
                let class = self.storage_class_of(claim)?;
                let claim_uid = claim.metadata.uid.as_deref()?;
                Some((class.provisioner.as_str(), claim_uid))
            }
        }
    }

    /// Returns `true` if the claim's CSI driver has enough free storage to create the claim's
    /// volume for `node`. Also returns `true` if the driver does not publish its capacity.
    pub(super) fn has_storage_capacity(
        &self,
        claim: &PersistentVolumeClaim,
        node: &NodeInfo,
    ) -> bool {
        let driver = self.storage_class_of(claim).map(|class| &class.provisioner);
        let publishes_capacity =
            driver.is_some_and(|name| self.csi.drivers_with_capacity.get(name).is_some());
        if !publishes_capacity {
            return true;
        }

        // Skip the check for free storage if a node is already selected for the claim. The CSI
        // driver may have created the claim's volume already, and subtracted its size from the free
        // storage that it reports.
        if claim_annotation(claim, SELECTED_NODE).is_some() {
            return true;
        }

        let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
        let storage_request =
            resources.and_then(|resources| resources.requests.as_ref()?.get("storage"));
        let requested_size = storage_request.and_then(|size| size.0.parse::<Quantity>().ok());

        let class_name = class_of_claim(claim).unwrap_or_default();
        let mut capacities = self.csi.capacities.values_in_group(class_name);
        capacities.any(|(node_selector, largest_volume)| {
            // If the claim requests no valid size, `requested_size` is `None`. `None` compares as
            // smaller than any `Some`, so any amount of free storage is then enough.
            let is_large_enough = Some(*largest_volume) >= requested_size;
            is_large_enough && node_selector.matches(|key| node.label(key))
        })
    }
}

/// Returns the driver and the handle of a volume, or `None` if it is not a CSI volume.
fn csi_volume_id(volume: &PersistentVolume) -> Option<CsiVolumeId<'_>> {
    skiff_api::csi::source(volume)
        .map(|source| (source.driver.as_str(), source.volume_handle.as_str()))
}

/// A cache that stores one small value for each watched object of one kind. The caller chooses the
/// key of each value, and can use the key's namespace to group the values.
#[derive(Debug, Clone)]
struct WatchedValuesByGroupName<V> {
    /// The cached values, by their group (the key's namespace) and then by the key's name.
    groups: HashMap<String, HashMap<String, V>>,
    /// Whether the watch has delivered the complete list of objects.
    is_listed: bool,
}

impl<V> Default for WatchedValuesByGroupName<V> {
    fn default() -> Self {
        Self { groups: HashMap::new(), is_listed: false }
    }
}

impl<V> WatchedValuesByGroupName<V> {
    /// Applies a change from the watch. `to_entry` converts an object into its key and its value.
    /// If the value is `None`, the object is not cached.
    fn apply<K>(&mut self, change: Change<K>, to_entry: impl FnOnce(K) -> (Key, Option<V>)) {
        match change {
            Change::Listing => *self = Self::default(),
            Change::Listed(_) => self.is_listed = true,
            Change::Put(object) => match to_entry(object) {
                (key, Some(value)) => {
                    self.groups.entry(key.namespace).or_default().insert(key.name, value);
                }
                (key, None) => self.remove(&key),
            },
            Change::Delete(object) => {
                let (key, _) = to_entry(object);
                self.remove(&key);
            }
        }
    }

    fn remove(&mut self, key: &Key) {
        let Some(group) = self.groups.get_mut(&key.namespace) else { return };
        group.remove(&key.name);
        if group.is_empty() {
            self.groups.remove(&key.namespace);
        }
    }

    /// Returns the cached value for the cluster-scoped object with this `name`.
    fn get(&self, name: &str) -> Option<&V> {
        self.groups.get("")?.get(name)
    }

    /// Returns the cached values of one `group`, in no particular order.
    fn values_in_group(&self, group: &str) -> impl Iterator<Item = &V> {
        self.groups.get(group).into_iter().flat_map(HashMap::values)
    }
}
