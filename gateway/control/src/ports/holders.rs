//! Remembers the holders of ports and hosts, so that neither changes hands by the age of objects.
//!
//! Each pod remembers its last election. The leader also records ports and contested hosts on
//! its EndpointSlices, which tenants cannot write. That record goes first, so all pods come to
//! agree, and a new pod continues where the old one stopped.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use skiff_api::gateway::{NAME, SLICE_MANAGED_BY};
use skiff_api::meta;

use crate::json::Json as _;
use crate::kind::Key;
use crate::objects::Objects;
use crate::translation::{Frontend, UNAVAILABLE, frontend_service_key};

/// Annotation of a frontend's slices, such as `tcp-80 @shop.test`. Only the leader's has a value.
pub(crate) const HOLDS: &str = "skiff.dev/holds";
/// All annotations of an object may have 256 KiB.
const MAX_RECORD_BYTES: usize = 200_000;
/// Sets the hash of a reservation apart from that of a grant.
const RESERVATION_MARKER: &str = "reserved";

#[derive(Default)]
struct ElectionResult {
    /// A hash of each port or host with its holder. Every change elects all hosts anew, and
    /// copies of their names would take most of its time.
    granted: HashSet<u64, RandomState>,
    /// The part that the leader records.
    recorded: HashMap<Key, BTreeSet<String>>,
}

#[derive(Default)]
pub(crate) struct PortAndHostHolders {
    records: HashMap<Key, HolderRecord>,
    last: ElectionResult,
    next: ElectionResult,
    hasher: RandomState,
    /// The frontend that was alone on 80 and 443 in the last election, and so had all hosts.
    only_frontend: Option<Key>,
}

#[derive(Default, PartialEq)]
struct HolderRecord {
    held: BTreeSet<String>,
    /// The ports that it has in pods of a version without records and without shared ports.
    legacy_ports: BTreeSet<String>,
}

impl PortAndHostHolders {
    /// Reads the records of new frontends, and of those whose Service is among `changed`.
    /// Returns the frontends with another record than before.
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
                let record = HolderRecord::from_endpoint_slices(objects, &service);
                if self.records.get(key).is_some_and(|old| *old != record) {
                    changed_frontends.push(key.clone());
                }
                self.records.insert(key.clone(), record);
            }
        }
        changed_frontends
    }

    /// The value of [`HOLDS`] for a frontend.
    pub(crate) fn holds_annotation_value(&self, frontend: &Key) -> String {
        let sorted = self.last.recorded.get(frontend).into_iter().flatten().map(String::as_str);
        let mut bytes = 0;
        let fitting = sorted.rev().take_while(|item| {
            bytes += item.len() + 1;
            bytes < MAX_RECORD_BYTES
        });
        Vec::from_iter(fitting).join(" ")
    }

    /// Orders the frontends that ask for a port or host; the holder has the lowest rank.
    pub(super) fn rank_frontend(&self, frontend: &Key, item: &str) -> [bool; 3] {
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

    pub(super) fn is_current_holder(&self, frontend: &Key, item: &str) -> bool {
        self.rank_frontend(frontend, item).contains(&false)
    }

    pub(super) fn grant_to_frontend(&mut self, frontend: &Key, item: &str, should_record: bool) {
        self.next.granted.insert(self.hasher.hash_one((frontend, item)));
        if should_record {
            self.next.recorded.entry(frontend.clone()).or_default().insert(item.to_owned());
        }
    }

    /// Orders the namespaces whose Ingresses ask for a host; the owner has the lowest rank.
    pub(crate) fn rank_namespace(&self, host: &str, namespace: &str) -> impl Ord + use<> {
        let [by_record, ..] =
            self.rank_frontend(&Frontend::ingress_key(), &format!("+{namespace}/{host}"));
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

    pub(crate) fn grant_namespace(&mut self, host: &str, namespace: &str, should_record: bool) {
        self.next.granted.insert(self.hasher.hash_one((host, namespace)));
        if should_record {
            self.grant_to_frontend(&Frontend::ingress_key(), &format!("+{namespace}/{host}"), true);
        }
    }

    /// Lets a namespace that holds a host in a Gateway go before the Ingresses that wait for it.
    pub(super) fn reserve_host_for_namespace(&mut self, host: &str, namespace: &str) {
        self.next.granted.insert(self.hasher.hash_one((RESERVATION_MARKER, host, namespace)));
    }

    /// Ends an election. Anything that it has not granted is free.
    pub(super) fn finish_election(&mut self, only_frontend: Option<&Key>) {
        std::mem::swap(&mut self.last, &mut self.next);
        self.next.granted.clear();
        self.next.recorded.clear();
        self.only_frontend = only_frontend.cloned();
    }
}

impl HolderRecord {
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
