//! Finds out whether all machines of the cluster run this release.
//!
//! A build between two releases has the version number of the earlier release. So this module asks
//! the machines whether they check revocations, which 0.1.6 cannot do.

use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt as _};

use crate::skiff::commands::kubeconfig::is_agent_upgraded;
use crate::skiff::commands::status::fetch_master_reports;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// At least one machine runs 0.1.6.
    BeforeUpgrade,
    /// All machines that answer run this release. The other machines do not count, because the
    /// findings about the upgrade would otherwise return whenever a node is switched off.
    Upgraded,
}

impl Stage {
    pub(super) async fn detect(client: &Client, nodes: &[Node]) -> Self {
        let reports = fetch_master_reports(client).await;
        if reports.is_empty() || reports.iter().any(|report| report.newest_revocation.is_none()) {
            return Self::BeforeUpgrade;
        }
        let real_nodes = nodes.iter().filter(|node| !skiff_api::node::is_hollow(node));
        let names = Vec::from_iter(real_nodes.map(Node::name_any));
        let answers = join_all(names.iter().map(|name| is_agent_upgraded(client, name))).await;
        if answers.contains(&Some(false)) { Self::BeforeUpgrade } else { Self::Upgraded }
    }
}
