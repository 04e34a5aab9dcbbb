//! Serves `/podFacts?uids=A,B`, which reports the listening sockets of pods and the ids of their
//! images.
//!
//! All data is read when it is requested, and no packet is sent to a pod. The client of this route
//! is `skiff_diagnosis::facts`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{Context as _, bail};
use axum::Json;
use axum::extract::{Query, State as Shared};
use futures::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::untyped::{items, text};
use skiff_api::{conditions, mesh, meta};
use skiff_util::panics::{self, Work};

use super::SharedBackend;
use super::backend::BackendError;
use super::sockets::{self, Sockets};
use crate::error::describe;
use crate::images::access::Access;
use crate::runtime::image_name::canonical;
use crate::runtime::{Container, State, labels};

/// The maximum number of other tags to report for a missing image. These tags are from the same
/// repository.
const MAX_OTHER_TAGS: usize = 5;

#[derive(Deserialize)]
pub(super) struct Options {
    uids: String,
}

/// The result of looking up an image name on this node. It has the image's id if the image exists,
/// and otherwise the other local tags of the same repository.
type ImageLookup = (Option<String>, Vec<String>);

pub(super) async fn serve_pod_sockets_and_images(
    Shared(node): Shared<SharedBackend>,
    Query(options): Query<Options>,
) -> Result<Json<BTreeMap<String, Value>>, BackendError> {
    let pods = node.pods_with(&options.uids.split(',').collect());
    let names = pods.iter().flat_map(container_specs).map(|container| text(&container["image"]));
    let names = BTreeSet::from_iter(names);
    let (running, tags) = tokio::join!(node.running(), look_up_images(&node, names));
    let running = running?;
    let mut facts_by_uid = BTreeMap::new();
    for pod in &pods {
        facts_by_uid.insert(
            meta::uid(pod).to_owned(),
            describe_pod_sockets_and_images(pod, &running, &tags).await,
        );
    }
    Ok(Json(facts_by_uid))
}

fn container_specs(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["spec"]["initContainers"]).iter().chain(items(&pod["spec"]["containers"]))
}

async fn describe_pod_sockets_and_images(
    pod: &Value,
    running: &[Container],
    tags: &HashMap<&str, ImageLookup>,
) -> Value {
    let pod_containers = Vec::from_iter(
        running.iter().filter(|container| container.label(labels::POD_UID) == meta::uid(pod)),
    );
    let find_container = |name: &str| {
        pod_containers.iter().copied().find(|container| container.label(labels::CONTAINER) == name)
    };
    let (sockets, sockets_error) =
        match listening_sockets_of_pod(pod, find_container(labels::SANDBOX)).await {
            Ok(sockets) => (Some(sockets), String::new()),
            Err(reason) => (None, describe(&reason)),
        };
    let images = container_specs(pod).filter_map(|spec| {
        let name = text(&spec["name"]);
        let (tagged, others) = tags.get(text(&spec["image"]))?;
        let running = find_container(name).map(|container| &container.image_id);
        Some((name, json!({"running": running, "tagged": tagged, "otherTags": others})))
    });
    let images: BTreeMap<_, _> = images.collect();
    let ages = pod_containers.iter().filter_map(|container| match container.state {
        State::Running { started, .. } => {
            Some(skiff_util::clock::now().duration_since(started).as_secs())
        }
        _ => None,
    });
    json!({"sockets": sockets, "unseen": sockets_error, "images": images, "ageSeconds": ages.min()})
}

async fn listening_sockets_of_pod(
    pod: &Value,
    sandbox: Option<&Container>,
) -> anyhow::Result<Sockets> {
    let Some(sandbox @ &Container { state: State::Running { pid, .. }, .. }) = sandbox else {
        bail!("the pod is not running");
    };
    let handler = sandbox.label(labels::HANDLER);
    if labels::has_own_network_stack(handler) {
        bail!("the runtime {handler} hides the pod's sockets from the node");
    }
    let read = panics::spawn_blocking(Work::Request, "a pod's sockets", move || {
        sockets::read_listening_sockets(pid)
    })
    .await?;
    let mut sockets = read.context("the node cannot list the pod's sockets")?;
    sockets.of_node = pod["spec"]["hostNetwork"] == true;
    if conditions::find(conditions::of(&pod["status"]), mesh::CONDITION).is_some() {
        // Leave out the sockets that the mesh proxy opens inside a member pod. They use the mesh's
        // ports, and are always bound to one specific address.
        let ports = skiff_mesh_capture::LISTENER_PORTS;
        sockets
            .tcp
            .retain(|socket| socket.ip().is_unspecified() || !ports.contains(&socket.port()));
    }
    Ok(sockets)
}

/// Looks up each image name in the container runtime. A name is left out of the result if its
/// look-up fails.
async fn look_up_images<'a>(
    node: &SharedBackend,
    names: BTreeSet<&'a str>,
) -> HashMap<&'a str, ImageLookup> {
    let look_ups = Vec::from_iter(names.iter().map(|name| node.runtime().image(name)));
    let found = join_all(look_ups).await;
    let mut public_images = Vec::new();
    if found.iter().any(|image| matches!(image, Ok(None))) {
        public_images = node.runtime().images().await.unwrap_or_default();
        public_images.retain(|image| node.images().access(image) == Access::Everybody);
    }
    let repository = |name: &str| Some(canonical(name).rsplit_once(':')?.0.to_owned());
    let tagged = names.into_iter().zip(found).filter_map(|(name, image)| {
        let id = image.ok()?.map(|image| image.id);
        let tags = public_images.iter().flat_map(|image| &image.tags);
        let others = tags.filter(|tag| id.is_none() && repository(tag) == repository(name));
        let others = others.take(MAX_OTHER_TAGS).cloned().collect();
        Some((name, (id, others)))
    });
    tagged.collect()
}
