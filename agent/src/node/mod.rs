//! Maintains this node's Node object and its Lease.
//!
//! This module writes the Node's labels, addresses and status. It also renews the Lease every ten
//! seconds, which is the node's heartbeat.
//!
//! The status is written when it changes, and also when the API has a different status. The two can
//! differ, because controllers set a node's conditions to `Unknown` when it stops responding. Only
//! the node itself can correct them.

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
mod spare_backups;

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

use condition::PolicyWarning;
pub(crate) use condition::compute_node_conditions as conditions;
pub use facts::NodeFacts;
pub(crate) use lease::new_lease;
pub(crate) use machine::Machine;
pub(crate) use machine::parse_meminfo_bytes;
pub use memory::memory_bytes;
pub(crate) use pressure::Kind;
pub(crate) use pressure::count_free_process_ids;
pub use pressure::{Pressures, Shortage};
use pressure_watch::PressureTracker;
use reconcile::Reconciler;
pub(crate) use register::parse_taint;
use runtime_facts::RuntimeVersionAndImages;

/// The Kubernetes version that the node reports.
pub(crate) const KUBELET_VERSION: &str = concat!("v1.35.0+skiff.", env!("CARGO_PKG_VERSION"));

/// The start of the warning about a node that cannot enforce NetworkPolicies.
pub const CANNOT_ENFORCE_POLICIES: &str = "this node cannot enforce NetworkPolicies";

/// The channels through which other parts of the agent report why the node is not ready. Resource
/// pressure is measured separately.
#[derive(Debug, Clone, Default)]
pub struct Health {
    /// The container runtime's error message, or `None` while the runtime is available.
    pub runtime_rx: Option<watch::Receiver<Option<String>>>,
    /// The reason why the pod network is not ready, or `None` while it is ready.
    pub network_rx: Option<watch::Receiver<Option<String>>>,
    /// Whether the machine is shutting down.
    pub shutdown_rx: Option<watch::Receiver<bool>>,
}

/// Registers this node, and keeps its Node object and its Lease up to date.
pub(crate) struct NodeAgent {
    config: Config,
    client: kube::Client,
    runtime: Arc<dyn Runtime>,
    recorder: Recorder,
    machine: Machine,
    /// One warning for each cgroup controller that the machine lacks.
    warnings: Vec<String>,
    /// The warning that NetworkPolicies are not enforced on this node, or `None` while they are
    /// enforced.
    policy_warning_tx: watch::Sender<Option<PolicyWarning>>,
    /// Compares the measured free resources with the eviction thresholds.
    pressure_tracker: Mutex<PressureTracker>,
    /// Resource pressure at the last measurement.
    pressures_tx: watch::Sender<Pressures>,
    /// Publishes the labels and taints that the Node currently has in the API.
    facts_tx: watch::Sender<NodeFacts>,
    runtime_hangs_tx: watch::Sender<bool>,
    /// The devices that the node offers to pods. The value is set when the devices have been
    /// detected.
    devices: OnceLock<Arc<Devices>>,
    pub(crate) devices_changed: Notify,
    pod_cidr: OnceLock<skiff_util::ip::Cidrs>,
    pod_cidr_changed: Notify,
    /// The node's addresses, the preferred one first.
    pub ips: Vec<IpAddr>,
}

impl NodeAgent {
    /// Creates the node agent and reads the machine's properties. Nothing is written to the API
    /// yet.
    pub(crate) fn new(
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
            warnings: missing
                .into_iter()
                .map(Controller::warning_about_missing_controller)
                .collect(),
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

    /// Adds devices to the node's capacity. Only the first call has an effect.
    pub(crate) fn set_devices(&self, devices: Arc<Devices>) {
        // Store the node's devices. If an earlier call has already stored devices, `set` fails and
        // keeps those. That error can be ignored.
        let _ = self.devices.set(devices);
    }

    /// Returns the node's allocatable resources, which are the part of its capacity that pods can
    /// use.
    pub(crate) fn allocatable(&self) -> BTreeMap<String, Quantity> {
        let Config { reserved, thresholds, .. } = &self.config;
        machine::compute_allocatable(&self.capacity(), reserved, &thresholds.hard)
    }

    fn capacity(&self) -> BTreeMap<String, Quantity> {
        let mut resources =
            self.machine.capacity(self.config.max_pods, &self.config.extended_resources);
        resources.extend(self.devices.get().into_iter().flat_map(|devices| devices.capacity()));
        resources
    }

    /// The machine's memory in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.machine.memory_bytes
    }

    /// Subscribes to the node's resource pressure. Each change is sent immediately. While a
    /// resource is short, the measurement of every heartbeat is sent, even if nothing has changed.
    pub(crate) fn pressures(&self) -> watch::Receiver<Pressures> {
        self.pressures_tx.subscribe()
    }

    /// Subscribes to the labels and taints that the Node has in the API.
    pub(crate) fn facts(&self) -> watch::Receiver<NodeFacts> {
        self.facts_tx.subscribe()
    }

    /// Subscribes to a flag that is true while the container runtime does not respond. The flag
    /// changes before the Node's status is updated.
    pub(crate) fn runtime_hangs(&self) -> watch::Receiver<bool> {
        self.runtime_hangs_tx.subscribe()
    }

    /// Measures and publishes the node's resource pressure. This does not need the API server, so
    /// that evictions continue while the API server is unavailable.
    fn measure_pressures(&self, facts: &RuntimeVersionAndImages) -> Pressures {
        let root = facts.version.as_ref().map(|version| Path::new(&version.root_dir));
        let readings = spare_backups::make_room_and_measure(&self.config, root);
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

    /// Keeps the Lease and the Node's status up to date until `cancel` fires.
    ///
    /// `registered` is the Node as the API server returned it. `api_back` is notified when the API
    /// server responds again after an outage.
    pub(crate) async fn run(
        self: Arc<Self>,
        registered: Node,
        health: Health,
        api_back: Arc<Notify>,
        cancel: CancellationToken,
    ) {
        Reconciler::new(&self, registered, health, api_back).run(&cancel).await;
    }

    /// Reports each failure to enforce NetworkPolicies in the Node's status and in an Event.
    /// Returns when the enforcement of the policies has stopped.
    pub(crate) async fn report_policy_failures(
        self: Arc<Self>,
        policies: skiff_network_policy::Gate,
    ) {
        let mut failures_rx = policies.failures();
        while failures_rx.changed().await.is_ok() {
            let warning = failures_rx.borrow_and_update().as_ref().map(|failure| {
                let consequence =
                    if failure.refuses_pods { ", so it gets no new pods" } else { "" };
                let message = format!(
                    "{CANNOT_ENFORCE_POLICIES}{consequence}; run `skiff check` on the node to find \
                     the cause, such as a missing kernel module: {}",
                    failure.cause
                );
                PolicyWarning { message, refuses_pods: failure.refuses_pods }
            });
            if let Some(PolicyWarning { message, .. }) = &warning {
                warn!("{message}");
                let reason = condition::POLICIES_NOT_ENFORCED;
                self.record_node_event(Severity::Warning, reason, message.clone());
            }
            self.policy_warning_tx.send_replace(warning);
        }
    }

    /// Records an Event if the machine has rebooted since the Node's status was last written.
    fn report_reboot(&self, registered: &Node) {
        let known = registered.status.as_ref().and_then(|status| status.node_info.as_ref());
        let name = &self.config.node_name;
        let boot = &self.machine.boot_id;
        if condition::has_rebooted(known.map(|known| known.boot_id.as_str()), boot) {
            let message = format!("Node {name} has been rebooted, boot id: {boot}");
            self.recorder.node(registered, Severity::Warning, "Rebooted", message);
        }
    }

    /// Starts a watch of this node's Node object.
    fn watch_node_object(&self) -> Reflector<Node> {
        let selector = format!("metadata.name={}", self.config.node_name);
        let config = watcher::Config::default().any_semantic().fields(&selector);
        Reflector::new(Api::all(self.client.clone()), config)
    }

    /// Records an Event for each node condition that differs between `known` and the new `status`.
    fn record_condition_changes(&self, known: &[NodeCondition], status: &NodeStatus) {
        let computed = status.conditions.as_deref().unwrap_or_default();
        condition::event_reasons_for_changed_conditions(known, computed)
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

    /// Computes the Node's status.
    ///
    /// `gpus` lists the GPU resources that the Node had in the API when the agent started. If the
    /// node no longer has one of them, its quantity is reported as 0.
    fn compute_status(
        &self,
        facts: &RuntimeVersionAndImages,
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
        let now = Timestamp::now();
        let policy_warning = self.policy_warning_tx.borrow().clone();
        let mut conditions = condition::compute_node_conditions(pressures, problems, old, now);
        conditions.extend(condition::compute_network_condition(policy_warning.as_ref(), old, now));
        let mut warnings = self.warnings.clone();
        warnings.extend(policy_warning.map(|warning| warning.message));
        NodeStatus {
            addresses: Some(addresses),
            capacity: Some(capacity),
            allocatable: Some(allocatable),
            conditions: Some(condition::append_warnings_to_ready_condition(conditions, &warnings)),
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
            // The version includes the build, so that the gateway's pods are replaced when the
            // build changes.
            kubelet_version: format!("{KUBELET_VERSION}.{}", *program_image::BUILD_ID),
            machine_id: self.machine.machine_id.clone(),
            operating_system: "linux".into(),
            os_image: version.map(|version| version.os_image.clone()).unwrap_or_default(),
            system_uuid: self.machine.system_uuid.clone(),
            swap: None,
        }
    }

    /// Writes the Node's status to the API, and removes the `withdrawn` resources from its
    /// allocatable resources.
    async fn write_status(&self, status: &NodeStatus, withdrawn: &[String]) -> kube::Result<Node> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let mut patch = json!({"status": status});
        for name in withdrawn {
            patch.put(&["status", "allocatable", name], json!(null));
        }
        // Replace the whole list of addresses. A strategic merge would match addresses by type, but
        // a dual-stack node has two of type `InternalIP`.
        if let Some(addresses) = patch.place(&["status", "addresses"]).as_array_mut() {
            addresses.push(json!({"$patch": "replace"}));
        }
        let patch = Patch::Strategic(patch);
        nodes.patch_status(&self.config.node_name, &PatchParams::default(), &patch).await
    }
}
