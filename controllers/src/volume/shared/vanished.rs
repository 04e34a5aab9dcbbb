//! Finds pods that still use a shared volume although the API has lost them, as after a restore.
//!
//! They keep the volume for their grace period, and pods on other nodes wait. No object tells of
//! them, so a new leader asks every agent once, and again while it is silent or has such a pod.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use http::Request;
use k8s_openapi::api::core::v1::Node;
use skiff_api::node::is_ready;
use skiff_api::shared_volume::{Access, Assignment, Client};
use tokio::time::{Instant, sleep, timeout};

use crate::framework::context::Context;
use crate::framework::error::is_not_found;
use crate::framework::meta::{self, Key};
use crate::framework::pods;

/// Pause between two questions to an agent.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// Time for an agent to answer. That of `skiff up` starts after the controllers.
const ANSWER: Duration = Duration::from_secs(5);
/// Longest waits for a ready node that has never answered, and for the pods that a node names.
const SILENCE: Duration = Duration::from_secs(60);
const GRACE: Duration = Duration::from_secs(3600);
/// Stands for the volumes of a node that has not answered yet.
const UNKNOWN: &str = "";

/// The time of the first question, by node.
pub(super) type Asked = BTreeMap<String, Instant>;
/// Pairs of a volume and a node on which a vanished pod uses it.
pub(super) type Vanished = BTreeSet<(String, String)>;

/// Asks the new nodes, and those in `before`. A silent one keeps its last answer while it is
/// ready, and is new when it returns.
pub(super) async fn find(
    context: &Context,
    mut nodes: Vec<Arc<Node>>,
    asked: &mut Asked,
    before: Option<&Vanished>,
) -> Vanished {
    let mut found = before.cloned().unwrap_or_default();
    asked.retain(|name, _| context.caches.nodes.get(&Key::new("", name)).is_some());
    nodes.retain(|node| {
        let name = meta::name(&node.metadata);
        if !asked.contains_key(name) && (before.is_none() || is_ready(node)) {
            asked.insert(name.to_owned(), Instant::now());
            found.insert((UNKNOWN.to_owned(), name.to_owned()));
        }
        found.iter().any(|one| one.1 == name)
    });
    let questions =
        nodes.iter().map(|node| timeout(ANSWER, ask(context, meta::name(&node.metadata))));
    for (node, answer) in nodes.iter().zip(join_all(questions).await) {
        let name = meta::name(&node.metadata);
        if let Ok(Some(mut running)) = answer {
            for pod in context.caches.pods.indexed(&pods::on_node(name)) {
                running.remove(meta::uid(&pod.metadata));
            }
            found.retain(|one| one.1 != name);
            found.extend(running.into_values().flatten().map(|volume| (volume, name.to_owned())));
        } else if !is_ready(node) {
            asked.remove(name);
        }
    }
    found.retain(|(volume, node)| {
        let limit = if volume == UNKNOWN { SILENCE } else { GRACE };
        asked.get(node).is_some_and(|since| since.elapsed() < limit)
    });
    found
}

/// Keeps the new pods of `node` from the volumes that vanished pods use elsewhere, and from
/// those for a single node while another is silent.
pub(super) fn hold_back(
    desired: &mut Assignment,
    node: &str,
    vanished: &Vanished,
    is_once: &dyn Fn(&str) -> bool,
) {
    for (held, other) in vanished.iter().filter(|(_, other)| other != node) {
        for (volume, used) in &mut desired.used {
            if held == volume {
                used.access = Access::Refused(format!(
                    "a pod that is gone from the API, as after a restore, still has volume \
                     {volume} on node {other}; this pod starts when that one has stopped"
                ));
            } else if held == UNKNOWN && is_once(volume) {
                used.access = Access::Refused(format!(
                    "node {other} has not said yet whether it uses volume {volume}; this pod \
                     waits up to a minute for that"
                ));
            }
        }
    }
}

/// Lets a node without a pod in the API keep its export, but not gain one by its own word.
pub(super) fn grant_nothing(
    clients: &mut BTreeMap<String, Client>,
    has_pod: &dyn Fn(&str) -> bool,
) {
    for (_, client) in clients.iter_mut().filter(|(node, _)| !has_pod(node)) {
        if let Client::Guarded(ip) = *client {
            *client = Client::Unconfirmed(ip);
        }
    }
}

/// The volumes of the node's running pods, by UID. An older agent has none.
async fn ask(context: &Context, node: &str) -> Option<BTreeMap<String, Vec<String>>> {
    loop {
        let request = Request::get(format!("/api/v1/nodes/{node}/proxy/sharedVolumes"));
        match context.client.request_text(request.body(Vec::new()).ok()?).await {
            Ok(text) => return serde_json::from_str(&text).ok(),
            Err(kube::Error::Api(status)) if status.code == 405 => return Some(BTreeMap::new()),
            Err(error) if is_not_found(&error) => return Some(BTreeMap::new()),
            Err(_) => context.caches.nodes.get(&Key::new("", node)).filter(|it| is_ready(it))?,
        };
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn only_a_pod_in_the_api_earns_an_export() {
        let ip = [192, 0, 2, 1].into();
        let mut clients = ["a", "b"].map(|node| (node.to_owned(), Client::Guarded(ip))).into();
        grant_nothing(&mut clients, &|node| node == "a");
        assert_eq!([clients["a"], clients["b"]], [Client::Guarded(ip), Client::Unconfirmed(ip)]);
    }

    #[test]
    fn only_other_nodes_wait_for_the_volume_of_a_vanished_pod() {
        for (volume, node, is_once, waits) in [
            ("v", "b", false, true),
            ("v", "a", true, false),
            ("other", "b", true, false),
            (UNKNOWN, "b", true, true),
            (UNKNOWN, "b", false, false),
        ] {
            let mut desired: Assignment =
                typed(json!({"used": {"v": {"home": "a", "access": {"Directory": "/"}}}}));
            hold_back(&mut desired, "a", &[(volume.into(), node.into())].into(), &|_| is_once);
            assert_eq!(matches!(desired.used["v"].access, Access::Refused(_)), waits);
        }
    }
}
