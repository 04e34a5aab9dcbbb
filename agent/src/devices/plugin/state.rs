//! Records the devices that device plug-ins offer, and which containers have them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use skiff_api::pod::{is_sidecar, is_terminal, requests, spec, uid};
use tokio::time::Instant;

use super::messages::{Access, Device, DeviceCandidates, HEALTHY};
use super::register::Connection;
use crate::devices::Short;

/// A disconnected plug-in's devices still count in the node's capacity for this long, as in the
/// kubelet.
const DISCONNECT_GRACE_PERIOD: Duration = Duration::from_secs(300);

/// The devices and assignments of all device plug-ins. This state is saved to disk.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct State {
    /// The resources by name. A resource is kept after its plug-in has disconnected, because
    /// containers that request it would otherwise start without their devices.
    pub(super) resources: BTreeMap<String, Resource>,
}

/// The state of one extended resource, such as `nvidia.com/gpu`: its devices, and which containers
/// use them.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Resource {
    /// The assigned devices, by pod UID and then by container name.
    pub(super) pods: BTreeMap<String, BTreeMap<String, Assignment>>,
    pub(super) capacity: usize,
    pre_start_required: bool,
    #[serde(skip)]
    pub(super) healthy: BTreeSet<String>,
    #[serde(skip)]
    pub(super) plugin: Option<Arc<Connection>>,
    /// The time when a disconnected plug-in's devices stop counting in the node's capacity.
    #[serde(skip)]
    pub(super) expires: Option<Instant>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Assignment {
    pub(super) ids: Vec<String>,
    pub(super) access: Access,
    /// The machine's boot ID when the device plug-in returned `access`. That field has the
    /// container's mounts, device files and variables. The boot ID is `None` while the devices are
    /// only reserved.
    pub(super) boot_id: Option<String>,
}

/// A container's request for a number of devices of one resource.
pub(super) struct ContainerDeviceRequest<'a> {
    pub(super) pod: &'a Pod,
    pub(super) container: &'a str,
    pub(super) resource: &'a str,
    pub(super) count: usize,
    /// The IDs of the GPUs that are already in use. The agent assigned them to pods before a device
    /// plug-in took over `resource`.
    pub(super) built_in: Vec<String>,
}

impl Resource {
    /// Makes `plugin` responsible for this resource. No device counts as healthy until the new
    /// plug-in has sent its list of devices.
    pub(super) fn connect(&mut self, plugin: Arc<Connection>) {
        self.healthy.clear();
        self.pre_start_required = plugin.options.pre_start_required;
        self.plugin = Some(plugin);
        self.expires = None;
    }

    pub(super) fn set_devices(&mut self, devices: Vec<Device>) {
        self.capacity = devices.iter().map(|device| &device.id).collect::<BTreeSet<_>>().len();
        self.healthy = devices
            .into_iter()
            .filter(|device| device.health == HEALTHY)
            .map(|device| device.id)
            .collect();
    }

    pub(super) fn disconnect(&mut self) {
        self.healthy.clear();
        self.plugin = None;
        self.expires = Some(skiff_util::clock::after(Instant::now(), DISCONNECT_GRACE_PERIOD));
    }
}

impl State {
    /// Sets the capacity to zero for each resource whose device plug-in has not reconnected within
    /// the grace period. Returns whether anything changed.
    ///
    /// `built_in` lists the resources that the node can also offer without a plug-in. The node does
    /// so again once the grace period is over and no pod has devices from the plug-in.
    pub(super) fn expire_disconnected_plugins(
        &mut self,
        now: Instant,
        built_in: &BTreeSet<String>,
    ) -> bool {
        let mut changed = false;
        self.resources.retain(|name, resource| {
            if resource.expires.take_if(|expiry| *expiry <= now).is_some() {
                resource.capacity = 0;
                changed = true;
            }
            let is_unused =
                resource.plugin.is_none() && resource.expires.is_none() && resource.pods.is_empty();
            let returns_to_built_in = is_unused && built_in.contains(name);
            changed |= returns_to_built_in;
            !returns_to_built_in
        });
        changed
    }

    /// Returns the first resource that has too few free devices for `pod`. The devices of the pods
    /// in `others` are not free. Requests are counted in the same way as in the scheduler.
    ///
    /// A resource without any healthy device is skipped, because its plug-in may be restarting. The
    /// pod then waits for the plug-in.
    pub(super) fn find_shortage(&self, pod: &Pod, others: &[Arc<Pod>]) -> Option<Short> {
        self.resources.iter().filter(|(_, resource)| !resource.healthy.is_empty()).find_map(
            |(name, resource)| {
                let count = |pod: &Pod| {
                    let milli = requests(pod, None).get(name).copied().unwrap_or_default();
                    usize::try_from(milli / 1000).unwrap_or_default()
                };
                let asked = Some(count(pod)).filter(|asked| *asked > 0)?;
                let used =
                    others.iter().filter(|other| !is_terminal(other)).map(|other| count(other));
                let free = used.fold(resource.healthy.len(), usize::saturating_sub);
                (asked > free).then(|| Short { resource: name.clone(), asked, free })
            },
        )
    }

    pub(super) fn connected_plugin(
        &self,
        request: &ContainerDeviceRequest<'_>,
    ) -> anyhow::Result<Arc<Connection>> {
        let plugin =
            self.resources.get(request.resource).and_then(|resource| resource.plugin.clone());
        plugin.context(
            "no device plug-in is registered for this resource; check the plug-in's pod on this \
             node",
        )
    }

    pub(super) fn needs_pre_start(&self, request: &ContainerDeviceRequest<'_>) -> bool {
        self.resources.get(request.resource).is_some_and(|resource| resource.pre_start_required)
    }

    pub(super) fn assignment(&self, request: &ContainerDeviceRequest<'_>) -> Option<&Assignment> {
        self.resources.get(request.resource)?.pods.get(uid(request.pod))?.get(request.container)
    }

    /// Returns the devices that can be chosen for the container.
    ///
    /// The container must reuse the devices that it had before, and those of the pod's finished
    /// init containers. Otherwise the pod would have more devices than the scheduler counted for
    /// it.
    pub(super) fn device_candidates(
        &self,
        request: &ContainerDeviceRequest<'_>,
    ) -> anyhow::Result<DeviceCandidates> {
        self.connected_plugin(request)?;
        let resource = &self.resources[request.resource];
        let mut free = resource.healthy.clone();
        for gpu in &request.built_in {
            if !resource.healthy.iter().any(|id| is_same_gpu(gpu, id)) {
                bail!(
                    "a pod got the GPU {gpu} before the device plug-in registered, and the \
                     plug-in uses another name for this GPU; delete that pod"
                );
            }
            free.retain(|id| !is_same_gpu(gpu, id));
        }
        let mut reusable =
            self.assignment(request).map(|known| known.ids.clone()).unwrap_or_default();
        for (pod, containers) in &resource.pods {
            for (name, Assignment { ids, .. }) in containers {
                if pod != uid(request.pod)
                    || can_containers_run_concurrently(request.pod, name, request.container)
                {
                    free.retain(|id| !ids.contains(id));
                } else {
                    reusable.extend_from_slice(ids);
                }
            }
        }
        let count = request.count;
        let free_count = free.len();
        if free_count < count {
            bail!(
                "{free_count} devices are healthy and free, but the container needs {count}; \
                 see the device plug-in's log to find out whether devices are unhealthy"
            );
        }
        let available = free.iter().cloned().collect();
        let must_include = reusable.iter().filter_map(|id| free.take(id)).take(count).collect();
        Ok(DeviceCandidates { available, must_include, size: count.try_into().unwrap_or(i32::MAX) })
    }

    /// Reserves devices for the container, and returns their IDs. First takes the earlier devices
    /// of this container and of the pod's finished init containers. Then takes the `preferred`
    /// devices, and then any other free devices.
    pub(super) fn reserve_devices(
        &mut self,
        request: &ContainerDeviceRequest<'_>,
        preferred: &[String],
    ) -> anyhow::Result<Vec<String>> {
        let DeviceCandidates { available, must_include, .. } = self.device_candidates(request)?;
        let mut free: BTreeSet<String> = available.iter().cloned().collect();
        let wanted = must_include.iter().chain(preferred).chain(&available);
        let ids: Vec<String> = wanted.filter_map(|id| free.take(id)).take(request.count).collect();
        self.assign(request, Assignment { ids: ids.clone(), ..Assignment::default() });
        Ok(ids)
    }

    pub(super) fn assign(&mut self, request: &ContainerDeviceRequest<'_>, assignment: Assignment) {
        let pods = &mut self.resources.entry(request.resource.into()).or_default().pods;
        pods.entry(uid(request.pod).into())
            .or_default()
            .insert(request.container.into(), assignment);
    }
}

/// Returns whether two different containers of a pod can run at the same time. They cannot if the
/// earlier one is an init container, unless it is a sidecar.
fn can_containers_run_concurrently(pod: &Pod, first: &str, second: &str) -> bool {
    let mut inits = spec(pod).init_containers.iter().flatten();
    first != second
        && inits.find(|init| init.name == first || init.name == second).is_none_or(is_sidecar)
}

/// Returns whether two IDs refer to the same GPU. `built_in` comes from the agent's own GPU
/// detection, and has the form `[VENDOR/gpu=]UUID`. `id` comes from a device plug-in, and has the
/// form `UUID[::TIME_SLICE]`.
fn is_same_gpu(built_in: &str, id: &str) -> bool {
    built_in.rsplit('=').next() == id.split("::").next()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::testing::{RESOURCE, devices};
    use super::*;
    use crate::pod::testing::pod;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn containers_get_healthy_devices_that_no_other_uses() {
        let inits = json!([{"name": "side", "restartPolicy": "Always"}, {"name": "init"}]);
        let pod =
            pod(json!({"initContainers": inits, "containers": [{"name": "a"}, {"name": "b"}]}));
        let mut state = State::default();
        // Each step continues from the state after the previous step. The columns are: listed
        // devices, built-in GPUs, container, count, preferred devices, expected devices.
        let steps = [
            ("!0 1 2 3 4", "", "side", 1, "", Some("1")),
            ("!0 1 2 3 4", "", "init", 2, "0 1 unknown 4 4", Some("4 2")),
            ("!0 1 2 3 4", "", "a", 1, "3", Some("4")),
            ("!0 1 2 3 4", "", "b", 3, "", None),
            ("!0 1 2 3 4", "", "b", 2, "", Some("2 3")),
            ("0 1 2 3 4", "", "b", 2, "0", Some("2 3")),
            ("0 1 !2 3 4", "", "b", 2, "", Some("3 0")),
            ("x::0 x::1 y::0", "nvidia.com/gpu=x", "a", 1, "", Some("y::0")),
            ("x::0 x::1 y::0", "7", "b", 1, "", None),
        ];
        for (step, (listed, built_in, container, count, preferred, expected)) in
            steps.into_iter().enumerate()
        {
            let resource = state.resources.entry(RESOURCE.into()).or_default();
            resource.connect(Arc::default());
            resource.set_devices(devices(listed));
            let request = ContainerDeviceRequest {
                pod: &pod,
                container,
                resource: RESOURCE,
                count,
                built_in: words(built_in),
            };
            assert_eq!(
                state.reserve_devices(&request, &words(preferred)).ok(),
                expected.map(words),
                "{step}"
            );
        }
    }

    #[test]
    fn a_lost_plugin_leaves_no_capacity_or_the_built_in_one() {
        let mut state = State::default();
        for name in words("gpu held other") {
            let resource = state.resources.entry(name).or_default();
            resource.set_devices(devices("0 1"));
            resource.disconnect();
        }
        state.resources.get_mut("held").unwrap().pods.insert("uid".into(), BTreeMap::new());
        let built_in = words("gpu held").into_iter().collect();
        assert!(!state.expire_disconnected_plugins(Instant::now(), &built_in));
        assert!(
            state.expire_disconnected_plugins(Instant::now() + DISCONNECT_GRACE_PERIOD, &built_in)
        );
        let left =
            state.resources.iter().map(|(name, resource)| (name.as_str(), resource.capacity));
        assert_eq!(left.collect::<Vec<_>>(), [("held", 0), ("other", 0)]);
    }
}
