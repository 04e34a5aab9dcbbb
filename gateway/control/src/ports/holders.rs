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
use crate::translation::{Frontend, UNAVAILABLE, service_key};

/// Annotation of a frontend's slices, such as `tcp-80 @shop.test`. Only the leader's has a value.
pub(crate) const HOLDS: &str = "skiff.dev/holds";
/// All annotations of an object may have 256 KiB.
const MAX_RECORD_BYTES: usize = 200_000;
/// Sets the hash of a reservation apart from that of a grant.
const RESERVED: &str = "reserved";

#[derive(Default)]
struct Election {
    /// A hash of each port or host with its holder. Every change elects all hosts anew, and
    /// copies of their names would take most of its time.
    granted: HashSet<u64, RandomState>,
    /// The part that the leader records.
    recorded: HashMap<Key, BTreeSet<String>>,
}

#[derive(Default)]
pub(crate) struct Holders {
    records: HashMap<Key, Record>,
    last: Election,
    next: Election,
    hasher: RandomState,
    /// The frontend that was alone on 80 and 443 in the last election, and so had all hosts.
    sole: Option<Key>,
}

#[derive(Default, PartialEq)]
struct Record {
    held: BTreeSet<String>,
    /// The ports that it has in pods of a version without records and without shared ports.
    unshared: BTreeSet<String>,
}

impl Holders {
    /// Reads the records of new frontends, and of those whose Service is among `changed`.
    /// Returns the frontends with another record than before.
    pub(crate) fn read(
        &mut self,
        objects: &Objects,
        frontends: &BTreeSet<&Key>,
        changed: &BTreeSet<Key>,
    ) -> Vec<Key> {
        self.records.retain(|key, _| frontends.contains(key));
        let mut news = Vec::new();
        for &key in frontends {
            let service = service_key(key);
            if changed.contains(&service) || !self.records.contains_key(key) {
                let record = Record::read(objects, &service);
                if self.records.get(key).is_some_and(|old| *old != record) {
                    news.push(key.clone());
                }
                self.records.insert(key.clone(), record);
            }
        }
        news
    }

    /// The value of [`HOLDS`] for a frontend.
    pub(crate) fn record(&self, frontend: &Key) -> String {
        let sorted = self.last.recorded.get(frontend).into_iter().flatten().map(String::as_str);
        let mut bytes = 0;
        let fitting = sorted.rev().take_while(|item| {
            bytes += item.len() + 1;
            bytes < MAX_RECORD_BYTES
        });
        Vec::from_iter(fitting).join(" ")
    }

    /// Orders the frontends that ask for a port or host; the holder has the lowest rank.
    pub(super) fn rank(&self, frontend: &Key, item: &str) -> [bool; 3] {
        let record = self.records.get(frontend);
        let is_host = item.starts_with('@');
        let was_granted = self.last.granted.contains(&self.hasher.hash_one((frontend, item)));
        let had = |port: &str| record.is_some_and(|record| record.unshared.contains(port));
        let holds = [
            record.is_some_and(|record| record.held.contains(item)),
            was_granted || (is_host && self.sole.as_ref() == Some(frontend)),
            if is_host { had("tcp-80") || had("tcp-443") } else { had(item) },
        ];
        holds.map(|holds| !holds)
    }

    pub(super) fn has(&self, frontend: &Key, item: &str) -> bool {
        self.rank(frontend, item).contains(&false)
    }

    pub(super) fn grant(&mut self, frontend: &Key, item: &str, records: bool) {
        self.next.granted.insert(self.hasher.hash_one((frontend, item)));
        if records {
            self.next.recorded.entry(frontend.clone()).or_default().insert(item.to_owned());
        }
    }

    /// Orders the namespaces whose Ingresses ask for a host; the owner has the lowest rank.
    pub(crate) fn rank_namespace(&self, host: &str, namespace: &str) -> impl Ord + use<> {
        let [by_record, ..] = self.rank(&Frontend::ingress_key(), &format!("+{namespace}/{host}"));
        let is_reserved =
            self.last.granted.contains(&self.hasher.hash_one((RESERVED, host, namespace)));
        [
            !is_reserved,
            by_record,
            !self.last.granted.contains(&self.hasher.hash_one((host, namespace))),
        ]
    }

    pub(crate) fn grant_namespace(&mut self, host: &str, namespace: &str, records: bool) {
        self.next.granted.insert(self.hasher.hash_one((host, namespace)));
        if records {
            self.grant(&Frontend::ingress_key(), &format!("+{namespace}/{host}"), true);
        }
    }

    /// Lets a namespace that holds a host in a Gateway go before the Ingresses that wait for it.
    pub(super) fn reserve(&mut self, host: &str, namespace: &str) {
        self.next.granted.insert(self.hasher.hash_one((RESERVED, host, namespace)));
    }

    /// Ends an election. Anything that it has not granted is free.
    pub(super) fn finish(&mut self, sole: Option<&Key>) {
        std::mem::swap(&mut self.last, &mut self.next);
        self.next.granted.clear();
        self.next.recorded.clear();
        self.sole = sole.cloned();
    }
}

impl Record {
    fn read(objects: &Objects, service: &Key) -> Self {
        let mut record = Self::default();
        let slices = objects.slices_of(service);
        for slice in slices.iter().filter(|it| meta::label(it, SLICE_MANAGED_BY) == Some(NAME)) {
            if let Some(held) = meta::annotation(slice, HOLDS) {
                record.held.extend(held.split_whitespace().map(str::to_owned));
                continue;
            }
            let names = slice["ports"].list().iter().map(|port| port["name"].text().to_owned());
            record.unshared.extend(
                names.filter(|it| meta::annotation(slice, &format!("{UNAVAILABLE}{it}")).is_none()),
            );
        }
        record
    }
}
