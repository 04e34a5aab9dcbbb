//! Finds the machines that do not refuse revoked credentials, because they have not been upgraded.

use std::path::Path;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use kube::{Client, ResourceExt as _};
use skiff_apiserver::master_reports::Report;
use skiff_client::Api;
use tokio::time::{Instant, sleep, timeout};

use crate::skiff::commands::{member, status};

/// The longest time to wait until all masters have applied a revocation.
const MASTERS_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time to wait for the answer of one agent.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of agents that are asked at the same time.
const CONCURRENT_AGENTS: usize = 32;

/// Waits until the masters have applied the revocations until `time`. Returns the masters that have
/// not been upgraded, and prints a warning for each master that does not confirm the revocations.
pub(super) async fn wait_for_masters(client: &Client, dir: &Path, time: Timestamp) -> Vec<String> {
    let is_behind = |report: &Report| report.newest_revocation.is_some_and(|newest| newest < time);
    let deadline = skiff_util::clock::after(Instant::now(), MASTERS_TIMEOUT);
    let mut reports = status::fetch_master_reports(client).await;
    // No event announces that a master has applied a revocation, so poll. This takes only a moment.
    while reports.iter().any(is_behind) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        reports = status::fetch_master_reports(client).await;
    }

    for name in master_names(client, dir).await.iter().flatten() {
        if !reports.iter().any(|report| report.name == *name && !is_behind(report)) {
            eprintln!(
                "warning: master {name} has not confirmed the revocation; make sure that it \
                 has been upgraded, and that it reaches the other masters"
            );
        }
    }

    // The first report is from the master that has collected all reports. If that master has not
    // been upgraded, it drops the newest revocation from the other masters' reports too.
    let is_outdated = |report: &&Report| report.newest_revocation.is_none();
    match reports.first().filter(is_outdated) {
        Some(first) if reports.len() > 1 => {
            vec![format!("master {} (and perhaps other masters)", first.name)]
        }
        _ => {
            let outdated = reports.iter().filter(is_outdated);
            outdated.map(|report| format!("master {}", report.name)).collect()
        }
    }
}

/// Returns the names that the masters have in their reports. Masters that use etcd are not members
/// of a Raft group, and use their addresses as names.
async fn master_names(client: &Client, dir: &Path) -> anyhow::Result<Vec<String>> {
    let members = member::fetch_raft_group(dir).await?.members;
    if members.is_empty() {
        let addresses = skiff_agent::cluster_settings::read(client).await?.masters;
        return Ok(addresses.iter().map(ToString::to_string).collect());
    }
    Ok(members.into_iter().map(|member| member.name).collect())
}

/// Returns the nodes that have not been upgraded, and prints a warning for each node that does not
/// answer.
pub(super) async fn find_outdated_nodes(client: &Client) -> kube::Result<Vec<String>> {
    let mut nodes = Api::<Node>::all(client.clone()).list(&ListParams::default()).await?;
    nodes.retain(|node| !skiff_api::node::is_hollow(node));
    let questions = stream::iter(nodes).map(async |node| {
        let name = node.name_any();
        let is_upgraded = is_agent_upgraded(client, &name).await;
        if is_upgraded.is_none() {
            eprintln!("warning: node {name} does not answer; make sure that it has been upgraded");
        }
        (is_upgraded == Some(false)).then(|| format!("node {name}"))
    });
    let answers: Vec<_> = questions.buffered(CONCURRENT_AGENTS).collect().await;
    Ok(answers.into_iter().flatten().collect())
}

/// Returns `None` if the agent does not answer.
pub(crate) async fn is_agent_upgraded(client: &Client, node: &str) -> Option<bool> {
    let path = format!("/api/v1/nodes/{node}/proxy/checksRevocations");
    let request = http::Request::get(path).body(Vec::new().into()).ok()?;
    let response = timeout(AGENT_TIMEOUT, client.send(request)).await.ok()?.ok()?;
    match response.status() {
        http::StatusCode::OK => Some(true),
        http::StatusCode::NOT_FOUND => Some(false),
        _ => None,
    }
}
