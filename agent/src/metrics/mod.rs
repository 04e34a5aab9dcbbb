//! The metrics that the agent serves at `/metrics`. They include Skiff's own metrics, and those
//! metrics of the kubelet that common dashboards use.
//!
//! The agent has a separate Prometheus registry, because the API server may run in the same
//! process.

pub(crate) mod operations;
pub(crate) mod probes;

use k8s_openapi::api::core::v1::{ContainerState, Pod};
use prometheus::{Histogram, HistogramOpts, IntCounter, IntGauge, IntGaugeVec, Opts, Registry};

/// The agent's metrics; cheap to clone.
#[derive(Clone)]
pub(crate) struct Metrics {
    registry: Registry,
    pods: IntGauge,
    kubelet_node: IntGaugeVec,
    kubelet_pods: IntGauge,
    kubelet_containers: IntGaugeVec,
    /// Time that Docker took to create and start a container.
    pub start_seconds: Histogram,
    /// Time from when the agent first sees a pod until the pod is running.
    pub pod_start_seconds: Histogram,
    /// The durations of successful image pulls.
    pub pull_seconds: Histogram,
    /// The number of attempts to start a container.
    pub starts: IntCounter,
    /// The number of failed attempts to start a container.
    pub start_errors: IntCounter,
    /// The number of container restarts.
    pub restarts: IntCounter,
}

impl Metrics {
    /// Creates and registers the agent's metrics, with all values at zero.
    pub(crate) fn new() -> prometheus::Result<Self> {
        let registry = Registry::new();
        let pods = IntGauge::new("skiff_agent_pods", "Pods that this node looks after.")?;
        let start_seconds = Histogram::with_opts(HistogramOpts::new(
            "skiff_agent_container_start_seconds",
            "Time to create and start a container.",
        ))?;
        let restarts =
            IntCounter::new("skiff_agent_container_restarts_total", "Containers started again.")?;
        let kubelet_node = IntGaugeVec::new(
            Opts::new("kubelet_node_name", "The node's name. The count is always 1."),
            &["node"],
        )?;
        let kubelet_pods = IntGauge::new("kubelet_running_pods", "Pods in the phase Running.")?;
        let kubelet_containers = IntGaugeVec::new(
            Opts::new("kubelet_running_containers", "Containers by their state."),
            &["container_state"],
        )?;
        registry.register(Box::new(kubelet_node.clone()))?;
        registry.register(Box::new(kubelet_pods.clone()))?;
        registry.register(Box::new(kubelet_containers.clone()))?;
        registry.register(Box::new(pods.clone()))?;
        registry.register(Box::new(start_seconds.clone()))?;
        registry.register(Box::new(restarts.clone()))?;
        let seconds = |name: &str, help: &str| {
            let buckets = vec![0.25, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0];
            let histogram = Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets))?;
            registry.register(Box::new(histogram.clone())).map(|()| histogram)
        };
        let counter = |name: &str, help: &str| {
            let counter = IntCounter::new(name, help)?;
            registry.register(Box::new(counter.clone())).map(|()| counter)
        };
        Ok(Self {
            pod_start_seconds: seconds(
                "kubelet_pod_start_duration_seconds",
                "Time from the arrival of a pod until it runs.",
            )?,
            pull_seconds: seconds("kubelet_image_pull_duration_seconds", "Time to pull an image.")?,
            starts: counter("kubelet_started_containers_total", "Attempts to start a container.")?,
            start_errors: counter(
                "kubelet_started_containers_errors_total",
                "Containers that Docker could not create or start.",
            )?,
            registry,
            pods,
            kubelet_node,
            kubelet_pods,
            kubelet_containers,
            start_seconds,
            restarts,
        })
    }

    /// Returns all of the agent's metrics in Prometheus' text format. First updates the gauges for
    /// the node's name from `node`, and the gauges for the numbers of pods and containers from
    /// `pods`.
    pub(crate) fn render(&self, node: &str, pods: &[impl AsRef<Pod>]) -> String {
        let count = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
        self.pods.set(count(pods.len()));
        self.kubelet_node.with_label_values(&[node]).set(1);
        let is_running = |pod: &&Pod| {
            pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
        };
        self.kubelet_pods.set(count(pods.iter().map(AsRef::as_ref).filter(is_running).count()));
        let states = pods.iter().flat_map(|pod| container_state_labels(pod.as_ref()));
        let states: Vec<&str> = states.collect();
        for state in ["created", "running", "exited"] {
            let number = states.iter().filter(|known| **known == state).count();
            self.kubelet_containers.with_label_values(&[state]).set(count(number));
        }
        let computed =
            operations::metric_families().into_iter().chain(skiff_util::metrics::process());
        let computed = skiff_util::metrics::page(computed.chain([skiff_util::panics::metric()]));
        [skiff_util::metrics::registered(&self.registry), computed].concat()
    }
}

/// Returns the state of each of a pod's containers, as a value for the kubelet's label
/// `container_state`.
fn container_state_labels(pod: &Pod) -> impl Iterator<Item = &'static str> {
    let status = pod.status.as_ref();
    let main = status.and_then(|status| status.container_statuses.as_ref());
    let init = status.and_then(|status| status.init_container_statuses.as_ref());
    let all = init.into_iter().chain(main).flatten();
    all.filter_map(|container| match container.state.as_ref()? {
        ContainerState { running: Some(_), .. } => Some("running"),
        ContainerState { terminated: Some(_), .. } => Some("exited"),
        _ => Some("created"),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn metrics_render_as_prometheus_text() {
        let metrics = Metrics::new().unwrap();
        metrics.restarts.inc();
        let pod = serde_json::from_value::<Pod>(serde_json::json!({"status": {
            "phase": "Running",
            "containerStatuses": [
                {"name": "a", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                 "state": {"running": {}}},
                {"name": "b", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                 "state": {"terminated": {"exitCode": 0}}}],
        }}));
        let pods = [Arc::new(pod.unwrap()), Arc::new(Pod::default())];
        operations::record_runtime_call("x", std::time::Instant::now(), Err::<(), _>(()))
            .unwrap_err();
        probes::count_result("", "counted", "Liveness", "failed");
        let text = metrics.render("n1", &pods) + &probes::render(&pods[..1]);
        for line in [
            r#"kubelet_runtime_operations_errors_total{operation_type="x"} 1"#,
            r#"kubelet_runtime_operations_duration_seconds_count{operation_type="x"} 1"#,
            r#"prober_probe_total{container="counted",namespace="",pod="",pod_uid="",probe_type="Liveness",result="failed"} 1"#,
            "skiff_agent_pods 2",
            "skiff_agent_container_restarts_total 1",
            "kubelet_node_name{node=\"n1\"} 1",
            "kubelet_running_pods 1",
            "kubelet_running_containers{container_state=\"running\"} 1",
            "kubelet_running_containers{container_state=\"exited\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }
}
