//! Builds `/stats/summary`, from which monitoring tools read the usage of a node and its pods. The
//! format is the same as the kubelet's (kubelet/pkg/apis/stats).
//!
//! A figure that was not measured is left out, because a tool would take a zero as a measurement.
//! The functions here write `null` for such a figure, and the last step removes these fields.

use std::collections::HashMap;

use jiff::Timestamp;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;
use skiff_util::clock::elapsed;

use super::disk::{ContainerDisk, RuntimeDisk, UsedSpace};
use super::process::ProcessUsage;
use super::volumes::VolumeUsage;
use super::{ContainerUsage, PodUsage, Reading};
use crate::volume::driver::StorageUsage;

/// The measurements from which the summary is built.
pub(super) struct Summary<'a> {
    pub(super) node_name: &'a str,
    /// The readings with which `now` is compared to get the CPU usage, the preferred reading first.
    pub(super) earlier: &'a [Reading],
    pub(super) now: &'a Reading,
    /// The file system that contains the agent's data directory.
    pub(super) node_file_system: Option<StorageUsage>,
    pub(super) storage_and_network: &'a StorageAndNetwork,
}

/// The measurements that are skipped if a client asks only for CPU and memory.
#[derive(Default)]
pub(super) struct StorageAndNetwork {
    pub(super) runtime_disk: RuntimeDisk,
    /// The volumes of each pod, by pod UID.
    pub(super) volumes: HashMap<String, Vec<VolumeUsage>>,
    /// The field `network` of the node.
    pub(super) node_network: Option<Value>,
    /// The field `network` of each pod, by pod UID.
    pub(super) pod_networks: HashMap<String, Value>,
}

impl Summary<'_> {
    /// Returns the content of `/stats/summary`.
    pub(super) fn to_json(&self) -> Value {
        let pods: Vec<Value> = self.now.pods().iter().map(|pod| self.pod(pod)).collect();
        let mut summary = json!({"node": self.node(), "pods": pods});
        remove_null_fields(&mut summary);
        summary
    }

    fn node(&self) -> Value {
        let at = self.now.at;
        let node = self.now.node;
        let before = self.earlier.first().unwrap_or(self.now);
        let rate = nano_cores(before.node.cpu_nanos, node.cpu_nanos, before.at, at);
        let memory = Memory {
            available: Some(node.memory_available),
            usage: node.memory_usage(),
            working_set: node.working_set(),
            rss: node.memory_rss,
            page_faults: node.page_faults,
            major_page_faults: node.major_page_faults,
        };
        let swap = node.swap_usage().map(|used| {
            json!({"time": at, "swapUsageBytes": used, "swapAvailableBytes": node.swap_free})
        });
        let file_system = self.node_file_system.map(|usage| file_system_json(at, usage));
        json!({
            "nodeName": self.node_name,
            "startTime": node.booted_at,
            "systemContainers": self.system_containers(before),
            "window": window(before.at, at),
            "cpu": cpu_json(at, Some(rate), node.cpu_nanos),
            "memory": memory.to_json(at),
            "swap": swap,
            "network": self.storage_and_network.node_network,
            "fs": file_system,
            "runtime": self.runtime_file_systems(),
            "rlimit": process_ids_json(at),
        })
    }

    /// Returns the usage of the agent, of the container runtime and of all pods together. Tools
    /// look for them under the kubelet's names.
    fn system_containers(&self, before: &Reading) -> Vec<Value> {
        let agent = self.system_process("kubelet", before, |reading| reading.agent);
        let runtime = self.system_process("runtime", before, |reading| reading.runtime);
        [agent, runtime, Some(self.all_pods())].into_iter().flatten().collect()
    }

    fn system_process(
        &self,
        name: &str,
        before: &Reading,
        process_in: fn(&Reading) -> Option<ProcessUsage>,
    ) -> Option<Value> {
        let at = self.now.at;
        let process = process_in(self.now)?;
        // If the process has restarted, the earlier reading describes another process.
        let earlier_process = process_in(before)
            .filter(|earlier| earlier.started_after_boot == process.started_after_boot);
        let rate = earlier_process
            .map(|earlier| nano_cores(earlier.cpu_nanos, process.cpu_nanos, before.at, at));
        let memory = Memory {
            available: None,
            usage: process.resident_bytes,
            working_set: process.resident_bytes,
            rss: process.rss_bytes,
            page_faults: Some(process.page_faults),
            major_page_faults: Some(process.major_page_faults),
        };
        Some(json!({
            "name": name,
            "startTime": self.now.node.booted_at.map(|booted_at| process.started_at(booted_at)),
            "cpu": cpu_json(at, rate, process.cpu_nanos),
            "memory": memory.to_json(at),
            "swap": swap_json(at, process.swap_bytes),
        }))
    }

    fn all_pods(&self) -> Value {
        let at = self.now.at;
        let containers: Vec<&ContainerUsage> = self.now.containers.iter().collect();
        let rate = containers.iter().map(|container| self.cpu_usage(container).nano_cores).sum();
        let swap_bytes = containers.iter().map(|container| container.swap_bytes()).sum();
        // The pods' CPU time is added up in the agent's memory, so it starts anew with the agent.
        let agent_and_boot = self.now.agent.zip(self.now.node.booted_at);
        json!({
            "name": "pods",
            "startTime": agent_and_boot.map(|(agent, booted_at)| agent.started_at(booted_at)),
            "cpu": cpu_json(at, Some(rate), self.now.all_pods_cpu_nanos),
            "memory": Memory::of(&containers, Some(self.now.node.memory_total)).to_json(at),
            "swap": swap_json(at, swap_bytes),
        })
    }

    /// Returns the node's field `runtime`. Docker keeps images and containers on one file system.
    /// In that case, the kubelet too reports the same figures for both.
    fn runtime_file_systems(&self) -> Option<Value> {
        let disk = &self.storage_and_network.runtime_disk;
        let inodes = disk.file_system.map(|file_system| file_system.inodes_used);
        let images = used_space_json(UsedSpace { inodes, ..disk.images? }, disk.file_system);
        Some(json!({"imageFs": images, "containerFs": images}))
    }

    fn pod(&self, pod: &PodUsage<'_>) -> Value {
        let at = self.now.at;
        let usages: Vec<CpuUsage> =
            pod.containers.iter().map(|container| self.cpu_usage(container)).collect();
        let rate = usages.iter().map(|usage| usage.nano_cores).sum();
        let since = usages.iter().map(|usage| usage.since).min().unwrap_or(at);

        // A sum of optional figures is `None` if the figure of any container is missing.
        let swap_bytes = pod.containers.iter().map(|container| container.swap_bytes()).sum();
        let process_count: Option<usize> =
            pod.containers.iter().map(|container| container.process_count()).sum();

        let containers: Vec<Value> =
            pod.containers.iter().map(|container| self.container(container)).collect();
        let volumes: Vec<Value> = self.volumes_of(pod).iter().map(volume_json).collect();
        json!({
            "podRef": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
            "startTime": pod.started,
            "window": window(since, at),
            "containers": containers,
            "cpu": cpu_json(at, Some(rate), pod.cpu_nanos),
            "memory": Memory::of(&pod.containers, pod.memory_limit).to_json(at),
            "swap": swap_json(at, swap_bytes),
            "network": self.storage_and_network.pod_networks.get(pod.uid),
            "volume": (!volumes.is_empty()).then_some(volumes),
            "ephemeral-storage": self.ephemeral_storage(pod),
            "process_stats": process_count.map(|count| json!({"process_count": count})),
        })
    }

    /// Returns the disk space that is freed when the pod is deleted. It consists of the writable
    /// layers, the logs, and the `emptyDir` volumes on disk.
    fn ephemeral_storage(&self, pod: &PodUsage<'_>) -> Option<Value> {
        let mut parts = Vec::new();
        for container in &pod.containers {
            let disk = self.disk_of(container)?;
            parts.extend([disk.writable_layer, disk.logs]);
        }
        for volume in self.volumes_of(pod).iter().filter(|volume| volume.is_ephemeral_storage) {
            let StorageUsage { used_bytes, inodes_used, .. } = volume.usage;
            parts.push(UsedSpace { at: volume.at, bytes: used_bytes, inodes: Some(inodes_used) });
        }
        let total = UsedSpace {
            at: parts.iter().map(|part| part.at).min()?,
            bytes: parts.iter().map(|part| part.bytes).sum(),
            inodes: parts.iter().map(|part| part.inodes).sum(),
        };
        Some(used_space_json(total, self.node_file_system))
    }

    fn container(&self, container: &ContainerUsage) -> Value {
        let at = container.stats.at;
        let rate = self.cpu_usage(container).nano_cores;
        let disk = self.disk_of(container);
        let file_system = self.storage_and_network.runtime_disk.file_system;
        json!({
            "name": container.name,
            "startTime": container.started,
            "cpu": cpu_json(at, Some(rate), container.stats.cpu_nanos),
            "memory": Memory::of(&[container], container.memory_limit).to_json(at),
            "swap": swap_json(at, container.swap_bytes()),
            "rootfs": disk.map(|disk| used_space_json(disk.writable_layer, file_system)),
            "logs": disk.map(|disk| used_space_json(disk.logs, file_system)),
        })
    }

    fn cpu_usage(&self, container: &ContainerUsage) -> CpuUsage {
        let mut earlier_containers = self.earlier.iter().flat_map(|reading| &reading.containers);
        let before = earlier_containers
            .find(|earlier| earlier.id == container.id && earlier.started == container.started);
        // If no earlier reading has this container, its usage is averaged since its start.
        let nanos_before = before.map_or(0, |before| before.stats.cpu_nanos);
        let since = before.map_or(container.started, |before| before.stats.at);
        let stats = container.stats;
        CpuUsage { nano_cores: nano_cores(nanos_before, stats.cpu_nanos, since, stats.at), since }
    }

    fn disk_of(&self, container: &ContainerUsage) -> Option<&ContainerDisk> {
        self.storage_and_network.runtime_disk.containers.get(&container.id)
    }

    fn volumes_of(&self, pod: &PodUsage<'_>) -> &[VolumeUsage] {
        self.storage_and_network.volumes.get(pod.uid).map_or(&[], Vec::as_slice)
    }
}

/// The average CPU usage of a container.
struct CpuUsage {
    nano_cores: u64,
    /// The beginning of the period over which the usage is averaged.
    since: Timestamp,
}

/// The figures of a field `memory`. All except the page faults are in bytes.
struct Memory {
    available: Option<u64>,
    usage: u64,
    working_set: u64,
    rss: Option<u64>,
    page_faults: Option<u64>,
    major_page_faults: Option<u64>,
}

impl Memory {
    /// Adds up the memory of these containers. `limit` is the memory that they may use together.
    fn of(containers: &[&ContainerUsage], limit: Option<u64>) -> Self {
        let sum = |figure: fn(&ContainerUsage) -> Option<u64>| -> Option<u64> {
            containers.iter().map(|container| figure(container)).sum()
        };
        let working_set = containers.iter().map(|container| container.stats.memory_bytes).sum();
        let usage = containers.iter().map(|container| container.stats.memory_usage_bytes).sum();
        Self {
            available: limit.map(|limit| limit.saturating_sub(working_set)),
            usage,
            working_set,
            rss: sum(ContainerUsage::rss_bytes),
            page_faults: sum(|container| container.details.as_ref()?.page_faults),
            major_page_faults: sum(|container| container.details.as_ref()?.major_page_faults),
        }
    }

    fn to_json(&self, at: Timestamp) -> Value {
        json!({
            "time": at,
            "availableBytes": self.available,
            "usageBytes": self.usage,
            "workingSetBytes": self.working_set,
            "rssBytes": self.rss,
            "pageFaults": self.page_faults,
            "majorPageFaults": self.major_page_faults,
        })
    }
}

/// Returns the average CPU usage between two readings of the CPU time, in billionths of a core.
pub(super) fn nano_cores(before: u64, after: u64, from: Timestamp, to: Timestamp) -> u64 {
    let nanos = to.duration_since(from).as_nanos();
    if nanos <= 0 {
        return 0;
    }
    let used = i128::from(after.saturating_sub(before));
    u64::try_from(used * 1_000_000_000 / nanos).unwrap_or(u64::MAX)
}

/// Returns the field `window`, which tells the metrics API over which period the CPU usage was
/// averaged. It is a duration in Go's format. The kubelet's summary does not have this field.
fn window(from: Timestamp, to: Timestamp) -> String {
    format!("{:.3}s", elapsed(from, to).as_secs_f64())
}

fn cpu_json(at: Timestamp, nano_cores: Option<u64>, total_nanos: u64) -> Value {
    json!({"time": at, "usageNanoCores": nano_cores, "usageCoreNanoSeconds": total_nanos})
}

fn swap_json(at: Timestamp, used_bytes: Option<u64>) -> Option<Value> {
    Some(json!({"time": at, "swapUsageBytes": used_bytes?}))
}

fn file_system_json(at: Timestamp, usage: StorageUsage) -> Value {
    let used = UsedSpace { at, bytes: usage.used_bytes, inodes: Some(usage.inodes_used) };
    used_space_json(used, Some(usage))
}

/// Describes the space that some files take, and the file system that contains them.
fn used_space_json(used: UsedSpace, file_system: Option<StorageUsage>) -> Value {
    json!({
        "time": used.at,
        "usedBytes": used.bytes,
        "inodesUsed": used.inodes,
        "capacityBytes": file_system.map(|usage| usage.capacity_bytes),
        "availableBytes": file_system.map(|usage| usage.available_bytes),
        "inodes": file_system.map(|usage| usage.inodes),
        "inodesFree": file_system.map(|usage| usage.inodes_free),
    })
}

fn volume_json(volume: &VolumeUsage) -> Value {
    let mut fields = file_system_json(volume.at, volume.usage);
    fields.put(&["name"], json!(volume.name));
    if let Some((namespace, claim)) = &volume.claim {
        fields.put(&["pvcRef"], json!({"namespace": namespace, "name": claim}));
    }
    fields
}

/// Returns the node's field `rlimit`, with the current and the maximum number of processes and
/// threads.
fn process_ids_json(at: Timestamp) -> Option<Value> {
    let ids = crate::node::count_free_process_ids()?;
    Some(json!({"time": at, "maxpid": ids.all, "curproc": ids.all.saturating_sub(ids.left)}))
}

fn remove_null_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_null_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_null_fields),
        _ => {}
    }
}
