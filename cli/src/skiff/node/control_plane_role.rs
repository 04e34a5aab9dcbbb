//! Creates the Node of a lab's master with kubeadm's role label and taint.
//!
//! The master does this before its agent registers, because an agent may not give itself a role.
//! An existing Node stays as it is: removing the taint is a common exercise.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Client;
use serde_json::json;
use skiff_client::{Api, chain};

const CONTROL_PLANE_ROLE: &str = "node-role.kubernetes.io/control-plane";
/// Pause after a refusal, such as during an election.
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) async fn ensure_node(admin: Client, name: &str) -> anyhow::Result<()> {
    let nodes = Api::<Node>::all(admin);
    let node = serde_json::from_value(json!({
        "metadata": {"name": name, "labels": {CONTROL_PLANE_ROLE: ""}},
        "spec": {"taints": [{"key": CONTROL_PLANE_ROLE, "effect": "NoSchedule"}]},
    }))?;
    while nodes.get(name).await.is_err()
        && let Err(error) = nodes.create(&Default::default(), &node).await
    {
        tracing::warn!(error = chain(&error), "cannot create this master's Node, will try again");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}
