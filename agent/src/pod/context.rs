//! Shared state of all pod workers on a node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_ip::Ips;
use skiff_pod_network::{HostPort, PodNetwork};
use tokio::sync::{Semaphore, watch};
use tracing::debug;

use super::admit::fit::{Place, misfit, rests_on_node};
use super::admit::preempt::victims;
use super::admit::{Host, Refusal, refusal_with_unsafe_sysctls, was_taken, without_devices};
use super::container::Owner;
use super::image_users::ImageUsersCache;
use super::objects::Objects;
use super::read_write_once_pod::ReadWriteOncePodClaims;
use super::workers::PodWorkers;
use crate::add_on::{AddOn, SandboxStep};
use crate::cgroup::PodCgroups;
use crate::config::Config;
use crate::devices::Devices;
use crate::error::StepError;
use crate::events::Recorder;
use crate::images::Images;
use crate::metrics::Metrics;
use crate::node::NodeFacts;
use crate::node::Pressures;
use crate::probe::Probes;
use crate::runtime::Runtime;
use skiff_api::pod::uid;
use skiff_client::{Api, chain};

/// Time-out for reading the Node.
const NODE_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects pods to the network.
#[async_trait]
pub trait Network: Send + Sync {
    /// Connects the pod's sandbox, forwards the node's `ports` to it, and returns the
    /// pod's addresses. Safe to repeat with the same sandbox.
    async fn attach(&self, uid: &str, sandbox_pid: i32, ports: &[HostPort]) -> Result<Ips, String>;
    /// Disconnects the pod.
    async fn detach(&self, uid: &str) -> Result<(), String>;
}

#[async_trait]
impl Network for PodNetwork {
    async fn attach(&self, uid: &str, sandbox_pid: i32, ports: &[HostPort]) -> Result<Ips, String> {
        let pid = u32::try_from(sandbox_pid).map_err(|error| error.to_string())?;
        Self::attach(self, uid, pid, ports).await.map_err(|error| chain(&error))
    }

    async fn detach(&self, uid: &str) -> Result<(), String> {
        Self::detach(self, uid).await.map_err(|error| chain(&error))
    }
}

/// Shared state of all pod workers on a node.
pub struct Context {
    /// The agent's configuration.
    pub config: Config,
    /// The API client.
    pub client: kube::Client,
    /// The container runtime.
    pub runtime: Arc<dyn Runtime>,
    /// The pod network.
    pub network: Arc<dyn Network>,
    /// Enforces NetworkPolicies; absent beside a fake network.
    pub policies: Option<skiff_policy::Gate>,
    /// Cgroups of pods with pod-level limits.
    pub cgroups: Arc<dyn PodCgroups>,
    /// Finds and pulls images.
    pub images: Images,
    /// Cached users and groups of images.
    pub image_users: ImageUsersCache,
    /// Claims with access mode `ReadWriteOncePod`.
    pub single_pod_claims: ReadWriteOncePodClaims,
    /// All pods of this node.
    pub pods: Arc<PodWorkers>,
    /// Config maps, secrets, services.
    pub objects: Objects,
    /// Events.
    pub recorder: Recorder,
    /// Probes.
    pub probes: Probes,
    /// Limits concurrent container starts: enough to keep Docker busy, few enough that
    /// each finishes soon.
    pub starts: Semaphore,
    /// The node's addresses.
    pub node_ips: Vec<IpAddr>,
    /// The node's devices and their assignments.
    pub devices: Arc<Devices>,
    /// The node's allocatable resources.
    pub allocatable: BTreeMap<String, Quantity>,
    /// The machine's memory in bytes.
    pub memory_bytes: u64,
    /// The name of the sandbox image.
    pub sandbox_image: String,
    /// The node's network namespace, if Docker runs in another one.
    pub netns: Option<PathBuf>,
    /// The lowest out-of-memory score that Docker can set.
    pub least_oom_score: i64,
    /// Whether the kernel enforces AppArmor profiles.
    pub app_armor: bool,
    /// Resource pressure of the node.
    pub pressures: watch::Receiver<Pressures>,
    /// Whether the machine is shutting down.
    pub shutting_down: watch::Receiver<bool>,
    /// Labels and taints of the Node.
    pub node: watch::Receiver<NodeFacts>,
    /// The agent's metrics.
    pub metrics: Metrics,
}

impl Context {
    /// The owner of the pod's containers.
    pub fn owner<'a>(&'a self, pod: &'a Pod) -> Owner<'a> {
        Owner { instance: &self.config.instance, node: &self.config.node_name, pod }
    }

    /// Disconnects the pod, and then releases the rules of its NetworkPolicies.
    pub async fn detach(&self, pod: &Pod) -> Result<(), String> {
        self.network.detach(uid(pod)).await?;
        Ok(self.notify_add_ons(pod, SandboxStep::Detached).await?)
    }

    /// Lets each add-on do its part in a step of the pod's sandbox.
    pub(super) async fn notify_add_ons(
        &self,
        pod: &Pod,
        step: SandboxStep<'_>,
    ) -> Result<(), StepError> {
        for add_on in self.add_ons() {
            add_on.on_sandbox(pod, step).await?;
        }
        Ok(())
    }

    pub(super) fn add_ons(&self) -> Vec<&dyn AddOn> {
        let other_add_ons = self.pods.add_ons.get().into_iter().flatten().map(Arc::as_ref);
        self.policies.iter().map(|gate| gate as &dyn AddOn).chain(other_add_ons).collect()
    }

    /// Admits a new pod and allocates its devices, or returns the reason for a refusal.
    pub async fn admit(&self, pod: &Pod) -> Option<Refusal> {
        let host = Host {
            app_armor: self.app_armor,
            pressures: *self.pressures.borrow(),
            shutting_down: *self.shutting_down.borrow(),
        };
        let unsafe_sysctls = self.pods.unsafe_sysctls.get().copied().unwrap_or_default();
        if let Some(refusal) = refusal_with_unsafe_sysctls(pod, &host, unsafe_sysctls) {
            return Some(refusal);
        }
        // This call allocates the devices. It returns a refusal if the node has too few of them.
        if let Some(refusal) = without_devices(&self.devices, pod) {
            return Some(refusal);
        }
        // If the agent admitted the pod before a restart, it does not check the fit again.
        if was_taken(pod) {
            return None;
        }

        let cached_node = self.node.borrow().clone();
        let mut refusal = self.check_fit_or_preempt(pod, &cached_node);
        // The cached labels and taints may be stale. If they cause the rejection, read the Node
        // from the API server and check again.
        if refusal.as_ref().is_some_and(rests_on_node)
            && let Some(current_node) = self.fetch_node_facts().await
        {
            refusal = self.check_fit_or_preempt(pod, &current_node);
        }
        if refusal.is_some() {
            self.devices.release(uid(pod));
        }
        refusal
    }

    /// Evicts other pods if a critical pod needs their resources. Returns the reason if
    /// the pod still does not fit.
    fn check_fit_or_preempt(&self, pod: &Pod, node: &NodeFacts) -> Option<Refusal> {
        let others = self.pods.pods_reserving_resources(uid(pod));
        if let Some(shortage) = self.devices.plugins.find_shortage(pod, &others) {
            return Some(Refusal::new("UnexpectedAdmissionError", shortage.to_string()));
        }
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

    /// Reads the Node from the API: a pod may be scheduled by a new label before the
    /// watch reports it.
    async fn fetch_node_facts(&self) -> Option<NodeFacts> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let request = nodes.get(&self.config.node_name);
        match tokio::time::timeout(NODE_REQUEST_TIMEOUT, request).await {
            Ok(Ok(node)) => Some(NodeFacts::from(&node)),
            Ok(Err(error)) => {
                debug!(
                    error = chain(&error),
                    "Node not read from the API, using cached labels and taints"
                );
                None
            }
            Err(_) => None,
        }
    }

    /// Services for the environment of the pod's containers.
    pub async fn services(&self, pod: &Pod) -> Vec<Arc<Service>> {
        self.objects.services(pod.metadata.namespace.as_deref().unwrap_or_default()).await
    }
}
