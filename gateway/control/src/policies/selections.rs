//! Remembers the last selector of each Service that a TrafficPolicy targets. This module does no
//! I/O.
//!
//! A policy finds its pods through the selector of a Service. The pods still run after that Service
//! is deleted or loses its selector, so the policy continues to use the last selector.
//!
//! Each mesh process keeps the selectors in memory, so that the protection has no gap. The leader
//! also stores them in the policy's status, where a process can find them after it starts. The
//! selectors are stored as the message of a condition. A new field would not work, because the API
//! server would prune that field if the cluster has the CRD of an earlier release.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::{Map, Value, json};
use skiff_api::mesh::LAST_SELECTORS;
use skiff_api::{conditions, meta};

use super::traffic_targets;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::objects::{CachedObject, Changes, Objects};

/// The pod selector of a Service, and the pod ports to which the Service forwards.
#[derive(Clone, Debug)]
pub(super) struct ServiceSelectorAndPorts {
    pub(super) selector: Map<String, Value>,
    /// The `targetPort` of each port that has a name.
    pub(super) ports: Map<String, Value>,
    /// The Service's `resourceVersion`, which shows which of two selections is newer.
    revision: u64,
}

/// The selections of the Services that one policy targets, by Service name.
type SelectionsByService = BTreeMap<String, ServiceSelectorAndPorts>;

/// For each TrafficPolicy, the last known selectors and ports of the Services that it targets.
#[derive(Default)]
pub(crate) struct LastKnownServiceSelectors(HashMap<Key, ServiceSelectorsOfPolicy>);

struct ServiceSelectorsOfPolicy {
    /// The policy's UID. It prevents a new policy with the same name from inheriting the
    /// selections.
    uid: String,
    selections: SelectionsByService,
}

impl LastKnownServiceSelectors {
    /// Updates the selections after policies or Services have changed. If the selections of a
    /// policy are now different, the policy is added to `changes.edited`, so that it is translated
    /// again.
    pub(crate) fn update(&mut self, objects: &Objects, changes: &mut Changes) {
        let touched_policies = changes.touched.iter().filter(|key| key.kind == Kind::TrafficPolicy);
        let mut policies: BTreeSet<Key> = touched_policies.cloned().collect();
        for service in changes.edited.iter().filter(|key| key.kind == Kind::Service) {
            let policies_in_namespace = objects.list(Kind::TrafficPolicy, &service.namespace);
            policies.extend(policies_in_namespace.map(|(key, _)| key.clone()));
        }
        for key in policies {
            let before = self.0.remove(&key);
            let Some(policy) = objects.get(&key) else { continue };
            let after = ServiceSelectorsOfPolicy::new(objects, &key, policy, before.as_ref());
            if before.is_none_or(|before| {
                !are_equal_ignoring_revisions(&before.selections, &after.selections)
            }) {
                changes.edited.insert(key.clone());
            }
            self.0.insert(key, after);
        }
    }

    /// Returns the last known selection of a Service that `policy` targets.
    pub(super) fn get(&self, policy: &Key, service: &str) -> Option<&ServiceSelectorAndPorts> {
        self.0.get(policy)?.selections.get(service)
    }

    /// Encodes the policy's selections as the message of its condition [`LAST_SELECTORS`]. Returns
    /// `None` if there are no selections to store.
    pub(crate) fn condition_message(&self, policy: &Key, status: &Value) -> Option<String> {
        let known = &self.0.get(policy)?.selections;
        if known.is_empty() {
            return None;
        }
        // If only the revisions differ, keep the stored selections, so that the status is not
        // written.
        let stored = read_service_selectors_from_status(status);
        let selections = if are_equal_ignoring_revisions(&stored, known) { &stored } else { known };
        let entries = selections.iter().map(|(service, selection)| (service, selection.to_json()));
        Some(Value::from_iter(entries).to_string())
    }
}

impl ServiceSelectorsOfPolicy {
    fn new(objects: &Objects, key: &Key, policy: &CachedObject, before: Option<&Self>) -> Self {
        let object = policy.value();
        let uid = meta::uid(&object).to_owned();
        let before = before.filter(|before| before.uid == uid);
        let stored = read_service_selectors_from_status(&policy.status());

        let mut selections = SelectionsByService::new();
        for (target, _) in traffic_targets(key, &object) {
            if target.kind != Kind::Service {
                continue;
            }
            let name = &*target.name;
            let current = objects.get(&target).and_then(ServiceSelectorAndPorts::from_service);
            // Use the newer of the selection in memory and the selection in the status, because
            // either of them may have missed the Service's last change.
            let in_memory = before.and_then(|before| before.selections.get(name));
            let earlier = stored.get(name).into_iter().chain(in_memory);
            let newest = earlier.max_by_key(|selection| selection.revision);
            if let Some(selection) = current.or_else(|| newest.cloned()) {
                selections.insert(name.to_owned(), selection);
            }
        }
        Self { uid, selections }
    }
}

impl ServiceSelectorAndPorts {
    /// Reads the selector and the named ports of a Service. The selector may be empty.
    pub(super) fn new(service: &Value) -> Self {
        let spec = &service["spec"];
        let mut ports = Map::new();
        for port in spec["ports"].list() {
            let name = port["name"].text();
            if !name.is_empty() {
                ports.insert(
                    name.to_owned(),
                    port.get("targetPort").unwrap_or(&port["port"]).clone(),
                );
            }
        }
        let selector = spec["selector"].as_object().cloned().unwrap_or_default();
        Self { selector, ports, revision: 0 }
    }

    /// Formats the selector as kubectl does, such as `app=db,tier=data`.
    pub(super) fn format_selector(&self) -> String {
        let pairs = self.selector.iter().map(|(key, value)| format!("{key}={}", value.text()));
        Vec::from_iter(pairs).join(",")
    }

    /// Reads the selection of a Service. Returns `None` if the Service has no selector.
    fn from_service(service: &CachedObject) -> Option<Self> {
        let mut selection = Self::new(&service.value());
        selection.revision = service.revision.parse().unwrap_or_default();
        (!selection.selector.is_empty()).then_some(selection)
    }

    fn from_json(entry: &Value) -> Option<Self> {
        // Reject an empty selector, because it would match all pods of the namespace.
        let selector =
            entry.get("selector")?.as_object().filter(|selector| !selector.is_empty())?;
        Some(Self {
            selector: selector.clone(),
            ports: entry.get("ports")?.as_object()?.clone(),
            revision: entry.get("revision")?.as_u64()?,
        })
    }

    fn to_json(&self) -> Value {
        json!({"selector": self.selector, "ports": self.ports, "revision": self.revision})
    }
}

/// Reads the selections that are stored in a policy's status.
fn read_service_selectors_from_status(status: &Value) -> SelectionsByService {
    let condition = conditions::find(conditions::of(status), LAST_SELECTORS);
    let Some(message) = condition.and_then(|condition| condition.get("message")) else {
        return SelectionsByService::new();
    };
    let stored: Value = serde_json::from_str(message.text()).unwrap_or_default();
    let selections = stored.entries().filter_map(|(service, entry)| {
        Some((service.clone(), ServiceSelectorAndPorts::from_json(entry)?))
    });
    selections.collect()
}

/// Whether two sets of selections differ in nothing but their revisions.
fn are_equal_ignoring_revisions(left: &SelectionsByService, right: &SelectionsByService) -> bool {
    left.keys().eq(right.keys())
        && left
            .values()
            .zip(right.values())
            .all(|(left, right)| left.selector == right.selector && left.ports == right.ports)
}
