//! Finds pods that still use a shared volume although the API has lost them, as after a restore.
//!
//! They keep the volume for their grace period, and pods on other nodes wait. No object tells of
//! them, so a new leader asks every agent once, and again only while it has such a pod.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use http::Request;
use skiff_api::node::is_ready;
use skiff_api::shared_volume::{Access, Assignment};
use tokio::time::{sleep, timeout};

use crate::framework::context::Context;
use crate::framework::error::is_not_found;
use crate::framework::meta::{self, Key};
use crate::framework::pods;

/// Pause between two questions to an agent.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// Time for an agent to answer. That of `skiff up` starts after the controllers.
const ANSWER: Duration = Duration::from_secs(5);

/// Pairs of a volume and a node on which a vanished pod uses it.
pub(super) type Vanished = BTreeSet<(String, String)>;

/// Asks these nodes. One that is silent or too old counts as having none.
pub(super) async fn find(context: &Context, nodes: BTreeSet<String>) -> Vanished {
    let answers = join_all(nodes.iter().map(|node| timeout(ANSWER, ask(context, node)))).await;
    let mut found = Vanished::new();
    for (node, answer) in nodes.iter().zip(answers) {
        let mut running = answer.ok().flatten().unwrap_or_default();
        for pod in context.caches.pods.indexed(&pods::on_node(node)) {
            running.remove(meta::uid(&pod.metadata));
        }
        found.extend(running.into_values().flatten().map(|volume| (volume, node.clone())));
    }
    found
}

/// Keeps the new pods of `node` from the volumes that vanished pods use elsewhere.
pub(super) fn hold_back(desired: &mut Assignment, node: &str, vanished: &Vanished) {
    for (volume, other) in vanished.iter().filter(|(_, other)| other != node) {
        if let Some(used) = desired.used.get_mut(volume) {
            used.access = Access::Refused(format!(
                "a pod that is gone from the API, as after a restore, still has volume {volume} \
                 on node {other}; this pod starts when that one has stopped"
            ));
        }
    }
}

/// The volumes of the node's running pods, by UID.
async fn ask(context: &Context, node: &str) -> Option<BTreeMap<String, Vec<String>>> {
    loop {
        let request = Request::get(format!("/api/v1/nodes/{node}/proxy/sharedVolumes"));
        match context.client.request_text(request.body(Vec::new()).ok()?).await {
            Ok(text) => return serde_json::from_str(&text).ok(),
            Err(kube::Error::Api(status)) if status.code == 405 => return None,
            Err(error) if is_not_found(&error) => return None,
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
    fn only_other_nodes_wait_for_the_volume_of_a_vanished_pod() {
        for (volume, node, waits) in [("v", "b", true), ("v", "a", false), ("other", "b", false)] {
            let mut desired: Assignment =
                typed(json!({"used": {"v": {"home": "a", "access": {"Directory": "/"}}}}));
            hold_back(&mut desired, "a", &[(volume.into(), node.into())].into());
            assert_eq!(matches!(desired.used["v"].access, Access::Refused(_)), waits);
        }
    }
}
