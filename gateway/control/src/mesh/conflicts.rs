//! Gives each port of a Service to one kind of route: GRPCRoute, else HTTPRoute, else TCPRoute.
//!
//! Only the routes of one namespace compete, because no client uses those of two.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::attachment::RouteAttachment;
use super::route::ParentService;
use crate::kind::{Key, Kind};
use crate::memo::Memos;

/// The winner over each route that has lost all ports of a parent, by position in `parentRefs`.
pub(super) type RouteConflicts = BTreeMap<(Key, usize), Key>;

/// Returns the attachments that count, the oldest of a port first.
pub(super) fn resolve_route_conflicts(
    routes: &Memos<Vec<ParentService>>,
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
