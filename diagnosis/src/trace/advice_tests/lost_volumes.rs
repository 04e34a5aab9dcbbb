//! Tests the advice for claims whose only copy is on a node that has failed.

use super::*;
use crate::trace::State;

const LOSS: &str = "Node a is not ready, and it holds the only copy of claim n/data";
const DEAD_NODE: &str =
    "- {kind: Node, name: a, status: {conditions: [{type: Ready, status: Unknown}]}}";
const READY: &str = "phase: Running, conditions: [{type: Ready, status: 'True'}]";
const MARKED_BY_CONTROLLER: &str = "phase: Running, conditions: [{type: Ready, status: 'False'}, \
     {type: ContainersReady, status: 'True'}]";

/// Returns a cluster in which node `a` stores the claim `data`, and pod `p` of the StatefulSet `db`
/// uses that claim.
fn manifests(class: &str, home: &str, pod_node: &str, pod_status: &str) -> String {
    format!(
        "
{home}
- {{kind: Node, name: b, status: {{conditions: [{{type: Ready, status: 'True'}}]}}}}
- kind: PersistentVolume
  name: v
  metadata: {{annotations: {{pv.kubernetes.io/provisioned-by: skiff.dev/{class}, skiff.dev/home: a}}}}
  spec:
    claimRef: {{namespace: 'n', name: data}}
    nodeAffinity:
      required:
        nodeSelectorTerms:
        - matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [a]}}]
- kind: PersistentVolumeClaim
  name: data
  metadata: {{annotations: {{volume.kubernetes.io/storage-provisioner: skiff.dev/{class}}}}}
  spec: {{volumeName: v}}
  status: {{phase: Bound}}
- {{kind: StatefulSet, name: db, spec: {{replicas: 1}}}}
- kind: Pod
  name: p
  spec: {{nodeName: '{pod_node}', volumes: [{{name: d, persistentVolumeClaim: {{claimName: data}}}}]}}
  status: {{{pod_status}}}
  metadata:
    ownerReferences: [{{kind: StatefulSet, name: db, uid: db, controller: true}}]
"
    )
}

fn cause(manifests: &str, hidden_resources: &'static [&'static str]) -> Step {
    let cluster = cluster_of(manifests, hidden_resources);
    last_step(&cluster, Kind::StatefulSet, "db", &Answers::default())
}

#[test]
fn the_lost_volume_is_the_cause_wherever_its_pod_is() {
    let unschedulable = "phase: Pending, conditions: [{type: PodScheduled, status: 'False'}]";
    let cases = [
        manifests("local", DEAD_NODE, "a", MARKED_BY_CONTROLLER),
        manifests("local", DEAD_NODE, "", unschedulable),
        manifests("shared", DEAD_NODE, "b", READY),
    ];
    let roots =
        [(Kind::Pod, "p"), (Kind::StatefulSet, "db"), (Kind::PersistentVolumeClaim, "data")];
    for case in cases {
        let cluster = cluster_of(&case, &[]);
        for (kind, name) in roots {
            let step = last_step(&cluster, kind, name, &Answers::default());
            assert_eq!((step.state, step.message.as_str()), (State::Failed, LOSS), "{case}");
            assert_advice(&step, "The files return with the node");
            assert_advice(&step, "`sudo skiff check` on a master prints the restore command");
        }
    }
}

#[test]
fn a_terminating_pod_still_leads_to_its_claim() {
    let running = manifests("local", DEAD_NODE, "a", MARKED_BY_CONTROLLER);
    let terminating = format!("{running}    deletionTimestamp: '2026-01-01T00:00:00Z'\n");
    assert_eq!(cause(&terminating, &[]).message, LOSS);
}

#[test]
fn a_deleted_node_is_named() {
    let step = cause(&manifests("local", "", "", "phase: Pending"), &[]);
    assert!(step.message.starts_with("Node a was deleted"), "{step:?}");
    assert_advice(&step, "let a join the cluster again");
}

#[test]
fn a_ready_node_loses_nothing() {
    let home = DEAD_NODE.replace("Unknown", "'True'");
    assert_no_advice(&cause(&manifests("shared", &home, "b", READY), &[]), "skiff check");
}

#[test]
fn a_user_with_few_permissions_learns_what_the_pods_show() {
    let hidden: [&'static [&'static str]; 3] =
        [&["nodes"], &["persistentvolumes"], &["nodes", "persistentvolumes"]];
    for resources in hidden {
        let local = cause(&manifests("local", DEAD_NODE, "a", MARKED_BY_CONTROLLER), resources);
        assert_eq!(local.message, LOSS, "{resources:?}");
        let elsewhere = cause(&manifests("shared", DEAD_NODE, "b", READY), resources);
        assert!(!elsewhere.message.contains("Node a"), "{elsewhere:?}");
    }
    let shared = cause(&manifests("shared", DEAD_NODE, "a", MARKED_BY_CONTROLLER), &["nodes"]);
    assert!(shared.message.contains("may hold the only copy"), "{shared:?}");
}
