//! Remembers which frontend holds each port and host. Without this memory, an older object could
//! take a port or host from the frontend that already serves it.
//!
//! An *election* assigns all ports and hosts. Each gateway pod remembers the result of its last
//! election. The leader also records the ports and the contested hosts on its EndpointSlices, which
//! tenants cannot write. That record takes precedence, so all pods eventually agree, and a new pod
//! continues with the holders of the old pod.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use skiff_api::gateway::{NAME, SLICE_MANAGED_BY};
use skiff_api::meta;

use crate::json::Json as _;
use crate::kind::Key;
use crate::objects::Objects;
use crate::translation::{Frontend, UNAVAILABLE, frontend_service_key};

/// The annotation on a frontend's EndpointSlices that lists the ports and hosts which the frontend
/// holds, such as `tcp-80 @shop.test`. It is empty on all slices except those of the leader.
pub(crate) const HOLDS: &str = "skiff.dev/holds";
/// The size limit of a record. It leaves room below the limit of 256 KiB that Kubernetes sets for
/// all annotations of an object together.
const MAX_RECORD_BYTES: usize = 200_000;
/// A marker that is hashed with a reservation, so that the hash differs from the hash of a grant
/// for the same host and namespace.
const RESERVATION_MARKER: &str = "reserved";

#[derive(Default)]
struct ElectionResult {
    /// A hash of each granted port or host together with its holder. Hashes are stored because
    /// every change causes a new election of all hosts, and copying the names would take most of
    /// its time.
    granted: HashSet<u64, RandomState>,
    /// For each frontend, the granted ports and hosts that the leader records on its
    /// EndpointSlices.
    recorded: HashMap<Key, BTreeSet<String>>,
}

#[derive(Default)]
pub(crate) struct PortAndHostAssignments {
    records: HashMap<Key, RecordedPortsAndHosts>,
    last: ElectionResult,
    next: ElectionResult,
    hasher: RandomState,
    /// The only frontend on ports 80 and 443 in the last election, if there was just one. That
    /// frontend held all hosts.
    only_frontend: Option<Key>,
}

/// The ports and hosts that a frontend holds according to its EndpointSlices.
#[derive(Default, PartialEq)]
struct RecordedPortsAndHosts {
    held: BTreeSet<String>,
    /// The ports that the frontend has in gateway pods of an older version, which neither writes
    /// records nor shares ports.
    legacy_ports: BTreeSet<String>,
}

impl PortAndHostAssignments {
    /// Reads the records of new frontends, and of the frontends whose Service is in `changed`.
    /// Returns the frontends whose record has changed.
    pub(crate) fn read_records(
        &mut self,
        objects: &Objects,
        frontends: &BTreeSet<&Key>,
        changed: &BTreeSet<Key>,
    ) -> Vec<Key> {
        self.records.retain(|key, _| frontends.contains(key));
        let mut changed_frontends = Vec::new();
        for &key in frontends {
            let service = frontend_service_key(key);
            if changed.contains(&service) || !self.records.contains_key(key) {
                let record = RecordedPortsAndHosts::from_endpoint_slices(objects, &service);
                if self.records.get(key).is_some_and(|old| *old != record) {
                    changed_frontends.push(key.clone());
                }
                self.records.insert(key.clone(), record);
            }
        }
        changed_frontends
    }

    /// Returns the value of the annotation [`HOLDS`] for a frontend.
    pub(crate) fn format_assigned_ports_and_hosts(&self, frontend: &Key) -> String {
        let sorted = self.last.recorded.get(frontend).into_iter().flatten().map(String::as_str);
        let mut bytes = 0;
        let fitting = sorted.rev().take_while(|item| {
            bytes += item.len() + 1;
            bytes < MAX_RECORD_BYTES
        });
        Vec::from_iter(fitting).join(" ")
    }

    /// Returns a sort key for a frontend that requests `item`, which is a port or a host. The
    /// frontend with the lowest key becomes the holder.
    ///
    /// The leader's record counts most, then this pod's last election, and then the ports in pods
    /// of an older version.
    pub(super) fn rank_for_port_or_host(&self, frontend: &Key, item: &str) -> [bool; 3] {
        let record = self.records.get(frontend);
        let is_host = item.starts_with('@');
        let was_granted = self.last.granted.contains(&self.hasher.hash_one((frontend, item)));
        let has_legacy_port =
            |port: &str| record.is_some_and(|record| record.legacy_ports.contains(port));
        let holds = [
            record.is_some_and(|record| record.held.contains(item)),
            was_granted || (is_host && self.only_frontend.as_ref() == Some(frontend)),
            if is_host {
                has_legacy_port("tcp-80") || has_legacy_port("tcp-443")
            } else {
                has_legacy_port(item)
            },
        ];
        holds.map(|holds| !holds)
    }

    pub(super) fn already_has_port_or_host(&self, frontend: &Key, item: &str) -> bool {
        self.rank_for_port_or_host(frontend, item).contains(&false)
    }

    /// Makes `frontend` the holder of a port or host in the current election. If `should_record` is
    /// true, the leader also records this on its EndpointSlices.
    pub(super) fn assign_port_or_host(&mut self, frontend: &Key, item: &str, should_record: bool) {
        self.next.granted.insert(self.hasher.hash_one((frontend, item)));
        if should_record {
            self.next.recorded.entry(frontend.clone()).or_default().insert(item.to_owned());
        }
    }

    /// Returns a sort key for a namespace whose Ingresses request `host`. The namespace with the
    /// lowest key becomes the host's owner.
    pub(crate) fn rank_namespace(&self, host: &str, namespace: &str) -> impl Ord + use<> {
        let [by_record, ..] =
            self.rank_for_port_or_host(&Frontend::ingress_key(), &format!("+{namespace}/{host}"));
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

    pub(crate) fn assign_host_to_namespace(
        &mut self,
        host: &str,
        namespace: &str,
        should_record: bool,
    ) {
        self.next.granted.insert(self.hasher.hash_one((host, namespace)));
        if should_record {
            self.assign_port_or_host(
                &Frontend::ingress_key(),
                &format!("+{namespace}/{host}"),
                true,
            );
        }
    }

    /// Reserves `host` for the namespace that currently serves it through a Gateway. If the host
    /// later moves to the Ingresses, that namespace takes precedence over the other waiting
    /// Ingresses.
    pub(super) fn reserve_host_for_namespace(&mut self, host: &str, namespace: &str) {
        self.next.granted.insert(self.hasher.hash_one((RESERVATION_MARKER, host, namespace)));
    }

    /// Finishes the current election. Every port or host that was not granted in this election
    /// becomes free.
    pub(super) fn finish_election(&mut self, only_frontend: Option<&Key>) {
        std::mem::swap(&mut self.last, &mut self.next);
        self.next.granted.clear();
        self.next.recorded.clear();
        self.only_frontend = only_frontend.cloned();
    }
}

impl RecordedPortsAndHosts {
    fn from_endpoint_slices(objects: &Objects, service: &Key) -> Self {
        let mut record = Self::default();
        let slices = objects.endpoint_slices_of(service);
        for slice in
            slices.iter().filter(|slice| meta::label(slice, SLICE_MANAGED_BY) == Some(NAME))
        {
            if let Some(held) = meta::annotation(slice, HOLDS) {
                record.held.extend(held.split_whitespace().map(str::to_owned));
                continue;
            }
            let names = slice["ports"].list().iter().map(|port| port["name"].text().to_owned());
            record.legacy_ports.extend(
                names.filter(|name| {
                    meta::annotation(slice, &format!("{UNAVAILABLE}{name}")).is_none()
                }),
            );
        }
        record
    }
}
