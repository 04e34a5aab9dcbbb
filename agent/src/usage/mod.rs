//! Measures the resource usage of the node and its pods when a client requests it.
//!
//! The CPU usage is computed from the difference between two readings. The earlier reading comes
//! from a recent request. If there is no such reading, the request takes one and waits for a
//! second. Nothing is measured while there are no requests.
//!
//! This file takes the readings. `summary.rs`, `resource_metrics.rs` and `cadvisor.rs` present them
//! in the kubelet's three formats. The other files each measure one thing.

mod disk;
mod network;
mod node;
mod pod_cpu;
mod process;
mod volumes;

mod cadvisor;
mod resource_metrics;
mod summary;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use jiff::Timestamp;
use serde_json::Value;
use skiff_api::pod::{spec, uid};
use skiff_util::clock::elapsed;
use tokio::sync::Mutex;

use crate::pod::resources::memory_limit_of;
use crate::pod::workers::PodWorkers;
use crate::runtime::{Container, Details, Result, Runtime, State, Stats, labels, processes};
use crate::volume::driver::StorageUsage;
use disk::DiskCache;
use node::NodeUsage;
use pod_cpu::CpuTotals;
use process::ProcessUsage;
use summary::{StorageAndNetwork, Summary};

/// The CPU usage is computed from two readings. This is the minimum time between them.
const MIN_WINDOW: Duration = Duration::from_secs(1);
/// The CPU usage is computed from two readings. This is the preferred time between them. It is long
/// enough that autoscalers do not react to every short peak.
const PREFERRED_WINDOW: Duration = Duration::from_secs(10);
/// The maximum age of a CPU time measurement. Older measurements are not used to compute the CPU
/// usage.
const MAX_READING_AGE: Duration = Duration::from_secs(60);
/// Number of cgroups that are read at the same time.
const MAX_CONCURRENT_READS: usize = 8;

/// Measures resource usage on one node.
pub(crate) struct Meter {
    runtime: Arc<dyn Runtime>,
    container_selector: BTreeMap<String, String>,
    node: String,
    workers: Arc<PodWorkers>,
    /// The directory `pods` in the data directory, which contains the pods' volumes.
    pods_dir: PathBuf,
    /// Recent measurements of the CPU time and memory of the node and its containers, the oldest
    /// first.
    recent: Mutex<Vec<Reading>>,
    cpu_totals: parking_lot::Mutex<CpuTotals>,
    disk: Mutex<DiskCache>,
}

/// The usage counters of the node and of all its containers at one point in time.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Reading {
    at: Timestamp,
    node: NodeUsage,
    /// The agent's own process.
    agent: Option<ProcessUsage>,
    /// The main process of the container runtime.
    runtime: Option<ProcessUsage>,
    containers: Vec<ContainerUsage>,
    /// The CPU time of each pod by UID, including the time of its containers that have exited.
    pod_cpu_nanos: HashMap<String, u64>,
    /// The CPU time of all pods together, including the pods that have ended.
    all_pods_cpu_nanos: u64,
    /// The start time of each pod's sandbox, by pod UID.
    sandbox_starts: HashMap<String, Timestamp>,
    /// The memory limits in the pods' own `spec.resources`, by pod UID.
    pod_memory_limits: HashMap<String, u64>,
    /// Whether every running container was measured.
    is_complete: bool,
}

/// The identity and the usage counters of one running container.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct ContainerUsage {
    /// The container's ID in the runtime.
    id: String,
    namespace: String,
    pod: String,
    pub(crate) uid: String,
    pub(crate) name: String,
    started: Timestamp,
    memory_limit: Option<u64>,
    pub(crate) stats: Stats,
    /// The further counters, which only a reading with [`Depth::Detailed`] has.
    details: Option<Details>,
}

/// The part of a [`Reading`] that is about one pod.
struct PodUsage<'a> {
    namespace: &'a str,
    name: &'a str,
    uid: &'a str,
    started: Timestamp,
    cpu_nanos: u64,
    memory_limit: Option<u64>,
    /// The pod's running containers.
    containers: Vec<&'a ContainerUsage>,
}

/// Tells how many counters are read for each container.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    /// Only the CPU time and the memory are read. Autoscalers ask for these often.
    Basic,
    /// The page faults, the swap space and the processes are read too.
    Detailed,
}

impl Meter {
    /// Creates a `Meter`, which measures the resource usage of the node `node` and its containers.
    /// `instance` is the id of the Skiff installation.
    pub(crate) fn new(runtime: Arc<dyn Runtime>, instance: &str, node: &str) -> Self {
        Self {
            runtime,
            container_selector: labels::of_node(instance, node),
            node: node.to_owned(),
            workers: Arc::default(),
            pods_dir: PathBuf::new(),
            recent: Mutex::default(),
            cpu_totals: Default::default(),
            disk: Mutex::default(),
        }
    }

    /// Adds access to the node's pods. The usage reports need the pods to describe volumes, probes
    /// and image names.
    pub(crate) fn with_pods(self, workers: Arc<PodWorkers>, data_dir: &Path) -> Self {
        Self { workers, pods_dir: data_dir.join("pods"), ..self }
    }

    async fn take_reading(&self, depth: Depth) -> Result<Reading> {
        let running = self.runtime.running(&self.container_selector).await?;
        let (sandboxes, containers): (Vec<_>, Vec<_>) = running
            .into_iter()
            .partition(|container| container.label(labels::CONTAINER) == labels::SANDBOX);

        // Keep a pod's CPU time until even its sandbox has stopped. The total then survives
        // restarts of the pod's containers.
        self.cpu_totals.lock().pods.retain(|uid, _| {
            let mut running = sandboxes.iter().chain(&containers);
            running.any(|container| container.label(labels::POD_UID) == uid)
        });

        let measured: Vec<_> = futures::stream::iter(containers)
            .map(|container| self.measure(container, depth))
            .buffered(MAX_CONCURRENT_READS)
            .filter_map(std::future::ready)
            .collect()
            .await;
        let mut reading = Reading {
            agent: ProcessUsage::read(std::process::id()),
            runtime: self.runtime.process_id().and_then(ProcessUsage::read),
            sandbox_starts: sandboxes.iter().filter_map(pod_uid_and_start_time).collect(),
            pod_memory_limits: self.pod_memory_limits(),
            is_complete: measured.iter().all(Result::is_ok),
            ..Reading::without_containers()
        };

        let mut cpu_totals = self.cpu_totals.lock();
        for usage in measured.into_iter().flatten() {
            let pod_total = cpu_totals.add_reading(&usage);
            reading.pod_cpu_nanos.insert(usage.uid.clone(), pod_total);
            reading.containers.push(usage);
        }
        reading.all_pods_cpu_nanos = cpu_totals.all_pods_nanos;
        Ok(reading)
    }

    fn pod_memory_limits(&self) -> HashMap<String, u64> {
        let pods = self.workers.pods();
        let limits = pods.iter().filter_map(|pod| {
            let bytes = memory_limit_of(spec(pod), None)?;
            Some((uid(pod).to_owned(), u64::try_from(bytes).ok()?))
        });
        limits.collect()
    }

    /// Returns the current usage counters of all running containers.
    pub(crate) async fn container_usages(&self) -> Result<Vec<ContainerUsage>> {
        Ok(self.take_reading(Depth::Basic).await?.containers)
    }

    /// Reads the usage counters of one container. Returns `None` if the container has exited in the
    /// meantime.
    async fn measure(&self, container: Container, depth: Depth) -> Option<Result<ContainerUsage>> {
        let State::Running { pid, started } = container.state else { return None };
        let stats = match self.runtime.stats(&container.id).await {
            Ok(stats) => stats,
            Err(error) => return processes::process_exists(pid).then_some(Err(error)),
        };
        let details = match depth {
            Depth::Basic => None,
            Depth::Detailed => self.runtime.details(&container.id).await.ok(),
        };
        let memory_limit = container.limits.memory_bytes.filter(|bytes| *bytes > 0);
        let label = |key| container.label(key).to_owned();
        Some(Ok(ContainerUsage {
            id: container.id.clone(),
            namespace: label(labels::POD_NAMESPACE),
            pod: label(labels::POD_NAME),
            uid: label(labels::POD_UID),
            name: label(labels::CONTAINER),
            started,
            memory_limit: memory_limit.map(i64::unsigned_abs),
            stats,
            details,
        }))
    }

    /// Returns the readings for computing the CPU usage: a list of earlier readings, and a new
    /// reading. The list starts with the preferred reading.
    async fn earlier_and_current_readings(&self, depth: Depth) -> Result<(Vec<Reading>, Reading)> {
        let mut recent = self.recent.lock().await;
        let now = Timestamp::now();
        recent.retain(|reading| elapsed(reading.at, now) < MAX_READING_AGE);
        let mut earlier = select_earlier_readings(&recent, now).to_vec();
        if earlier.is_empty() {
            earlier.push(self.take_reading(Depth::Basic).await?);
            tokio::time::sleep(MIN_WINDOW).await;
        }
        let now = self.take_reading(depth).await?;
        // Keep this measurement for later calculations of the CPU usage, unless the last stored
        // measurement is very recent. The list then stays short even if clients ask frequently.
        let is_apart = |last: &Reading| elapsed(last.at, now.at) >= PREFERRED_WINDOW / 2;
        if recent.last().is_none_or(is_apart) {
            recent.push(now.clone());
        }
        Ok((earlier, now))
    }

    /// Returns the content of `/stats/summary`. The node's disk usage is measured on the file
    /// system that contains `dir`.
    pub(crate) async fn summary(&self, dir: &Path) -> Result<Value> {
        let (readings, storage_and_network) = tokio::join!(
            self.earlier_and_current_readings(Depth::Detailed),
            self.measure_storage_and_network()
        );
        let (earlier, now) = readings?;
        Ok(self.build_summary(&earlier, &now, dir, &storage_and_network?))
    }

    /// Returns the content of `/stats/summary` with only the figures that are quick to measure.
    pub(crate) async fn cpu_memory_and_disk_summary(&self, dir: &Path) -> Result<Value> {
        let (earlier, now) = self.earlier_and_current_readings(Depth::Basic).await?;
        Ok(self.build_summary(&earlier, &now, dir, &StorageAndNetwork::default()))
    }

    fn build_summary(
        &self,
        earlier: &[Reading],
        now: &Reading,
        dir: &Path,
        storage_and_network: &StorageAndNetwork,
    ) -> Value {
        let node_file_system = StorageUsage::of_local_file_system(dir).ok();
        Summary { node_name: &self.node, earlier, now, node_file_system, storage_and_network }
            .to_json()
    }

    async fn measure_storage_and_network(&self) -> Result<StorageAndNetwork> {
        let running = self.runtime.running(&self.container_selector).await?;
        let measure_runtime_disk =
            async { self.disk.lock().await.measure(self.runtime.as_ref(), &running).await };
        let (runtime_disk, volumes) = tokio::join!(measure_runtime_disk, self.volumes_by_pod());

        let pod_networks = running.iter().filter_map(|sandbox| {
            let network = network::summary(&network::pod_traffic(sandbox))?;
            Some((sandbox.label(labels::POD_UID).to_owned(), network))
        });
        Ok(StorageAndNetwork {
            runtime_disk,
            volumes,
            node_network: network::summary(&network::node_traffic(&running)),
            pod_networks: pod_networks.collect(),
        })
    }

    /// Returns the content of `/metrics/probes`.
    pub(crate) fn probe_metrics(&self) -> String {
        crate::metrics::probes::render(&self.workers.pods())
    }

    /// Returns the content of `/metrics/resource`.
    pub(crate) async fn resources(&self) -> Result<String> {
        // If the runtime is down, the page still has the node's usage, and it reports the error.
        let reading = self.take_reading(Depth::Detailed).await;
        Ok(resource_metrics::render(&reading.unwrap_or_else(|_| Reading::without_containers())))
    }
}

impl Reading {
    /// Measures only the CPU time and memory of the whole machine. The result has no containers,
    /// and is marked as incomplete.
    fn without_containers() -> Self {
        Self { at: Timestamp::now(), node: NodeUsage::read(), ..Self::default() }
    }

    /// Groups the containers by pod. A pod without a running container is left out.
    fn pods(&self) -> Vec<PodUsage<'_>> {
        let mut containers_by_uid = BTreeMap::<&str, Vec<&ContainerUsage>>::new();
        for container in &self.containers {
            containers_by_uid.entry(&container.uid).or_default().push(container);
        }
        containers_by_uid.into_values().filter_map(|containers| self.pod_with(containers)).collect()
    }

    fn pod_with<'a>(&self, containers: Vec<&'a ContainerUsage>) -> Option<PodUsage<'a>> {
        let oldest = *containers.iter().min_by_key(|container| container.started)?;
        let uid = oldest.uid.as_str();
        // Without a limit of its own, a pod has a limit only if each of its containers has one.
        let sum_of_limits = containers.iter().map(|container| container.memory_limit).sum();
        Some(PodUsage {
            namespace: &oldest.namespace,
            name: &oldest.pod,
            uid,
            started: self.sandbox_starts.get(uid).copied().unwrap_or(oldest.started),
            cpu_nanos: self.pod_cpu_nanos.get(uid).copied().unwrap_or_default(),
            memory_limit: self.pod_memory_limits.get(uid).copied().or(sum_of_limits),
            containers,
        })
    }
}

impl ContainerUsage {
    /// Returns the container's anonymous memory. The kernel does not count it if the cgroup
    /// controller for memory is missing. The runtime then reports zero.
    fn rss_bytes(&self) -> Option<u64> {
        Some(self.stats.memory_rss_bytes).filter(|bytes| *bytes > 0)
    }

    fn swap_bytes(&self) -> Option<u64> {
        self.details.as_ref()?.swap_bytes
    }

    fn process_count(&self) -> Option<usize> {
        // A running container has at least one process, so zero means that nothing was counted.
        Some(self.details.as_ref()?.processes).filter(|count| *count > 0)
    }
}

fn pod_uid_and_start_time(sandbox: &Container) -> Option<(String, Timestamp)> {
    let State::Running { started, .. } = sandbox.state else { return None };
    Some((sandbox.label(labels::POD_UID).to_owned(), started))
}

/// Selects the earlier readings for computing the CPU usage. A new reading is compared with them.
///
/// The result begins with the main reading to compare with. This is the newest reading that is at
/// least `PREFERRED_WINDOW` old. If no reading is that old, it is the oldest reading.
///
/// The newer readings follow. They are used for containers that the main reading lacks. A reading
/// must be at least `MIN_WINDOW` old to be included.
fn select_earlier_readings(recent: &[Reading], now: Timestamp) -> &[Reading] {
    let is_before = |age: Duration| move |reading: &Reading| elapsed(reading.at, now) >= age;
    let usual = recent.partition_point(is_before(PREFERRED_WINDOW)).saturating_sub(1);
    recent.get(usual..recent.partition_point(is_before(MIN_WINDOW))).unwrap_or_default()
}

#[cfg(test)]
mod tests;
