//! `/metrics/cadvisor`: metrics for Kubernetes dashboards, with cAdvisor's names and
//! labels.
//!
//! Container metrics have the labels `container`, `pod`, `namespace`, `image`, `name`
//! (the container's id) and `id`. Network counters belong to the pod's sandbox. Metrics
//! of the whole machine have `id="/"`.
//!
//! Left out: block devices, throttling, sockets, and cgroups outside pods.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use futures::StreamExt;
use jiff::Timestamp;
use skiff_metrics::{Family, Labels};

use super::{AT_ONCE, Meter, NodeUse};
use crate::images::garbage_collection::Disk;
use crate::runtime::{Container, Limits, Result, State, Stats, labels};

/// Usage of one container.
#[derive(Debug, Clone)]
struct Used {
    container: Container,
    started: Timestamp,
    stats: Stats,
}

/// Network counters of one interface of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Traffic {
    interface: String,
    /// Bytes, packets, errors and drops.
    received: [u64; 4],
    sent: [u64; 4],
}

impl Meter {
    /// Renders `/metrics/cadvisor`; disk usage is that of the file system of `dir`.
    pub async fn cadvisor(&self, dir: &Path) -> Result<String> {
        let running = self.runtime.list(&self.wanted).await?.into_iter();
        let running = running.filter_map(|container| match container.state {
            State::Running { started, pid } => Some((container, started, pid)),
            _ => None,
        });
        let (sandboxes, containers): (Vec<_>, Vec<_>) =
            running.partition(|(one, ..)| one.label(labels::CONTAINER) == labels::SANDBOX);
        // Skips containers that ended meanwhile.
        let used = futures::stream::iter(containers)
            .map(|(container, started, _)| async move {
                let stats = self.runtime.stats(&container.id).await.ok()?;
                Some(Used { container, started, stats })
            })
            .buffered(AT_ONCE)
            .filter_map(std::future::ready)
            .collect::<Vec<_>>()
            .await;
        let traffic = sandboxes.iter().flat_map(|(sandbox, _, pid)| {
            traffic(*pid).into_iter().map(move |traffic| (sandbox, traffic))
        });
        let traffic: Vec<_> = traffic.collect();
        Ok(render(&used, &traffic, NodeUse::read(), Disk::of(dir)))
    }
}

/// Network counters in the namespace of process `pid`; empty for the host's namespace,
/// which belongs to no pod.
fn traffic(pid: i32) -> Vec<Traffic> {
    let network = |of: &str| std::fs::metadata(format!("/proc/{of}/ns/net")).map(|meta| meta.ino());
    match (network("self"), network(&pid.to_string())) {
        (Ok(own), Ok(pods)) if own != pods => {}
        _ => return Vec::new(),
    }
    parse(&std::fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap_or_default())
}

fn parse(dev: &str) -> Vec<Traffic> {
    let lines = dev.lines().filter_map(|line| line.split_once(':'));
    let interfaces = lines.filter_map(|(interface, numbers)| {
        let numbers: Vec<u64> = numbers.split_whitespace().map_while(|n| n.parse().ok()).collect();
        let received = numbers.get(..4)?.try_into().ok()?;
        let sent = numbers.get(8..12)?.try_into().ok()?;
        Some(Traffic { interface: interface.trim().to_owned(), received, sent })
    });
    interfaces.filter(|traffic| traffic.interface != "lo").collect()
}

const WHOLE_MACHINE: Labels<'_> = &[("id", "/")];

/// Adds a sample with the labels of a container, and one more.
fn add(family: &mut Family, container: &Container, more: Option<(&str, &str)>, value: f64) {
    let id = format!("/docker/{}", container.id);
    let mut all = vec![
        ("container", container.label(labels::CONTAINER)),
        ("id", &id),
        ("image", &container.image),
        ("name", &container.id),
        ("namespace", container.label(labels::POD_NAMESPACE)),
        ("pod", container.label(labels::POD_NAME)),
    ];
    all.extend(more);
    family.add(&all, value);
}

type Value<'a> = &'a dyn Fn(&Used) -> Option<f64>;

fn render(
    used: &[Used],
    traffic: &[(&Container, Traffic)],
    node: NodeUse,
    disk: Option<Disk>,
) -> String {
    let seconds = |nanos: u64| nanos as f64 / 1e9;
    let limit = |get: fn(&Limits) -> Option<i64>| {
        move |one: &Used| get(&one.container.limits).map(|value| value as f64)
    };

    let help = "Cumulative cpu time consumed in seconds.";
    let mut cpu = Family::counter("container_cpu_usage_seconds_total", help);
    cpu.add(&[("cpu", "total"), ("id", "/")], seconds(node.cpu_nanos));
    for one in used {
        add(&mut cpu, &one.container, Some(("cpu", "total")), seconds(one.stats.cpu_nanos));
    }
    let mut families = vec![cpu];
    let gauges: [(&str, &str, Value<'_>, Option<f64>); 9] = [
        (
            "container_memory_working_set_bytes",
            "Current working set in bytes.",
            &|one| Some(one.stats.memory_bytes as f64),
            Some(node.working_set() as f64),
        ),
        (
            "container_memory_usage_bytes",
            "Current memory usage in bytes, including all memory regardless of when it was accessed",
            &|one| Some(one.stats.memory_usage_bytes as f64),
            Some(node.working_set() as f64),
        ),
        (
            "container_memory_rss",
            "Size of RSS in bytes.",
            &|one| Some(one.stats.memory_rss_bytes as f64),
            None,
        ),
        (
            "container_memory_cache",
            "Number of bytes of page cache memory.",
            &|one| Some(one.stats.memory_cache_bytes as f64),
            None,
        ),
        (
            "container_spec_memory_limit_bytes",
            "Memory limit for the container.",
            &limit(|limits| limits.memory_bytes),
            None,
        ),
        (
            "container_spec_cpu_quota",
            "CPU quota of the container.",
            &limit(|limits| limits.cpu_quota_us),
            None,
        ),
        (
            "container_spec_cpu_period",
            "CPU period of the container.",
            &limit(|limits| limits.cpu_quota_us.map(|_| 100_000)),
            None,
        ),
        (
            "container_processes",
            "Number of processes running inside the container.",
            &|one| Some(one.stats.processes as f64),
            None,
        ),
        (
            "container_start_time_seconds",
            "Start time of the container since unix epoch in seconds.",
            &|one| Some(one.started.as_millisecond() as f64 / 1e3),
            None,
        ),
    ];
    for (name, help, value, whole) in gauges {
        let mut family = Family::gauge(name, help);
        if let Some(whole) = whole {
            family.add(WHOLE_MACHINE, whole);
        }
        for (one, value) in used.iter().filter_map(|one| Some((one, value(one)?))) {
            add(&mut family, &one.container, None, value);
        }
        families.push(family);
    }

    let ways = [
        ("receive", "received", (|one| &one.received) as fn(&Traffic) -> &[u64; 4]),
        ("transmit", "transmitted", |one| &one.sent),
    ];
    for (way, done, counters) in ways {
        let what = [
            ("bytes", "bytes"),
            ("packets", "packets"),
            ("errors", "errors"),
            ("packets_dropped", "packets dropped"),
        ];
        for (index, (name, noun)) in what.into_iter().enumerate() {
            let name = format!("container_network_{way}_{name}_total");
            let mut family = Family::counter(&name, &format!("Cumulative count of {noun} {done}."));
            for (sandbox, one) in traffic {
                let interface = Some(("interface", one.interface.as_str()));
                add(&mut family, sandbox, interface, counters(one)[index] as f64);
            }
            families.push(family);
        }
    }

    let mut gauge = |name, help, labels, value: u64| {
        families.push(Family::gauge(name, help).with(labels, value));
    };
    if let Some(Disk { capacity, available }) = disk {
        let help = "Number of bytes that can be consumed on this filesystem.";
        gauge("container_fs_limit_bytes", help, WHOLE_MACHINE, capacity);
        let help = "Number of bytes that are consumed on this filesystem.";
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
    use crate::runtime::{ContainerSpec, Runtime, fake::FakeRuntime};

    #[tokio::test]
    async fn metrics_match_cadvisors() {
        let fake = FakeRuntime::new();
        fake.add_image("web:1");
        let mut found = Vec::new();
        for name in ["web", labels::SANDBOX] {
            let limits = Limits { memory_bytes: Some(64), ..Limits::default() };
            let labels = labels::of_container("i", "n", "ns", "p", name);
            let (name, image) = (name.into(), "web:1".into());
            let spec = ContainerSpec { name, image, labels, limits, ..Default::default() };
            let id = fake.create(&spec).await.unwrap();
            found.push(fake.inspect(&id).await.unwrap());
        }
        let stats = Stats { cpu_nanos: 2_500_000_000, memory_bytes: 32, ..Stats::default() };
        let started = Timestamp::from_second(5).unwrap();
        let used = [Used { container: found[0].clone(), started, stats }];
        let dev = "Inter-|   Receive  |  Transmit\n face |bytes packets errs drop fifo frame compressed multicast|bytes\n\
                   lo: 9 9 9 9 9 9 9 9 9 9 9 9 9 9 9 9\n  eth0: 1 2 3 4 0 0 0 0 5 6 7 8 0 0 0 0\n";
        let traffic: Vec<_> = parse(dev).into_iter().map(|one| (&found[1], one)).collect();
        let node = NodeUse { cpu_nanos: 7_000_000_000, memory_total: 100, memory_available: 40 };
        let disk = Disk { capacity: 10, available: 4 };
        let text = render(&used, &traffic, node, Some(disk));

        let id = &found[0].id;
        let web = format!(
            r#"container="web",id="/docker/{id}",image="web:1",name="{id}",namespace="ns",pod="p""#
        );
        let sandbox = &found[1];
        let eth0 = format!(
            r#"container="{}",id="/docker/{2}",image="{1}",name="{2}",namespace="ns",pod="p",interface="eth0""#,
            labels::SANDBOX,
            sandbox.image,
            sandbox.id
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
            "machine_memory_bytes 100".to_owned(),
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
        assert!(!text.contains("interface=\"lo\"") && !text.contains("cpu_quota"), "{text}");
    }
}
