//! Defines [`RouteAttachment`], which contains the routing rules that one object adds to one port
//! of a Service. The object is a Gateway API route or an Istio VirtualService.

use std::collections::BTreeMap;
use std::sync::Arc;

use skiff_gateway_dataplane::table::{Policy, Route, StreamRoute};
use skiff_mesh_identity::directory::Workload;

use crate::kind::ObjectKey;

/// A label selector. It selects the pods that have all of these labels.
pub(crate) type Selector = BTreeMap<String, String>;

/// The routes that one object defines for one port of a Service. The struct also says which clients
/// use these routes.
pub(crate) struct RouteAttachment {
    pub(crate) service: ObjectKey,
    pub(crate) port: u16,
    /// The precedence of these routes, where a lower number wins. If several objects have routes
    /// for the same client and port, only the routes with the lowest number are used.
    pub(crate) rank: u8,
    /// The routes apply to the clients in these namespaces. An empty list means all namespaces.
    pub(crate) namespaces: Vec<String>,
    /// The labels that a client must have.
    pub(crate) labels: Selector,
    pub(crate) http: Vec<Arc<Route>>,
    pub(crate) stream: Option<Arc<StreamRoute>>,
    /// The policies for the backends of the TCP route in `stream`.
    pub(crate) policies: Vec<Arc<Policy>>,
}

impl RouteAttachment {
    /// The precedence of a consumer route, which is in the client's namespace and applies to a
    /// Service of another namespace. A lower number wins, so it overrides the Service's own routes.
    pub(crate) const CONSUMER_RANK: u8 = 0;
    /// The precedence of a route that is in the same namespace as its Service. The Gateway API
    /// calls this a producer route. A lower number wins, so routes in the client's namespace
    /// override it.
    pub(crate) const PRODUCER_RANK: u8 = 1;

    /// Creates an empty set of routes for one port of `service`. It applies to all client pods in
    /// `namespaces`.
    pub(crate) fn new(service: &ObjectKey, port: u16, rank: u8, namespaces: Vec<String>) -> Self {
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

pub(crate) fn selects_pod(selector: &Selector, pod: &Workload) -> bool {
    selector.iter().all(|(name, value)| pod.labels.get(name) == Some(value))
}
