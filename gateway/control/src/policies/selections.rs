//! Remembers which pods the Services of each TrafficPolicy selected last. Pure.
//!
//! A policy finds its pods through the selector of a Service. The pods still run after that Service
//! is deleted or loses its selector, so the policy continues to use the last selector.
//!
//! Each mesh process keeps the selectors in memory, so that the protection has no gap. The leading
//! process also stores them in the policy's status, where a process finds them after its start.
//! They are the message of a condition, because the API server would prune a new field if the
//! cluster has the CRD of an earlier release.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::{Map, Value, json};
use skiff_api::mesh::LAST_SELECTORS;
use skiff_api::{conditions, meta};

use super::traffic_targets;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::objects::{CachedObject, Changes, Objects};

/// The pods and ports that a Service leads to.
#[derive(Clone, Debug)]
pub(super) struct ServiceSelection {
    pub(super) selector: Map<String, Value>,
    /// The `targetPort` of each port that has a name.
    pub(super) ports: Map<String, Value>,
    /// The Service's `resourceVersion`. It tells which of two selections is newer.
    revision: u64,
}

/// The selections of one policy, by the name of the Service.
type SelectionsByService = BTreeMap<String, ServiceSelection>;

/// The last selections of all policies.
#[derive(Default)]
pub(crate) struct LastSelections(HashMap<Key, PolicySelections>);

struct PolicySelections {
    /// A new policy with the same name must not inherit the selections.
    uid: String,
    selections: SelectionsByService,
}

impl LastSelections {
    /// Follows the changes. A policy counts as edited if its selections have changed.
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
            let after = PolicySelections::new(objects, &key, policy, before.as_ref());
            if before.is_none_or(|before| {
                !are_equal_ignoring_revisions(&before.selections, &after.selections)
            }) {
                changes.edited.insert(key.clone());
            }
            self.0.insert(key, after);
        }
    }

    /// The last selection of a Service that is a target of `policy`.
    pub(super) fn get(&self, policy: &Key, service: &str) -> Option<&ServiceSelection> {
        self.0.get(policy)?.selections.get(service)
    }

    /// The message of the policy's condition [`LAST_SELECTORS`], if there is something to store.
    pub(crate) fn condition_message(&self, policy: &Key, status: &Value) -> Option<String> {
        let known = &self.0.get(policy)?.selections;
        if known.is_empty() {
            return None;
        }
        // A newer revision alone is not worth a write.
        let stored = read_stored_selections(status);
        let selections = if are_equal_ignoring_revisions(&stored, known) { &stored } else { known };
        let entries = selections.iter().map(|(service, selection)| (service, selection.to_json()));
        Some(Value::from_iter(entries).to_string())
    }
}

impl PolicySelections {
    fn new(objects: &Objects, key: &Key, policy: &CachedObject, before: Option<&Self>) -> Self {
        let object = policy.value();
        let uid = meta::uid(&object).to_owned();
        let before = before.filter(|before| before.uid == uid);
        let stored = read_stored_selections(&policy.status());

        let mut selections = SelectionsByService::new();
        for (target, _) in traffic_targets(key, &object) {
            if target.kind != Kind::Service {
                continue;
            }
            let name = &*target.name;
            let current = objects.get(&target).and_then(ServiceSelection::from_service);
            // This process may have missed the Service's last change, and so may the status.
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

impl ServiceSelection {
    /// Reads a Service. The selector may be empty.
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

    /// The selector as kubectl writes it, such as `app=db,tier=data`.
    pub(super) fn format_selector(&self) -> String {
        let pairs = self.selector.iter().map(|(key, value)| format!("{key}={}", value.text()));
        Vec::from_iter(pairs).join(",")
    }

    /// Returns `None` for a Service without a selector.
    fn from_service(service: &CachedObject) -> Option<Self> {
        let mut selection = Self::new(&service.value());
        selection.revision = service.revision.parse().unwrap_or_default();
        (!selection.selector.is_empty()).then_some(selection)
    }

    fn from_json(entry: &Value) -> Option<Self> {
        // An empty selector would match all pods of the namespace.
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

/// The selections that are stored in a policy's status.
fn read_stored_selections(status: &Value) -> SelectionsByService {
    let condition = conditions::find(conditions::of(status), LAST_SELECTORS);
    let Some(message) = condition.and_then(|condition| condition.get("message")) else {
        return SelectionsByService::new();
    };
    let stored: Value = serde_json::from_str(message.text()).unwrap_or_default();
    let selections = stored.entries().filter_map(|(service, entry)| {
        Some((service.clone(), ServiceSelection::from_json(entry)?))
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
