//! Serves `/podFacts?uids=A,B`: the listening sockets of pods, and the ids of their images.
//!
//! Everything is read on request, and no packet is sent. `skiff_observability::facts` is the reader.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use axum::Json;
use axum::extract::{Query, State as Shared};
use futures::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::untyped::{items, text};
use skiff_api::{conditions, mesh, meta};
use skiff_panics::Work;

use super::Node;
use super::backend::BackendError;
use super::sockets::{self, Sockets};
use crate::blocking;
use crate::error::StepError;
use crate::images::access::Access;
use crate::runtime::image_name::canonical;
use crate::runtime::{Container, State, labels};

/// Greatest number of other tags that are reported for a missing image.
const MAX_TAGS: usize = 5;

#[derive(Deserialize)]
pub(super) struct Options {
    uids: String,
}

/// The id of an image name on this node, or else the other tags of its repository.
type Tagged = (Option<String>, Vec<String>);

pub(super) async fn serve(
    Shared(node): Shared<Node>,
    Query(options): Query<Options>,
) -> Result<Json<BTreeMap<String, Value>>, BackendError> {
    let pods = node.pods_with(&options.uids.split(',').collect());
    let names = pods.iter().flat_map(containers).map(|one| text(&one["image"]));
    let names = BTreeSet::from_iter(names);
    let (running, tags) = tokio::join!(node.running(), look_up(&node, names));
    let running = running?;
    let mut answer = BTreeMap::new();
    for pod in &pods {
        answer.insert(meta::uid(pod).to_owned(), facts(pod, &running, &tags).await);
    }
    Ok(Json(answer))
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["spec"]["initContainers"]).iter().chain(items(&pod["spec"]["containers"]))
}

async fn facts(pod: &Value, running: &[Container], tags: &HashMap<&str, Tagged>) -> Value {
    let own =
        Vec::from_iter(running.iter().filter(|it| it.label(labels::POD_UID) == meta::uid(pod)));
    let named = |name: &str| own.iter().copied().find(|one| one.label(labels::CONTAINER) == name);
    let (sockets, unseen) = match listening(pod, named(labels::SANDBOX)).await {
        Ok(sockets) => (Some(sockets), String::new()),
        Err(reason) => (None, reason.to_string()),
    };
    let images = containers(pod).filter_map(|spec| {
        let name = text(&spec["name"]);
        let (tagged, others) = tags.get(text(&spec["image"]))?;
        let running = named(name).map(|one| &one.image_id);
        Some((name, json!({"running": running, "tagged": tagged, "otherTags": others})))
    });
    let images: BTreeMap<_, _> = images.collect();
    let ages = own.iter().filter_map(|one| match one.state {
        State::Running { started, .. } => {
            Some(skiff_clock::now().duration_since(started).as_secs())
        }
        _ => None,
    });
    json!({"sockets": sockets, "unseen": unseen, "images": images, "ageSeconds": ages.min()})
}

async fn listening(pod: &Value, sandbox: Option<&Container>) -> Result<Sockets, StepError> {
    let Some(sandbox @ &Container { state: State::Running { pid, .. }, .. }) = sandbox else {
        return Err("the pod is not running".into());
    };
    let handler = sandbox.label(labels::HANDLER);
    if labels::has_own_network_stack(handler) {
        return Err(format!("the runtime {handler} hides its sockets from the node").into());
    }
    let read =
        blocking::guarded(Work::Request, "a pod's sockets", move || sockets::read(pid)).await;
    let read = read.map_err(StepError::other)?;
    let mut sockets =
        read.map_err(|error| StepError::during("the node cannot list its sockets".into(), error))?;
    sockets.of_node = pod["spec"]["hostNetwork"] == true;
    if conditions::find(conditions::of(&pod["status"]), mesh::CONDITION).is_some() {
        // The mesh listens inside its members, always on a single address.
        let ports = skiff_mesh_capture::LISTENER_PORTS;
        sockets.tcp.retain(|one| one.ip().is_unspecified() || !ports.contains(&one.port()));
    }
    Ok(sockets)
}

/// Leaves out the names for which the runtime gives no answer.
async fn look_up<'a>(node: &Node, names: BTreeSet<&'a str>) -> HashMap<&'a str, Tagged> {
    let questions = Vec::from_iter(names.iter().map(|name| node.runtime().image(name)));
    let found = join_all(questions).await;
    let mut public = Vec::new();
    if found.iter().any(|image| matches!(image, Ok(None))) {
        public = node.runtime().images().await.unwrap_or_default();
        public.retain(|image| node.images().access(image) == Access::Everybody);
    }
    let repository = |name: &str| Some(canonical(name).rsplit_once(':')?.0.to_owned());
    let tagged = names.into_iter().zip(found).filter_map(|(name, image)| {
        let id = image.ok()?.map(|image| image.id);
        let tags = public.iter().flat_map(|image| &image.tags);
        let others = tags.filter(|tag| id.is_none() && repository(tag) == repository(name));
        let others = others.take(MAX_TAGS).cloned().collect();
        Some((name, (id, others)))
    });
    tagged.collect()
}
