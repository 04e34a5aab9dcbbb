//! Tests the advice for pods that no node accepts, and for pods that the API server refuses.

use skiff_api::scheduling::{Explanation, Verdict};

use super::*;

const NODES: &str = "
- kind: Node
  name: a
  metadata: {labels: {kubernetes.io/hostname: a, kubernetes.io/os: linux, disktype: ssd, cores: '4'}}
  status: {allocatable: {example.com/gpu: '1'}}
- kind: Node
  name: b
  metadata: {labels: {kubernetes.io/hostname: b, kubernetes.io/os: linux, pool: gpu, cores: '4'}}
  spec: {taints: [{key: team, value: red, effect: NoSchedule}]}
- {kind: Pod, name: db, metadata: {labels: {app: postgres}}}
";

/// Returns the scheduler's step for the pending pod `p`. Each line of `change` is one of the
/// scheduler's suggestions.
fn step_of_pending_pod(cluster: &Cluster, change: &str) -> Step {
    let explanation = Explanation {
        verdict: Verdict::Unschedulable,
        message: "Insufficient cpu, Insufficient memory, Insufficient example.com/gpus, topology \
                  spread constraints"
            .into(),
        changes: change.lines().map(str::to_owned).collect(),
        ..Explanation::default()
    };
    let explanations = [("p".to_owned(), explanation)].into();
    last_step(cluster, Kind::Pod, "p", &Answers { explanations, ..Answers::default() })
}

fn with_pending_pod(spec_fields: &str) -> String {
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let fields = spec_fields.replace("REQUIRED", required);
    let containers = if fields.contains("containers") { "" } else { "containers: [], " };
    format!("{NODES}- {{kind: Pod, name: p, spec: {{{containers}{fields}}}}}")
}

#[test]
fn the_spec_of_a_pending_pod_is_compared_with_the_nodes() {
    let affinity = |expression: &str| {
        format!(
            "affinity: {{nodeAffinity: {{REQUIRED: {{nodeSelectorTerms: [{{matchExpressions: [{expression}]}}]}}}}}}"
        )
    };
    let toleration =
        |fields: &str| format!("nodeSelector: {{pool: gpu}}, tolerations: [{{{fields}}}]");
    let spread = |fields: &str| {
        format!(
            "topologySpreadConstraints: [{{maxSkew: 1, whenUnsatisfiable: DoNotSchedule, {fields}}}]"
        )
    };
    let request =
        |amount: &str| format!("containers: [{{name: c, resources: {{requests: {{{amount}}}}}}}]");
    let near_database = "affinity: {podAffinity: {REQUIRED: [{topologyKey: kubernetes.io/os, labelSelector: {matchLabels: {app: postgress}}}]}}";
    let cases = [
        ("nodeSelector: {kubernetes.io/os: Linux}".into(), "os=Linux to kubernetes.io/os=linux"),
        ("nodeSelector: {disk: ssd}".into(), "from disk=ssd to disktype=ssd"),
        ("nodeSelector: {rack: one}".into(), "a node has: cores=4, disktype=ssd, pool=gpu,"),
        ("nodeSelector: {disktype: ssd, pool: gpu}".into(), "No single node"),
        (affinity("{key: pool, operator: In, values: [cpu-large, GPU]}"), "pool=GPU to pool=gpu"),
        (affinity("{key: pools, operator: Exists}"), "from pools to pool"),
        (affinity("{key: cores, operator: Gt, values: ['8']}"), "the nodes have cores=4"),
        ("nodeSelector: {pool: gpu}".into(), "Add {key: team, value: \"red\", effect: NoSchedule}"),
        (toleration("key: teams, operator: Exists"), "change the key from teams to team."),
        (toleration("key: team, value: Red"), "change the value from \"Red\" to \"red\"."),
        (toleration("key: team, value: red, effect: NoExecute"), "from NoExecute to NoSchedule."),
        (spread("topologyKey: zone"), "from zone to kubernetes.io/hostname"),
        (spread("topologyKey: hostname"), "Did you mean kubernetes.io/hostname?"),
        (spread("topologyKey: kubernetes.io/os, minDomains: 3"), "minDomains from 3 to 1"),
        (spread("topologyKey: kubernetes.io/hostname"), "nodeTaintsPolicy from Ignore to Honor"),
        (near_database.into(), "from app=postgress to app=postgres"),
        (request("cpu: '500'"), "from 500 to 500m"),
        (request("memory: 512Gi"), "from 512Gi to 512Mi"),
        (request("example.com/gpus: '1'"), "from example.com/gpus to example.com/gpu"),
    ];
    for (spec_fields, expected) in cases {
        let cluster = cluster_of(&with_pending_pod(&spec_fields), &[]);
        assert_advice(&step_of_pending_pod(&cluster, "ask the scheduler"), expected);
    }
}

#[test]
fn the_labels_of_nodes_stay_hidden_from_a_user_who_may_not_list_nodes() {
    let cluster = cluster_of(&with_pending_pod("nodeSelector: {disk: ssd}"), &["nodes"]);
    let step = step_of_pending_pod(&cluster, "ask the scheduler");
    assert_eq!(step.advice.as_deref(), Some("Ask the scheduler."));
}

#[test]
fn an_unknown_spec_is_not_compared_with_the_nodes() {
    let mut cluster = cluster_of(
        "
- {kind: Node, name: a, spec: {taints: [{key: team, effect: NoSchedule}]}}
- {kind: Pod, name: p, spec: {tolerations: [{key: team, operator: Exists}]}}",
        &[],
    );
    cluster.set_reader(Box::new(FakeReader { objects: Vec::new(), hidden_resources: &[] }));
    let step = step_of_pending_pod(&cluster, "ask the scheduler");
    assert_eq!(step.advice.as_deref(), Some("Ask the scheduler."));
}

#[test]
fn a_volume_with_a_wrong_node_affinity_must_be_created_again() {
    let cases = [
        ("Pending", "delete the PersistentVolume and create it again"),
        ("Bound", "the data stays on the old node"),
    ];
    for (phase, expected) in cases {
        let pod = with_pending_pod("volumes: [{name: v, persistentVolumeClaim: {claimName: c}}]");
        let manifests = format!(
            "{pod}
- {{kind: PersistentVolumeClaim, name: c, spec: {{volumeName: disk}}, status: {{phase: {phase}}}}}
- kind: PersistentVolume
  name: disk
  spec: {{nodeAffinity: {{required: {{nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [gone]}}]}}]}}}}}}"
        );
        assert_advice(&step_of_pending_pod(&cluster_of(&manifests, &[]), "wait"), expected);
    }
}

#[test]
fn a_healthy_claim_needs_no_list_of_volumes_or_classes() {
    for claim_fields in [
        "spec: {storageClassName: local}",
        "spec: {storageClassName: local, volumeName: disk}, status: {phase: Bound}",
    ] {
        let pod = with_pending_pod("volumes: [{name: v, persistentVolumeClaim: {claimName: c}}]");
        let manifests = format!(
            "{pod}
- {{kind: StorageClass, name: local, provisioner: skiff.dev/local}}
- {{kind: PersistentVolumeClaim, name: c, {claim_fields}}}"
        );
        step_of_pending_pod(&cluster_of(&manifests, &[]), "wait");
        assert_eq!(LIST_COUNT.get(), 0, "{claim_fields}");
    }
}

#[test]
fn a_workload_may_need_more_nodes_than_exist() {
    let old_pod_blocks = "raise maxUnavailable\nrequest less cpu";
    let cases = [
        (1, "0", old_pod_blocks, "maxUnavailable from 0 to 1"),
        (1, "25%", old_pod_blocks, "from 25% (which is rounded down to 0 for 1 replica) to 1"),
        (1, "0", old_pod_blocks, "or add a spare node. Or request less cpu."),
        (1, "1", old_pod_blocks, "Raise maxUnavailable. Or request less cpu."),
        (3, "0", "free the port", "replicas from 3 to 1"),
    ];
    for (replicas, max_unavailable, change, expected) in cases {
        let manifests = format!(
            "
- {{kind: Node, name: a}}
- kind: Deployment
  name: d
  spec: {{replicas: {replicas}, selector: {{}}, template: {{}}, strategy: {{rollingUpdate: {{maxUnavailable: {max_unavailable}}}}}}}
- kind: Pod
  name: p
  metadata: {{ownerReferences: [{{apiVersion: apps/v1, kind: Deployment, name: d, uid: d, controller: true}}]}}
  spec: {{containers: [{{name: c, ports: [{{containerPort: 80, hostPort: 80}}]}}]}}"
        );
        assert_advice(&step_of_pending_pod(&cluster_of(&manifests, &[]), change), expected);
    }
}

#[test]
fn a_refusal_of_the_api_server_becomes_a_change_of_the_template() {
    let cases = [
        (
            "no PriorityClass with name high was found",
            "priorityClassName from high to high-priority",
        ),
        ("pod rejected: RuntimeClass \"gviser\" not found", "from gviser to gvisor"),
        (
            "failed quota: q: must specify cpu for: c; limits.memory for: c",
            "resources.requests.cpu, resources.limits.memory.",
        ),
        (
            "exceeded quota: q, requested: requests.cpu=2, used: requests.cpu=250m, limited: requests.cpu=1",
            "resources.requests.cpu from 2 to at most 750m",
        ),
        ("exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2", "allows pods=2"),
        (
            "[minimum cpu usage per Container is 100m, but request is 10m, more]",
            "resources.requests.cpu from 10m to at least 100m",
        ),
        (
            "maximum cpu usage per Pod is 1.  No limit is specified",
            "resources.limits.cpu to at most 1.",
        ),
        (
            "cpu max limit to request ratio per Container is 1500m, but provided ratio is 4.000000",
            "at most 1.5 times resources.requests.cpu, but it is 4 times",
        ),
        (
            "[cpu max limit to request ratio per Pod is 2, but no limit is specified or limit is 0]",
            "Set both the request and the limit",
        ),
        (
            "Invalid value: \"1Gi\": must be less than or equal to memory limit of 256Mi",
            "from 1Gi to at most 256Mi",
        ),
        (
            "violates PodSecurity \"baseline\": privileged (container c)",
            "privileged from true to false",
        ),
    ];
    for (refusal, expected) in cases {
        let manifests = format!(
            "
- {{kind: PriorityClass, name: high-priority, value: 1}}
- {{kind: RuntimeClass, name: gvisor, handler: runsc}}
- kind: ReplicaSet
  name: r
  spec: {{replicas: 1}}
  status: {{conditions: [{{type: ReplicaFailure, message: '{refusal}'}}]}}"
        );
        let cluster = cluster_of(&manifests, &[]);
        assert_advice(&last_step(&cluster, Kind::ReplicaSet, "r", &Answers::default()), expected);
    }
}
