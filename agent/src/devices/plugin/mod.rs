//! Supports device plug-ins, which are processes that offer devices as an extended resource.
//!
//! `register` accepts plug-ins and watches their lists of devices. `state` records which container
//! has which devices. `access` applies a plug-in's response to a container.
//!
//! When a pod is admitted, the agent only checks the number of devices. A container gets its
//! devices when it is created. So a plug-in that hangs or starts late only delays the pods that
//! need it, and no pod fails. An assignment is saved to disk before its container is created.
//!
//! Left out: NUMA alignment, the pod resources API, and device health in a pod's status.

mod access;
mod messages;
mod register;
mod state;
#[cfg(test)]
pub(crate) mod testing;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use parking_lot::Mutex;
use skiff_api::pod::uid;
use skiff_util::panics::{self, Work};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::warn;

pub(crate) use messages::Access;
use messages::{AllocateResponse, DeviceIds, DeviceIdsPerContainer, PreferredAllocationRequest};
use register::{CALL_TIMEOUT, Connection};
use state::{ContainerDeviceRequest, State};

use super::allocate::{Short, requested_device_counts};
use super::{Devices, Offers};
use crate::config::Config;

/// A container cannot start while its device plug-in is restarting, or while a terminating pod
/// still has its devices. The agent waits this long for such a situation to end, and then reports
/// an error for the container.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// The device plug-ins of a node.
#[derive(Debug, Default)]
pub(crate) struct DevicePlugins {
    state: watch::Sender<State>,
    data_dir: PathBuf,
    /// The path of the file in which the state is saved. The lock is held while the file is
    /// written.
    file: Arc<Mutex<PathBuf>>,
    /// The names of the extended resources that the node offers without a device plug-in. These are
    /// the GPUs that the agent detected itself, and the resources from the agent's configuration.
    built_in: BTreeSet<String>,
    boot_id: String,
}

impl DevicePlugins {
    /// Loads the resources and the device assignments that the previous agent saved.
    pub(super) fn open(config: &Config, offers: &Offers) -> Self {
        let file = config.data_dir.join("agent/devices.json");
        let read = std::fs::read(&file).and_then(|text| Ok(serde_json::from_slice(&text)?));
        let mut state: State = read.unwrap_or_else(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                warn!(
                    %error,
                    ?file,
                    "cannot read the saved device assignments; delete the pods that use devices \
                     of plug-ins, or the agent may give their devices to other pods too"
                );
            }
            State::default()
        });
        for resource in state.resources.values_mut() {
            resource.disconnect();
            resource.pods.retain(|uid, _| config.pod_dir(uid).exists());
        }
        Self {
            state: watch::Sender::new(state),
            data_dir: config.data_dir.clone(),
            file: Arc::new(Mutex::new(file)),
            built_in: offers
                .pools
                .keys()
                .chain(config.extended_resources.keys())
                .cloned()
                .collect(),
            boot_id: crate::boot::boot_id(),
        }
    }

    /// Returns whether a device plug-in manages `resource`. This is also true while that plug-in is
    /// disconnected.
    pub(crate) fn manages_resource(&self, resource: &str) -> bool {
        self.state.borrow().resources.contains_key(resource)
    }

    /// Adds the plug-ins' resources to the capacity and the allocatable resources of a node's
    /// status. Only healthy devices are allocatable.
    pub(crate) fn add_to_node_status(
        &self,
        capacity: &mut BTreeMap<String, Quantity>,
        allocatable: &mut BTreeMap<String, Quantity>,
    ) {
        for (name, resource) in &self.state.borrow().resources {
            capacity.insert(name.clone(), Quantity(resource.capacity.to_string()));
            allocatable.insert(name.clone(), Quantity(resource.healthy.len().to_string()));
        }
    }

    /// Checks whether there are enough devices for a new `pod` in addition to the pods in `others`.
    /// Returns the shortage if there are not.
    pub(crate) fn find_device_shortage(&self, pod: &Pod, others: &[Arc<Pod>]) -> Option<Short> {
        self.state.borrow().find_shortage(pod, others)
    }

    pub(super) fn release_pod_devices(&self, uid: &str) {
        self.state.send_if_modified(|state| {
            state.resources.values_mut().filter_map(|resource| resource.pods.remove(uid)).count()
                > 0
        });
    }

    /// Assigns the devices of one resource to a container that is about to start. Returns the
    /// settings through which the container accesses the devices.
    async fn prepare_devices(
        &self,
        request: &ContainerDeviceRequest<'_>,
    ) -> anyhow::Result<Access> {
        let known = self.state.borrow().assignment(request).cloned();
        // Device paths and CDI names may change at a reboot. So reuse an assignment only if it was
        // made since the last boot, and otherwise call the plug-in again.
        let assignment = match known.filter(|known| known.boot_id.as_ref() == Some(&self.boot_id)) {
            Some(known) => known,
            None => self.allocate_devices_from_plugin(request).await?,
        };
        self.save_device_assignments().await?;
        if self.state.borrow().needs_pre_start(request) {
            let plugin = self.wait_for_state(|state| state.connected_plugin(request)).await?;
            plugin.call::<_, ()>(messages::PRE_START, DeviceIds { ids: assignment.ids }).await?;
        }
        Ok(assignment.access)
    }

    async fn allocate_devices_from_plugin(
        &self,
        request: &ContainerDeviceRequest<'_>,
    ) -> anyhow::Result<state::Assignment> {
        let ready = |state: &State| {
            state.device_candidates(request).and_then(|_| state.connected_plugin(request))
        };
        let plugin: Arc<Connection> = self.wait_for_state(ready).await?;
        let lock = timeout(CALL_TIMEOUT, plugin.allocation_lock.lock()).await;
        let _allocation_guard =
            lock.map_err(|_| anyhow!("the device plug-in is busy with other containers"))?;

        // Choose and reserve the devices.
        let choice = self.state.borrow().device_candidates(request)?;
        let mut preferred = Vec::new();
        if plugin.options.has_preference && choice.must_include.len() < request.count {
            let choices = PreferredAllocationRequest { containers: vec![choice] };
            let response: DeviceIdsPerContainer = plugin.call(messages::PREFERRED, choices).await?;
            preferred.extend(response.containers.into_iter().flat_map(|container| container.ids));
        }
        let mut reserved = Ok(Vec::new());
        self.state.send_modify(|state| reserved = state.reserve_devices(request, &preferred));
        let ids = reserved?;

        // Request the mounts, device files and variables for these devices from the plug-in.
        let lists = DeviceIdsPerContainer { containers: vec![DeviceIds { ids: ids.clone() }] };
        let response: AllocateResponse = plugin.call(messages::ALLOCATE, lists).await?;
        let access = response.containers.into_iter().next();
        let mut access = access.context("the device plug-in's response to Allocate is empty")?;
        access.translate_host_paths(&crate::layout::Layout::of(&self.data_dir));
        let assignment = state::Assignment { ids, access, boot_id: Some(self.boot_id.clone()) };
        self.state.send_modify(|state| state.assign(request, assignment.clone()));
        Ok(assignment)
    }

    /// Calls `get` on the current state of the device plug-ins, and again after each change. Stops
    /// when `get` succeeds or [`STATE_TIMEOUT`] has passed. Returns the latest result of `get`.
    async fn wait_for_state<T>(
        &self,
        get: impl Fn(&State) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut state_rx = self.state.subscribe();
        drop(timeout(STATE_TIMEOUT, state_rx.wait_for(|state| get(state).is_ok())).await);
        get(&self.state.borrow())
    }

    async fn save_device_assignments(&self) -> anyhow::Result<()> {
        let file = self.file.clone();
        let state_rx = self.state.subscribe();
        let saved = panics::spawn_blocking(Work::Pod, "device assignments", move || {
            // Read the state while the file's lock is held, so that an older state never overwrites
            // a newer state.
            let file = file.lock();
            let write = || {
                let text = serde_json::to_vec(&*state_rx.borrow())?;
                file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
                skiff_util::files::ensure(&file, &text, skiff_util::files::Access::Private)
            };
            write().with_context(|| format!("cannot write {}", file.display()))
        });
        saved.await?
    }
}

impl Devices {
    /// Prepares the devices that a container gets from plug-ins.
    pub(crate) async fn prepare_plugin_devices(
        &self,
        pod: &Pod,
        container: &Container,
    ) -> anyhow::Result<Access> {
        let mut combined = Access::default();
        for (resource, count) in requested_device_counts(container).collect::<Vec<_>>() {
            let holders = self.built_in_devices_by_pod(&resource);
            // Skip the resource if no device plug-in manages it. Also skip it if the agent itself
            // gave the pod these GPUs before the plug-in registered. The pod keeps those GPUs.
            if !self.plugins.manages_resource(&resource) || holders.contains_key(uid(pod)) {
                continue;
            }
            let built_in = holders.into_values().flatten().collect();
            let request = ContainerDeviceRequest {
                pod,
                container: &container.name,
                resource: &resource,
                count,
                built_in,
            };
            let granted = self.plugins.prepare_devices(&request).await;
            combined.merge(granted.with_context(|| format!("cannot get {resource}"))?);
        }
        Ok(combined)
    }

    /// Returns the IDs of the devices of `resource` that the agent has assigned by itself, without
    /// a device plug-in. The map's key is the UID of the pod that uses the devices.
    fn built_in_devices_by_pod(&self, resource: &str) -> BTreeMap<String, Vec<String>> {
        let assignments = self.assignments.lock();
        let all = assignments
            .iter()
            .map(|(uid, assigned)| (uid.clone(), assigned.allocation.ids_of(resource)));
        all.filter(|(_, ids)| !ids.is_empty()).collect()
    }
}
