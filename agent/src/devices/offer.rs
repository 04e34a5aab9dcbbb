//! Finds out which devices the container runtime can give to a container, and through which driver.
//!
//! Recent versions of Docker list the devices that they know through the Container Device Interface
//! (CDI). But no version reports whether it has NVIDIA's own device driver. Docker has that driver
//! if `nvidia-container-runtime-hook` was in its `PATH` when it started.
//!
//! On a machine with NVIDIA GPUs, the agent therefore starts a test container from the sandbox
//! image, with a request for zero GPUs. Docker either accepts the request, or reports that it has
//! no such driver.

use std::collections::BTreeMap;

use tracing::{debug, info, warn};

use super::facts::Facts;
use crate::config::Config;
use crate::runtime::{ContainerSpec, DeviceRequest, Runtime, RuntimeError, labels, sandbox_image};

/// The name of Docker's device driver for NVIDIA GPUs. The driver needs the program
/// `nvidia-container-runtime-hook` from NVIDIA's container toolkit.
pub(crate) const NVIDIA: &str = "nvidia";
/// The name of Docker's device driver for the Container Device Interface (CDI). It handles devices
/// that are requested by their CDI name.
pub(super) const CDI: &str = "cdi";
/// Resource name of NVIDIA GPUs.
const NVIDIA_GPU: &str = "nvidia.com/gpu";
/// The only class of CDI devices that the node offers. The vendor does not matter.
pub(super) const GPU_CLASS: &str = "gpu";
/// Docker's error message for an unknown driver.
const NO_DRIVER: &str = "could not select device driver";

/// The devices that a node offers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Offers {
    /// The offered devices, by resource name.
    pub pools: BTreeMap<String, Pool>,
    /// Whether the machine has NVIDIA GPUs. If so, every container must be told which GPUs it may
    /// see. Otherwise, a Docker whose default runtime is NVIDIA's may show all GPUs to the
    /// container.
    pub nvidia: bool,
}

/// The devices that a node offers under one resource name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pool {
    /// The name of Docker's device driver through which containers request these devices.
    pub driver: &'static str,
    /// The IDs of the devices, in the form that `driver` expects.
    pub ids: Vec<String>,
}

/// Detects the devices that the runtime can give to containers. A resource is skipped if `config`
/// lists it as an extended resource, because the user then specifies its quantity.
pub(crate) async fn find(facts: &Facts, runtime: &dyn Runtime, config: &Config) -> Offers {
    let known = match runtime.version().await {
        Ok(version) => version.devices,
        Err(error) => {
            debug!(%error, "cannot read the container runtime's list of devices");
            Vec::new()
        }
    };
    let mut pools = group_cdi_devices(&known);
    let is_offered =
        pools.contains_key(NVIDIA_GPU) || config.extended_resources.contains_key(NVIDIA_GPU);
    if !facts.nvidia.is_empty() && !is_offered {
        match supports_nvidia_driver(runtime, config).await {
            Ok(true) => {
                pools
                    .insert(NVIDIA_GPU.into(), Pool { driver: NVIDIA, ids: nvidia_gpu_ids(facts) });
            }
            Ok(false) => {
                let warning = "Docker has no driver for the machine's GPUs: install the NVIDIA \
                               container toolkit and restart Docker and Skiff";
                skiff_client::machine_problems::warn("GpusNotOffered", warning.into());
            }
            Err(error) => {
                let warning = format!(
                    "the machine's GPUs are not offered, because the check whether Docker \
                     supports them failed: {error}"
                );
                skiff_client::machine_problems::warn("GpusNotOffered", warning);
            }
        }
    }
    pools.retain(|name, _| !config.extended_resources.contains_key(name));
    for (resource, pool) in &pools {
        info!(
            resource,
            count = pool.ids.len(),
            driver = pool.driver,
            "the node offers devices to pods"
        );
    }
    Offers { pools, nvidia: !facts.nvidia.is_empty() }
}

/// Groups CDI device names such as `nvidia.com/gpu=0` by their resource.
///
/// One device can have several names. Names that contain a UUID are preferred, because they do not
/// depend on the PCI slot. The name `all` is skipped, because it is not a single device.
fn group_cdi_devices(cdi_names: &[String]) -> BTreeMap<String, Pool> {
    let mut kinds: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for name in cdi_names {
        let Some((kind, device)) = name.split_once('=') else { continue };
        if super::is_gpu(kind) && device != "all" {
            kinds.entry(kind).or_default().push(device);
        }
    }
    let pool = |kind: &str, mut devices: Vec<&str>| {
        let is_uuid = |device: &&str| device.starts_with("GPU-") || device.starts_with("MIG-");
        if devices.iter().any(is_uuid) {
            devices.retain(is_uuid);
        }
        devices.sort_by_key(|device| (device.parse::<u32>().unwrap_or(u32::MAX), *device));
        devices.dedup();
        let ids = devices.into_iter().map(|device| format!("{kind}={device}")).collect();
        Pool { driver: CDI, ids }
    };
    kinds.into_iter().map(|(kind, devices)| (kind.to_owned(), pool(kind, devices))).collect()
}

/// Returns an ID for each NVIDIA GPU of the machine. The IDs are the GPUs' UUIDs. If any UUID is
/// unknown, the IDs are the GPUs' numbers (0, 1, and so on) instead.
fn nvidia_gpu_ids(facts: &Facts) -> Vec<String> {
    let uuids: Option<Vec<String>> = facts.nvidia.iter().map(|gpu| gpu.uuid.clone()).collect();
    uuids.unwrap_or_else(|| (0..facts.nvidia.len()).map(|number| number.to_string()).collect())
}

/// Starts a test container to find out whether the runtime accepts a device request for NVIDIA's
/// driver.
async fn supports_nvidia_driver(
    runtime: &dyn Runtime,
    config: &Config,
) -> Result<bool, RuntimeError> {
    let mut labels = config.container_labels();
    // Give the test container the label of a sandbox, although it belongs to no pod. The agent then
    // does not measure its resource usage.
    labels.insert(labels::CONTAINER.into(), labels::SANDBOX.into());
    let spec = ContainerSpec {
        name: format!("skiff_{}_devices_{}", config.instance, config.node_name),
        labels,
        image: sandbox_image::name(),
        entrypoint: vec![sandbox_image::PAUSE_PATH.into()],
        network: "none".into(),
        devices: vec![DeviceRequest { driver: NVIDIA.into(), ids: Vec::new() }],
        ..ContainerSpec::default()
    };
    // Remove any test container that an earlier agent left behind when it was killed.
    runtime.remove(&spec.name).await?;
    let id = runtime.create(&spec).await?;
    let started = runtime.start(&id).await;
    if let Err(error) = runtime.remove(&id).await {
        warn!(%error, id, "cannot remove the container that tested Docker's GPU support");
    }
    match started {
        Ok(()) => Ok(true),
        Err(RuntimeError::Refused(message)) if message.contains(NO_DRIVER) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::facts::Gpu;
    use super::*;
    use crate::runtime::fake::FakeRuntime;

    fn names(all: &[&str]) -> Vec<String> {
        all.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_device_with_several_names_counts_once() {
        let cases = [
            (
                "numbers",
                &["amd.com/gpu=all", "amd.com/gpu=10", "amd.com/gpu=9"][..],
                "amd.com/gpu",
                &["9", "10"][..],
            ),
            (
                "numbers and UUIDs",
                &["nvidia.com/gpu=0", "nvidia.com/gpu=GPU-1", "nvidia.com/gpu=all"],
                "nvidia.com/gpu",
                &["GPU-1"],
            ),
            (
                "parts of a GPU",
                &["nvidia.com/gpu=1:0", "nvidia.com/gpu=MIG-2", "nvidia.com/gpu=GPU-1"],
                "nvidia.com/gpu",
                &["GPU-1", "MIG-2"],
            ),
            (
                "of another class",
                &["vendor.com/nic=0", "gpu", "vendor.com=1"],
                "vendor.com/nic",
                &[],
            ),
        ];
        for (name, known, resource, expected) in cases {
            let expected: Vec<_> =
                expected.iter().map(|device| format!("{resource}={device}")).collect();
            let found = group_cdi_devices(&names(known));
            let found = found.get(resource).map(|pool| pool.ids.clone()).unwrap_or_default();
            assert_eq!(found, expected, "{name}");
        }
    }

    #[test]
    fn gpus_without_a_uuid_are_identified_by_index() {
        let gpu = |uuid: Option<&str>| Gpu { uuid: uuid.map(str::to_owned), ..Gpu::default() };
        let facts = |gpus: Vec<Gpu>| Facts { nvidia: gpus, ..Facts::default() };
        assert_eq!(nvidia_gpu_ids(&facts(vec![gpu(Some("a")), gpu(Some("b"))])), ["a", "b"]);
        assert_eq!(nvidia_gpu_ids(&facts(vec![gpu(Some("a")), gpu(None)])), ["0", "1"]);
    }

    #[tokio::test]
    async fn the_runtime_is_asked_only_on_machines_with_gpus() {
        let gpus = Facts {
            nvidia: vec![Gpu { uuid: Some("GPU-1".into()), ..Gpu::default() }],
            ..Facts::default()
        };
        let mut config = Config::new("n", "/tmp/none");
        let fake = Arc::new(FakeRuntime::new());
        sandbox_image::ensure(fake.as_ref()).await.unwrap();
        let nothing = find(&Facts::default(), fake.as_ref(), &config).await;
        assert_eq!(nothing, Offers::default());
        assert!(!fake.calls().iter().any(|call| call.starts_with("create")));

        let unserved = find(&gpus, fake.as_ref(), &config).await;
        assert_eq!(unserved, Offers { nvidia: true, ..Offers::default() });

        fake.serve_devices(&[NVIDIA], &[]);
        let served = find(&gpus, fake.as_ref(), &config).await;
        let pool = Pool { driver: NVIDIA, ids: names(&["GPU-1"]) };
        assert_eq!(served.pools, BTreeMap::from([(NVIDIA_GPU.to_owned(), pool)]));
        let left = fake.list(&BTreeMap::new()).await.unwrap();
        assert!(left.is_empty(), "{left:?}");

        fake.serve_devices(&[NVIDIA, CDI], &["nvidia.com/gpu=GPU-1", "amd.com/gpu=0"]);
        let named = find(&gpus, fake.as_ref(), &config).await;
        let drivers: Vec<_> = named.pools.values().map(|pool| pool.driver).collect();
        assert_eq!(drivers, [CDI, CDI]);

        config.extended_resources.insert(NVIDIA_GPU.into(), "8".into());
        let counted = find(&gpus, fake.as_ref(), &config).await;
        assert_eq!(counted.pools.keys().collect::<Vec<_>>(), ["amd.com/gpu"]);
    }
}
