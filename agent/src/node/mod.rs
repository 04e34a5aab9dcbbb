//! Maintains the Node object and its lease.
//!
//! Writes the Node's labels, addresses and status, and its lease. The lease is the
//! heartbeat, renewed every ten seconds. The status is written when it changes, and
//! when the API has another one: controllers set the conditions of a silent node to
//! `Unknown`, and only the node itself can correct that.

mod advertised;
mod condition;
mod facts;
mod features;
mod lease;
mod machine;
pub(crate) mod memory;
mod pressure;
mod pressure_watch;
mod reconcile;
mod register;
mod runtime_facts;
mod runtime_outage;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::Context as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeFeatures,
    NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeStatus, NodeSystemInfo,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher;
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::untyped::Place as _;
use skiff_client::{Api, Reflector};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::cgroup::controllers::{self, Controller};
use crate::config::Config;
use crate::devices::Devices;
use crate::events::{About, Recorder, Severity};
use crate::runtime::{Runtime, Version, program_image, sandbox_image};

pub(crate) use condition::compute as conditions;
pub use facts::NodeFacts;
pub(crate) use lease::new_lease;
pub use machine::Machine;
pub(crate) use machine::parse_meminfo_bytes;
pub use memory::memory_bytes;
pub(crate) use pressure::measure_pids;
pub use pressure::{Kind, Pressures, Shortage};
use pressure_watch::PressureTracker;
use reconcile::Reconciler;
pub(crate) use register::parse_taint;
use runtime_facts::RuntimeFacts;

/// The Kubernetes version that the node reports.
pub(crate) const KUBELET_VERSION: &str = concat!("v1.35.0+skiff.", env!("CARGO_PKG_VERSION"));

/// Reasons why the node is not ready, in addition to resource pressure.
#[derive(Debug, Clone, Default)]
pub struct Health {
    /// The runtime's error, if it is unavailable.
    pub runtime_rx: Option<watch::Receiver<Option<String>>>,
    /// The reason why the pod network is not ready.
    pub network_rx: Option<watch::Receiver<Option<String>>>,
    /// Whether the machine is shutting down.
    pub shutdown_rx: Option<watch::Receiver<bool>>,
}

/// Maintains this node's objects.
pub struct NodeAgent {
    config: Config,
    client: kube::Client,
    runtime: Arc<dyn Runtime>,
    recorder: Recorder,
    machine: Machine,
    /// One message for each missing cgroup controller.
    warnings: Vec<String>,
    /// The message while NetworkPolicies are not enforced.
    policy_warning_tx: watch::Sender<Option<String>>,
    /// Evaluates the eviction thresholds.
    pressure_tracker: Mutex<PressureTracker>,
    /// Resource pressure at the last measurement.
    pressures_tx: watch::Sender<Pressures>,
    /// Labels and taints in the API.
    facts_tx: watch::Sender<NodeFacts>,
    runtime_hangs_tx: watch::Sender<bool>,
    /// The devices for pods, once they are detected.
    devices: OnceLock<Arc<Devices>>,
    pub(crate) devices_changed: Notify,
    pod_cidr: OnceLock<skiff_ip::Cidrs>,
    pod_cidr_changed: Notify,
    /// The node's addresses, the preferred one first.
    pub ips: Vec<IpAddr>,
}

impl NodeAgent {
    /// Reads the machine's properties. Writes nothing yet.
    pub fn new(
        config: Config,
        client: kube::Client,
        runtime: Arc<dyn Runtime>,
        recorder: Recorder,
    ) -> anyhow::Result<Self> {
        let ips = config.node_ips.iter().collect();
        let machine =
            Machine::read(&config.data_dir).context("cannot read the machine's resources")?;
        let missing = controllers::missing(&config.docker_socket).unwrap_or_default();
        let pressures_tx = watch::Sender::default();
        let pressure_tracker = Mutex::new(PressureTracker::new(config.thresholds.clone()));
        Ok(Self {
            config,
            client,
            runtime,
            recorder,
            machine,
            warnings: missing.into_iter().map(Controller::missing_warning).collect(),
            policy_warning_tx: watch::Sender::default(),
            pressure_tracker,
            pressures_tx,
            facts_tx: watch::Sender::default(),
            runtime_hangs_tx: watch::Sender::default(),
            devices: OnceLock::new(),
            devices_changed: Notify::new(),
            pod_cidr: OnceLock::new(),
            pod_cidr_changed: Notify::new(),
            ips,
        })
    }

    /// Adds devices to the node's capacity. May be called once.
    pub fn set_devices(&self, devices: Arc<Devices>) {
        // The first value stays.
        let _ = self.devices.set(devices);
    }

    /// Resources that pods can use.
    pub fn allocatable(&self) -> BTreeMap<String, Quantity> {
        let Config { reserved, thresholds, .. } = &self.config;
        machine::compute_allocatable(&self.capacity(), reserved, &thresholds.hard)
    }

    /// The release of the kernel, such as `6.1.0-28-amd64`.
    pub fn kernel_release(&self) -> &str {
        &self.machine.kernel
    }

    fn capacity(&self) -> BTreeMap<String, Quantity> {
        let mut resources =
            self.machine.capacity(self.config.max_pods, &self.config.extended_resources);
        resources.extend(self.devices.get().into_iter().flat_map(|devices| devices.capacity()));
        resources
    }

    /// The machine's memory in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.machine.memory_bytes
    }

    /// Resource pressure. Changes are sent at once; while a resource runs short, so is
    /// every measurement, one per heartbeat.
    pub fn pressures(&self) -> watch::Receiver<Pressures> {
        self.pressures_tx.subscribe()
    }

    /// The node's labels and taints in the API.
    pub fn facts(&self) -> watch::Receiver<NodeFacts> {
        self.facts_tx.subscribe()
    }

    /// Whether the runtime does not answer. Changes before the node's status does.
    pub(crate) fn runtime_hangs(&self) -> watch::Receiver<bool> {
        self.runtime_hangs_tx.subscribe()
    }

    /// Measures resource pressure. Works without the API, so that evictions continue
    /// while it is unavailable.
    fn measure_pressures(&self, facts: &RuntimeFacts) -> Pressures {
        let root = facts.version.as_ref().map(|version| Path::new(&version.root_dir));
        let readings = pressure::measure_signals(&self.config.data_dir, root);
        let mut tracker = self.pressure_tracker.lock();
        let pressures = tracker.update(&readings, Instant::now());
        drop(tracker);
        self.pressures_tx.send_if_modified(|known| {
            let should_notify = *known != pressures || pressures.urgent.is_some();
            *known = pressures;
            should_notify
        });
        pressures
    }

    /// Keeps lease and status current until cancelled. `registered` is the Node from
    /// the API; `api_back` is notified when the API is available again.
    pub async fn run(
        self: Arc<Self>,
        registered: Node,
        health: Health,
        api_back: Arc<Notify>,
        cancel: CancellationToken,
    ) {
        Reconciler::new(&self, registered, health, api_back).run(&cancel).await;
    }

    /// Reports in the status and in an event that NetworkPolicies are not enforced. Ends with the
    /// sender.
    pub(crate) async fn report_policy_failures(
        self: Arc<Self>,
        mut failures_rx: watch::Receiver<Option<String>>,
    ) {
        while failures_rx.changed().await.is_ok() {
            let warning = failures_rx.borrow_and_update().as_ref().map(|cause| {
                format!(
                    "this node cannot enforce NetworkPolicies; `skiff check` on it names missing \
                     kernel modules, such as nft_reject_inet: {cause}"
                )
            });
            if let Some(warning) = &warning {
                warn!("{warning}");
                self.record_node_event(
                    Severity::Warning,
                    "NetworkPoliciesNotEnforced",
                    warning.clone(),
                );
            }
            self.policy_warning_tx.send_replace(warning);
        }
    }

    /// Records an event if the machine has booted since the last status.
    fn report_reboot(&self, registered: &Node) {
        let known = registered.status.as_ref().and_then(|status| status.node_info.as_ref());
        let name = &self.config.node_name;
        let boot = &self.machine.boot_id;
        if condition::has_rebooted(known.map(|known| known.boot_id.as_str()), boot) {
            let message = format!("Node {name} has been rebooted, boot id: {boot}");
            self.recorder.node(registered, Severity::Warning, "Rebooted", message);
        }
    }

    /// Watches this node's object.
    fn watch_node_object(&self) -> Reflector<Node> {
        let selector = format!("metadata.name={}", self.config.node_name);
        let config = watcher::Config::default().any_semantic().fields(&selector);
        Reflector::new(Api::all(self.client.clone()), config)
    }

    /// Records events for changed conditions.
    fn record_condition_changes(&self, known: &[NodeCondition], status: &NodeStatus) {
        let computed = status.conditions.as_deref().unwrap_or_default();
        condition::transition_reasons(known, computed)
            .for_each(|reason| self.record_status_event(reason));
    }

    fn record_status_event(&self, reason: &str) {
        let message = format!("Node {} status is now: {reason}", self.config.node_name);
        self.record_node_event(Severity::Normal, reason, message);
    }

    fn record_node_event(&self, severity: Severity, reason: &str, message: String) {
        let node = About::node(&self.config.node_name);
        self.recorder.about(node, severity, reason, message);
    }

    /// `gpus` are the GPU resources that the API had at the start. Those that are
    /// missing now are reported as 0.
    fn compute_status(
        &self,
        facts: &RuntimeFacts,
        problems: &[String],
        old: &[NodeCondition],
        gpus: &[String],
    ) -> NodeStatus {
        let pressures = self.measure_pressures(facts);
        let mut capacity = self.capacity();
        let mut allocatable = self.allocatable();
        if let Some(devices) = self.devices.get() {
            devices.plugins.add_to_node_status(&mut capacity, &mut allocatable);
        }
        for name in gpus.iter().filter(|_| self.devices.get().is_some()) {
            for resources in [&mut capacity, &mut allocatable] {
                resources.entry(name.clone()).or_insert_with(|| Quantity("0".into()));
            }
        }
        let mut addresses: Vec<_> = self
            .ips
            .iter()
            .map(|ip| NodeAddress { type_: "InternalIP".into(), address: ip.to_string() })
            .collect();
        addresses
            .push(NodeAddress { type_: "Hostname".into(), address: self.config.node_name.clone() });
        let conditions = condition::compute(pressures, problems, old, Timestamp::now());
        let warnings =
            [self.warnings.as_slice(), self.policy_warning_tx.borrow().as_slice()].concat();
        NodeStatus {
            addresses: Some(addresses),
            capacity: Some(capacity),
            allocatable: Some(allocatable),
            conditions: Some(condition::with_warnings(conditions, &warnings)),
            daemon_endpoints: Some(NodeDaemonEndpoints {
                kubelet_endpoint: Some(DaemonEndpoint {
                    port: i32::from(self.config.listen.port()),
                }),
            }),
            features: Some(NodeFeatures { supplemental_groups_policy: Some(true) }),
            runtime_handlers: Some(vec![NodeRuntimeHandler {
                name: Some(String::new()),
                features: Some(NodeRuntimeHandlerFeatures {
                    recursive_read_only_mounts: Some(true),
                    user_namespaces: Some(false),
                }),
            }]),
            images: Some(facts.images.clone()),
            node_info: Some(self.system_info(facts.version.as_ref())),
            ..NodeStatus::default()
        }
    }

    fn system_info(&self, version: Option<&Version>) -> NodeSystemInfo {
        let runtime = version.map_or_else(
            || "docker://".into(),
            |version| format!("{}://{}", version.name, version.version),
        );
        NodeSystemInfo {
            architecture: sandbox_image::architecture().into(),
            boot_id: self.machine.boot_id.clone(),
            container_runtime_version: runtime,
            kernel_version: self.machine.kernel.clone(),
            kube_proxy_version: String::new(),
            // A change replaces the gateway's pods.
            kubelet_version: format!("{KUBELET_VERSION}.{}", *program_image::BUILD_ID),
            machine_id: self.machine.machine_id.clone(),
            operating_system: "linux".into(),
            os_image: version.map(|version| version.os_image.clone()).unwrap_or_default(),
            system_uuid: self.machine.system_uuid.clone(),
            swap: None,
        }
    }

    /// Writes the status, without the `withdrawn` resources.
    async fn write_status(&self, status: &NodeStatus, withdrawn: &[String]) -> kube::Result<Node> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let mut patch = json!({"status": status});
        for name in withdrawn {
            patch.put(&["status", "allocatable", name], json!(null));
        }
        // Addresses are merged by type, but a dual-stack node has two InternalIPs.
        if let Some(addresses) = patch.place(&["status", "addresses"]).as_array_mut() {
            addresses.push(json!({"$patch": "replace"}));
        }
        let patch = Patch::Strategic(patch);
        nodes.patch_status(&self.config.node_name, &PatchParams::default(), &patch).await
    }
}
