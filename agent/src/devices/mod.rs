//! Assigns GPUs and the devices of plug-ins to containers.
//!
//! [`facts`] detects the machine's GPUs, [`offer`] finds out which of them the runtime
//! can give to a container, and how; [`allocate`] assigns them and is pure. [`Devices`]
//! tracks the assignments: offered devices are part of the node's capacity as
//! `nvidia.com/gpu` or `amd.com/gpu`, an admitted pod is allocated whole devices, and
//! its containers get them by device requests.
//!
//! Assignments are stored only on the containers. Each carries its pod's allocation as
//! a label, so a restarted agent reads it back before it admits pods.
//!
//! Parts of a GPU, device health and other hardware need a device plug-in; see `plugin`. One
//! for the resource of the built-in GPUs takes it over.

pub mod allocate;
pub mod facts;
pub mod offer;
pub(crate) mod plugin;

#[cfg(test)]
mod docker_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container as Spec, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use parking_lot::Mutex;
use skiff_api::pod::uid;
use tokio::sync::Notify;
use tracing::warn;

pub use allocate::{Allocation, Short};
pub use offer::{Offers, Pool};

use crate::config::Config;
use crate::runtime::{Container, DeviceRequest, labels};

/// Environment variable that tells NVIDIA's tools which GPUs a container sees.
pub const VISIBLE: &str = "NVIDIA_VISIBLE_DEVICES";
/// Value of [`VISIBLE`] for no GPU and no driver. Without it, an image that sets `all` would see
/// every GPU if NVIDIA's runtime is Docker's default.
const NO_VISIBLE_GPUS: &str = "void";

/// The devices of a node and their assignments.
#[derive(Debug, Default)]
pub struct Devices {
    offers: Offers,
    assignments: Mutex<BTreeMap<String, AssignedDevices>>,
    /// Notified when devices are released.
    released: Notify,
    pub(crate) plugins: Arc<plugin::Plugins>,
}

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::UnwindSafe for Devices {}
impl std::panic::RefUnwindSafe for Devices {}

/// The devices of one pod.
#[derive(Debug, Default)]
struct AssignedDevices {
    allocation: Allocation,
    /// Whether the pod is ending, so that its devices will soon be free.
    is_terminating: bool,
}

/// Reasons why a pod cannot have its devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refused {
    /// Pods that keep running have them.
    Short(Short),
    /// Pods that are ending still have them.
    NotYet,
}

/// The devices of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Granted {
    /// Device requests to the runtime.
    pub requests: Vec<DeviceRequest>,
    /// Value of [`VISIBLE`]; `None` on a node without NVIDIA GPUs.
    pub visible: Option<String>,
}

/// Whether a resource is a GPU that nodes offer.
pub fn is_gpu(resource: &str) -> bool {
    resource.split_once('/').is_some_and(|(_, class)| class == offer::GPU_CLASS)
}

impl Devices {
    /// Tracks these offers, all free.
    pub fn new(offers: Offers) -> Self {
        Self { offers, ..Self::default() }
    }

    /// Like [`Self::new`], with the plug-ins' assignments from the data directory.
    pub(crate) fn open(config: &Config, offers: Offers) -> Self {
        let plugins = Arc::new(plugin::Plugins::open(config, &offers));
        Self { plugins, ..Self::new(offers) }
    }

    /// Number of built-in devices by resource.
    pub fn capacity(&self) -> BTreeMap<String, Quantity> {
        let count = |pool: &Pool| Quantity(pool.ids.len().to_string());
        self.offers.pools.iter().map(|(name, pool)| (name.clone(), count(pool))).collect()
    }

    /// Adopts the devices in the label of a pod's sandbox. A pod without one has ended, and
    /// keeps none. Other containers inherit their image's labels, which may say anything.
    pub fn adopt(&self, uid: &str, containers: &[Container]) {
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
            Err(error) => warn!(uid, told = label, %error, "cannot read which devices the pod has"),
        }
    }

    /// Reserves the devices that the pod requests. It keeps those that it has.
    pub fn allocate(&self, pod: &Pod) -> Result<(), Refused> {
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

    /// Marks the pod as ending.
    pub fn ends(&self, uid: &str) {
        if let Some(assigned) = self.assignments.lock().get_mut(uid) {
            assigned.is_terminating = true;
        }
    }

    /// Releases the devices of an ended pod.
    pub fn release(&self, uid: &str) {
        self.plugins.release(uid);
        if self.assignments.lock().remove(uid).is_some() {
            self.released.notify_waiters();
        }
    }

    /// The allocation as a label for the pod's sandbox; `None` for a pod without
    /// devices.
    pub fn label(&self, pod: &Pod) -> Option<String> {
        let assignments = self.assignments.lock();
        assignments
            .get(uid(pod))
            .and_then(|assigned| serde_json::to_string(&assigned.allocation).ok())
    }

    /// The devices of one container. Waits until ending pods have released them.
    pub async fn grant(&self, pod: &Pod, container: &Spec) -> Result<Granted, String> {
        loop {
            let mut released = std::pin::pin!(self.released.notified());
            // Registers for notifications first, so that no release is missed.
            released.as_mut().enable();
            match self.allocate(pod) {
                Ok(()) => break,
                Err(Refused::Short(short)) => return Err(short.to_string()),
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
            let pool = self.offers.pools.get(resource).ok_or_else(|| {
                format!("the container runtime no longer serves devices of {resource}")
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
        Devices::new(Offers { pools: pools.into(), nvidia: true })
    }

    fn pod(uid: &str, count: u32) -> Pod {
        let limits = match count {
            0 => json!({}),
            count => json!({"nvidia.com/gpu": count.to_string()}),
        };
        let containers = json!([{"name": "a", "resources": {"limits": limits}}]);
        crate::pod::testing::named_pod(uid, json!({"containers": containers}))
    }

    fn try_grant(devices: &Devices, pod: &Pod) -> Result<Granted, String> {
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
        let error = try_grant(&next, &pod("1", 1)).unwrap_err();
        assert!(error.contains("no longer serves"), "{error}");
    }
}
