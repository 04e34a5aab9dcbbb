//! Gives each port of a Service to one kind of route: GRPCRoute, else HTTPRoute, else TCPRoute.
//!
//! Only the routes of one namespace compete, because no client uses those of two.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::attachment::Attachment;
use super::route::Parent;
use crate::kind::{Key, Kind};
use crate::memo::Memos;

/// The winner over each route that has lost all ports of a parent, by position in `parentRefs`.
pub(super) type Conflicts = BTreeMap<(Key, usize), Key>;

/// Returns the attachments that count, the oldest of a port first.
pub(super) fn settle(routes: &Memos<Vec<Parent>>) -> (Vec<&Arc<Attachment>>, Conflicts) {
    let mut kept = Vec::new();
    let mut conflicts = Conflicts::new();
    let mut holders = HashMap::new();
    let routes = routes.oldest_first();
    let by_kind = [Kind::GrpcRoute, Kind::HttpRoute, Kind::TcpRoute]
        .map(|kind| routes.iter().filter(move |(key, _)| key.kind == kind));
    for &(key, parents) in by_kind.into_iter().flatten() {
        for parent in parents {
            let before = kept.len();
            let mut winner = None;
            for it in &parent.attachments {
                let holder = *holders.entry((&key.namespace, &it.service, it.port)).or_insert(key);
                if holder.kind == key.kind { kept.push(it) } else { winner = Some(holder) }
            }
            if let Some(winner) = winner.filter(|_| kept.len() == before) {
                conflicts.insert((key.clone(), parent.index), winner.clone());
            }
        }
    }
    (kept, conflicts)
}
