//! Serves `/skiff/picture[?namespace=]`, a stream of lines for the dashboard.
//!
//! `{"items": {ID: ITEM}}` has all objects at first, and then the changed ones, with
//! `null` for those that are gone. `{"packets": {ID: COUNT}}` has the counts of Services
//! and routes. `{"verdicts": {ID: VERDICT}}` has the changes of the causes of trouble.
//!
//! Each write sends an item, even an equal one, so that the page reads its open object again.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use http::Response;
use serde_json::json;
use skiff_observability::kind::Kind;
use skiff_observability::picture;
use skiff_observability::trace::Answers;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::ask::Asker;
use super::mirror::{Mirror, Selection};
use super::verdicts::Verdicts;
use super::{Call, Observability};
use crate::error::ApiError;
use crate::request::user::UserInfo;

pub(super) async fn serve(call: Call<'_>) -> Result<Response<Body>, ApiError> {
    let namespace = call.parameter("namespace");
    call.require(Kind::Pod, &namespace, true).await?;
    let mut kinds = Vec::new();
    for &kind in Kind::ALL {
        if call.require(kind, &namespace, true).await.is_ok() {
            kinds.push(kind);
        }
    }
    // Without their slices, Services would look broken.
    if !kinds.contains(&Kind::EndpointSlice) {
        kinds.retain(|kind| *kind != Kind::Service);
    }
    let selection = Selection { kinds, namespace };
    let state = Arc::clone(call.state);
    let place = call.place(true, selection.weight(&state.registry)).await?;
    let mirror = Mirror::open(&state.registry, selection, 0, place).await?;
    Ok(call.stream(|lines_tx| follow(state, call.user.clone(), mirror, lines_tx).boxed()))
}

async fn follow(
    state: Arc<Observability>,
    user: UserInfo,
    mut mirror: Mirror,
    lines_tx: mpsc::Sender<String>,
) -> Option<()> {
    mirror.changed.retain(|key| key.kind.is_drawn());
    lines_tx.send(changes(&mut mirror)?).await.ok()?;
    let asker = Asker::of_stream(&state, &user);
    let mut asking = Fuse::terminated();
    let mut due = Instant::now();
    let mut verdicts = Verdicts::default();
    loop {
        let is_idle = asking.is_terminated();
        tokio::select! {
            advanced = mirror.advance() => advanced.ok()?,
            () = sleep_until(due), if is_idle => {
                asking = asker.all("", verdicts.begin(&mirror.cluster)).fuse();
            }
            answers = &mut asking => {
                let answers: Answers = answers;
                let packets = picture::packets(&mirror.cluster, &answers.reports);
                lines_tx.send(json!({"packets": packets}).to_string()).await.ok()?;
                let changed = verdicts.finish(&mirror.cluster, &answers).await;
                if !changed.is_empty() {
                    lines_tx.send(json!({"verdicts": changed}).to_string()).await.ok()?;
                }
                due = state.shared.next_round();
            }
        }
        mirror.changed.retain(|key| key.kind.is_drawn());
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
