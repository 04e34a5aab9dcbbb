//! `skiff lab hollow`: the process that simulates hollow nodes in a test cluster. A hollow node
//! reports its pods as running, but runs no containers. `skiff lab up` starts this process.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::runtime::watcher::Config;
use skiff_api::node::{HOLLOW, is_ready, taints};
use skiff_client::{Api, Change, Reflector};
use skiff_lab::Lab;
use tokio_util::sync::CancellationToken;

use super::masters::master_load_balancer;
use crate::skiff::access;

/// The taints that Kubernetes removes from a node soon after it becomes ready. `wait_until_ready`
/// waits for only these taints to disappear, because taints that users have set may stay forever.
const TEMPORARY_TAINTS: [&str; 2] =
    ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// Runs the lab's hollow nodes, which are simulated nodes that run no containers. They use the
/// administrator's credentials.
///
/// This process runs in its own network namespace, and cannot reach the lab's API port on the host.
/// So the nodes reach the masters through a load balancer inside that namespace.
pub(super) async fn run(lab: Lab) -> anyhow::Result<()> {
    let frontend = master_load_balancer(lab.plan.dir.clone(), lab.servers()).listen().await?;
    let server = format!("https://{}", frontend.address);
    // Use the client name `kubelet`. When `skiff lab pause` has paused the agents, the API server
    // recognizes their writes by this name.
    let client =
        access::client_for_user(&access::command_credentials(&lab.plan.dir)?, &server, "kubelet")?;
    let cancel = CancellationToken::new();
    let nodes = skiff_agent::hollow::run(client, lab.plan.hollow, cancel.clone());
    tokio::select! {
        () = frontend.serve(cancel) => Ok(()),
        () = nodes => Ok(()),
    }
}

/// Waits until `count` hollow nodes are ready to accept pods.
pub(super) async fn wait_until_ready(client: Client, count: u32) -> anyhow::Result<()> {
    let hollow = Config::default().labels(HOLLOW);
    let mut nodes = Reflector::new(Api::<Node>::all(client), hollow);
    let mut ready = BTreeSet::new();
    while ready.len() < count as usize {
        if let Change::Put(node) = nodes.next().await
            && is_ready(&node)
            && !taints(&node).iter().any(|taint| TEMPORARY_TAINTS.contains(&taint.key.as_str()))
        {
            ready.extend(node.metadata.name);
        }
    }
    Ok(())
}
