//! Serves `/skiff/picture[?namespace=]`, a stream of lines for the dashboard.
//!
//! `{"items": {ID: ITEM}}` has all objects at first, and then the changed ones, with
//! `null` for those that are gone. `{"packets": {ID: COUNT}}` has the counts of Services
//! and routes.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use http::Response;
use skiff_observe::kind::Kind;
use skiff_observe::picture;
use skiff_observe::trace::MAX_NODES;
use skiff_observe::traffic::Revisions;
use tokio::sync::mpsc;

use super::Observability;
use super::mirror::{Mirror, Selection};
use super::{COUNT_PERIOD, Call, ask};
use crate::error::ApiError;

pub(super) async fn serve(call: Call<'_>) -> Result<Response<Body>, ApiError> {
    let namespace = call.parameter("namespace");
    call.require(Kind::Pod, &namespace, true).await?;
    let mut kinds = Vec::new();
    for &kind in Kind::ALL {
        if kind.is_drawn() && call.require(kind, &namespace, true).await.is_ok() {
            kinds.push(kind);
        }
    }
    // Without their slices, Services would look broken.
    if !kinds.contains(&Kind::EndpointSlice) {
        kinds.retain(|kind| *kind != Kind::Service);
    }
    let (permit, state) = (call.permit()?, Arc::clone(call.state));
    let mirror =
        Mirror::open(&state.registry, Selection { kinds, namespace }, 0, Some(permit)).await?;
    Ok(call.stream(|lines_tx| follow(state, mirror, lines_tx).boxed()))
}

async fn follow(
    state: Arc<Observability>,
    mut mirror: Mirror,
    lines_tx: mpsc::Sender<String>,
) -> Option<()> {
    lines_tx.send(changes(&mut mirror)?).await.ok()?;
    let (mut reports, mut period) = (Fuse::terminated(), tokio::time::interval(COUNT_PERIOD));
    loop {
        let is_idle = reports.is_terminated();
        tokio::select! {
            advanced = mirror.advance() => advanced.ok()?,
            _ = period.tick(), if is_idle => {
                let nodes = mirror.cluster.agents().take(MAX_NODES).map(str::to_owned).collect();
                reports = ask::agents(&state, nodes, Revisions::default(), true).fuse();
            }
            new = &mut reports => {
                period.reset();
                let packets = picture::packets(&mirror.cluster, &new);
                lines_tx.send(serde_json::json!({"packets": packets}).to_string()).await.ok()?;
            }
        }
        if !mirror.changed.is_empty() {
            lines_tx.send(changes(&mut mirror)?).await.ok()?;
        }
    }
}

fn changes(mirror: &mut Mirror) -> Option<String> {
    let changed = std::mem::take(&mut mirror.changed);
    let items: BTreeMap<_, _> =
        changed.iter().map(|key| (picture::id(key), picture::item(&mirror.cluster, key))).collect();
    Some(format!("{{\"items\":{}}}", serde_json::to_string(&items).ok()?))
}
