//! Implements `scaleToZero`. When the proxy requests it, this module scales an idle Deployment to
//! zero replicas, or from zero back to one replica.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v1::Scale as ScaleSubresource;
use kube::Client;
use kube::api::{Patch, PatchParams};
use kube::core::Request;
use serde_json::{Value, json};
use skiff_gateway_dataplane::server::Scale;
use tokio::sync::mpsc;
use tracing::{info, warn};

const MAX_ATTEMPTS: u32 = 5;

pub(crate) async fn serve_scale_requests(client: Client, mut scale_rx: mpsc::Receiver<Scale>) {
    while let Some(scale) = scale_rx.recv().await {
        for attempt in 1..=MAX_ATTEMPTS {
            let Err(error) = scale_deployment(&client, &scale).await else { break };
            if attempt == MAX_ATTEMPTS
                || matches!(&error, kube::Error::Api(status) if status.code == 404)
            {
                warn!(
                    scale.namespace,
                    scale.deployment,
                    error = skiff_client::chain(&error),
                    "cannot scale the Deployment"
                );
                break;
            }
            tokio::time::sleep(Duration::from_millis(50 << attempt)).await;
        }
    }
}

/// Scales a Deployment down to zero replicas, or up from zero to one replica, as `scale` requests.
/// A scale-up does nothing if the Deployment already has replicas. A scale-down does nothing if it
/// has none.
async fn scale_deployment(client: &Client, scale: &Scale) -> kube::Result<()> {
    // The name comes from a user's TrafficPolicy and becomes part of a URL, so replace all unsafe
    // characters.
    let name =
        scale.deployment.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '.', "_");
    let requests =
        Request::new(format!("/apis/apps/v1/namespaces/{}/deployments", scale.namespace));
    let get = requests.get_subresource("scale", &name).map_err(kube::Error::BuildRequest)?;
    let observed: ScaleSubresource = client.request(get).await?;
    let is_awake = observed.spec.and_then(|spec| spec.replicas) > Some(0);
    if is_awake == scale.awake {
        return Ok(());
    }
    let replicas = u8::from(scale.awake);
    let patch = json!({"metadata": {"resourceVersion": observed.metadata.resource_version}, "spec": {"replicas": replicas}});
    let patch =
        requests.patch_subresource("scale", &name, &PatchParams::default(), &Patch::Merge(&patch));
    client.request::<Value>(patch.map_err(kube::Error::BuildRequest)?).await?;
    info!(scale.namespace, scale.deployment, replicas, "scaled the Deployment");
    Ok(())
}
