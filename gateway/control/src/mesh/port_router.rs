//! Chooses the routes that apply when a client calls a port of a Service.
//!
//! The pods of one node call only a few of the cluster's Services. So the routes of a port are
//! indexed only when they are first used.

use std::sync::Arc;

use parking_lot::Mutex;
use skiff_gateway_dataplane::table::{
    AppProtocol, Backend, Destination, Endpoints, Match, Route, Routes,
};
use skiff_mesh_identity::directory::Workload;

use super::attachment::RouteAttachment;
use super::service::{AddressKind, ServicePort};
use crate::kind::ObjectKey;
use crate::services::upstream_for_service;

pub(super) struct PortRouter {
    service: ObjectKey,
    pub(super) port: Arc<ServicePort>,
    /// The routing rules for this port, with one entry for each route object, oldest first.
    attachments: Vec<Arc<RouteAttachment>>,
    /// A cache of the results of `destination_for_client`. Clients with the same routes and the
    /// same kind of address share one result.
    built: Mutex<Vec<(DestinationCacheKey, Arc<Destination>)>>,
}

/// The key in a `PortRouter`'s cache. The first part says what kind of address the client has
/// connected to. The second part lists the routes that apply to the client, as indexes into
/// `PortRouter::attachments`.
type DestinationCacheKey = (AddressKind, Vec<usize>);

impl PortRouter {
    /// Creates the router for one port of a Service, with the routes in `attachments`. If the
    /// `previous` router has the same port and routes, returns that router instead. This keeps its
    /// cache.
    pub(super) fn new(
        service: &ObjectKey,
        port: &Arc<ServicePort>,
        attachments: Vec<Arc<RouteAttachment>>,
        previous: Option<Arc<Self>>,
    ) -> Arc<Self> {
        let same = previous.filter(|old| {
            Arc::ptr_eq(&old.port, port)
                && old.attachments.iter().map(Arc::as_ptr).eq(attachments.iter().map(Arc::as_ptr))
        });
        same.unwrap_or_else(|| {
            Arc::new(Self {
                service: service.clone(),
                port: port.clone(),
                attachments,
                built: Mutex::default(),
            })
        })
    }

    /// Returns the routes and policies for a connection of `client`. `kind` describes the address
    /// that the client has connected to. Returns `None` if the Service does not have that address's
    /// IP family (IPv4 or IPv6).
    pub(super) fn destination_for_client(
        &self,
        client: &Workload,
        kind: AddressKind,
    ) -> Option<Arc<Destination>> {
        // Find the routes that apply to this client. Of these, use only the routes with the highest
        // precedence, which is the lowest `rank`.
        let applicable = self
            .attachments
            .iter()
            .enumerate()
            .filter(|(_, attachment)| attachment.applies_to(client));
        let best_rank = applicable.clone().map(|(_, attachment)| attachment.rank).min();
        let chosen = applicable.filter(|(_, attachment)| Some(attachment.rank) == best_rank);
        let cache_key: DestinationCacheKey = (kind, chosen.map(|(index, _)| index).collect());

        let mut built = self.built.lock();
        if let Some((_, cached)) = built.iter().find(|(key, _)| *key == cache_key) {
            return Some(cached.clone());
        }
        let destination = Arc::new(self.build_destination(self.endpoints_for(kind)?, &cache_key.1));
        built.push((cache_key, destination.clone()));
        Some(destination)
    }

    pub(super) fn endpoints_for(&self, kind: AddressKind) -> Option<&Arc<Endpoints>> {
        self.port.endpoints.iter().find(|(list_kind, _)| *list_kind == kind).map(|(_, list)| list)
    }

    pub(super) fn has_routes(&self) -> bool {
        !self.attachments.is_empty()
    }

    /// Returns whether a connection has no possible destination. That is the case if the port has
    /// no routes and no endpoints, and requests do not wait for a backend.
    pub(super) fn has_no_destination(&self, kind: AddressKind) -> bool {
        let waits = self.port.app_protocol != AppProtocol::Opaque
            && self.port.policies.iter().any(|policy| policy.wait_for_backend.is_some());
        let is_empty = || self.endpoints_for(kind).is_none_or(|list| list.get().is_empty());
        !waits && !self.has_routes() && is_empty()
    }

    fn build_destination(&self, endpoints: &Arc<Endpoints>, chosen: &[usize]) -> Destination {
        let mut policies = Vec::from_iter(self.port.unrouted.clone().filter(|_| chosen.is_empty()));
        let mut chosen = chosen.iter().map(|index| &self.attachments[*index]);
        let http = Vec::from_iter(
            chosen.clone().flat_map(|attachment| &attachment.http).map(|route| ("", route)),
        );
        policies.extend(
            chosen
                .clone()
                .flat_map(|attachment| &attachment.policies)
                .chain(&self.port.policies)
                .cloned(),
        );
        // TCP routes have no conditions that could distinguish connections, so the oldest route
        // gets all connections.
        let stream = chosen.find_map(|attachment| attachment.stream.clone());
        let upstream = Ok(upstream_for_service(&self.service, self.port.number, endpoints.clone()));
        let is_opaque = http.is_empty() && stream.is_some();
        Destination {
            app_protocol: if is_opaque { AppProtocol::Opaque } else { self.port.app_protocol },
            routes: (!http.is_empty()).then(|| Arc::new(Routes::new(http, []))),
            route: Arc::new(Route {
                source: self.service.to_route_source(),
                rule: self.port.number.to_string(),
                matches: vec![Match::default()],
                backends: vec![Backend { weight: 1, upstream, filters: Vec::new() }],
                ..Route::default()
            }),
            stream,
            policies,
        }
    }
}
