//! Builds `/metrics/resource`, from which metrics-server reads the usage of nodes and pods
//! (KEP-727). The functions here have no side effects.

use skiff_util::metrics::Family;

use super::{ContainerUsage, PodUsage, Reading};

/// Returns the page `/metrics/resource` in Prometheus' text format.
pub(super) fn render(reading: &Reading) -> String {
    let containers = container_metrics(reading);
    let node = node_metrics(reading);
    let pods = pod_metrics(reading);
    let help = "1 if a running container could not be measured, else 0";
    let scrape_error = stable_gauge("resource_scrape_error", help);
    let scrape_error = scrape_error.with(&[], u8::from(!reading.is_complete));
    skiff_util::metrics::page(containers.into_iter().chain(node).chain(pods).chain([scrape_error]))
}

fn container_metrics(reading: &Reading) -> [Family; 4] {
    let mut cpu = stable_counter(
        "container_cpu_usage_seconds_total",
        "Cumulative cpu time consumed by the container in core-seconds",
    );
    let mut memory = stable_gauge(
        "container_memory_working_set_bytes",
        "Current working set of the container in bytes",
    );
    let mut start_time = stable_gauge(
        "container_start_time_seconds",
        "Start time of the container since unix epoch in seconds",
    );
    let mut swap = Family::gauge("container_swap_usage_bytes", "Bytes of the container in swap");

    for usage in &reading.containers {
        let ContainerUsage { name, namespace, pod, .. } = usage;
        let labels = [("container", name.as_str()), ("namespace", namespace), ("pod", pod)];
        let at_millis = usage.stats.at.as_millisecond();
        cpu.add_at(&labels, seconds(usage.stats.cpu_nanos), at_millis);
        memory.add_at(&labels, usage.stats.memory_bytes, at_millis);
        start_time.add_at(&labels, usage.started.as_millisecond() as f64 / 1e3, at_millis);
        if let Some(swap_bytes) = usage.swap_bytes() {
            swap.add_at(&labels, swap_bytes, at_millis);
        }
    }
    [cpu, memory, start_time, swap]
}

fn node_metrics(reading: &Reading) -> [Family; 3] {
    let mut cpu = stable_counter(
        "node_cpu_usage_seconds_total",
        "Cumulative cpu time consumed by the node in core-seconds",
    );
    let mut memory =
        stable_gauge("node_memory_working_set_bytes", "Current working set of the node in bytes");
    let mut swap = Family::gauge("node_swap_usage_bytes", "Bytes of the node in swap");

    let at_millis = reading.at.as_millisecond();
    cpu.add_at(&[], seconds(reading.node.cpu_nanos), at_millis);
    memory.add_at(&[], reading.node.working_set(), at_millis);
    if let Some(swap_bytes) = reading.node.swap_usage() {
        swap.add_at(&[], swap_bytes, at_millis);
    }
    [cpu, memory, swap]
}

fn pod_metrics(reading: &Reading) -> [Family; 3] {
    let mut cpu = stable_counter(
        "pod_cpu_usage_seconds_total",
        "Cumulative cpu time consumed by the pod in core-seconds",
    );
    let mut memory =
        stable_gauge("pod_memory_working_set_bytes", "Current working set of the pod in bytes");
    let mut swap = Family::gauge("pod_swap_usage_bytes", "Bytes of the pod in swap");

    let at_millis = reading.at.as_millisecond();
    for pod in pods_with_distinct_names(reading) {
        let labels = [("namespace", pod.namespace), ("pod", pod.name)];
        cpu.add_at(&labels, seconds(pod.cpu_nanos), at_millis);
        let working_set: u64 = pod.containers.iter().map(|usage| usage.stats.memory_bytes).sum();
        memory.add_at(&labels, working_set, at_millis);
        let swap_bytes: Option<u64> = pod.containers.iter().map(|usage| usage.swap_bytes()).sum();
        if let Some(swap_bytes) = swap_bytes {
            swap.add_at(&labels, swap_bytes, at_millis);
        }
    }
    [cpu, memory, swap]
}

/// A deleted pod may still run while a new pod has the same name. Prometheus rejects two samples
/// with the same labels, so this keeps only the newer pod.
fn pods_with_distinct_names(reading: &Reading) -> Vec<PodUsage<'_>> {
    let mut pods = reading.pods();
    pods.sort_by_key(|pod| (pod.namespace, pod.name, std::cmp::Reverse(pod.started)));
    pods.dedup_by_key(|pod| (pod.namespace, pod.name));
    pods
}

fn stable_counter(name: &str, help: &str) -> Family {
    Family::counter(name, &format!("[STABLE] {help}"))
}

fn stable_gauge(name: &str, help: &str) -> Family {
    Family::gauge(name, &format!("[STABLE] {help}"))
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}
