//! Creates the Node object for a lab's master, with the same role label and taint that kubeadm
//! uses.
//!
//! The master creates the Node before its agent registers, because an agent is not allowed to give
//! itself a role. An existing Node is left unchanged, because removing the taint is a common
//! exercise.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Client;
use serde_json::json;
use skiff_client::{Api, chain};

const CONTROL_PLANE_ROLE: &str = "node-role.kubernetes.io/control-plane";
/// The delay before another attempt after the API server has refused the Node, for example during
/// an election.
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
