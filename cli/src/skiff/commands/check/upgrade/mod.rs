//! Finds the objects that this release treats more strictly than 0.1.6 does.
//!
//! A user runs the new `skiff check` on a master before the upgrade. So these checks only read
//! objects, and must work with the API server of 0.1.6. Every affected object gets its own
//! finding with a fix, however many there are.
//!
//! After the upgrade, a restriction that works as intended is no problem. So only the findings
//! about objects that do not work remain.

mod blocked;
mod gateways;
mod nodes;
mod policies;
mod routing;
mod services;
mod stage;
mod workloads;

use k8s_openapi::api::core::v1::Node;
use kube::Client;

use super::finding::Finding;
use stage::Stage;

/// Lists the affected objects of the whole cluster.
pub(super) async fn findings(client: &Client, all_nodes: &[Node]) -> anyhow::Result<Vec<Finding>> {
    let stage = Stage::detect(client, all_nodes).await;
    let mut findings = gateways::findings(client).await?;
    if stage == Stage::BeforeUpgrade {
        findings.extend(routing::findings(client).await?);
        findings.extend(services::findings(client).await?);
    }
    findings.extend(blocked::findings(client, all_nodes).await?);
    findings.extend(policies::findings(client).await?);
    findings.extend(workloads::findings(client, stage).await?);
    findings.extend(nodes::findings(client).await?);
    Ok(findings)
}
