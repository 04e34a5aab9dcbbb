//! Remembers the last pod selector of each Service that a policy targets. The policy is a
//! TrafficPolicy, an AuthorizationPolicy or a RequestAuthentication. This module does no I/O.
//!
//! A policy finds the pods that it protects through the selector of a Service. If that Service is
//! deleted or loses its selector, the pods still run. The policy then uses the last selector, so
//! that its access checks still apply to them.
//!
//! The selectors are kept in two places:
//! - Each mesh process keeps them in memory, so that they are available at once.
//! - The leader stores them in the policy's status, where a newly started process finds them.
//!
//! The status stores the selectors in the message of a condition. A new status field would not
//! work. If the cluster has the CRD of an earlier release, the API server would drop that field.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::mesh::LAST_SELECTORS;

use crate::kind::{Kind, ObjectKey};
use crate::objects::{CachedObject, ObjectChanges, WatchedObjects};
use crate::resources::policy::PolicyTargets;
use crate::resources::service::{PortRef, ServiceSpec};
use crate::resources::{Conditions, StringMap, decode};

/// The kinds of policy that can find their pods through a Service.
const POLICY_KINDS: [Kind; 3] =
    [Kind::TrafficPolicy, Kind::AuthorizationPolicy, Kind::RequestAuthentication];

/// The pod selector of a Service, and the Service's target ports on the pods.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceSelectorAndPorts {
    pub(crate) selector: StringMap,
    /// The `targetPort` of each port that has a name.
    pub(super) ports: BTreeMap<String, PortRef>,
    /// The Service's `resourceVersion` at the time when the selector and ports were read. If two
    /// copies of them exist, the copy with the higher number is newer.
    revision: u64,
}

/// The pod selector and the ports of each Service that one policy targets, by Service name.
type SelectionsByService = BTreeMap<String, ServiceSelectorAndPorts>;

/// For each policy, the last known selectors and ports of the Services that it targets.
#[derive(Default)]
pub(crate) struct LastKnownServiceSelectors(HashMap<ObjectKey, ServiceSelectorsOfPolicy>);

struct ServiceSelectorsOfPolicy {
    /// The policy's UID. If the policy is deleted and created again with the same name, the
    /// UID differs, so the new policy does not inherit the remembered Service selectors.
    uid: String,
    selections: SelectionsByService,
}

impl LastKnownServiceSelectors {
    /// Updates the remembered selectors and ports of Services after policies or Services
    /// have changed. If a policy's selectors or ports have changed, the policy is added to
    /// `changes.edited`. It is then translated again.
    pub(crate) fn update(&mut self, objects: &WatchedObjects, changes: &mut ObjectChanges) {
        let touched_policies =
            changes.touched.iter().filter(|key| POLICY_KINDS.contains(&key.kind));
        let mut policies: BTreeSet<ObjectKey> = touched_policies.cloned().collect();
        for service in changes.edited.iter().filter(|key| key.kind == Kind::Service) {
            let policies_in_namespace =
                POLICY_KINDS.iter().flat_map(|kind| objects.list(*kind, &service.namespace));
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

    /// Returns the last known pod selector and ports of a Service that `policy` targets.
    pub(crate) fn get(
        &self,
        policy: &ObjectKey,
        service: &str,
    ) -> Option<&ServiceSelectorAndPorts> {
        self.0.get(policy)?.selections.get(service)
    }

    /// Returns the remembered selectors and ports of a policy's Services as JSON text. The text is
    /// stored in the policy's status, as the message of the condition [`LAST_SELECTORS`]. Returns
    /// `None` if there is nothing to store.
    pub(crate) fn condition_message(&self, policy: &ObjectKey, status: &Value) -> Option<String> {
        let known = &self.0.get(policy)?.selections;
        if known.is_empty() {
            return None;
        }
        // A Service's `resourceVersion` can change while its selector and ports stay the same. In
        // that case, keep what the policy's status already contains, to avoid a needless write.
        let stored = read_service_selectors_from_status(status);
        let selections = if are_equal_ignoring_revisions(&stored, known) { &stored } else { known };
        let entries = selections.iter().map(|(service, selection)| (service, selection.to_json()));
        Some(Value::from_iter(entries).to_string())
    }
}

impl ServiceSelectorsOfPolicy {
    fn new(
        objects: &WatchedObjects,
        key: &ObjectKey,
        policy: &CachedObject,
        before: Option<&Self>,
    ) -> Self {
        let object = policy.decode::<PolicyTargets>();
        let uid = object.metadata.uid;
        let before = before.filter(|before| before.uid == uid);
        let stored = read_service_selectors_from_status(&policy.status());

        let mut selections = SelectionsByService::new();
        for reference in object.spec.references() {
            if !reference.has_kind(Kind::Service.name()) {
                continue;
            }
            let name = reference.name.as_str();
            let target = ObjectKey::new(Kind::Service, &key.namespace, name);
            let current = objects.get(&target).and_then(ServiceSelectorAndPorts::from_service);
            // An earlier selector of the Service may be both in memory and in the policy's status.
            // Take the newer copy, because either copy may have missed the Service's last change.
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
    pub(super) fn new(service: ServiceSpec) -> Self {
        let named = service.ports.iter().filter(|port| !port.name.is_empty());
        let ports = named.map(|port| (port.name.clone(), port.pod_port())).collect();
        Self { selector: service.selector, ports, revision: 0 }
    }

    /// Explains that a policy still uses this selector, although its Service no longer has it.
    pub(crate) fn describe_as_remembered(&self) -> String {
        let pairs = self.selector.iter().map(|(key, value)| format!("{key}={value}"));
        format!(
            "the policy still protects the pods with the labels {}, which the Service selected \
             last, until you delete the policy or change its targetRefs",
            Vec::from_iter(pairs).join(",")
        )
    }

    /// Reads the pod selector, the named ports and the `resourceVersion` of a Service. Returns
    /// `None` if the Service has no selector.
    fn from_service(service: &CachedObject) -> Option<Self> {
        let mut selection = Self::new(service.decode::<ServiceSpec>().spec);
        selection.revision = service.revision.parse().unwrap_or_default();
        (!selection.selector.is_empty()).then_some(selection)
    }

    fn to_json(&self) -> Value {
        let ports = self.ports.iter().map(|(name, port)| (name, port.to_json()));
        let ports = Value::from_iter(ports);
        json!({"selector": self.selector, "ports": ports, "revision": self.revision})
    }
}

/// Reads the last known selectors and ports of Services from a policy's status.
fn read_service_selectors_from_status(status: &Value) -> SelectionsByService {
    let status: Conditions = decode(status);
    let Some(condition) = conditions::find(&status.conditions, LAST_SELECTORS) else {
        return SelectionsByService::new();
    };
    let stored: Value = serde_json::from_str(&condition.message).unwrap_or_default();
    let mut selections: SelectionsByService = decode(&stored);
    // Reject an empty selector, because it would match all pods of the namespace.
    selections.retain(|_, selection| !selection.selector.is_empty());
    selections
}

/// Whether both maps contain the same Services with the same selectors and ports. The Services'
/// `resourceVersion`s are not compared.
fn are_equal_ignoring_revisions(left: &SelectionsByService, right: &SelectionsByService) -> bool {
    left.keys().eq(right.keys())
        && left
            .values()
            .zip(right.values())
            .all(|(left, right)| left.selector == right.selector && left.ports == right.ports)
}
