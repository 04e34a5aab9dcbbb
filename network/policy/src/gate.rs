//! Holds a new pod back until the policies that select it are in the kernel.
//!
//! Pods and policies arrive through separate watches, so a pod can overtake a policy
//! that was created before it. The gate therefore asks the API server for the newest
//! policy in the pod's namespace, and waits until the main loop has loaded that one.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use kube::Client;
use serde::Deserialize;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::pod::Pod;
use crate::str_or_empty;

/// Time-out of the list of policies. Without an answer the cached policies apply.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time-out for loading a pod's rules.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The pod must not be connected yet. Try again later.
#[derive(Debug, thiserror::Error)]
#[error("the pod's NetworkPolicies are not in force yet: {0}")]
pub struct GateError(pub(crate) String);

/// The agent's handle on the main loop.
#[derive(Clone)]
pub struct Gate {
    pub(crate) client: Client,
    pub(crate) requests_tx: mpsc::Sender<GateRequest>,
    pub(crate) failures_rx: watch::Receiver<Option<String>>,
}

pub(crate) enum GateRequest {
    Attach(Pod, Option<WaitingPod>),
    Detach(String),
}

/// A pod that waits for the policies up to a revision.
pub(crate) struct WaitingPod {
    pub(crate) revision: u64,
    pub(crate) loaded_tx: oneshot::Sender<Result<(), GateError>>,
}

impl Gate {
    /// Returns when the pod's interface may be created.
    pub async fn before_attach(&self, pod: &core::Pod) -> Result<(), GateError> {
        let Some(pod) = reduce_pod_without_status(pod) else { return Ok(()) };
        let revision =
            match timeout(LIST_TIMEOUT, self.fetch_newest_policy_revision(&pod.name.namespace))
                .await
            {
                Ok(Ok(None)) => {
                    self.send_request(GateRequest::Attach(pod, None)).await;
                    return Ok(());
                }
                Ok(Ok(Some(revision))) => revision,
                // The list failed or timed out. Revision 0 waits only for the cached policies.
                Ok(Err(_)) | Err(_) => 0,
            };
        self.attach_and_wait_for_rules(pod, revision).await
    }

    /// Makes the pod a known peer on this node, ahead of its status in the API. Returns when
    /// the source check knows its addresses, so that its first packet passes.
    pub async fn attached(&self, pod: &core::Pod, addresses: &[IpAddr]) {
        let Some(mut pod) = reduce_pod_without_status(pod) else { return };
        pod.addresses = addresses.into();
        // The main loop updates the source check also if it cannot load the policies.
        let _ = self.attach_and_wait_for_rules(pod, 0).await;
    }

    /// Forgets a pod whose interface is gone.
    pub async fn detached(&self, uid: &str) {
        self.send_request(GateRequest::Detach(uid.to_owned())).await;
    }

    /// The cause while the kernel refuses the rules, and `None` when it takes them again.
    pub fn failures(&self) -> watch::Receiver<Option<String>> {
        self.failures_rx.clone()
    }

    /// Waits until the kernel has the pod, and the policies up to `revision`.
    async fn attach_and_wait_for_rules(&self, pod: Pod, revision: u64) -> Result<(), GateError> {
        let (loaded_tx, loaded_rx) = oneshot::channel();
        self.send_request(GateRequest::Attach(pod, Some(WaitingPod { revision, loaded_tx }))).await;
        match timeout(LOAD_TIMEOUT, loaded_rx).await {
            Ok(Ok(loaded)) => loaded,
            Ok(Err(_)) => Err(GateError("the agent is stopping".into())),
            Err(_) => Err(GateError("the node is waiting for the API server".into())),
        }
    }

    async fn send_request(&self, request: GateRequest) {
        // The main loop ends only with the agent.
        let _ = self.requests_tx.send(request).await;
    }

    /// The highest revision among the policies of a namespace.
    async fn fetch_newest_policy_revision(&self, namespace: &str) -> kube::Result<Option<u64>> {
        let path = format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies");
        let request = http::Request::get(path)
            .header("accept", "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1")
            .body(Vec::new())
            .map_err(kube::Error::HttpError)?;
        let list: Revisions = self.client.request(request).await?;
        let revisions =
            list.items.iter().flatten().map(|item| item.metadata.resource_version.parse());
        Ok(revisions.map(Result::unwrap_or_default).max())
    }
}

/// A list, reduced to the revisions of its items. As JSON values, 10,000 items take 20 MB.
#[derive(Deserialize)]
struct Revisions {
    items: Option<Vec<Item>>,
}

#[derive(Deserialize)]
struct Item {
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    resource_version: String,
}

fn reduce_pod_without_status(pod: &core::Pod) -> Option<Pod> {
    // The status may be that of an earlier sandbox.
    let object = serde_json::json!({"metadata": pod.metadata, "spec": pod.spec});
    let mut pod = Pod::read(&object)?;
    // The interface is named after this UID, whatever annotations say.
    pod.uid = str_or_empty(&object["metadata"]["uid"]).into();
    Some(pod)
}
