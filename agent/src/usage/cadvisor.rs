//! `/metrics/cadvisor`: metrics for Kubernetes dashboards, with cAdvisor's names and
//! labels.
//!
//! Container metrics have the labels `container`, `pod`, `namespace`, `image`, `name`
//! (the container's id) and `id`. Network counters belong to the pod's sandbox, whose
//! `container` is empty. Metrics of the whole machine have `id="/"`.
//!
//! Left out: sockets, and all cgroups but those of containers.

use std::collections::HashMap;
use std::path::Path;

use futures::StreamExt;
use jiff::Timestamp;
use skiff_api::pod::{container_named, uid};
use skiff_metrics::{Family, Labels};

use super::network::{self, Traffic};
use super::{AT_ONCE, Meter, NodeUse};
use crate::images::garbage_collection::Disk;
use crate::runtime::{Container, Details, Result, State, Stats, labels};

/// Usage of one container.
#[derive(Debug, Clone)]
struct Used {
    container: Container,
    started: Timestamp,
    stats: Stats,
    details: Details,
}

impl Meter {
    /// Renders `/metrics/cadvisor`; disk usage is that of the file system of `dir`.
    pub async fn cadvisor(&self, dir: &Path) -> Result<String> {
        let mut running = self.runtime.running(&self.wanted).await?;
        let pods = self.workers.pods();
        for one in &mut running {
            // Containers are created from the image's id.
            let pod = pods.iter().find(|pod| uid(pod) == one.label(labels::POD_UID));
            let spec = pod.and_then(|pod| container_named(pod, one.label(labels::CONTAINER)));
            if let Some(name) = spec.and_then(|spec| spec.image.clone()) {
                one.image = name;
            }
        }
        let used = futures::stream::iter(running.clone())
            .map(|container| self.used_by(container))
            .buffered(AT_ONCE)
            .filter_map(std::future::ready)
            .collect::<Vec<_>>()
            .await;
        let traffic = running.iter().flat_map(|sandbox| {
            network::of_pod(sandbox).into_iter().map(move |traffic| (sandbox, traffic))
        });
        let traffic: Vec<_> = traffic.collect();
        Ok(render(&used, &traffic, NodeUse::read(), Disk::of(dir)))
    }

    /// `None` for a sandbox, and for a container that ended meanwhile.
    async fn used_by(&self, container: Container) -> Option<Used> {
        let State::Running { started, .. } = container.state else { return None };
        if container.label(labels::CONTAINER) == labels::SANDBOX {
            return None;
        }
        let details = self.runtime.details(&container.id).await.unwrap_or_default();
        let stats = self.runtime.stats(&container.id).await.ok()?;
        Some(Used { container, started, stats, details })
    }
}

const WHOLE_MACHINE: Labels<'_> = &[("id", "/")];

/// Adds a sample with the labels of a container, and one more.
fn add(family: &mut Family, container: &Container, more: Option<(&str, &str)>, value: f64) {
    let id = format!("/docker/{}", container.id);
    let name = container.label(labels::CONTAINER);
    let mut all = vec![
        ("container", if name == labels::SANDBOX { "" } else { name }),
        ("id", &id),
        ("image", &container.image),
        ("name", &container.id),
        ("namespace", container.label(labels::POD_NAMESPACE)),
        ("pod", container.label(labels::POD_NAME)),
    ];
    all.extend(more);
    family.add(&all, value);
}

/// The name, the description, and the value for a container.
type Series = (&'static str, &'static str, fn(&Used) -> Option<f64>);

const SERIES: [Series; 17] = [
    ("container_memory_working_set_bytes", "Working set.", |one| {
        Some(one.stats.memory_bytes as f64)
    }),
    ("container_memory_usage_bytes", "Memory with cache.", |one| {
        Some(one.stats.memory_usage_bytes as f64)
    }),
    ("container_memory_rss", "Bytes of anonymous memory.", |one| {
        Some(one.stats.memory_rss_bytes as f64)
    }),
    ("container_memory_cache", "Bytes of page cache.", |one| {
        Some(one.stats.memory_cache_bytes as f64)
    }),
    ("container_memory_swap", "Bytes in swap.", |one| Some(one.details.swap_bytes as f64)),
    ("container_oom_events_total", "Kills for lack of memory.", |one| {
        Some(one.details.oom_kills as f64)
    }),
    ("container_spec_memory_limit_bytes", "Limit.", |one| {
        Some(one.container.limits.memory_bytes? as f64)
    }),
    ("container_spec_cpu_shares", "CPU weight.", |one| {
        Some(one.container.limits.cpu_shares? as f64)
    }),
    ("container_spec_cpu_quota", "CPU quota.", |one| {
        Some(one.container.limits.cpu_quota_us? as f64)
    }),
    ("container_spec_cpu_period", "Period of the quota.", |one| with_quota(one, 100_000)),
    ("container_cpu_cfs_periods_total", "Periods with work.", |one| {
        with_quota(one, one.details.periods)
    }),
    ("container_cpu_cfs_throttled_periods_total", "Periods that used up the quota.", |one| {
        with_quota(one, one.details.throttled_periods)
    }),
    ("container_cpu_cfs_throttled_seconds_total", "Time spent waiting for the quota.", |one| {
        Some(with_quota(one, one.details.throttled_nanos)? / 1e9)
    }),
    ("container_processes", "Processes.", |one| Some(one.details.processes as f64)),
    ("container_threads", "Threads.", |one| Some(one.stats.processes as f64)),
    ("container_start_time_seconds", "Start.", |one| {
        Some(one.started.as_millisecond() as f64 / 1e3)
    }),
    ("container_last_seen", "Time of this reading.", |one| Some(one.stats.at.as_second() as f64)),
];

type NetworkSeries = (&'static str, &'static str, fn(&Traffic) -> u64);

const NETWORK: [NetworkSeries; 8] = [
    ("container_network_receive_bytes_total", "Cumulative count of bytes received.", |one| {
        one.received.bytes
    }),
    ("container_network_receive_packets_total", "Cumulative count of packets received.", |one| {
        one.received.packets
    }),
    ("container_network_receive_errors_total", "Cumulative count of errors received.", |one| {
        one.received.errors
    }),
    (
        "container_network_receive_packets_dropped_total",
        "Cumulative count of packets dropped received.",
        |one| one.received.drops,
    ),
    ("container_network_transmit_bytes_total", "Cumulative count of bytes transmitted.", |one| {
        one.sent.bytes
    }),
    (
        "container_network_transmit_packets_total",
        "Cumulative count of packets transmitted.",
        |one| one.sent.packets,
    ),
    ("container_network_transmit_errors_total", "Cumulative count of errors transmitted.", |one| {
        one.sent.errors
    }),
    (
        "container_network_transmit_packets_dropped_total",
        "Cumulative count of packets dropped transmitted.",
        |one| one.sent.drops,
    ),
];

/// A value that only containers with a CPU limit have.
fn with_quota(one: &Used, value: u64) -> Option<f64> {
    one.container.limits.cpu_quota_us.map(|_| value as f64)
}

/// Reads and writes by block device. `partitions` is the text of `/proc/partitions`.
fn disks(used: &[Used], partitions: &str) -> [Family; 4] {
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
    for one in used {
        for (device, io) in &one.details.disks {
            let device = Some(("device", names.get(device).unwrap_or(device).as_str()));
            let counters = [io.read_bytes, io.written_bytes, io.reads, io.writes];
            for (family, value) in families.iter_mut().zip(counters) {
                add(family, &one.container, device, value as f64);
            }
        }
    }
    families
}

fn render(
    used: &[Used],
    traffic: &[(&Container, Traffic)],
    node: NodeUse,
    disk: Option<Disk>,
) -> String {
    let seconds = |nanos: u64| nanos as f64 / 1e9;
    let help = "Cumulative cpu time consumed in seconds.";
    let mut cpu = Family::counter("container_cpu_usage_seconds_total", help);
    cpu.add(&[("cpu", "total"), ("id", "/")], seconds(node.cpu_nanos));
    for one in used {
        add(&mut cpu, &one.container, Some(("cpu", "total")), seconds(one.stats.cpu_nanos));
    }
    let mut families = vec![cpu];
    for (name, help, value) in SERIES {
        let start = if name.ends_with("_total") { Family::counter } else { Family::gauge };
        let mut family = start(name, help);
        if matches!(name, "container_memory_working_set_bytes" | "container_memory_usage_bytes") {
            family.add(WHOLE_MACHINE, node.working_set());
        }
        for (one, value) in used.iter().filter_map(|one| Some((one, value(one)?))) {
            add(&mut family, &one.container, None, value);
        }
        families.push(family);
    }
    families.extend(disks(used, &std::fs::read_to_string("/proc/partitions").unwrap_or_default()));

    for (name, help, value) in NETWORK {
        let mut family = Family::counter(name, help);
        for (sandbox, one) in traffic {
            let interface = Some(("interface", one.interface.as_str()));
            add(&mut family, sandbox, interface, value(one) as f64);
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
    skiff_metrics::page(families.into_iter().filter(Family::has_samples))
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
        let used = [Used { container: found[0].clone(), started, stats, details }];
        let dev = "Inter-|   Receive  |  Transmit\n face |bytes packets errs drop fifo frame compressed multicast|bytes\n\
                   docker0: 9 9 9 9 9 9 9 9 9 9 9 9\n veth1: 9 9 9 9 9 9 9 9 9 9 9 9\n\
                   lo: 9 9 9 9 9 9 9 9 9 9 9 9 9 9 9 9\n  eth0: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\n";
        let traffic: Vec<_> = network::parse(dev).into_iter().map(|one| (&found[1], one)).collect();
        assert_eq!(traffic.len(), 1);
        let node = NodeUse { cpu_nanos: 7_000_000_000, memory_total: 100, memory_available: 40 };
        let disk = Disk { capacity: 10, available: 4 };
        let text = render(&used, &traffic, node, Some(disk))
            + &skiff_metrics::page(disks(&used, " 8  0  9 sda"));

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
