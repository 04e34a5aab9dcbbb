//! Remembers who currently serves each port and host name: a Gateway, or the group of all
//! Ingresses. Without this memory, an older object could take away a port or host name that is
//! already in use.
//!
//! In this module, a *frontend* is one Gateway or the group of all Ingresses. An *election* is one
//! run that assigns every port and host name to a frontend, which becomes its *holder*.
//!
//! Each gateway pod remembers the result of its last election. The leader pod also writes a
//! *record* into an annotation of its EndpointSlices, which tenants cannot change. The record lists
//! the assigned ports, and the host names that several frontends want.
//!
//! The leader's record takes precedence over a pod's own memory. So all pods eventually agree, and
//! a new pod continues with the assignments of the old pod.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use skiff_api::gateway::{NAME, SLICE_MANAGED_BY};

use crate::kind::ObjectKey;
use crate::objects::WatchedObjects;
use crate::translation::{FrontendPortGroup, key_of_exposing_service};

/// An EndpointSlice annotation that lists the ports and host names assigned to a Gateway or to the
/// Ingresses, such as `tcp-80 @shop.test`. Only the gateway's leader pod fills it in.
pub(crate) const HOLDS: &str = "skiff.dev/holds";
/// The size limit of the annotation that lists the assigned ports and host names. It leaves room
/// below the 256 KiB that Kubernetes allows for all annotations of an object together.
const MAX_RECORD_BYTES: usize = 200_000;
/// A host name can be assigned to a namespace now, or be reserved for that namespace for later.
/// Both facts are stored as hashes in the same set. This text is added to the hash of a
/// reservation, so that the two hashes differ.
const RESERVATION_MARKER: &str = "reserved";

/// Where the assignment of a port or host name is remembered.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kept {
    /// Only in the memory of each gateway pod.
    InMemory,
    /// Also in the record on the leader's EndpointSlices.
    InRecord,
}

impl Kept {
    /// The record has a size limit, so it lists a host name only if the name is contested.
    pub(crate) fn for_host(is_contested: bool) -> Self {
        if is_contested { Self::InRecord } else { Self::InMemory }
    }
}

#[derive(Default)]
struct ElectionResult {
    /// One hash for each assigned port or host name. The hash also covers the holder, which is a
    /// Gateway or the Ingresses. All host names are assigned again after every change. With names
    /// instead of hashes, copying would be the slowest part of that work.
    granted: HashSet<u64, RandomState>,
    /// The recorded ports and host names of each Gateway and of the Ingresses. The leader pod
    /// writes these assignments into an annotation of its EndpointSlices.
    recorded: HashMap<ObjectKey, BTreeSet<String>>,
}

#[derive(Default)]
pub(crate) struct PortAndHostAssignments {
    /// The ports and host names that are assigned to each Gateway and to the Ingresses, as read
    /// from their EndpointSlices.
    records: HashMap<ObjectKey, BTreeSet<String>>,
    last: ElectionResult,
    next: ElectionResult,
    hasher: RandomState,
    /// The key of the only user of ports 80 and 443 in the last assignment, if there was just one.
    /// That user is a Gateway or the Ingresses. All host names then belonged to it.
    only_frontend: Option<ObjectKey>,
}

impl PortAndHostAssignments {
    /// Reads the assigned ports and host names of `frontends` from EndpointSlices. The frontends
    /// are the Gateways and the group of all Ingresses. A frontend is read only if it is new or its
    /// Service is in `changed`. Returns the keys of the frontends whose assignments have changed.
    pub(crate) fn read_records(
        &mut self,
        objects: &WatchedObjects,
        frontends: &BTreeSet<&ObjectKey>,
        changed: &BTreeSet<ObjectKey>,
    ) -> Vec<ObjectKey> {
        self.records.retain(|key, _| frontends.contains(key));
        let mut changed_frontends = Vec::new();
        for &key in frontends {
            let service = key_of_exposing_service(key);
            if changed.contains(&service) || !self.records.contains_key(key) {
                let record = read_record(objects, &service);
                if self.records.get(key).is_some_and(|old| *old != record) {
                    changed_frontends.push(key.clone());
                }
                self.records.insert(key.clone(), record);
            }
        }
        changed_frontends
    }

    /// Lists the ports and host names that are assigned to a Gateway or to the Ingresses, separated
    /// by spaces. The text becomes the value of the EndpointSlice annotation [`HOLDS`].
    pub(crate) fn format_assigned_ports_and_hosts(&self, frontend: &ObjectKey) -> String {
        let sorted = self.last.recorded.get(frontend).into_iter().flatten().map(String::as_str);
        let mut bytes = 0;
        let fitting = sorted.rev().take_while(|item| {
            bytes += item.len() + 1;
            bytes < MAX_RECORD_BYTES
        });
        Vec::from_iter(fitting).join(" ")
    }

    /// Returns a sort key for a requester of `item`, which is a port or a host name. The requester
    /// `frontend` is a Gateway or the group of all Ingresses. The requester with the lowest key
    /// gets the item.
    ///
    /// The key prefers whoever already has the item. It checks these sources, the most important
    /// first:
    /// 1. The annotation on the EndpointSlices of the leader pod.
    /// 2. The last assignment that this pod computed.
    pub(super) fn rank_for_port_or_host(&self, frontend: &ObjectKey, item: &str) -> [bool; 2] {
        let record = self.records.get(frontend);
        let is_host = item.starts_with('@');
        let was_granted = self.last.granted.contains(&self.hasher.hash_one((frontend, item)));
        let is_recorded = record.is_some_and(|record| record.contains(item));
        let is_remembered =
            was_granted || (is_host && self.only_frontend.as_ref() == Some(frontend));
        [!is_recorded, !is_remembered]
    }

    pub(super) fn already_has_port_or_host(&self, frontend: &ObjectKey, item: &str) -> bool {
        self.rank_for_port_or_host(frontend, item).contains(&false)
    }

    /// Assigns `item`, which is a port or a host name, to a Gateway or to the Ingresses.
    pub(super) fn assign_port_or_host(&mut self, frontend: &ObjectKey, item: &str, kept: Kept) {
        self.next.granted.insert(self.hasher.hash_one((frontend, item)));
        if kept == Kept::InRecord {
            self.next.recorded.entry(frontend.clone()).or_default().insert(item.to_owned());
        }
    }

    /// Returns a sort key for a namespace whose Ingresses request `host`. The namespace with the
    /// lowest key becomes the host's owner.
    pub(crate) fn rank_namespace(&self, host: &str, namespace: &str) -> impl Ord + use<> {
        let [by_record, _] = self.rank_for_port_or_host(
            &FrontendPortGroup::ingress_key(),
            &format!("+{namespace}/{host}"),
        );
        let is_reserved = self.last.granted.contains(&self.hasher.hash_one((
            RESERVATION_MARKER,
            host,
            namespace,
        )));
        [
            !is_reserved,
            by_record,
            !self.last.granted.contains(&self.hasher.hash_one((host, namespace))),
        ]
    }

    pub(crate) fn assign_host_to_namespace(&mut self, host: &str, namespace: &str, kept: Kept) {
        self.next.granted.insert(self.hasher.hash_one((host, namespace)));
        if kept == Kept::InRecord {
            self.assign_port_or_host(
                &FrontendPortGroup::ingress_key(),
                &format!("+{namespace}/{host}"),
                kept,
            );
        }
    }

    /// Reserves `host` for the namespace that currently serves it through a Gateway. Ingresses of
    /// several namespaces may be waiting for this host. If the Gateway stops serving the host, the
    /// Ingresses of this namespace get it first.
    pub(super) fn reserve_host_for_namespace(&mut self, host: &str, namespace: &str) {
        self.next.granted.insert(self.hasher.hash_one((RESERVATION_MARKER, host, namespace)));
    }

    /// Finishes one round of assigning ports and host names, and remembers the result for the next
    /// round. Every port or host name that was not assigned in this round becomes free.
    pub(super) fn finish_election(&mut self, only_frontend: Option<&ObjectKey>) {
        std::mem::swap(&mut self.last, &mut self.next);
        self.next.granted.clear();
        self.next.recorded.clear();
        self.only_frontend = only_frontend.cloned();
    }
}

/// Returns the ports and host names that the gateway's EndpointSlices of `service` list.
fn read_record(objects: &WatchedObjects, service: &ObjectKey) -> BTreeSet<String> {
    let slices = objects.endpoint_slices_of(service);
    let own_slices =
        slices.iter().filter(|slice| slice.metadata.label(SLICE_MANAGED_BY) == Some(NAME));
    let lists = own_slices.filter_map(|slice| slice.metadata.annotation(HOLDS));
    lists.flat_map(str::split_whitespace).map(str::to_owned).collect()
}
