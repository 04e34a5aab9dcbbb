//! Tests of StatefulSets in which two pods would wait for each other.

use super::*;

/// Returns a pending pod whose container is waiting with this `reason` and `message`.
fn pod_with_waiting_container(
    ordinal: i32,
    revision: &str,
    reason: &str,
    message: &str,
) -> Arc<Pod> {
    let mut pod = pod_in_state(ordinal, revision, "pending");
    let state = json!({"waiting": {"reason": reason, "message": message}});
    let status = json!({"phase": "Pending", "containerStatuses": [{"state": state}]});
    Arc::make_mut(&mut pod).status = Some(testing::typed(status));
    pod
}

fn with_creation_time(second: i64, mut pod: Arc<Pod>) -> Arc<Pod> {
    Arc::make_mut(&mut pod).metadata.creation_timestamp = Some(meta::time(at(second)));
    pod
}

#[test]
fn an_ordered_set_replaces_a_pod_out_of_turn_only_after_an_error() {
    let config_error = "CreateContainerConfigError";
    for (reason, message, expected) in [
        ("ImagePullBackOff", "", "-0"),
        (config_error, "configmap \"old\" not found", "-0"),
        (config_error, "couldn't find key A in Secret default/old", "-0"),
        ("ContainerCreating", "MountVolume.SetUp failed: secret \"old\" not found", "-0"),
        (config_error, "failed to sync configmap default/old: the API server did not respond", ""),
        ("ContainerCreating", "", ""),
        ("PodInitializing", "", ""),
    ] {
        let pods = [
            pod_with_waiting_container(0, "old", reason, message),
            pod_in_state(1, "old", "ready"),
        ];
        assert_eq!(
            plan_summary(&stateful_set(2), &pods).join(" "),
            expected,
            "{reason}: {message}"
        );
    }
}

#[test]
fn a_stuck_pod_is_kept_if_its_replacement_would_be_no_better() {
    let stuck =
        |ordinal, revision| pod_with_waiting_container(ordinal, revision, "ErrImagePull", "");
    assert_eq!(plan_summary(&stateful_set(2), &[stuck(0, "old"), stuck(1, "new")]), [""; 0]);

    let mut unready = pod_in_state(2, "new", "unready");
    Arc::make_mut(&mut unready).status = Some(testing::typed(json!({"phase": "Running"})));
    let pods = [stuck(0, "old"), pod_in_state(1, "old", "ready"), unready];
    let mut set = stateful_set(3);
    assert_eq!(plan_summary(&set, &pods), ["-0"], "the updated pod may be waiting for this one");
    let without_partition =
        StatefulSetUpdateStrategy { rolling_update: None, ..rolling_update_strategy(0, None) };
    set.spec.as_mut().unwrap().update_strategy = Some(without_partition);
    assert_eq!(plan_summary(&set, &pods), [""; 0], "it would come back with the old template");
}

#[test]
fn an_unschedulable_pod_is_replaced_if_the_template_has_other_needs() {
    let mut unschedulable = pod_in_state(0, "old", "pending");
    let condition = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable"});
    let status = json!({"phase": "Pending", "conditions": [condition]});
    let requests = |cpu: &str| json!([{"name": "web", "resources": {"requests": {"cpu": cpu}}}]);
    let spec = json!({"containers": requests("2"), "tolerations": [{"key": "by-admission"}]});
    Arc::make_mut(&mut unschedulable).status = Some(testing::typed(status));
    Arc::make_mut(&mut unschedulable).spec = Some(testing::typed(spec));
    let pods = [unschedulable, pod_in_state(1, "old", "ready")];
    for (template, expected) in [
        (json!({"containers": requests("2")}), ""),
        (json!({"containers": requests("1")}), "-0"),
        // A LimitRange may have added the pod's request, so a template without requests is no
        // reason to replace the pod.
        (json!({"containers": [{"name": "web"}]}), ""),
        (json!({"containers": [{"name": "web", "resources": {"limits": {"cpu": "2"}}}]}), ""),
        (json!({"containers": [{"name": "web", "resources": {"limits": {"cpu": "1"}}}]}), "-0"),
        (json!({"containers": requests("2"), "nodeSelector": {"disk": "ssd"}}), "-0"),
        (json!({"containers": requests("2"), "tolerations": [{"key": "new"}]}), "-0"),
    ] {
        let mut set = stateful_set(2);
        set.spec.as_mut().unwrap().template.spec = Some(testing::typed(template.clone()));
        assert_eq!(plan_summary(&set, &pods).join(" "), expected, "{template}");
    }
}

#[test]
fn a_parallel_set_repairs_a_pod_that_the_unready_ones_above_it_need() {
    let untouched = |ordinal| with_creation_time(1, pod_in_state(ordinal, "old", "unready"));
    let bad = |ordinal| with_creation_time(2, pod_in_state(ordinal, "bad", "unready"));
    let crashing = |ordinal| {
        with_creation_time(2, pod_with_waiting_container(ordinal, "bad", "CrashLoopBackOff", ""))
    };
    let successor =
        |ordinal, revision| with_creation_time(3, pod_in_state(ordinal, revision, "unready"));
    let ready = |ordinal| pod_in_state(ordinal, "old", "ready");
    // If the update revision is `old`, the case is a rollback.
    for (name, update, pods, expected) in [
        ("never reached", "old", [bad(0), untouched(1), untouched(2)], "-0"),
        ("one at a time", "old", [bad(0), bad(1), untouched(2)], "-1"),
        ("a successor starts", "old", [bad(0), successor(1, "old"), untouched(2)], ""),
        ("a pod ends", "old", [bad(0), ready(1), pod_in_state(2, "bad", "deleting")], ""),
        ("a ready pod", "old", [pod_in_state(0, "bad", "ready"), ready(1), untouched(2)], ""),
        ("a crashing pod", "old", [crashing(0), ready(1), successor(2, "old")], "-0"),
        ("corrected, crashing", "new", [crashing(0), ready(1), successor(2, "new")], "-0"),
        ("corrected, all unready", "new", [crashing(0), untouched(1), successor(2, "new")], "-0"),
        ("corrected, slow", "new", [bad(0), ready(1), successor(2, "new")], ""),
    ] {
        let mut set = stateful_set(3);
        set.spec.as_mut().unwrap().pod_management_policy = Some("Parallel".into());
        let pods = (0..).zip(pods).collect();
        let steps = plan_stateful_set(&ObservedState {
            update_revision: update,
            ..observed_state(&set, &pods)
        })
        .steps;
        assert_eq!(summarize_steps(&steps).join(" "), expected, "{name}");
    }
}
