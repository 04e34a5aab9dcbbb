//! Registers CSI drivers, and reports the drivers and their volumes in the Node and the CSINode.
//!
//! The attach controller must not detach a volume that the agent is about to mount. Two lists in
//! the Node's status prevent that. The agent adds the volume to `volumesInUse`. The controller
//! lists attached volumes in `volumesAttached`, and never removes a volume from there while it is
//! in `volumesInUse`. So the agent waits until one version of the Node has the volume in both
//! lists. Only then does it mount (stage) the volume.
//!
//! The watches start only when the node has its first CSI driver or CSI volume.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use async_trait::async_trait;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSINodeDriver, VolumeNodeResources};
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::watcher;
use kube::{Resource as _, ResourceExt as _};
use serde_json::{Value, json};
use skiff_client::{Api, Reflector};
use tokio::sync::Notify;
use tracing::warn;

use super::client::{DriverClient, GET_INFO};
use super::proto::{NodeInfo, StringMap};
use super::{Csi, CsiState, watch_single_object, with_api_timeout};
use crate::events::{About, Severity};
use crate::plugins::{Plugin, PluginHandler};

/// The annotation of a Node that maps each CSI driver to the driver's ID for this node, as JSON.
const NODE_IDS_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
/// After the agent has started, CSI drivers have this much time to register with it again. Drivers
/// that have not registered by then are removed from the CSINode object.
const REGISTRATION_GRACE_PERIOD: Duration = Duration::from_secs(10);
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(10);

#[async_trait]
impl PluginHandler for Csi {
    async fn register(&self, plugin: &Plugin) -> Result<()> {
        self.add_driver(plugin).await.map_err(|error| {
            let message = format!("CSI driver {} is not registered: {error:#}", plugin.name);
            let node = About::node(&self.node);
            self.recorder.about(node, Severity::Warning, "FailedRegistration", &message);
            anyhow!(message)
        })
    }

    fn deregister(&self, plugin: &Plugin) {
        self.state.send_modify(|state| {
            let instances = state.drivers.entry(plugin.name.clone()).or_default();
            instances.retain(|(known, _)| known.socket != plugin.socket);
        });
        self.drivers_changed.notify_one();
    }
}

impl Csi {
    /// Keeps the CSI information in the Node and the CSINode up to date, until the agent stops.
    pub(crate) async fn run(self) {
        self.cancel
            .run_until_cancelled(skiff_util::panics::keep_running("CSI", || {
                self.run_reporting_loops()
            }))
            .await;
    }

    async fn run_reporting_loops(&self) {
        let drivers = || async move {
            let _report_guard = self.driver_report_lock.lock().await;
            self.report_csi_drivers_to_api().await
        };
        let volumes =
            run_on_each_wake_with_retries(&self.volumes_changed, || self.report_volumes());
        tokio::join!(
            volumes,
            run_on_each_wake_with_retries(&self.drivers_changed, drivers),
            self.watch_api_objects(),
            self.end_registration_grace_period()
        );
    }

    async fn end_registration_grace_period(&self) {
        tokio::time::sleep(REGISTRATION_GRACE_PERIOD).await;
        self.state.send_modify(|state| state.is_grace_period_over = true);
        self.drivers_changed.notify_one();
    }

    /// Watches this node's Node and CSINode, and all CSIDrivers. Triggers the work that depends on
    /// them after each change.
    async fn watch_api_objects(&self) {
        self.wait_until(|state| !state.drivers.is_empty() || !state.users.is_empty()).await;
        let node =
            watch_single_object(Api::<Node>::all(self.api.clone()), &self.node).into_stream();
        let csi_node =
            watch_single_object(Api::<CSINode>::all(self.api.clone()), &self.node).into_stream();
        let mut node_changes = futures::stream::select(node.map(drop), csi_node.map(drop));
        let mut specs =
            Reflector::new(Api::<CSIDriver>::all(self.api.clone()), watcher::Config::default());
        loop {
            tokio::select! {
                _ = node_changes.next() => {
                    self.volumes_changed.notify_one();
                    self.drivers_changed.notify_one();
                }
                change = specs.next() => {
                    let was_synced = self.state.borrow().specs.objects().is_some();
                    let apply = |state: &mut CsiState| {
                        state.specs.apply(change, |driver| Some(driver.spec))
                    };
                    if self.state.send_if_modified(apply) && was_synced {
                        self.wake_waiting_pods();
                    }
                }
            }
        }
    }

    async fn add_driver(&self, plugin: &Plugin) -> Result<()> {
        let Plugin { name, versions, .. } = plugin;
        let is_v1 = |text: &String| text.trim_start_matches('v').split('.').next() == Some("1");
        ensure!(
            versions.iter().any(is_v1),
            "the driver supports the CSI versions {versions:?}, but Skiff needs 1.x"
        );
        let info: NodeInfo = DriverClient::new(plugin, &self.layout).call(GET_INFO, ()).await?;
        ensure!(!info.node_id.is_empty(), "the driver's NodeGetInfo returned no node ID");
        let node = self.read_node().await?;
        for (key, value) in topology_labels(&info) {
            if let Some(other) = node.labels().get(&key).filter(|other| **other != value) {
                bail!(
                    "the driver's topology {key}={value} collides with the node's label \
                     {key}={other}; remove the label"
                );
            }
        }
        // Register one driver at a time. If the API server rejects one driver's entry, this must
        // not fail the registration of another driver.
        let _report_guard = self.driver_report_lock.lock().await;
        let instance = (plugin.clone(), info);
        self.state
            .send_modify(|state| state.drivers.entry(name.clone()).or_default().push(instance));
        self.wake_waiting_pods();
        self.report_csi_drivers_to_api().await.inspect_err(|_| self.deregister(plugin))
    }

    async fn read_node(&self) -> Result<Node> {
        with_api_timeout(Api::<Node>::all(self.api.clone()).get(&self.node)).await
    }

    /// Writes the Node's `volumesInUse`. Then records which of these volumes are also attached to
    /// the node, because only such volumes may be mounted.
    async fn report_volumes(&self) -> Result<()> {
        let mut desired = BTreeSet::new();
        self.state.send_modify(|state| {
            let records = state.users.values().map(|user| &user.volume.record);
            let attachable = records.filter(|record| !record.attachment.is_empty());
            desired.extend(attachable.map(|record| record.unique_name()));
            state.attached.retain(|name| desired.contains(name));
        });
        let mut node = self.read_node().await?;
        let observed = node.status.as_ref().and_then(|status| status.volumes_in_use.as_deref());
        if !observed.unwrap_or_default().iter().eq(&desired) {
            // The patch includes the `resourceVersion`. So if an earlier patch timed out and
            // arrives late, it cannot overwrite a newer patch.
            let patch = Patch::Merge(json!({
                "metadata": {"resourceVersion": node.metadata.resource_version},
                "status": {"volumesInUse": (!desired.is_empty()).then_some(&desired)},
            }));
            let nodes = Api::<Node>::all(self.api.clone());
            node =
                with_api_timeout(nodes.patch_status(&self.node, &PatchParams::default(), &patch))
                    .await?;
        }
        let attached = node.status.and_then(|status| status.volumes_attached).unwrap_or_default();
        desired.retain(|name| attached.iter().any(|volume| volume.name == *name));
        self.state.send_modify(|state| state.attached = desired);
        Ok(())
    }

    /// Writes the registered drivers to the Node, and then to the CSINode. The Node comes first,
    /// because readers of the CSINode expect the Node to have the topology labels.
    async fn report_csi_drivers_to_api(&self) -> Result<()> {
        let api = Api::<CSINode>::all(self.api.clone());
        let params = PostParams::default();
        let node = self.read_node().await?;
        let observed = with_api_timeout(api.get_opt(&self.node)).await?;
        let mut object = observed.clone().unwrap_or_default();
        let (entries, patch) =
            plan_csi_node_driver_list(&self.state.borrow(), &node, &object.spec.drivers);
        if let Some(patch) = patch {
            let nodes = Api::<Node>::all(self.api.clone());
            let written = with_api_timeout(nodes.patch(
                &self.node,
                &PatchParams::default(),
                &Patch::Merge(patch),
            ))
            .await;
            written.context("cannot write the driver's topology labels and node ID to the Node")?;
        }
        object.metadata.name = Some(self.node.clone());
        object.metadata.owner_references = node.owner_ref(&()).map(|owner| vec![owner]);
        // A driver's entry in the CSINode is immutable. To change an entry, remove it first and
        // then add it again.
        if object.spec.drivers.iter().any(|old| !entries.contains(old)) {
            object.spec.drivers.retain(|old| entries.contains(old));
            object = with_api_timeout(api.replace(&self.node, &params, &object)).await?;
        }
        object.spec.drivers = entries;
        match observed {
            Some(observed) if observed == object => return Ok(()),
            Some(_) => with_api_timeout(api.replace(&self.node, &params, &object)).await?,
            None => with_api_timeout(api.create(&params, &object)).await?,
        };
        Ok(())
    }
}

/// Runs `pass` at the start and after each notification of `wake`. A failed pass is retried with a
/// back-off until it succeeds.
async fn run_on_each_wake_with_retries<F: Future<Output = Result<()>>>(
    wake: &Notify,
    pass: impl Fn() -> F,
) {
    let mut back_off = RETRY_MIN;
    loop {
        let Err(error) = pass().await else {
            back_off = RETRY_MIN;
            wake.notified().await;
            continue;
        };
        // Warn only after the back-off has reached its maximum. Write conflicts are normal, and
        // they are resolved before that.
        if back_off == RETRY_MAX {
            warn!(
                error = format!("{error:#}"),
                "cannot report the CSI drivers or volumes to the API server; Skiff will try again"
            );
        }
        let _ = tokio::time::timeout(back_off, wake.notified()).await;
        back_off = back_off.saturating_mul(2).min(RETRY_MAX);
    }
}

/// Returns the desired driver entries of the CSINode, and the patch for the Node if the Node must
/// change. Topology labels are kept after their driver is removed, because PersistentVolumes select
/// nodes by these labels.
fn plan_csi_node_driver_list(
    state: &CsiState,
    node: &Node,
    observed: &[CSINodeDriver],
) -> (Vec<CSINodeDriver>, Option<Value>) {
    let mut entries = observed.to_vec();
    entries.retain(|old| !state.is_grace_period_over && !state.drivers.contains_key(&old.name));
    let mut labels = StringMap::new();
    for (plugin, info) in state.drivers.values().filter_map(|instances| instances.last()) {
        let topology = topology_labels(info);
        let limit = info.max_volumes_per_node;
        let count = Some(i32::try_from(limit).unwrap_or(i32::MAX));
        entries.push(CSINodeDriver {
            name: plugin.name.clone(),
            node_id: info.node_id.clone(),
            topology_keys: (!topology.is_empty()).then(|| topology.keys().cloned().collect()),
            allocatable: (limit > 0).then_some(VolumeNodeResources { count }),
        });
        labels.extend(topology);
    }
    entries.sort_by(|left, right| left.name.cmp(&right.name));
    labels.retain(|key, _| !node.labels().contains_key(key));
    let ids: BTreeMap<_, _> = entries.iter().map(|entry| (&entry.name, &entry.node_id)).collect();
    let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
    let needs_patch =
        !labels.is_empty() || node.annotations().get(NODE_IDS_ANNOTATION) != ids.as_ref();
    let patch = needs_patch.then(
        || json!({"metadata": {"labels": labels, "annotations": {NODE_IDS_ANNOTATION: ids}}}),
    );
    (entries, patch)
}

fn topology_labels(info: &NodeInfo) -> StringMap {
    info.accessible_topology.clone().unwrap_or_default().segments
}

#[cfg(test)]
mod tests {
    use super::super::proto::Topology;
    use super::*;

    #[test]
    fn an_entry_outlasts_a_restart_of_the_agent_but_not_its_driver() {
        let plugin =
            Plugin { name: "d".into(), endpoint: "".into(), versions: vec![], socket: "".into() };
        let accessible_topology = Some(Topology { segments: [("zone".into(), "a".into())].into() });
        let info = NodeInfo { node_id: "n".into(), max_volumes_per_node: 3, accessible_topology };
        let state_with = |instances| CsiState {
            drivers: [("d".into(), instances)].into(),
            ..CsiState::default()
        };
        let registered = state_with(vec![(plugin, info)]);
        let (entries, patch) = plan_csi_node_driver_list(&registered, &Node::default(), &[]);
        let entry = json!({"name": "d", "nodeID": "n", "topologyKeys": ["zone"], "allocatable": {"count": 3}});
        assert_eq!(json!(entries), json!([entry]));
        let node: Node = serde_json::from_value(patch.unwrap()).unwrap();
        assert_eq!(
            [&node.labels()["zone"], &node.annotations()[NODE_IDS_ANNOTATION]],
            ["a", r#"{"d":"n"}"#]
        );
        for state in [registered, CsiState::default()] {
            assert_eq!(plan_csi_node_driver_list(&state, &node, &entries), (entries.clone(), None));
        }
        for state in
            [state_with(vec![]), CsiState { is_grace_period_over: true, ..CsiState::default() }]
        {
            let patch =
                json!({"metadata": {"labels": {}, "annotations": {NODE_IDS_ANNOTATION: null}}});
            assert_eq!(plan_csi_node_driver_list(&state, &node, &entries), (vec![], Some(patch)));
        }
    }
}
