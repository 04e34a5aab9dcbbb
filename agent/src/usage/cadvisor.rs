//! Serves `/metrics/cadvisor`, which has the metrics that Kubernetes dashboards use, with
//! cAdvisor's names and labels.
//!
//! Container metrics have the labels `container`, `pod`, `namespace`, `image`, `name` (the
//! container's ID) and `id`. Network counters belong to the pod's sandbox, which has an empty
//! `container` label. Metrics of the whole machine have `id="/"`.
//!
//! Left out: metrics about sockets, and about cgroups that do not belong to a container.

use std::collections::HashMap;
use std::path::Path;

use futures::StreamExt;
use jiff::Timestamp;
use skiff_api::pod::{container_named, uid};
use skiff_util::metrics::{Family, Labels};

use super::network::{self, InterfaceTraffic};
use super::{MAX_CONCURRENT_READS, Meter, NodeUsage};
use crate::images::garbage_collection::Disk;
use crate::runtime::{Container, Details, Result, State, Stats, labels};

/// One running container, with all the measurements that its metrics need.
#[derive(Debug, Clone)]
struct MeasuredContainer {
    container: Container,
    started: Timestamp,
    stats: Stats,
    details: Details,
}

impl Meter {
    /// Measures the node and its containers, and returns the metrics page `/metrics/cadvisor` in
    /// Prometheus' text format. The disk usage is measured on the file system that contains `dir`.
    pub(crate) async fn cadvisor(&self, dir: &Path) -> Result<String> {
        let mut running = self.runtime.running(&self.container_selector).await?;
        let pods = self.workers.pods();
        for container in &mut running {
            // Docker knows only the image's ID, because containers are created from the ID. Take
            // the image's name from the pod's spec.
            let pod = pods.iter().find(|pod| uid(pod) == container.label(labels::POD_UID));
            let spec = pod.and_then(|pod| container_named(pod, container.label(labels::CONTAINER)));
            if let Some(name) = spec.and_then(|spec| spec.image.clone()) {
                container.image = name;
            }
        }
        let used = futures::stream::iter(running.clone())
            .map(|container| self.measure_container_in_detail(container))
            .buffered(MAX_CONCURRENT_READS)
            .filter_map(std::future::ready)
            .collect::<Vec<_>>()
            .await;
        let traffic = running.iter().flat_map(|sandbox| {
            network::pod_traffic(sandbox).into_iter().map(move |traffic| (sandbox, traffic))
        });
        let traffic: Vec<_> = traffic.collect();
        Ok(render(&used, &traffic, NodeUsage::read(), Disk::of(dir)))
    }

    /// Reads the detailed usage of one container. Returns `None` for a sandbox, and for a container
    /// that has exited in the meantime.
    async fn measure_container_in_detail(&self, container: Container) -> Option<MeasuredContainer> {
        let State::Running { started, .. } = container.state else { return None };
        if container.label(labels::CONTAINER) == labels::SANDBOX {
            return None;
        }
        let details = self.runtime.details(&container.id).await.unwrap_or_default();
        let stats = self.runtime.stats(&container.id).await.ok()?;
        Some(MeasuredContainer { container, started, stats, details })
    }
}

const WHOLE_MACHINE: Labels<'_> = &[("id", "/")];

/// Adds a sample with cAdvisor's labels for `container` to `family`. `extra_label` is an optional
/// additional label.
fn add_container_sample(
    family: &mut Family,
    container: &Container,
    extra_label: Option<(&str, &str)>,
    value: f64,
) {
    let id = format!("/docker/{}", container.id);
    let name = container.label(labels::CONTAINER);
    let mut sample_labels = vec![
        ("container", if name == labels::SANDBOX { "" } else { name }),
        ("id", &id),
        ("image", &container.image),
        ("name", &container.id),
        ("namespace", container.label(labels::POD_NAMESPACE)),
        ("pod", container.label(labels::POD_NAME)),
    ];
    sample_labels.extend(extra_label);
    family.add(&sample_labels, value);
}

/// One metric of containers: its name, its help text, and the function that returns its value for a
/// container.
type ContainerMetric = (&'static str, &'static str, fn(&MeasuredContainer) -> Option<f64>);

const CONTAINER_METRICS: [ContainerMetric; 17] = [
    ("container_memory_working_set_bytes", "Working set.", |usage| {
        Some(usage.stats.memory_bytes as f64)
    }),
    ("container_memory_usage_bytes", "Memory with cache.", |usage| {
        Some(usage.stats.memory_usage_bytes as f64)
    }),
    ("container_memory_rss", "Bytes of anonymous memory.", |usage| {
        Some(usage.stats.memory_rss_bytes as f64)
    }),
    ("container_memory_cache", "Bytes of page cache.", |usage| {
        Some(usage.stats.memory_cache_bytes as f64)
    }),
    ("container_memory_swap", "Bytes in swap.", |usage| {
        Some(usage.details.swap_bytes.unwrap_or_default() as f64)
    }),
    ("container_oom_events_total", "Kills for lack of memory.", |usage| {
        Some(usage.details.oom_kills as f64)
    }),
    ("container_spec_memory_limit_bytes", "Memory limit.", |usage| {
        Some(usage.container.limits.memory_bytes? as f64)
    }),
    ("container_spec_cpu_shares", "CPU weight.", |usage| {
        Some(usage.container.limits.cpu_shares? as f64)
    }),
    ("container_spec_cpu_quota", "CPU quota.", |usage| {
        Some(usage.container.limits.cpu_quota_us? as f64)
    }),
    ("container_spec_cpu_period", "Period of the quota.", |usage| {
        value_if_cpu_limited(usage, 100_000)
    }),
    ("container_cpu_cfs_periods_total", "CPU periods in which the container ran.", |usage| {
        value_if_cpu_limited(usage, usage.details.periods)
    }),
    (
        "container_cpu_cfs_throttled_periods_total",
        "CPU periods in which the quota was used up.",
        |usage| value_if_cpu_limited(usage, usage.details.throttled_periods),
    ),
    ("container_cpu_cfs_throttled_seconds_total", "Time spent waiting for the quota.", |usage| {
        Some(value_if_cpu_limited(usage, usage.details.throttled_nanos)? / 1e9)
    }),
    ("container_processes", "Processes.", |usage| Some(usage.details.processes as f64)),
    ("container_threads", "Threads.", |usage| Some(usage.stats.processes as f64)),
    ("container_start_time_seconds", "Start time.", |usage| {
        Some(usage.started.as_millisecond() as f64 / 1e3)
    }),
    ("container_last_seen", "Time of this reading.", |usage| {
        Some(usage.stats.at.as_second() as f64)
    }),
];

type NetworkMetric = (&'static str, &'static str, fn(&InterfaceTraffic) -> u64);

const NETWORK_METRICS: [NetworkMetric; 8] = [
    ("container_network_receive_bytes_total", "Cumulative count of bytes received.", |traffic| {
        traffic.received.bytes
    }),
    (
        "container_network_receive_packets_total",
        "Cumulative count of packets received.",
        |traffic| traffic.received.packets,
    ),
    ("container_network_receive_errors_total", "Cumulative count of errors received.", |traffic| {
        traffic.received.errors
    }),
    (
        "container_network_receive_packets_dropped_total",
        "Cumulative count of packets dropped received.",
        |traffic| traffic.received.drops,
    ),
    (
        "container_network_transmit_bytes_total",
        "Cumulative count of bytes transmitted.",
        |traffic| traffic.sent.bytes,
    ),
    (
        "container_network_transmit_packets_total",
        "Cumulative count of packets transmitted.",
        |traffic| traffic.sent.packets,
    ),
    (
        "container_network_transmit_errors_total",
        "Cumulative count of errors transmitted.",
        |traffic| traffic.sent.errors,
    ),
    (
        "container_network_transmit_packets_dropped_total",
        "Cumulative count of packets dropped transmitted.",
        |traffic| traffic.sent.drops,
    ),
];

/// Returns `value` if the container has a CPU limit. Otherwise returns `None`, so that the metric
/// is left out.
fn value_if_cpu_limited(usage: &MeasuredContainer, value: u64) -> Option<f64> {
    usage.container.limits.cpu_quota_us.map(|_| value as f64)
}

/// Returns the metrics about each container's reads and writes on each block device. `partitions`
/// is the text of `/proc/partitions`, which provides the device names.
fn block_io_metrics(used: &[MeasuredContainer], partitions: &str) -> [Family; 4] {
    let named = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
        [major, minor, _, name] => Some((format!("{major}:{minor}"), format!("/dev/{name}"))),
        _ => None,
    };
    let names: HashMap<_, _> = partitions.lines().filter_map(named).collect();
    let mut families = [
        Family::counter("container_fs_reads_bytes_total", "Block I/O."),
        Family::counter("container_fs_writes_bytes_total", "Block I/O."),
        Family::counter("container_fs_reads_total", "Block I/O."),
        Family::counter("container_fs_writes_total", "Block I/O."),
    ];
    for usage in used {
        for (device, io) in &usage.details.disks {
            let device = Some(("device", names.get(device).unwrap_or(device).as_str()));
            let counters = [io.read_bytes, io.written_bytes, io.reads, io.writes];
            for (family, value) in families.iter_mut().zip(counters) {
                add_container_sample(family, &usage.container, device, value as f64);
            }
        }
    }
    families
}

fn render(
    used: &[MeasuredContainer],
    traffic: &[(&Container, InterfaceTraffic)],
    node: NodeUsage,
    disk: Option<Disk>,
) -> String {
    let seconds = |nanos: u64| nanos as f64 / 1e9;
    let help = "Cumulative cpu time consumed in seconds.";
    let mut cpu = Family::counter("container_cpu_usage_seconds_total", help);
    cpu.add(&[("cpu", "total"), ("id", "/")], seconds(node.cpu_nanos));
    for usage in used {
        add_container_sample(
            &mut cpu,
            &usage.container,
            Some(("cpu", "total")),
            seconds(usage.stats.cpu_nanos),
        );
    }
    let mut families = vec![cpu];
    for (name, help, value) in CONTAINER_METRICS {
        let start = if name.ends_with("_total") { Family::counter } else { Family::gauge };
        let mut family = start(name, help);
        if matches!(name, "container_memory_working_set_bytes" | "container_memory_usage_bytes") {
            family.add(WHOLE_MACHINE, node.working_set());
        }
        for usage in used {
            if let Some(value) = value(usage) {
                add_container_sample(&mut family, &usage.container, None, value);
            }
        }
        families.push(family);
    }
    families.extend(block_io_metrics(
        used,
        &std::fs::read_to_string("/proc/partitions").unwrap_or_default(),
    ));

    for (name, help, value) in NETWORK_METRICS {
        let mut family = Family::counter(name, help);
        for (sandbox, counters) in traffic {
            let interface = Some(("interface", counters.interface.as_str()));
            add_container_sample(&mut family, sandbox, interface, value(counters) as f64);
        }
        families.push(family);
    }

    let mut gauge = |name, help, labels, value: u64| {
        families.push(Family::gauge(name, help).with(labels, value));
    };
    if let Some(Disk { capacity, available }) = disk {
        let help = "Size of the file system that holds the agent's data.";
        gauge("container_fs_limit_bytes", help, WHOLE_MACHINE, capacity);
        let help = "Used bytes of the file system that holds the agent's data.";
        gauge("container_fs_usage_bytes", help, WHOLE_MACHINE, capacity.saturating_sub(available));
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    gauge("machine_cpu_cores", "Number of logical CPU cores.", &[], cores);
    let help = "Amount of memory installed on the machine.";
    gauge("machine_memory_bytes", help, &[], node.memory_total);
    skiff_util::metrics::page(families.into_iter().filter(Family::has_samples))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::{ContainerSpec, Limits, Runtime, fake::FakeRuntime};

    #[tokio::test]
    async fn metrics_match_cadvisors() {
        let fake = FakeRuntime::new();
        fake.add_image("web:1");
        let mut found = Vec::new();
        for name in ["web", labels::SANDBOX] {
            let limits = Limits { memory_bytes: Some(64), ..Limits::default() };
            let labels = labels::of_container("i", "n", "ns", "p", name);
            let name = name.into();
            let image = "web:1".into();
            let spec = ContainerSpec { name, image, labels, limits, ..Default::default() };
            let id = fake.create(&spec).await.unwrap();
            found.push(fake.inspect(&id).await.unwrap());
        }
        let stats = Stats { cpu_nanos: 2_500_000_000, memory_bytes: 32, ..Stats::default() };
        let started = Timestamp::from_second(5).unwrap();
        let io = crate::runtime::DiskIo { read_bytes: 1, written_bytes: 2, reads: 3, writes: 4 };
        let details = Details { disks: [("8:0".into(), io)].into(), ..Details::default() };
        let used = [MeasuredContainer { container: found[0].clone(), started, stats, details }];
        let dev = "Inter-|   Receive  |  Transmit\n face |bytes packets errs drop fifo frame compressed multicast|bytes\n\
                   docker0: 9 9 9 9 9 9 9 9 9 9 9 9\n veth1: 9 9 9 9 9 9 9 9 9 9 9 9\n\
                   lo: 9 9 9 9 9 9 9 9 9 9 9 9 9 9 9 9\n  eth0: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\n";
        let traffic: Vec<_> =
            network::parse_net_dev(dev).into_iter().map(|traffic| (&found[1], traffic)).collect();
        assert_eq!(traffic.len(), 1);
        let node = NodeUsage {
            cpu_nanos: 7_000_000_000,
            memory_total: 100,
            memory_available: 40,
            ..NodeUsage::default()
        };
        let disk = Disk { capacity: 10, available: 4 };
        let text = render(&used, &traffic, node, Some(disk))
            + &skiff_util::metrics::page(block_io_metrics(&used, " 8  0  9 sda"));

        let id = &found[0].id;
        let web = format!(
            r#"container="web",id="/docker/{id}",image="web:1",name="{id}",namespace="ns",pod="p""#
        );
        let sandbox = &found[1];
        let eth0 = format!(
            r#"container="",id="/docker/{1}",image="{0}",name="{1}",namespace="ns",pod="p",interface="eth0""#,
            sandbox.image, sandbox.id
        );
        for line in [
            format!("container_cpu_usage_seconds_total{{{web},cpu=\"total\"}} 2.5"),
            r#"container_cpu_usage_seconds_total{cpu="total",id="/"} 7"#.to_owned(),
            format!("container_memory_working_set_bytes{{{web}}} 32"),
            r#"container_memory_working_set_bytes{id="/"} 60"#.to_owned(),
            format!("container_spec_memory_limit_bytes{{{web}}} 64"),
            format!("container_network_receive_bytes_total{{{eth0}}} 1"),
            format!("container_network_transmit_packets_dropped_total{{{eth0}}} 8"),
            r#"container_fs_usage_bytes{id="/"} 6"#.to_owned(),
            format!("container_fs_reads_total{{{web},device=\"/dev/sda\"}} 3"),
            "machine_memory_bytes 100".to_owned(),
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
        assert!(!text.contains("interface=\"lo\"") && !text.contains("cpu_quota"), "{text}");
    }
}
