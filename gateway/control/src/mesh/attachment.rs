//! Routes on a port of a Service. Every language of routes is translated into these.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use skiff_gateway::table::{Policy, Route, StreamRoute};
use skiff_mesh_identity::directory::Workload;

use crate::json::Json as _;
use crate::kind::Key;

/// Labels that a pod must all have.
pub(crate) type Selector = BTreeMap<String, String>;

/// The routes of one object on one port, for some clients.
pub(crate) struct RouteAttachment {
    pub(crate) service: Key,
    pub(crate) port: u16,
    /// Of the attachments that apply to a client, only those with the lowest rank count.
    pub(crate) rank: u8,
    /// The namespaces of the clients; empty for all.
    pub(crate) namespaces: Vec<String>,
    pub(crate) labels: Selector,
    pub(crate) http: Vec<Arc<Route>>,
    pub(crate) stream: Option<Arc<StreamRoute>>,
    /// The policies of the backends of `stream`.
    pub(crate) policies: Vec<Arc<Policy>>,
}

impl RouteAttachment {
    /// Rank of a route in the client's namespace for a Service of another.
    pub(crate) const CONSUMER_RANK: u8 = 0;
    /// Rank of a route in the Service's namespace.
    pub(crate) const PRODUCER_RANK: u8 = 1;

    /// An attachment without routes, for all pods of these namespaces.
    pub(crate) fn new(service: &Key, port: u16, rank: u8, namespaces: Vec<String>) -> Self {
        Self {
            service: service.clone(),
            port,
            rank,
            namespaces,
            labels: Selector::new(),
            http: Vec::new(),
            stream: None,
            policies: Vec::new(),
        }
    }

    pub(super) fn applies_to(&self, client: &Workload) -> bool {
        (self.namespaces.is_empty() || self.namespaces.contains(&client.namespace))
            && selects_pod(&self.labels, client)
    }
}

pub(crate) fn parse_selector(labels: &Value) -> Selector {
    let entries = labels.entries();
    entries.map(|(name, value)| (name.clone(), value.text().to_owned())).collect()
}

pub(crate) fn selects_pod(selector: &Selector, pod: &Workload) -> bool {
    selector.iter().all(|(name, value)| pod.labels.get(name) == Some(value))
}
