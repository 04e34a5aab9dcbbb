//! Not written yet.

use kube::Client;

use crate::skiff::commands::check::finding::Finding;

pub(super) async fn findings(_client: &Client) -> anyhow::Result<Vec<Finding>> {
    Ok(Vec::new())
}
