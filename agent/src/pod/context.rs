//! Defines [`Context`], the state that all pod workers on a node share. The context also runs the
//! admission checks for new pods.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_network_pods::{HostPort, PodNetwork};
use skiff_util::ip::Ips;
use tokio::sync::{Semaphore, watch};
use tracing::debug;

use super::admit::fit::{Place, misfit, rests_on_node};
use super::admit::preempt::victims;
use super::admit::{Host, check_machine_can_run_pod, was_taken, without_devices};
use super::container::Owner;
use super::image_users::ImageUsersCache;
use super::model::Refusal;
use super::objects::Objects;
use super::read_write_once_pod::ReadWriteOncePodClaims;
use super::shim_groups::ShimGroups;
use super::workers::PodWorkers;
use crate::add_on::{AddOn, SandboxStep};
use crate::cgroup::PodCgroups;
use crate::config::Config;
use crate::devices::Devices;
use crate::events::Recorder;
use crate::images::Images;
use crate::metrics::Metrics;
use crate::node::NodeFacts;
use crate::node::Pressures;
use crate::pause::PauseGate;
use crate::probe::Probes;
use crate::runtime::Runtime;
use skiff_api::pod::uid;
use skiff_client::{Api, chain};

/// Timeout for reading the agent's Node from the API server. The agent makes this request while it
/// decides whether to accept a new pod.
const NODE_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects pods to the network.
#[async_trait]
pub(crate) trait Network: Send + Sync {
    /// Connects the pod's sandbox to the pod network, and forwards the host ports `ports` to the
    /// pod. Returns the pod's IP addresses. It is safe to repeat the call for the same sandbox.
    async fn attach(&self, uid: &str, sandbox_pid: i32, ports: &[HostPort]) -> anyhow::Result<Ips>;
    /// Disconnects the pod with this UID from the pod network.
    async fn detach(&self, uid: &str) -> anyhow::Result<()>;
}

#[async_trait]
impl Network for PodNetwork {
    async fn attach(&self, uid: &str, sandbox_pid: i32, ports: &[HostPort]) -> anyhow::Result<Ips> {
        let pid = u32::try_from(sandbox_pid)?;
        Ok(Self::attach(self, uid, pid, ports).await?)
    }

    async fn detach(&self, uid: &str) -> anyhow::Result<()> {
        Ok(Self::detach(self, uid).await?)
    }
}

/// The configuration, clients and caches that all pod workers on a node share.
pub(crate) struct Context {
    /// The agent's configuration.
    pub config: Config,
    /// The API client.
    pub client: kube::Client,
    /// The container runtime.
    pub runtime: Arc<dyn Runtime>,
    /// The pod network.
    pub network: Arc<dyn Network>,
    /// The agent's optional features that take part in a pod's lifecycle, in the order in which
    /// they are called. NetworkPolicies come first.
    pub(crate) add_ons: Vec<Arc<dyn AddOn>>,
    /// Chooses the shims of new sandboxes. It is `None` unless several pods share a shim.
    pub(crate) shim_groups: Option<ShimGroups>,
    /// Manages the cgroups of pods that have pod-level limits.
    pub cgroups: Arc<dyn PodCgroups>,
    /// Finds and pulls images.
    pub images: Images,
    /// A cache of the users and groups that are defined inside each image.
    pub image_users: ImageUsersCache,
    /// Records which pod uses each claim that has the access mode `ReadWriteOncePod`.
    pub single_pod_claims: ReadWriteOncePodClaims,
    /// The workers of all pods on this node.
    pub pods: Arc<PodWorkers>,
    /// Caches of the ConfigMaps, Secrets and Services that the pods refer to.
    pub objects: Objects,
    /// Records Events about pods.
    pub recorder: Recorder,
    /// Runs the startup, liveness and readiness probes of containers.
    pub probes: Probes,
    /// Limits the number of containers that start at the same time. The limit is high enough to
    /// keep Docker busy, and low enough that each start finishes soon.
    pub starts: Semaphore,
    /// The node's IP addresses.
    pub node_ips: Vec<IpAddr>,
    /// The node's devices, such as GPUs, and the pods to which they are assigned.
    pub devices: Arc<Devices>,
    /// The node's allocatable resources.
    pub allocatable: BTreeMap<String, Quantity>,
    /// The machine's memory in bytes.
    pub memory_bytes: u64,
    /// The name of the sandbox image.
    pub sandbox_image: String,
    /// The path of the node's network namespace. It is `None` if Docker runs in the same network
    /// namespace.
    pub netns: Option<PathBuf>,
    /// The lowest out-of-memory score adjustment (`oom_score_adj`) that Docker can set.
    pub least_oom_score: i64,
    /// Whether the kernel enforces AppArmor profiles.
    pub app_armor: bool,
    /// Tells which resources, such as memory or disk space, the node is currently short of.
    pub pressures: watch::Receiver<Pressures>,
    /// Whether the machine is shutting down.
    pub shutting_down: watch::Receiver<bool>,
    /// The latest known labels and taints of this node's Node object.
    pub node: watch::Receiver<NodeFacts>,
    /// The agent's metrics.
    pub metrics: Metrics,
}

impl Context {
    /// Returns the gate at which work on `pod` waits while the pod is paused.
    pub(super) fn pause_gate(&self, pod: &Pod) -> PauseGate {
        self.pods.pause_gates.of(uid(pod))
    }

    /// Returns the values that identify the owner of the pod's containers. These are the ID of the
    /// agent's data directory, the node's name and the pod.
    pub(crate) fn owner<'a>(&'a self, pod: &'a Pod) -> Owner<'a> {
        Owner { instance: &self.config.instance, node: &self.config.node_name, pod }
    }

    /// Disconnects the pod from the pod network, and then notifies the add-ons. The notification
    /// releases the NetworkPolicy rules for the pod.
    pub(crate) async fn detach(&self, pod: &Pod) -> anyhow::Result<()> {
        self.network.detach(uid(pod)).await?;
        self.notify_add_ons(pod, SandboxStep::Detached).await
    }

    /// Tells the agent's optional features (NetworkPolicies and the service mesh) about one step in
    /// the setup or removal of the pod's network. Stops at the first error.
    pub(super) async fn notify_add_ons(
        &self,
        pod: &Pod,
        step: SandboxStep<'_>,
    ) -> anyhow::Result<()> {
        for add_on in &self.add_ons {
            add_on.handle_sandbox_network_step(pod, step).await?;
        }
        Ok(())
    }

    /// Decides whether this node runs a new pod, and allocates the pod's devices. Returns `None` if
    /// the pod is admitted, and otherwise the reason for the rejection.
    pub(crate) async fn admit(&self, pod: &Pod) -> Option<Refusal> {
        let host = Host {
            app_armor: self.app_armor,
            pressures: *self.pressures.borrow(),
            shutting_down: *self.shutting_down.borrow(),
        };
        let unsafe_sysctls = &self.config.allowed_unsafe_sysctls;
        if let Some(refusal) = check_machine_can_run_pod(pod, &host, unsafe_sysctls) {
            return Some(refusal);
        }
        // Allocate the pod's devices, such as GPUs. `without_devices` does the allocation, and
        // returns a refusal only if the node has too few devices.
        if let Some(refusal) = without_devices(&self.devices, pod) {
            return Some(refusal);
        }
        // If the pod was already admitted before the agent restarted, do not check again whether
        // the node has room for it.
        if was_taken(pod) {
            return None;
        }

        let cached_node = self.node.borrow().clone();
        let mut refusal = self.check_fit_or_preempt(pod, &cached_node);
        // The cached labels and taints may be stale. If they cause the rejection, read the Node
        // from the API server and check again.
        if refusal.as_ref().is_some_and(rests_on_node)
            && let Some(current_node) = self.fetch_node_labels_and_taints().await
        {
            refusal = self.check_fit_or_preempt(pod, &current_node);
        }
        if refusal.is_some() {
            self.devices.release(uid(pod));
        }
        refusal
    }

    /// Checks whether the pod fits on this node. If a critical pod lacks resources, other pods are
    /// preempted to make room. Returns the reason for the rejection if the pod still does not fit.
    fn check_fit_or_preempt(&self, pod: &Pod, node: &NodeFacts) -> Option<Refusal> {
        let others = self.pods.pods_reserving_resources(uid(pod));
        if let Some(shortage) = self.devices.plugins.find_device_shortage(pod, &others) {
            return Some(Refusal::new("UnexpectedAdmissionError", shortage.to_string()));
        }
        // The resources of device plug-ins were checked above, so the general check ignores them.
        let mut allocatable = self.allocatable.clone();
        allocatable.retain(|resource, _| !self.devices.plugins.manages_resource(resource));
        let place = Place {
            name: &self.config.node_name,
            node,
            allocatable: &allocatable,
            others: &others,
        };
        let refusal = misfit(pod, &place)?;
        let Some(victims) = victims(pod, &place) else { return Some(refusal) };
        for victim in victims {
            self.pods.preempt(uid(&victim));
        }
        None
    }

    /// Reads the node's current labels and taints from the API server. The scheduler may place a
    /// pod because of a new label before the agent's watch has delivered that label.
    ///
    /// Returns `None` if the request fails or times out.
    async fn fetch_node_labels_and_taints(&self) -> Option<NodeFacts> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let request = nodes.get(&self.config.node_name);
        match tokio::time::timeout(NODE_REQUEST_TIMEOUT, request).await {
            Ok(Ok(node)) => Some(NodeFacts::from(&node)),
            Ok(Err(error)) => {
                debug!(
                    error = chain(&error),
                    "cannot read the Node from the API, using cached labels and taints"
                );
                None
            }
            Err(_) => None,
        }
    }

    /// Returns the Services that appear in the environment variables of the pod's containers.
    pub(crate) async fn services(&self, pod: &Pod) -> Vec<Arc<Service>> {
        self.objects.services(pod.metadata.namespace.as_deref().unwrap_or_default()).await
    }
}
