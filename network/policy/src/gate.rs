//! Delays the network setup of a new pod until the rules of its NetworkPolicies are in the kernel.
//!
//! Pods and policies arrive through separate watches. So the agent can see a pod before it sees an
//! older policy. The gate therefore asks the API server for the newest policy revision in the pod's
//! namespace. Then it waits until the main loop has loaded that revision.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use kube::Client;
use serde::Deserialize;
use skiff_client::chain;
use skiff_network_host::nft::NftError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::pod::Pod;

/// The timeout for listing a namespace's policies. If the API server does not respond in time, the
/// pod starts with the policies that this node has already cached.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new pod waits for its NetworkPolicy rules to be loaded into the kernel.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The pod's NetworkPolicies are not loaded yet, so the pod must not be connected to the network.
/// The caller should try again later.
#[derive(Debug, thiserror::Error)]
pub enum GateError {
    /// The kernel has not accepted the rules.
    #[error("{NOT_IN_FORCE}: {}", chain(&**error))]
    Load {
        /// The error of the attempt to load the rules, which all waiting pods share.
        error: Arc<NftError>,
    },
    /// The main loop has stopped.
    #[error("{NOT_IN_FORCE}: the agent is stopping on this node")]
    Stopping,
    /// The watches have not delivered the policies in time.
    #[error("{NOT_IN_FORCE}: the node is waiting for the API server")]
    TimedOut,
}

const NOT_IN_FORCE: &str = "the pod's NetworkPolicies are not in force yet";

/// The node cannot load the rules for NetworkPolicies into its kernel.
#[derive(Debug, Clone)]
pub struct EnforcementFailure {
    /// The error of the attempt to load the rules.
    pub cause: String,
    /// Whether the node starts no new pods, because the cluster has policies.
    pub refuses_pods: bool,
}

/// The agent's handle to the NetworkPolicy loop. The agent uses it to report its pods, and to wait
/// until the rules for a new pod are loaded.
#[derive(Clone)]
pub struct Gate {
    pub(crate) client: Client,
    pub(crate) requests_tx: mpsc::Sender<PodAttachmentChange>,
    pub(crate) failures_rx: watch::Receiver<Option<EnforcementFailure>>,
}

pub(crate) enum PodAttachmentChange {
    Attach(Pod, Option<WaitingPod>),
    Detach(String),
}

/// A pod that waits until all policies up to `revision` are loaded into the kernel.
pub(crate) struct WaitingPod {
    pub(crate) revision: u64,
    pub(crate) loaded_tx: oneshot::Sender<Result<(), GateError>>,
}

impl Gate {
    /// Waits until the pod's NetworkPolicies are enforced, so that its interface may be created.
    pub async fn before_attach(&self, pod: &core::Pod) -> Result<(), GateError> {
        let Some(pod) = read_pod_ignoring_status(pod) else { return Ok(()) };
        let revision =
            match timeout(LIST_TIMEOUT, self.fetch_newest_policy_revision(&pod.name.namespace))
                .await
            {
                // The pod has no policies of its own. But outdated rules may allow its address to
                // reach other pods, because an earlier pod had that address.
                Ok(Ok(None)) if self.refuses_pods() => 0,
                Ok(Ok(None)) => {
                    self.send_to_policy_loop(PodAttachmentChange::Attach(pod, None)).await;
                    return Ok(());
                }
                Ok(Ok(Some(revision))) => revision,
                // The API server did not return the policies, so the newest revision is unknown.
                // Use revision 0, so that the pod waits only for the policies that this node
                // already knows.
                Ok(Err(_)) | Err(_) => 0,
            };
        self.attach_and_wait_for_rules(pod, revision).await
    }

    /// Passes the IP addresses of a newly connected pod to the NetworkPolicy code. This node's
    /// rules then include the addresses before they appear in the pod's status.
    ///
    /// This method waits for the kernel's rules, so that the other pods of this node accept the
    /// pod's first packets.
    pub async fn attached(&self, pod: &core::Pod, addresses: &[IpAddr]) {
        let Some(mut pod) = read_pod_ignoring_status(pod) else { return };
        pod.addresses = addresses.into();
        // Ignore a failure, because the pod's own policies are already in force.
        let _ = self.attach_and_wait_for_rules(pod, 0).await;
    }

    /// Reports that a pod's interface was deleted, so that the pod's rules can be removed.
    pub async fn detached(&self, uid: &str) {
        self.send_to_policy_loop(PodAttachmentChange::Detach(uid.to_owned())).await;
    }

    /// Returns a channel that contains the failure while the kernel rejects the NetworkPolicy
    /// rules, and `None` while the kernel accepts them.
    pub fn failures(&self) -> watch::Receiver<Option<EnforcementFailure>> {
        self.failures_rx.clone()
    }

    fn refuses_pods(&self) -> bool {
        self.failures_rx.borrow().as_ref().is_some_and(|failure| failure.refuses_pods)
    }

    /// Sends the pod to the main loop. Then waits until the kernel has the rules for this pod,
    /// including all policies up to `revision`.
    async fn attach_and_wait_for_rules(&self, pod: Pod, revision: u64) -> Result<(), GateError> {
        let (loaded_tx, loaded_rx) = oneshot::channel();
        self.send_to_policy_loop(PodAttachmentChange::Attach(
            pod,
            Some(WaitingPod { revision, loaded_tx }),
        ))
        .await;
        match timeout(LOAD_TIMEOUT, loaded_rx).await {
            Ok(Ok(loaded)) => loaded,
            Ok(Err(_)) => Err(GateError::Stopping),
            Err(_) => Err(GateError::TimedOut),
        }
    }

    async fn send_to_policy_loop(&self, request: PodAttachmentChange) {
        // Sending fails only if the main loop has stopped, which means that the agent is stopping
        // too.
        let _ = self.requests_tx.send(request).await;
    }

    /// Requests the namespace's policies from the API server, and returns their highest revision.
    /// Returns `None` if the namespace has no policies.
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

/// A list of NetworkPolicies, reduced to the revision of each policy. This saves memory, because
/// 10,000 items would take 20 MB as generic JSON values.
#[derive(Deserialize)]
struct Revisions {
    items: Option<Vec<Item>>,
}

/// One NetworkPolicy in a list from the API server, reduced to its metadata.
#[derive(Deserialize)]
struct Item {
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    resource_version: String,
}

fn read_pod_ignoring_status(pod: &core::Pod) -> Option<Pod> {
    // Leave out the pod's status, because it may still describe an earlier sandbox.
    let object = serde_json::json!({"metadata": pod.metadata, "spec": pod.spec});
    let mut reduced = Pod::read(&object)?;
    // Always use the pod's real UID, because the pod's interface is named after it. Do so even if
    // an annotation claims that the pod is a mirror pod.
    reduced.uid = pod.metadata.uid.as_deref().unwrap_or_default().into();
    Some(reduced)
}
