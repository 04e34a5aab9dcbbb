//! Plans the gateway's writes: Services, EndpointSlices, statuses and Events. This module does no
//! I/O.
//!
//! Every gateway pod writes its own EndpointSlices. The oldest ready pod is the leader, and writes
//! everything else. All pods would write the same content, so it does no harm if two pods act as
//! the leader for a moment. That is why the gateway needs no Lease.

pub(super) mod address;
pub(super) mod conditions;
mod gateway;
pub(super) mod route;

use std::net::IpAddr;

use k8s_openapi::api::core::v1::ObjectReference;
use serde_json::{Value, json};
use skiff_api::gateway::{HOST_PORTS, NAME, short_hash};
use skiff_client::Event;
use skiff_client::Severity::Warning;

use self::address::{BoundPort, Reachability};
use self::conditions::ObjectForStatusUpdate;
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
use crate::model::{GatewayModel, HostPorts};
use crate::objects::{CachedObject, WatchedObjects};
use crate::problem::Problem;
use crate::resources::node::{Pod, PodStatus};
use crate::translation::FrontendPortGroup;

/// The maximum number of Events that are written for one object at a time.
const MAX_EVENTS: usize = 50;

/// One request to the API server.
#[derive(Debug)]
pub(super) enum PlannedWrite {
    Apply(ObjectKey, Value),
    Delete(ObjectKey),
    /// An update of the object's status, as a JSON merge patch.
    Status(ObjectKey, Value),
    /// The creation of an Event. The Event's name is derived from its content, so the API server
    /// rejects a duplicate.
    Event(Value),
}

/// A ready pod of the gateway.
#[derive(PartialEq)]
pub(super) struct GatewayPod {
    pub(super) name: String,
    /// The addresses of the pod's node, one for each IP family.
    pub(super) addresses: Vec<IpAddr>,
    node: String,
    /// The pod's owner reference, which refers to the gateway's DaemonSet.
    owner: Value,
}

/// Returns the gateway's ready pods, oldest first.
pub(super) fn ready_pods(objects: &WatchedObjects) -> Vec<GatewayPod> {
    let mut objects_by_age = Vec::from_iter(objects.list(Kind::Pod, ""));
    objects_by_age.sort_by_key(|(_, object)| object.created);
    let pods = objects_by_age.into_iter().filter_map(|(key, object)| {
        let pod: Pod = object.decode();
        let status: PodStatus = object.decode_status();
        let addresses: Vec<IpAddr> =
            status.host_ips.iter().filter_map(|entry| entry.ip.parse().ok()).collect();
        if !status.is_ready() || addresses.is_empty() || pod.metadata.is_deleting() {
            return None;
        }
        Some(GatewayPod {
            name: key.name.to_string(),
            addresses,
            node: pod.spec.node_name,
            owner: pod.metadata.owner_references.into_iter().next().unwrap_or_default(),
        })
    });
    pods.collect()
}

/// Returns the host ports that other pods use on the node of the gateway pod `name`. Returns `None`
/// if that pod does not exist.
pub(super) fn host_ports_of(objects: &WatchedObjects, name: &str) -> Option<HostPorts> {
    let pod = objects.get(&ObjectKey::new(Kind::Pod, skiff_api::gateway::NAMESPACE, name))?;
    let metadata = pod.metadata();
    let annotation = metadata.annotation(HOST_PORTS).unwrap_or_default();
    Some(serde_json::from_str(annotation).unwrap_or_default())
}

/// Decides which Services, EndpointSlices, statuses and Events this gateway pod must write to the
/// API server. It only reads the gateway's current state.
pub(super) struct WritePlanner<'a> {
    pub(super) objects: &'a WatchedObjects,
    pub(super) model: &'a GatewayModel,
    pub(super) pods: &'a [GatewayPod],
    pub(super) own_pod: &'a GatewayPod,
    pub(super) bound: &'a [BoundPort],
    /// The addresses that all Ingresses share.
    pub(super) ingress_reach: &'a Reachability,
    pub(super) now: String,
}

impl WritePlanner<'_> {
    /// Returns the API requests that update the status and the Events of the object `key`. The key
    /// may identify a Gateway, or stand for all Ingresses. The requests then also update the
    /// Service and its EndpointSlices.
    pub(super) fn plan_api_writes_for_object(&self, key: &ObjectKey) -> Vec<PlannedWrite> {
        let is_frontend = key.kind == Kind::Gateway || *key == FrontendPortGroup::ingress_key();
        let mut writes = if is_frontend { self.plan_service_and_slices(key) } else { Vec::new() };
        let Some(stored) = self.objects.get(key).filter(|_| self.is_leader()) else {
            return writes;
        };
        let metadata = &stored.metadata();
        let observed = stored.status();
        let subject =
            ObjectForStatusUpdate { key, stored, metadata, observed: &observed, now: &self.now };
        let mut warnings = self.model.warnings.get(key).cloned().unwrap_or_default();
        let desired = match key.kind {
            Kind::Ingress => self.ingress_status(key, &mut warnings),
            Kind::Gateway => self.gateway_status(subject, &mut warnings),
            Kind::ListenerSet => self.listener_set_status(subject),
            Kind::BackendTlsPolicy => self.backend_tls_status(subject),
            Kind::TrafficPolicy => {
                let plan = self.model.policies.traffic.get(key);
                let plan = plan.filter(|plan| !route::mesh_writes_status(self.objects, plan));
                plan.map(|plan| route::traffic_policy_status(self.objects, plan, subject, None))
            }
            Kind::ConfigMap => {
                warnings.extend_from_slice(&self.objects.settings.warnings);
                None
            }
            _ => self.route_status(subject),
        };
        writes.extend(plan_status_write(key, stored, desired));
        writes.extend(plan_warning_events(NAME, subject, &warnings));
        writes
    }

    fn is_leader(&self) -> bool {
        self.pods.first() == Some(self.own_pod)
    }

    fn ingress_status(&self, key: &ObjectKey, warnings: &mut Vec<Problem>) -> Option<Value> {
        let reach = self.ingress_reach;
        let Some(ingress_warnings) = self.model.ingresses.warnings(key) else {
            // Skiff does not serve this Ingress. Clear its addresses only if it has just left
            // Skiff's class, because another controller may publish the same node addresses.
            let was_just_released =
                self.model.ingresses.released.get(key) == Some(&self.objects.get(key)?.revision);
            return was_just_released.then(|| json!({"loadBalancer": {"ingress": null}}));
        };
        warnings.extend(ingress_warnings);
        warnings.extend(reach.warnings.iter().cloned());
        let addresses = [&reach.balancer, &reach.nodes, &reach.cluster]
            .into_iter()
            .find(|list| !list.is_empty())?;
        let entries: Value = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        reach.pending.is_none().then(|| json!({"loadBalancer": {"ingress": entries}}))
    }
}

/// Returns the write that sets the `desired` status, or `None` if the object already has that
/// status.
pub(super) fn plan_status_write(
    key: &ObjectKey,
    stored: &CachedObject,
    desired: Option<Value>,
) -> Option<PlannedWrite> {
    let status = desired.filter(|desired| status_differs(&stored.status(), desired))?;
    let patch = json!({"metadata": {"resourceVersion": stored.revision}, "status": status});
    Some(PlannedWrite::Status(key.clone(), patch))
}

/// Returns the writes that create one Event for each warning about an object.
pub(super) fn plan_warning_events(
    component: &'static str,
    subject: ObjectForStatusUpdate<'_>,
    warnings: &[Problem],
) -> Vec<PlannedWrite> {
    if warnings.is_empty() {
        return Vec::new();
    }
    let ObjectForStatusUpdate { key, stored, metadata, now, .. } = subject;
    // The Event's name depends on all fields of the metadata, so an edited object gets new Events.
    let raw_metadata = stored.value()["metadata"].to_string();
    let event = |warning: &Problem| {
        let hash = short_hash(&format!("{raw_metadata}{}", warning.message));
        let regarding = ObjectReference {
            api_version: Some(key.kind.api_version()),
            kind: Some(key.kind.name().into()),
            namespace: Some(key.namespace.to_string()),
            name: Some(key.name.to_string()),
            uid: Some(metadata.uid.clone()),
            ..ObjectReference::default()
        };
        let reason = warning.reason.into();
        let message = format!("{:.1000}", warning.message);
        let event =
            Event { component, regarding, severity: Warning, reason, message, action: None };
        PlannedWrite::Event(event.unique(&hash, now.parse().unwrap_or_default()))
    };
    warnings.iter().take(MAX_EVENTS).map(event).collect()
}

/// Returns whether any field of `desired` has a different value in `observed`. An empty list is
/// equal to a missing list.
fn status_differs(observed: &Value, desired: &Value) -> bool {
    desired.entries().any(|(field, value)| match value {
        Value::Array(items) => observed[field].list() != items,
        _ => observed[field] != *value,
    })
}
