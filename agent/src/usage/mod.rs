//! Measures the resource usage of the node and its pods when a client requests it.
//!
//! The CPU usage is computed from the difference between two readings. The earlier reading comes
//! from a recent request. If there is no such reading, the request takes one and waits for a
//! second. Nothing is measured while there are no requests.
//!
//! The formats are the same as the kubelet's: `/stats/summary` (kubelet/pkg/apis/stats) and
//! `/metrics/resource` (KEP-727).

mod cadvisor;
mod network;
mod pod_cpu;
mod volumes;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use jiff::Timestamp;
use nix::sys::statvfs::statvfs;
use serde_json::{Value, json};
use skiff_api::pod::uid;
use skiff_api::untyped::Place as _;
use skiff_clock::elapsed;
use skiff_metrics::Family;
use tokio::sync::Mutex;

use crate::pod::workers::PodWorkers;
use crate::runtime::{Container, Result, Runtime, State, Stats, labels, processes};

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
pub struct Meter {
    runtime: Arc<dyn Runtime>,
    container_selector: BTreeMap<String, String>,
    node: String,
    workers: Arc<PodWorkers>,
    /// The directory `pods` in the data directory, which contains the pods' volumes.
    pods_dir: PathBuf,
    /// Recent measurements of the CPU time and memory of the node and its containers, the oldest
    /// first.
    recent: Mutex<Vec<Reading>>,
    /// The accumulated CPU time of each pod, by pod UID.
    pod_cpu: parking_lot::Mutex<HashMap<String, pod_cpu::PodCpu>>,
}

/// The usage counters of the node and of all its containers at one point in time.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Reading {
    at: Timestamp,
    node: NodeUsage,
    containers: Vec<ContainerUsage>,
    /// The CPU time of each pod by UID, including the time of its containers that have exited.
    pod_cpu_nanos: HashMap<String, u64>,
    /// Whether every running container was measured.
    is_complete: bool,
}

/// The CPU time and the memory of the whole machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct NodeUsage {
    cpu_nanos: u64,
    memory_total: u64,
    memory_available: u64,
}

/// The identity and the usage counters of one running container.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ContainerUsage {
    namespace: String,
    pod: String,
    pub(crate) uid: String,
    pub(crate) name: String,
    started: Timestamp,
    pub(crate) stats: Stats,
}

impl Meter {
    /// Creates a `Meter`, which measures the resource usage of the node `node` and its containers.
    /// `instance` is the id of the Skiff installation.
    pub fn new(runtime: Arc<dyn Runtime>, instance: &str, node: &str) -> Self {
        Self {
            runtime,
            container_selector: labels::of_node(instance, node),
            node: node.to_owned(),
            workers: Arc::default(),
            pods_dir: PathBuf::new(),
            recent: Mutex::default(),
            pod_cpu: Default::default(),
        }
    }

    /// Adds access to the node's pods. The usage reports need the pods to describe volumes, probes
    /// and image names.
    pub(crate) fn with_pods(self, workers: Arc<PodWorkers>, data_dir: &Path) -> Self {
        Self { workers, pods_dir: data_dir.join("pods"), ..self }
    }

    async fn measure_node_and_containers(&self) -> Result<Reading> {
        let mut running = self.runtime.running(&self.container_selector).await?;
        // Keep a pod's CPU time until even its sandbox has stopped. The total then survives
        // restarts of the pod's containers.
        self.pod_cpu.lock().retain(|uid, _| {
            running.iter().any(|container| container.label(labels::POD_UID) == uid)
        });
        running.retain(|container| container.label(labels::CONTAINER) != labels::SANDBOX);
        let measured: Vec<_> = futures::stream::iter(running)
            .map(|container| self.measure(container))
            .buffered(MAX_CONCURRENT_READS)
            .filter_map(std::future::ready)
            .collect()
            .await;
        let mut reading = Reading {
            is_complete: measured.iter().all(Result::is_ok),
            ..Reading::without_containers()
        };
        let mut pod_cpu = self.pod_cpu.lock();
        for usage in measured.into_iter().flatten() {
            let pod = pod_cpu.entry(usage.uid.clone()).or_default();
            pod.add_reading(&usage);
            reading.pod_cpu_nanos.insert(usage.uid.clone(), pod.total_nanos);
            reading.containers.push(usage);
        }
        Ok(reading)
    }

    /// Returns the current usage counters of all running containers.
    pub(crate) async fn container_usages(&self) -> Result<Vec<ContainerUsage>> {
        Ok(self.measure_node_and_containers().await?.containers)
    }

    /// Reads the usage counters of one container. Returns `None` if the container has exited in the
    /// meantime.
    async fn measure(&self, container: Container) -> Option<Result<ContainerUsage>> {
        let State::Running { pid, started } = container.state else { return None };
        let stats = match self.runtime.stats(&container.id).await {
            Ok(stats) => stats,
            Err(error) => return processes::process_exists(pid).then_some(Err(error)),
        };
        let label = |key| container.label(key).to_owned();
        Some(Ok(ContainerUsage {
            namespace: label(labels::POD_NAMESPACE),
            pod: label(labels::POD_NAME),
            uid: label(labels::POD_UID),
            name: label(labels::CONTAINER),
            started,
            stats,
        }))
    }

    /// Returns the readings for computing the CPU usage: a list of earlier readings, and a new
    /// reading. The list starts with the preferred reading.
    async fn earlier_and_current_readings(&self) -> Result<(Vec<Reading>, Reading)> {
        let mut recent = self.recent.lock().await;
        let now = Timestamp::now();
        recent.retain(|reading| elapsed(reading.at, now) < MAX_READING_AGE);
        let mut earlier = select_earlier_readings(&recent, now).to_vec();
        if earlier.is_empty() {
            earlier.push(self.measure_node_and_containers().await?);
            tokio::time::sleep(MIN_WINDOW).await;
        }
        let now = self.measure_node_and_containers().await?;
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
    pub async fn summary(&self, dir: &Path) -> Result<Value> {
        let pods = self.workers.pods();
        let volumes = futures::future::join_all(pods.iter().map(|pod| self.volume_summary(pod)));
        let (summary, volumes) = tokio::join!(self.cpu_memory_and_disk_summary(dir), volumes);
        let mut summary = summary?;
        let running = self.runtime.running(&self.container_selector).await?;
        let mut volumes: HashMap<_, _> = pods.iter().map(|pod| uid(pod)).zip(volumes).collect();
        if let Some(network) = network::summary(&network::node_traffic(&running)) {
            summary.put(&["node", "network"], network);
        }
        for pod in summary.get_mut("pods").and_then(Value::as_array_mut).into_iter().flatten() {
            let uid = pod["podRef"]["uid"].as_str().unwrap_or_default().to_owned();
            let pod_containers =
                running.iter().filter(|container| container.label(labels::POD_UID) == uid);
            if let Some(network) =
                network::summary(&Vec::from_iter(pod_containers.flat_map(network::pod_traffic)))
            {
                pod.put(&["network"], network);
            }
            if let Some(volumes) = volumes.remove(uid.as_str()).filter(|all| !all.is_empty()) {
                pod.put(&["volume"], Value::from(volumes));
            }
        }
        Ok(summary)
    }

    /// Returns the content of `/metrics/probes`.
    pub(crate) fn probe_metrics(&self) -> String {
        crate::metrics::probes::render(&self.workers.pods())
    }

    /// Returns the content of `/stats/summary` without the statistics of volumes and of the
    /// network.
    pub(crate) async fn cpu_memory_and_disk_summary(&self, dir: &Path) -> Result<Value> {
        let (earlier, now) = self.earlier_and_current_readings().await?;
        Ok(build_summary(&self.node, &earlier, &now, file_system_stats(dir)))
    }

    /// Returns the content of `/metrics/resource`.
    pub async fn resources(&self) -> Result<String> {
        Ok(render_resource_metrics(
            &self
                .measure_node_and_containers()
                .await
                .unwrap_or_else(|_| Reading::without_containers()),
        ))
    }
}

impl Reading {
    /// Measures only the CPU time and memory of the whole machine. The result has no containers,
    /// and is marked as incomplete.
    fn without_containers() -> Self {
        Self { at: Timestamp::now(), node: NodeUsage::read(), ..Self::default() }
    }

    fn pod_cpu_nanos(&self, member: &ContainerUsage) -> u64 {
        self.pod_cpu_nanos.get(&member.uid).copied().unwrap_or_default()
    }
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

impl NodeUsage {
    /// Reads the machine's counters from `/proc`. A value that cannot be read is zero.
    fn read() -> Self {
        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let memory = crate::node::memory::read_meminfo().unwrap_or_default();
        Self::parse(&stat, &memory)
    }

    fn parse(stat: &str, memory: &str) -> Self {
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal, in hundredths of
        // a second. The time of virtual machines is already included in user. All fields except
        // idle and iowait count as usage.
        let fields = stat.lines().next().unwrap_or_default().split_whitespace().skip(1).take(8);
        let ticks: Vec<u64> = fields.filter_map(|field| field.parse().ok()).collect();
        let busy = ticks.iter().enumerate().filter(|(field, _)| !matches!(field, 3 | 4));
        let bytes = |key| crate::node::parse_meminfo_bytes(memory, key).unwrap_or_default();
        Self {
            cpu_nanos: busy.map(|(_, ticks)| ticks * 10_000_000).sum(),
            memory_total: bytes("MemTotal"),
            memory_available: bytes("MemAvailable"),
        }
    }

    fn working_set(self) -> u64 {
        self.memory_total.saturating_sub(self.memory_available)
    }
}

/// Returns the summary's field `rlimit`, with the current and the maximum number of processes and
/// threads.
fn pid_stats(at: Timestamp) -> Value {
    let Some(read) = crate::node::count_free_process_ids() else { return Value::Null };
    json!({"time": at, "maxpid": read.all, "curproc": read.all.saturating_sub(read.left)})
}

fn file_system_stats(dir: &Path) -> Value {
    let Ok(stats) = statvfs(dir) else { return Value::Null };
    let unit = stats.fragment_size();
    json!({
        "time": Timestamp::now(),
        "capacityBytes": stats.blocks() * unit,
        "availableBytes": stats.blocks_available() * unit,
        "usedBytes": stats.blocks().saturating_sub(stats.blocks_free()) * unit,
        "inodes": stats.files(),
        "inodesFree": stats.files_available(),
        "inodesUsed": stats.files().saturating_sub(stats.files_free()),
    })
}

/// Returns the average CPU usage between two readings of the CPU time, in billionths of a core.
fn nano_cores(before: u64, after: u64, from: Timestamp, to: Timestamp) -> u64 {
    let nanos = to.duration_since(from).as_nanos();
    if nanos <= 0 {
        return 0;
    }
    let used = i128::from(after.saturating_sub(before));
    u64::try_from(used * 1_000_000_000 / nanos).unwrap_or(u64::MAX)
}

fn build_summary(node: &str, earlier: &[Reading], now: &Reading, disk: Value) -> Value {
    let cpu = |at: Timestamp, rate: u64, total: u64| json!({"time": at, "usageNanoCores": rate, "usageCoreNanoSeconds": total});
    let memory = |at: Timestamp, bytes: u64| json!({"time": at, "usageBytes": bytes, "workingSetBytes": bytes});
    // The field `window` is a duration in Go's format. The kubelet's summary does not have this
    // field.
    let window =
        |from: Timestamp, to: Timestamp| format!("{:.3}s", elapsed(from, to).as_secs_f64());
    let mut pods: BTreeMap<&str, Vec<(&ContainerUsage, u64, Timestamp)>> = BTreeMap::new();
    for container in &now.containers {
        // If no earlier reading has this container, its usage is averaged since its start.
        let before = earlier.iter().flat_map(|reading| &reading.containers).find(|known| {
            (known.uid.as_str(), &known.name, known.started)
                == (container.uid.as_str(), &container.name, container.started)
        });
        let (used, since) = before
            .map_or((0, container.started), |before| (before.stats.cpu_nanos, before.stats.at));
        let rate = nano_cores(used, container.stats.cpu_nanos, since, container.stats.at);
        pods.entry(&container.uid).or_default().push((container, rate, since));
    }
    let pods: Vec<Value> = pods
        .into_values()
        .map(|containers| {
            let first = containers[0].0;
            let sum = |get: fn(&(&ContainerUsage, u64, Timestamp)) -> u64| {
                containers.iter().map(get).sum::<u64>()
            };
            let since = containers.iter().map(|(_, _, since)| *since).min().unwrap_or(now.at);
            let items: Vec<Value> = containers
                .iter()
                .map(|(container, rate, _)| {
                    let stats = container.stats;
                    json!({
                        "name": container.name,
                        "startTime": container.started,
                        "cpu": cpu(stats.at, *rate, stats.cpu_nanos),
                        "memory": memory(stats.at, stats.memory_bytes),
                    })
                })
                .collect();
            json!({
                "podRef": {"name": first.pod, "namespace": first.namespace, "uid": first.uid},
                "startTime": containers.iter().map(|(container, ..)| container.started).min(),
                "window": window(since, now.at),
                "containers": items,
                "cpu": cpu(now.at, sum(|(_, rate, _)| *rate), now.pod_cpu_nanos(first)),
                "memory": memory(now.at, sum(|(container, ..)| container.stats.memory_bytes)),
            })
        })
        .collect();
    let first = earlier.first().unwrap_or(now);
    let rate = nano_cores(first.node.cpu_nanos, now.node.cpu_nanos, first.at, now.at);
    let mut node_memory = memory(now.at, now.node.working_set());
    node_memory.put(&["availableBytes"], json!(now.node.memory_available));
    json!({
        "node": {
            "nodeName": node,
            "window": window(first.at, now.at),
            "cpu": cpu(now.at, rate, now.node.cpu_nanos),
            "memory": node_memory,
            "fs": disk,
            "rlimit": pid_stats(now.at),
        },
        "pods": pods,
    })
}

fn render_resource_metrics(reading: &Reading) -> String {
    type Get = fn(&ContainerUsage) -> f64;
    let cpu: Get = |usage| usage.stats.cpu_nanos as f64 / 1e9;
    let memory: Get = |usage| usage.stats.memory_bytes as f64;
    let started: Get = |usage| usage.started.as_millisecond() as f64 / 1e3;
    let counter = |name, help: &str| Family::counter(name, &format!("[STABLE] {help}"));
    let gauge = |name, help: &str| Family::gauge(name, &format!("[STABLE] {help}"));
    let containers = |get: Get, mut family: Family| {
        for usage in &reading.containers {
            let labels =
                [("container", &*usage.name), ("namespace", &usage.namespace), ("pod", &usage.pod)];
            family.add_at(&labels, get(usage), usage.stats.at.as_millisecond());
        }
        family
    };
    let pods = |fold: &dyn Fn(f64, &ContainerUsage) -> f64, mut family: Family| {
        let mut sums = BTreeMap::<_, f64>::new();
        for usage in &reading.containers {
            let sum =
                sums.entry([("namespace", &*usage.namespace), ("pod", &usage.pod)]).or_default();
            *sum = fold(*sum, usage);
        }
        for (labels, sum) in sums {
            family.add_at(&labels, sum, reading.at.as_millisecond());
        }
        family
    };
    let node = |value: f64, mut family: Family| {
        family.add_at(&[], value, reading.at.as_millisecond());
        family
    };
    let start_help = "Start time of the container since unix epoch in seconds";
    let error_help = "1 if a running container could not be measured, else 0";
    let node_cpu = reading.node.cpu_nanos as f64 / 1e9;
    let node_memory = reading.node.working_set() as f64;
    skiff_metrics::page([
        containers(
            cpu,
            counter(
                "container_cpu_usage_seconds_total",
                "Cumulative cpu time consumed by the container in core-seconds",
            ),
        ),
        containers(
            memory,
            gauge(
                "container_memory_working_set_bytes",
                "Current working set of the container in bytes",
            ),
        ),
        containers(started, gauge("container_start_time_seconds", start_help)),
        node(
            node_cpu,
            counter(
                "node_cpu_usage_seconds_total",
                "Cumulative cpu time consumed by the node in core-seconds",
            ),
        ),
        node(
            node_memory,
            gauge("node_memory_working_set_bytes", "Current working set of the node in bytes"),
        ),
        pods(
            &|_, usage| reading.pod_cpu_nanos(usage) as f64 / 1e9,
            counter(
                "pod_cpu_usage_seconds_total",
                "Cumulative cpu time consumed by the pod in core-seconds",
            ),
        ),
        pods(
            &|sum, usage| sum + memory(usage),
            gauge("pod_memory_working_set_bytes", "Current working set of the pod in bytes"),
        ),
        node(f64::from(!reading.is_complete), gauge("resource_scrape_error", error_help)),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::testing::at;

    fn container(name: &str, started: i64, read: i64, cpu_nanos: u64) -> ContainerUsage {
        ContainerUsage {
            namespace: "ns".into(),
            pod: "p".into(),
            uid: "u".into(),
            name: name.into(),
            started: at(started),
            stats: Stats {
                at: at(read),
                cpu_nanos,
                memory_bytes: 1000,
                processes: 1,
                ..Stats::default()
            },
        }
    }

    fn reading(second: i64, cpu_nanos: u64, containers: Vec<ContainerUsage>) -> Reading {
        let node = NodeUsage { cpu_nanos, memory_total: 100, memory_available: 40 };
        Reading { at: at(second), node, containers, ..Reading::default() }
    }

    #[test]
    fn usage_is_the_difference_of_two_readings() {
        let earlier = reading(10, 0, vec![container("a", 0, 10, 1_000_000_000)]);
        let now = reading(
            12,
            4_000_000_000,
            vec![container("a", 0, 12, 2_000_000_000), container("new", 11, 12, 500_000_000)],
        );
        let stats = build_summary("n", &[earlier], &now, Value::Null);
        assert_eq!(stats["node"]["cpu"]["usageNanoCores"], 2_000_000_000u64);
        assert_eq!(stats["node"]["memory"]["workingSetBytes"], 60);
        let pod = &stats["pods"][0];
        assert_eq!(
            (&stats["node"]["window"], &pod["window"]),
            (&json!("2.000s"), &json!("2.000s"))
        );
        assert_eq!(pod["containers"][0]["cpu"]["usageNanoCores"], 500_000_000);
        assert_eq!(pod["containers"][1]["cpu"]["usageNanoCores"], 500_000_000, "since its start");
        assert_eq!(pod["cpu"]["usageNanoCores"], 1_000_000_000);
        assert_eq!(pod["memory"]["workingSetBytes"], 2000);
        assert_eq!(nano_cores(5, 3, at(1), at(2)), 0, "a counter that began anew");
        assert_eq!(nano_cores(1, 3, at(2), at(2)), 0, "no time at all");
    }

    #[test]
    fn usage_is_averaged_over_the_usual_window() {
        let readings = |ages: &[i64]| -> Vec<Reading> {
            ages.iter().map(|age| reading(100 - age, 0, Vec::new())).collect()
        };
        for (ages, expected) in [
            (vec![], vec![]),
            (vec![0], vec![]),
            (vec![3], vec![3]),
            (vec![45, 15, 7], vec![15, 7]),
            (vec![8, 3, 0], vec![8, 3]),
        ] {
            let recent = readings(&ages);
            let found = select_earlier_readings(&recent, at(100)).iter();
            let found: Vec<i64> = found.map(|reading| 100 - reading.at.as_second()).collect();
            assert_eq!(found, expected, "{ages:?}");
        }
    }

    #[test]
    fn metrics_have_container_labels() {
        let text = render_resource_metrics(&reading(
            10,
            1_500_000_000,
            vec![container("a", 0, 10, 2_000_000_000)],
        ));
        let lines = [
            "container_cpu_usage_seconds_total{container=\"a\",namespace=\"ns\",pod=\"p\"} 2 10000",
            "node_cpu_usage_seconds_total 1.5 10000",
            "pod_memory_working_set_bytes{namespace=\"ns\",pod=\"p\"} 1000 10000",
        ];
        for line in lines {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn idle_time_does_not_count_as_usage() {
        let used = NodeUsage::parse(
            "cpu  1 2 3 1000 50 4 5 6 7 8\n",
            "MemTotal: 2 kB\nMemAvailable: 1 kB\n",
        );
        assert_eq!(
            used,
            NodeUsage { cpu_nanos: 210_000_000, memory_total: 2048, memory_available: 1024 }
        );
    }

    #[tokio::test(start_paused = true)]
    async fn only_running_containers_are_measured() {
        use crate::runtime::ContainerSpec;
        use crate::runtime::fake::FakeRuntime;
        let memory = Arc::new(FakeRuntime::new());
        memory.add_image("a:1");
        for name in ["web", labels::SANDBOX, "ended"] {
            let labels = labels::of_container("i", "n", "ns", "p", name);
            let spec = ContainerSpec {
                name: name.into(),
                image: "a:1".into(),
                labels,
                ..Default::default()
            };
            let id = memory.create(&spec).await.unwrap();
            if name != "ended" {
                memory.start(&id).await.unwrap();
            }
        }
        let meter = Meter::new(memory.clone(), "i", "n");
        for (down, line) in
            [(true, "\nresource_scrape_error 1"), (false, "\nresource_scrape_error 0")]
        {
            memory.set_down(down);
            assert!(meter.resources().await.unwrap().contains(line), "{line}");
        }
        let stats = meter.summary(Path::new("/")).await.unwrap();
        let names: Vec<_> = stats["pods"][0]["containers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|container| container["name"].clone())
            .collect();
        assert_eq!(names, ["web"]);
        assert!(stats["node"]["fs"]["capacityBytes"].as_u64().unwrap() > 0);
        let [processes, most] = ["curproc", "maxpid"].map(|key| &stats["node"]["rlimit"][key]);
        assert!((1..most.as_u64().unwrap()).contains(&processes.as_u64().unwrap()), "{stats}");
        let other = Meter::new(Arc::new(FakeRuntime::new()), "i", "n")
            .summary(Path::new("/"))
            .await
            .unwrap();
        assert_eq!(other["pods"], json!([]));
    }

    #[test]
    fn a_pods_cpu_time_survives_restarts() {
        let mut pod = pod_cpu::PodCpu::default();
        for (name, started, nanos, total) in [
            ("a", 1, 50, 50),
            ("b", 1, 5, 55),
            ("a", 1, 40, 55),
            ("a", 9, 2, 57),
            ("a", 1, 50, 57),
            ("a", 9, 3, 58),
        ] {
            pod.add_reading(&container(name, started, 10, nanos));
            assert_eq!(pod.total_nanos, total);
        }
    }
}
