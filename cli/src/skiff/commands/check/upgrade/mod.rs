//! Finds the objects that this release treats more strictly than the previous release did.
//!
//! A user runs the new `skiff check` on a master before the upgrade. So these checks only read
//! objects, and must work with the API server of the previous release. Every affected object gets
//! its own finding with a fix, however many there are.

mod gateways;
mod nodes;
mod policies;
mod workloads;

use kube::Client;

use super::finding::Finding;

/// Lists the affected objects of the whole cluster.
pub(super) async fn findings(client: &Client) -> anyhow::Result<Vec<Finding>> {
    let mut findings = gateways::findings(client).await?;
    findings.extend(policies::findings(client).await?);
    findings.extend(workloads::findings(client).await?);
    findings.extend(nodes::findings(client).await?);
    Ok(findings)
}
