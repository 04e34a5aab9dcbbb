//! Limits of CSI drivers: the number of volumes on a node (upstream's `NodeVolumeLimits`), and
//! the free storage for new ones.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, VolumeAttachment};
use skiff_api::quantity::Quantity;
use skiff_api::selector::LabelSelector;
use skiff_api::volume::{SELECTED_NODE, class_of_claim};
use skiff_client::{Change, Key};

use super::{Volumes, Wants, annotation, claims_of, volume_name};
use crate::node_info::NodeInfo;

/// A change of one of the kinds that describe drivers.
pub(crate) enum CsiChange {
    Driver(Box<Change<CSIDriver>>),
    Node(Box<Change<CSINode>>),
    Capacity(Box<Change<CSIStorageCapacity>>),
    Attachment(Box<Change<VolumeAttachment>>),
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Csi {
    /// The drivers that publish their capacity.
    publishers: Watched<()>,
    /// For each node, the greatest number of volumes by driver.
    limits: Watched<HashMap<String, usize>>,
    /// Nodes and the size of the largest new volume there, with the class in place of a namespace.
    capacities: Watched<(LabelSelector, Quantity)>,
    /// The names of attached volumes, with the node in place of a namespace.
    attachments: Watched<String>,
}

impl Csi {
    pub(crate) fn apply(&mut self, change: CsiChange) {
        let key =
            |group: &str, uid: &Option<String>| Key::new(group, uid.as_deref().unwrap_or_default());
        match change {
            CsiChange::Driver(change) => self.publishers.apply(*change, |driver| {
                (
                    Key::of(&driver.metadata),
                    (driver.spec.storage_capacity == Some(true)).then_some(()),
                )
            }),
            CsiChange::Node(change) => self.limits.apply(*change, |node| {
                let limits = node.spec.drivers.into_iter().filter_map(|driver| {
                    Some((driver.name, usize::try_from(driver.allocatable?.count?).ok()?))
                });
                (Key::of(&node.metadata), Some(limits.collect()))
            }),
            CsiChange::Capacity(change) => self.capacities.apply(*change, |one| {
                let nodes = one.node_topology.and_then(|it| LabelSelector::from_object(&it).ok());
                let size =
                    one.maximum_volume_size.or(one.capacity).and_then(|it| it.0.parse().ok());
                (key(&one.storage_class_name, &one.metadata.uid), nodes.zip(size))
            }),
            CsiChange::Attachment(change) => self.attachments.apply(*change, |one| {
                (
                    key(&one.spec.node_name, &one.metadata.uid),
                    one.spec.source.persistent_volume_name,
                )
            }),
        }
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.publishers.is_listed
            && self.limits.is_listed
            && self.capacities.is_listed
            && self.attachments.is_listed
    }
}

/// A driver, and a handle or the uid of a claim that has no volume yet.
type Identity<'a> = (&'a str, &'a str);

impl Volumes {
    /// Whether the volumes that are new to the node would exceed a driver's limit. A volume
    /// counts once, and until it is detached.
    pub(super) fn exceeds_limit(&self, wants: &Wants<'_>, node: &NodeInfo) -> bool {
        let limits = self.csi.limits.get(node.name());
        let Some(limits) = limits.filter(|limits| !limits.is_empty()) else { return false };
        let claims = node.pods.iter().flat_map(|pod| claims_of(pod));
        let used = claims.filter_map(|key| self.identity_of(self.claims.get(&key)?));
        let attached = self.csi.attachments.within(node.name());
        let attached = attached.filter_map(|name| identity(self.volumes.get(name)?));
        let mut all: HashSet<Identity<'_>> = used.chain(attached).collect();
        let delayed = wants.delayed.iter().filter_map(|claim| self.identity_of(claim));
        wants.bound.iter().copied().filter_map(identity).chain(delayed).any(|new| {
            all.insert(new)
                && limits
                    .get(new.0)
                    .is_some_and(|limit| all.iter().filter(|one| one.0 == new.0).count() > *limit)
        })
    }

    fn identity_of<'a>(&'a self, claim: &'a PersistentVolumeClaim) -> Option<Identity<'a>> {
        match volume_name(claim).and_then(|name| self.volumes.get(name)) {
            Some(volume) => identity(volume),
            None => Some((self.class(claim)?.provisioner.as_str(), claim.metadata.uid.as_deref()?)),
        }
    }

    /// Whether the driver has room for the claim on the node, if it publishes that. With a
    /// selected node, the room may have gone to this very claim.
    pub(super) fn has_capacity(&self, claim: &PersistentVolumeClaim, node: &NodeInfo) -> bool {
        let driver = self.class(claim).map(|class| &class.provisioner);
        let is_published = driver.is_some_and(|name| self.csi.publishers.get(name).is_some());
        if !is_published || annotation(claim, SELECTED_NODE).is_some() {
            return true;
        }
        let requests =
            claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
        let size = requests.and_then(|all| all.get("storage")?.0.parse::<Quantity>().ok());
        let mut capacities = self.csi.capacities.within(class_of_claim(claim).unwrap_or_default());
        capacities
            .any(|(nodes, largest)| Some(*largest) >= size && nodes.matches(|key| node.label(key)))
    }
}

fn identity(volume: &PersistentVolume) -> Option<Identity<'_>> {
    skiff_api::csi::source(volume)
        .map(|source| (source.driver.as_str(), source.volume_handle.as_str()))
}

/// Projections of one kind, under keys of the caller's choice.
#[derive(Debug, Clone)]
struct Watched<V> {
    /// By the key's namespace, then by its name.
    groups: HashMap<String, HashMap<String, V>>,
    is_listed: bool,
}

impl<V> Default for Watched<V> {
    fn default() -> Self {
        Self { groups: HashMap::new(), is_listed: false }
    }
}

impl<V> Watched<V> {
    fn apply<K>(&mut self, change: Change<K>, project: impl FnOnce(K) -> (Key, Option<V>)) {
        match change {
            Change::Listing => *self = Self::default(),
            Change::Listed(_) => self.is_listed = true,
            Change::Put(object) => match project(object) {
                (key, Some(value)) => {
                    self.groups.entry(key.namespace).or_default().insert(key.name, value);
                }
                (key, None) => self.remove(&key),
            },
            Change::Delete(object) => self.remove(&project(object).0),
        }
    }

    fn remove(&mut self, key: &Key) {
        let Some(group) = self.groups.get_mut(&key.namespace) else { return };
        group.remove(&key.name);
        if group.is_empty() {
            self.groups.remove(&key.namespace);
        }
    }

    /// The projection of an object without a namespace.
    fn get(&self, name: &str) -> Option<&V> {
        self.groups.get("")?.get(name)
    }

    /// The projections of one group, in no order.
    fn within(&self, group: &str) -> impl Iterator<Item = &V> {
        self.groups.get(group).into_iter().flat_map(HashMap::values)
    }
}
