//! Assigns GPUs, and the devices of device plug-ins, to containers.
//!
//! - [`facts`] detects the machine's GPUs.
//! - [`offer`] finds out which of these GPUs the runtime can give to a container, and how.
//! - [`allocate`] chooses the GPUs for a pod, without any I/O.
//! - [`Devices`] tracks the assignments.
//!
//! The offered GPUs are part of the node's capacity, as `nvidia.com/gpu` or `amd.com/gpu`. An
//! admitted pod gets whole devices, which its containers receive through Docker's device requests.
//!
//! Assignments are stored only in Docker. A pod's sandbox has the pod's allocation in a label, and
//! a restarted agent reads the labels back before it admits pods.
//!
//! Sharing a GPU, device health and other hardware need a device plug-in; see `plugin`. If a
//! plug-in registers for the resource of the built-in GPUs, the plug-in takes over that resource.

pub(crate) mod allocate;
pub(crate) mod facts;
pub(crate) mod offer;
pub(crate) mod plugin;

#[cfg(test)]
mod docker_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Container as Spec, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use parking_lot::Mutex;
use skiff_api::pod::uid;
use tokio::sync::Notify;
use tracing::warn;

pub(crate) use allocate::Allocation;
pub(crate) use allocate::Short;
pub(crate) use offer::{Offers, Pool};

use crate::config::Config;
use crate::runtime::{Container, DeviceRequest, labels};

/// Environment variable that tells NVIDIA's tools which GPUs a container sees.
pub(crate) const VISIBLE: &str = "NVIDIA_VISIBLE_DEVICES";
/// The value of [`VISIBLE`] that gives a container no GPU and no driver. An image may set the
/// variable to `all`. Without this value, its container would see every GPU if NVIDIA's runtime is
/// Docker's default.
const NO_VISIBLE_GPUS: &str = "void";

/// Tracks a node's devices, and which pods have them.
#[derive(Debug, Default)]
pub(crate) struct Devices {
    offers: Offers,
    assignments: Mutex<BTreeMap<String, AssignedDevices>>,
    /// Notified when devices are released.
    released: Notify,
    pub(crate) plugins: Arc<plugin::DevicePlugins>,
}

/// The devices that are assigned to one pod.
#[derive(Debug, Default)]
struct AssignedDevices {
    allocation: Allocation,
    /// Whether the pod is terminating, which means that its devices will soon be free.
    is_terminating: bool,
}

/// The reasons why a pod cannot get the devices that it requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Refused {
    /// The node has too few devices, even after the terminating pods release theirs.
    Short(Short),
    /// There will be enough devices when the terminating pods have released theirs.
    NotYet,
}

/// The runtime settings that give one container access to its devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Granted {
    /// The device requests to pass to the container runtime.
    pub requests: Vec<DeviceRequest>,
    /// The value for the environment variable [`VISIBLE`]. It is `None` on a node without NVIDIA
    /// GPUs.
    pub visible: Option<String>,
}

/// Returns whether `resource` is the name of a GPU resource, such as `nvidia.com/gpu`.
pub(crate) fn is_gpu(resource: &str) -> bool {
    resource.split_once('/').is_some_and(|(_, class)| class == offer::GPU_CLASS)
}

impl Devices {
    /// Starts to track the devices in `offers`. At first, all of them are free.
    /// Also loads the saved assignments of device plug-ins from the data directory.
    pub(crate) fn open(config: &Config, offers: Offers) -> Self {
        let plugins = Arc::new(plugin::DevicePlugins::open(config, &offers));
        Self { offers, plugins, ..Self::default() }
    }

    /// Returns the number of built-in devices for each resource. Built-in devices are the GPUs that
    /// need no plug-in.
    pub(crate) fn capacity(&self) -> BTreeMap<String, Quantity> {
        let count = |pool: &Pool| Quantity(pool.ids.len().to_string());
        self.offers.pools.iter().map(|(name, pool)| (name.clone(), count(pool))).collect()
    }

    /// Restores a pod's device assignment from the label of the pod's sandbox.
    ///
    /// A pod without a sandbox has finished, and keeps no devices. The labels of other containers
    /// are not trusted, because a container inherits arbitrary labels from its image.
    pub(crate) fn adopt(&self, uid: &str, containers: &[Container]) {
        let sandboxes = containers
            .iter()
            .filter(|container| container.label(labels::CONTAINER) == labels::SANDBOX);
        let mut values = sandboxes.map(|sandbox| sandbox.label(labels::DEVICES));
        let Some(label) = values.find(|text| !text.is_empty()) else { return };
        match serde_json::from_str(label) {
            Ok(allocation) => {
                let assigned = AssignedDevices { allocation, is_terminating: false };
                self.assignments.lock().entry(uid.to_owned()).or_insert(assigned);
            }
            Err(error) => {
                warn!(
                    uid,
                    told = label,
                    %error,
                    "cannot parse the sandbox's label that lists the pod's devices"
                )
            }
        }
    }

    /// Reserves the devices that the pod requests. If the pod already has devices, it keeps them.
    pub(crate) fn allocate(&self, pod: &Pod) -> Result<(), Refused> {
        let mut assignments = self.assignments.lock();
        if assignments.contains_key(uid(pod)) {
            return Ok(());
        }
        let free_devices = |taken: BTreeSet<&str>| -> BTreeMap<String, Vec<String>> {
            let free_ids = |pool: &Pool| {
                pool.ids.iter().filter(|id| !taken.contains(id.as_str())).cloned().collect()
            };
            let pools =
                self.offers.pools.iter().filter(|(name, _)| !self.plugins.manages_resource(name));
            pools.map(|(name, pool)| (name.clone(), free_ids(pool))).collect()
        };
        let taken = assignments.values().flat_map(|assigned| assigned.allocation.ids()).collect();
        match allocate::allocate(pod, free_devices(taken)) {
            Ok(allocation) if allocation.is_empty() => Ok(()),
            Ok(allocation) => {
                assignments.insert(
                    uid(pod).to_owned(),
                    AssignedDevices { allocation, is_terminating: false },
                );
                Ok(())
            }
            Err(short) => {
                // Check whether the pod would fit once the terminating pods are gone.
                let remaining = assignments.values().filter(|assigned| !assigned.is_terminating);
                let taken = remaining.flat_map(|assigned| assigned.allocation.ids()).collect();
                let fits_later = allocate::allocate(pod, free_devices(taken)).is_ok();
                Err(if fits_later { Refused::NotYet } else { Refused::Short(short) })
            }
        }
    }

    /// Records that the pod is terminating, so that new pods can wait for its devices.
    pub(crate) fn ends(&self, uid: &str) {
        if let Some(assigned) = self.assignments.lock().get_mut(uid) {
            assigned.is_terminating = true;
        }
    }

    /// Releases the devices of a pod whose containers have stopped.
    pub(crate) fn release(&self, uid: &str) {
        self.plugins.release_pod_devices(uid);
        if self.assignments.lock().remove(uid).is_some() {
            self.released.notify_waiters();
        }
    }

    /// Returns the devices of the pod's containers as JSON, for a label of the pod's sandbox.
    /// Returns `None` if the pod has no devices.
    pub(crate) fn label(&self, pod: &Pod) -> Option<String> {
        let assignments = self.assignments.lock();
        assignments
            .get(uid(pod))
            .and_then(|assigned| serde_json::to_string(&assigned.allocation).ok())
    }

    /// Returns the settings that give `container` its devices. If terminating pods still use the
    /// devices, waits until they are released.
    pub(crate) async fn grant(&self, pod: &Pod, container: &Spec) -> anyhow::Result<Granted> {
        loop {
            let mut released = std::pin::pin!(self.released.notified());
            // Other pods may release devices. Start to listen for releases before trying to
            // allocate. Otherwise, a release between the attempt and the wait would be missed.
            released.as_mut().enable();
            match self.allocate(pod) {
                Ok(()) => break,
                Err(Refused::Short(short)) => return Err(short.into()),
                Err(Refused::NotYet) => released.await,
            }
        }
        let assignments = self.assignments.lock();
        let container_devices =
            assignments.get(uid(pod)).and_then(|assigned| assigned.allocation.of(&container.name));
        let mut granted = Granted {
            requests: Vec::new(),
            visible: self.offers.nvidia.then(|| NO_VISIBLE_GPUS.to_owned()),
        };
        for (resource, ids) in container_devices.into_iter().flatten() {
            let pool = self.offers.pools.get(resource).with_context(|| {
                format!("the container runtime no longer serves devices of the resource {resource}")
            })?;
            if pool.driver == offer::NVIDIA {
                granted.visible = Some(ids.join(","));
            }
            granted.requests.push(DeviceRequest { driver: pool.driver.into(), ids: ids.clone() });
        }
        Ok(granted)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::testing::{at, from_json};
    use crate::runtime::State;

    fn gpus(ids: &[&str]) -> Devices {
        let ids = ids.iter().map(|id| (*id).to_owned()).collect();
        let pools = [("nvidia.com/gpu".to_owned(), Pool { driver: offer::NVIDIA, ids })];
        Devices { offers: Offers { pools: pools.into(), nvidia: true }, ..Devices::default() }
    }

    fn pod(uid: &str, count: u32) -> Pod {
        let limits = match count {
            0 => json!({}),
            count => json!({"nvidia.com/gpu": count.to_string()}),
        };
        let containers = json!([{"name": "a", "resources": {"limits": limits}}]);
        crate::pod::testing::named_pod(uid, json!({"containers": containers}))
    }

    fn try_grant(devices: &Devices, pod: &Pod) -> anyhow::Result<Granted> {
        let granted = devices.grant(pod, &pod.spec.as_ref().unwrap().containers[0]);
        granted.now_or_never().expect("it need not wait")
    }

    fn grant(devices: &Devices, pod: &Pod) -> Granted {
        try_grant(devices, pod).unwrap()
    }

    fn container(name: &str, label: &str, running: bool) -> Container {
        let labels: Value = json!({labels::CONTAINER: name, labels::DEVICES: label});
        let state = match running {
            true => State::Running { pid: 1, started: at(0) },
            false => State::Created,
        };
        let mut found = crate::pod::testing::container(name, 0, state);
        found.labels = from_json(labels);
        found
    }

    #[test]
    fn devices_are_exclusive_until_released() {
        let devices = gpus(&["a", "b", "c"]);
        let first = pod("1", 1);
        let second = pod("2", 2);
        let late = pod("3", 1);
        devices.allocate(&first).unwrap();
        devices.allocate(&second).unwrap();
        devices.allocate(&first).expect("it has what it asks for");
        let short = Short { resource: "nvidia.com/gpu".into(), asked: 1, free: 0 };
        assert_eq!(devices.allocate(&late), Err(Refused::Short(short)));
        let request = |ids: &[&str]| DeviceRequest {
            driver: "nvidia".into(),
            ids: ids.iter().map(|id| (*id).to_owned()).collect(),
        };
        assert_eq!(grant(&devices, &first).requests, [request(&["a"])]);
        assert_eq!(grant(&devices, &second).requests, [request(&["b", "c"])]);
        assert_eq!(grant(&devices, &second).visible.as_deref(), Some("b,c"));
        devices.release("1");
        devices.allocate(&late).unwrap();
        assert_eq!(grant(&devices, &late).requests, [request(&["a"])]);
    }

    #[tokio::test]
    async fn containers_wait_for_devices_of_ending_pods() {
        let devices = gpus(&["a", "b"]);
        devices.allocate(&pod("1", 2)).unwrap();
        devices.ends("1");
        let late = pod("2", 2);
        let large = pod("3", 3);
        assert_eq!(devices.allocate(&late), Err(Refused::NotYet));
        assert!(matches!(devices.allocate(&large), Err(Refused::Short(_))), "it never will fit");
        let container = &late.spec.as_ref().unwrap().containers[0];
        let mut waits = std::pin::pin!(devices.grant(&late, container));
        assert!(waits.as_mut().now_or_never().is_none());
        devices.release("1");
        assert_eq!(waits.await.unwrap().requests[0].ids, ["a", "b"]);
    }

    #[test]
    fn containers_without_a_request_see_no_gpu() {
        let devices = gpus(&["a"]);
        let granted = grant(&devices, &pod("1", 0));
        assert_eq!(granted, Granted { requests: vec![], visible: Some("void".into()) });
        assert_eq!(grant(&Devices::default(), &pod("1", 0)), Granted::default());
        assert_eq!(devices.label(&pod("1", 0)), None);
    }

    #[test]
    fn allocations_are_read_back_from_containers() {
        let devices = gpus(&["a", "b"]);
        devices.allocate(&pod("1", 1)).unwrap();
        let label = devices.label(&pod("1", 1)).unwrap();
        let cases = [
            ("running", vec![container(labels::SANDBOX, &label, true)], true),
            ("only its sandbox is left", vec![container(labels::SANDBOX, &label, false)], true),
            ("from an image", vec![container("a", &label, true)], false),
            ("ended", vec![container("a", &label, false)], false),
            ("without a label", vec![container(labels::SANDBOX, "", true)], false),
            ("damaged", vec![container(labels::SANDBOX, "{", true)], false),
        ];
        for (name, containers, held) in cases {
            let next = gpus(&["a", "b"]);
            next.adopt("1", &containers);
            let expected = if held { "b" } else { "a" };
            next.allocate(&pod("2", 1)).unwrap();
            assert_eq!(grant(&next, &pod("2", 1)).requests[0].ids, [expected], "{name}");
        }
    }

    #[test]
    fn devices_that_are_no_longer_offered_are_an_error() {
        let devices = gpus(&["a"]);
        devices.allocate(&pod("1", 1)).unwrap();
        let label = devices.label(&pod("1", 1)).unwrap();
        let next = Devices::default();
        next.adopt("1", &[container(labels::SANDBOX, &label, true)]);
        let error = try_grant(&next, &pod("1", 1)).unwrap_err().to_string();
        assert!(error.contains("no longer serves"), "{error}");
    }
}
