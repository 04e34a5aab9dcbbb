//! Chooses the routes of a client for a Service's port.
//!
//! A node's pods call few of the cluster's Services, so routes are indexed on first use.

use std::sync::Arc;

use parking_lot::Mutex;
use skiff_gateway::table::{AppProtocol, Backend, Destination, Endpoints, Match, Route, Routes};
use skiff_mesh_identity::directory::Workload;

use super::attachment::RouteAttachment;
use super::service::{AddressKind, ServicePort};
use crate::kind::Key;
use crate::services::upstream_for_service;

pub(super) struct PortRouter {
    service: Key,
    pub(super) port: Arc<ServicePort>,
    /// Oldest first.
    attachments: Vec<Arc<RouteAttachment>>,
    built: Mutex<Vec<(DestinationCacheKey, Arc<Destination>)>>,
}

/// A kind of address, and the positions of the attachments that count.
type DestinationCacheKey = (AddressKind, Vec<usize>);

impl PortRouter {
    /// Returns the `previous` router if it has the same parts.
    pub(super) fn new(
        service: &Key,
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

    /// `None` if the Service lacks that address family.
    pub(super) fn destination_for_client(
        &self,
        client: &Workload,
        kind: AddressKind,
    ) -> Option<Arc<Destination>> {
        // Of the attachments that apply to the client, use only those with the lowest rank.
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

    /// Whether a connection has nowhere to go.
    pub(super) fn has_no_destination(&self, kind: AddressKind) -> bool {
        let mut settings = self.port.policies.iter().flat_map(|policy| &policy.traffic);
        let waits = self.port.app_protocol != AppProtocol::Opaque
            && settings.any(|traffic| traffic.waits_for_backend());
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
        // Nothing tells the connections of two routes apart, so the oldest gets them all.
        let stream = chosen.find_map(|attachment| attachment.stream.clone());
        let upstream = Ok(upstream_for_service(&self.service, self.port.number, endpoints.clone()));
        let is_opaque = http.is_empty() && stream.is_some();
        Destination {
            speaks: if is_opaque { AppProtocol::Opaque } else { self.port.app_protocol },
            routes: (!http.is_empty()).then(|| Arc::new(Routes::new(http))),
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
