//! Provides the data for the dashboard's diagram of the cluster. Each API object is converted into
//! one `Item`, which describes how to draw the object.
//!
//! Each item depends on only one object, so an update costs the same in a cluster of any size. The
//! JavaScript of the dashboard connects the items with each other.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::cluster::{Cluster, Key};
use crate::kind::Kind;
use crate::object::{Object, array_items};
use crate::trace::{State, pod_status};
use crate::traffic::{self, Reports};

/// The data that the dashboard needs to draw one object in its picture of the cluster.
#[derive(Debug, Default, Serialize)]
pub struct Item {
    state: State,
    /// A short description of the object's status, such as `2/3 ready`.
    text: String,
    /// The ID of this object's owner, such as `Deployment/default/web`. For an EndpointSlice, the
    /// owner is its Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    node: String,
    /// The IDs of the pods or Services that receive traffic from this object.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    targets: Vec<String>,
    /// The image names of a pod's containers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    images: Vec<String>,
    /// The revision of the pod template. For a workload, this is the revision that it rolls out.
    /// For a ReplicaSet or pod, it is the revision that the object was created from.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<String>,
    /// The store's revision when the object was created. The dashboard uses it to sort objects by
    /// age.
    created: u64,
}

/// Returns an object's ID in the web dashboard, such as `Pod/default/web`.
pub fn id(key: &Key) -> String {
    format!("{}/{}/{}", key.kind.name(), key.namespace, key.name)
}

/// Builds the item that shows an object in the dashboard's picture. Returns `None` if the object
/// does not exist.
pub fn item(cluster: &Cluster, key: &Key) -> Option<Item> {
    let object = cluster.get(key)?;
    let id = |kind: &str, name: &str| format!("{kind}/{}/{name}", key.namespace);
    let owner = match key.kind {
        Kind::EndpointSlice => object.service_name().map(|name| id("Service", name)),
        _ => object.controller_reference().map(|owner| id(&owner.kind, &owner.name)),
    };
    let pods =
        object.endpoints.iter().flatten().map(|endpoint| id("Pod", &endpoint.target_ref.name));
    let targets =
        pods.chain(object.backend_services().map(|(name, _)| id("Service", name))).collect();
    let (state, text) = state_and_status_text(object);
    Some(Item {
        state,
        text,
        owner,
        node: object.spec.node_name.clone(),
        targets,
        images: object.spec.containers.iter().map(|container| container.image.clone()).collect(),
        revision: template_revision(object).filter(|text| !text.is_empty()).cloned(),
        created: object.marks.created.revision,
    })
}

fn template_revision(object: &Object) -> Option<&String> {
    match object.kind {
        Kind::Pod => object.metadata.labels.get("controller-revision-hash"),
        Kind::StatefulSet => Some(&object.status.update_revision),
        _ => Some(&object.metadata.annotations.revision),
    }
}

/// Returns the number of packets of each Service and the number of requests of each route. The keys
/// are object IDs, such as `Service/default/web`. Objects without traffic are left out.
pub fn packets(cluster: &Cluster, reports: &Reports) -> BTreeMap<String, u64> {
    let service_packets = cluster.list(Kind::Service, "").filter_map(|service| {
        let total = traffic::total_packets(&traffic::packets_by_endpoint(reports, service));
        (total > 0).then(|| {
            let key = Key::new(Kind::Service, &service.metadata.namespace, service.name());
            (id(&key), total)
        })
    });
    let request_counts = traffic::request_counts_by_route(reports).into_iter();
    let route_requests = request_counts.filter_map(|((kind, namespace, name), (requests, _))| {
        // The nodes' reports may name routes that this user is not allowed to see. Skip each route
        // that is not in the user's object cache, `cluster`.
        let key = Key::new(Kind::named(kind)?, namespace, name);
        cluster.get(&key).map(|_| (id(&key), requests))
    });
    service_packets.chain(route_requests).collect()
}

/// Returns the state of an object and the short status text that the dashboard shows for it.
fn state_and_status_text(object: &Object) -> (State, String) {
    let spec = &object.spec;
    let status = &object.status;
    let done_if = |done| if done { State::Done } else { State::Waiting };
    let progress = |observed: i64, desired: i64, word| {
        let has_failed =
            object.has_true_condition("ReplicaFailure") || object.has_true_condition("Failed");
        let state = if has_failed { State::Failed } else { done_if(observed >= desired) };
        (state, format!("{}/{desired} {word}", observed.min(desired)))
    };
    // A rollout is not finished while pods from an earlier template still exist.
    let rollout = |ready: i64, updated: i64, existing: i64, desired: i64| {
        let (mut state, mut text) = progress(ready, desired, "ready");
        if updated < existing {
            state = state.max(State::Waiting);
            text += &format!(" · {updated}/{desired} updated");
        }
        (state, if spec.paused { text + " · paused" } else { text })
    };
    match object.kind {
        Kind::Pod => {
            let (state, text) = pod_status(object);
            (state, text.into())
        }
        Kind::Deployment | Kind::StatefulSet => {
            let desired = spec.replicas.unwrap_or(1);
            rollout(status.ready_replicas, status.updated_replicas, status.replicas, desired)
        }
        Kind::ReplicaSet | Kind::ReplicationController => {
            progress(status.ready_replicas, spec.replicas.unwrap_or(1), "ready")
        }
        Kind::DaemonSet => {
            let desired = status.desired_number_scheduled;
            rollout(status.number_ready, status.updated_number_scheduled, desired, desired)
        }
        Kind::Job => progress(status.succeeded, spec.completions.unwrap_or(1), "completed"),
        Kind::CronJob if spec.suspend => (State::Done, format!("{} · suspended", spec.schedule)),
        Kind::CronJob => (State::Done, spec.schedule.clone()),
        Kind::Service if object.needs_no_endpoints() => {
            (State::Done, object.cluster_ip().unwrap_or(&spec.r#type).into())
        }
        // A Service's real state depends on its EndpointSlices, so return `Failed` as a default.
        // The dashboard replaces it with the best state among the Service's EndpointSlices.
        Kind::Service => {
            let ports: Vec<_> =
                spec.ports.iter().take(4).map(|port| port.port.to_string()).collect();
            (
                State::Failed,
                format!("{} · {}", object.cluster_ip().unwrap_or("headless"), ports.join(", ")),
            )
        }
        Kind::EndpointSlice if object.endpoints.iter().flatten().next().is_none() => {
            (State::Failed, String::new())
        }
        Kind::EndpointSlice => (done_if(object.ready_endpoints().next().is_some()), String::new()),
        Kind::Ingress
        | Kind::HTTPRoute
        | Kind::GRPCRoute
        | Kind::TLSRoute
        | Kind::TCPRoute
        | Kind::UDPRoute => {
            let mut hosts = array_items(&spec.rules)
                .map(|rule| &rule["host"])
                .chain(array_items(&spec.hostnames));
            (route_state(object), hosts.find_map(|host| host.as_str()).unwrap_or("any host").into())
        }
        Kind::Node if !object.has_true_condition("Ready") => (State::Failed, "Not ready".into()),
        Kind::Node if spec.unschedulable => (State::Warning, "Cordoned".into()),
        Kind::Node => (State::Done, "Ready".into()),
        // The dashboard's picture does not show the other kinds.
        _ => (State::Done, String::new()),
    }
}

fn route_state(route: &Object) -> State {
    let status = &route.status;
    let mut conditions = status.parents.iter().flat_map(|parent| &parent.conditions);
    let is_rejected = conditions.any(|condition| {
        matches!(&*condition.r#type, "Accepted" | "ResolvedRefs") && condition.status == "False"
    });
    if is_rejected {
        State::Failed
    } else if status.parents.is_empty() && array_items(&status.load_balancer["ingress"]).len() == 0
    {
        State::Waiting
    } else {
        State::Done
    }
}
