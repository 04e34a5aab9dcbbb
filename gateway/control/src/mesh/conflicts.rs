//! Resolves conflicts between kinds of route. Each port of a Service is used by only one kind:
//! GRPCRoute wins over HTTPRoute, and HTTPRoute wins over TCPRoute.
//!
//! Only routes of the same namespace can conflict, because no client uses the routes of two
//! namespaces.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::attachment::RouteAttachment;
use super::route::ParentService;
use crate::kind::{Kind, ObjectKey};
use crate::memo::PerObjectConfigCache;

/// The routes that have lost a conflict. Such a route is not used for one of its parent Services,
/// because routes of another kind take precedence on all its ports.
///
/// The key is the unused route, with the Service's index in its `parentRefs`. The value is the
/// route that takes precedence.
pub(super) type RouteConflicts = BTreeMap<(ObjectKey, usize), ObjectKey>;

/// Decides which routes are used on each port of each Service, because a port can have only one
/// kind of route. Returns the routes that are used, with the oldest route of each port first. Also
/// returns the routes that are not used because of a conflict.
pub(super) fn resolve_route_conflicts(
    routes: &PerObjectConfigCache<Vec<ParentService>>,
) -> (Vec<&Arc<RouteAttachment>>, RouteConflicts) {
    let mut accepted = Vec::new();
    let mut conflicts = RouteConflicts::new();
    let mut port_owners = HashMap::new();
    let routes = routes.oldest_first();
    let by_kind = [Kind::GrpcRoute, Kind::HttpRoute, Kind::TcpRoute]
        .map(|kind| routes.iter().filter(move |(key, _)| key.kind == kind));
    for &(key, parents) in by_kind.into_iter().flatten() {
        for parent in parents {
            let accepted_before = accepted.len();
            let mut winner = None;
            for attachment in &parent.attachments {
                let port = (&key.namespace, &attachment.service, attachment.port);
                let owner = *port_owners.entry(port).or_insert(key);
                if owner.kind == key.kind {
                    accepted.push(attachment);
                } else {
                    winner = Some(owner);
                }
            }
            let has_lost_all_ports = accepted.len() == accepted_before;
            if let Some(winner) = winner
                && has_lost_all_ports
            {
                conflicts.insert((key.clone(), parent.index), winner.clone());
            }
        }
    }
    (accepted, conflicts)
}
