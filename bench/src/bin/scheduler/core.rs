//! Measures only the scheduler's decisions, without the API server, the queue or any writes.
//!
//! The decisions run on one thread, and the benchmark measures the CPU time of that thread. So
//! other processes have little effect on the results.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};
use skiff_scheduler::cluster::{Cluster, PodInfo};
use skiff_scheduler::place::Placer;
use skiff_scheduler::preempt::plan_preemption;

/// The number of consecutive pods that belong to the same ReplicaSet.
const REPLICAS: usize = 100;

/// A type of pod for which the scheduler's decisions are measured.
struct Workload {
    name: &'static str,
    /// A function that returns the spec of a pod, given the pod's sequence number.
    spec: fn(usize) -> Value,
    /// Whether the pods have a ReplicaSet as their owner. Pods with the same owner have the same
    /// spec.
    owned: bool,
}

const WORKLOADS: [Workload; 4] = [
    Workload { name: "replicas", spec: |_| pod_spec_with_cpu_request(json!("100m")), owned: true },
    Workload {
        name: "all different",
        spec: |number| pod_spec_with_cpu_request(json!(format!("{}m", 1 + number % 997))),
        owned: false,
    },
    Workload { name: "spreading, anti-affinity", spec: pod_spec_with_spreading, owned: true },
    Workload {
        name: "hopeless, all different",
        spec: |number| pod_spec_with_cpu_request(json!(100 + number)),
        owned: false,
    },
];

fn pod_spec_with_cpu_request(cpu: Value) -> Value {
    json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu, "memory": "64Mi"}}}]})
}

/// Returns a pod spec with two required constraints: the replicas must be spread evenly over the
/// zones, and each node may run only one replica.
fn pod_spec_with_spreading(number: usize) -> Value {
    let mut spec = pod_spec_with_cpu_request(json!("100m"));
    let selector = json!({"matchLabels": {"app": app_name(number)}});
    spec["topologySpreadConstraints"] = json!([{"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector}]);
    spec["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
        [{"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}]}});
    spec
}

fn app_name(number: usize) -> String {
    format!("app-{}", number / REPLICAS)
}

fn build_pod_info(name: &str, number: usize, workload: &Workload) -> anyhow::Result<Arc<PodInfo>> {
    let app = app_name(number);
    let owners = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": app, "uid": app, "controller": true}]);
    let pod: Pod = serde_json::from_value(json!({
        "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"app": app},
            "ownerReferences": if workload.owned { owners } else { json!([]) }},
        "spec": (workload.spec)(number),
    }))?;
    PodInfo::of(&pod).map(Arc::new).context("the generated pod has no spec")
}

/// Returns a cluster of `nodes` nodes in three zones. Each node has 32 cores.
fn cluster_with_nodes(nodes: usize) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::default();
    for number in 0..nodes {
        let node: Node = serde_json::from_value(node_manifest(number))?;
        cluster.upsert_node(&node);
    }
    Ok(cluster)
}

/// Returns the CPU time that the current thread has used so far, as `/proc` reports it.
fn thread_cpu_time() -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanos = stat
        .split(' ')
        .next()
        .context("/proc/thread-self/schedstat contains no CPU time")?
        .parse()?;
    Ok(Duration::from_nanos(nanos))
}

/// Prints the scheduler's decisions per second for each workload and each cluster size in `sizes`.
/// Also prints the CPU time per decision as a Mermaid chart.
pub(crate) fn measure_decisions(sizes: &[usize], decisions: usize) -> anyhow::Result<()> {
    let mut costs: Vec<Vec<f64>> = vec![Vec::new(); WORKLOADS.len() + 1];
    println!("{:>26} {:>7} {:>12} {:>12}", "", "nodes", "decisions/s", "us each");
    let row = |name: &str, nodes: usize, micros: f64| {
        println!("{name:>26} {nodes:>7} {:>12.0} {micros:>12.1}", 1e6 / micros);
    };
    for &nodes in sizes {
        for (workload, costs) in WORKLOADS.iter().zip(&mut costs) {
            let mut cluster = cluster_with_nodes(nodes)?;
            let pods = (0..decisions)
                .map(|number| build_pod_info(&format!("pod-{number}"), number, workload));
            let pods = pods.collect::<anyhow::Result<Vec<_>>>()?;
            let mut placer = Placer::default();
            let began = thread_cpu_time()?;
            for pod in &pods {
                if let Ok(placement) = placer.place(pod, None, &cluster) {
                    let node = Some(placement.node);
                    cluster.upsert_pod(Arc::new(PodInfo { node, ..(**pod).clone() }));
                }
            }
            costs.push((thread_cpu_time()? - began).as_secs_f64() * 1e6 / decisions as f64);
            row(workload.name, nodes, costs[costs.len() - 1]);
        }
        let micros = measure_preemptions(nodes, (decisions / 50).max(1))?;
        costs[WORKLOADS.len()].push(micros);
        row("preemptions", nodes, micros);
    }
    println!("\n```mermaid\nxychart-beta");
    println!("    title \"Cost of a decision\"\n    x-axis \"nodes\" {sizes:?}\n    y-axis \"µs\"");
    for costs in &costs[..3] {
        let costs: Vec<String> = costs.iter().map(|cost| format!("{cost:.0}")).collect();
        println!("    line [{}]", costs.join(", "));
    }
    println!("```");
    Ok(())
}

/// Runs `count` preemptions in a full cluster that has ten pods on each node. Returns the CPU time
/// per preemption, in microseconds.
fn measure_preemptions(nodes: usize, count: usize) -> anyhow::Result<f64> {
    let workload =
        Workload { name: "", spec: |_| pod_spec_with_cpu_request(json!("3200m")), owned: true };
    let mut cluster = cluster_with_nodes(nodes)?;
    let names: Vec<String> = cluster.nodes().iter().map(|node| node.name().to_owned()).collect();
    for (node, name) in names.iter().enumerate() {
        for slot in 0..10 {
            let pod = build_pod_info(&format!("low-{node}-{slot}"), node, &workload)?;
            let node = Some(name.clone());
            cluster.upsert_pod(Arc::new(PodInfo { node, ..(*pod).clone() }));
        }
    }
    let mut placer = Placer::default();
    let began = thread_cpu_time()?;
    for preemptor in 0..count {
        let pod = build_pod_info(&format!("high-{preemptor}"), preemptor, &workload)?;
        let pod = Arc::new(PodInfo { priority: 1000, ..(*pod).clone() });
        anyhow::ensure!(
            placer.place(&pod, None, &cluster).is_err(),
            "cannot measure a preemption, because the cluster still has room for the pod"
        );
        let plan = plan_preemption(&pod, &mut placer, &cluster)?;
        for victim in &plan.victims {
            cluster.remove_pod(&victim.uid);
        }
        cluster.upsert_pod(Arc::new(PodInfo { node: Some(plan.node), ..(*pod).clone() }));
    }
    Ok((thread_cpu_time()? - began).as_secs_f64() * 1e6 / count as f64)
}

/// Returns the manifest of a Node that has 32 cores and is in one of three zones.
fn node_manifest(number: usize) -> Value {
    let name = format!("node-{number:05}");
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name,
            "topology.kubernetes.io/zone": format!("zone-{}", number % 3)}},
        "status": {"allocatable": {"cpu": "32", "memory": "64Gi", "pods": "110"}},
    })
}
