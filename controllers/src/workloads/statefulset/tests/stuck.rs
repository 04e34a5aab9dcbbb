//! Tests of sets in which two pods would wait for each other.

use super::*;

/// A pod whose container waits for this reason.
fn waiting(ordinal: i32, revision: &str, reason: &str, message: &str) -> Arc<Pod> {
    let mut pod = pod(ordinal, revision, "pending");
    let state = json!({"waiting": {"reason": reason, "message": message}});
    let status = json!({"phase": "Pending", "containerStatuses": [{"state": state}]});
    Arc::make_mut(&mut pod).status = Some(testing::typed(status));
    pod
}

fn created_at(second: i64, mut pod: Arc<Pod>) -> Arc<Pod> {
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
        (config_error, "failed to sync configmap default/old: no answer from the API", ""),
        ("ContainerCreating", "", ""),
        ("PodInitializing", "", ""),
    ] {
        let pods = [waiting(0, "old", reason, message), pod(1, "old", "ready")];
        assert_eq!(planned(&set(2), &pods).join(" "), expected, "{reason}: {message}");
    }
}

#[test]
fn a_stuck_pod_is_kept_if_its_replacement_would_be_no_better() {
    let stuck = |ordinal, revision| waiting(ordinal, revision, "ErrImagePull", "");
    assert_eq!(planned(&set(2), &[stuck(0, "old"), stuck(1, "new")]), [""; 0]);

    let mut unready = pod(2, "new", "unready");
    Arc::make_mut(&mut unready).status = Some(testing::typed(json!({"phase": "Running"})));
    let pods = [stuck(0, "old"), pod(1, "old", "ready"), unready];
    let mut set = set(3);
    assert_eq!(planned(&set, &pods), ["-0"], "the updated pod may be waiting for this one");
    let without_partition = StatefulSetUpdateStrategy { rolling_update: None, ..rolling(0, None) };
    set.spec.as_mut().unwrap().update_strategy = Some(without_partition);
    assert_eq!(planned(&set, &pods), [""; 0], "it would come back with the old template");
}

#[test]
fn an_unschedulable_pod_is_replaced_if_the_template_has_other_needs() {
    let mut unschedulable = pod(0, "old", "pending");
    let condition = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable"});
    let status = json!({"phase": "Pending", "conditions": [condition]});
    let requests = |cpu: &str| json!([{"name": "web", "resources": {"requests": {"cpu": cpu}}}]);
    let spec = json!({"containers": requests("2"), "tolerations": [{"key": "by-admission"}]});
    Arc::make_mut(&mut unschedulable).status = Some(testing::typed(status));
    Arc::make_mut(&mut unschedulable).spec = Some(testing::typed(spec));
    let pods = [unschedulable, pod(1, "old", "ready")];
    for (template, expected) in [
        (json!({"containers": requests("2")}), ""),
        (json!({"containers": requests("1")}), "-0"),
        // The pod's request may come from a LimitRange.
        (json!({"containers": [{"name": "web"}]}), ""),
        (json!({"containers": [{"name": "web", "resources": {"limits": {"cpu": "2"}}}]}), ""),
        (json!({"containers": [{"name": "web", "resources": {"limits": {"cpu": "1"}}}]}), "-0"),
        (json!({"containers": requests("2"), "nodeSelector": {"disk": "ssd"}}), "-0"),
        (json!({"containers": requests("2"), "tolerations": [{"key": "new"}]}), "-0"),
    ] {
        let mut set = set(2);
        set.spec.as_mut().unwrap().template.spec = Some(testing::typed(template.clone()));
        assert_eq!(planned(&set, &pods).join(" "), expected, "{template}");
    }
}

#[test]
fn a_parallel_set_repairs_a_pod_that_the_unready_ones_above_it_need() {
    let untouched = |ordinal| created_at(1, pod(ordinal, "old", "unready"));
    let bad = |ordinal| created_at(2, pod(ordinal, "bad", "unready"));
    let crashing = |ordinal| created_at(2, waiting(ordinal, "bad", "CrashLoopBackOff", ""));
    let successor = |ordinal, revision| created_at(3, pod(ordinal, revision, "unready"));
    let ready = |ordinal| pod(ordinal, "old", "ready");
    // The revision "old" as the update is a rollback.
    for (name, update, pods, expected) in [
        ("never reached", "old", [bad(0), untouched(1), untouched(2)], "-0"),
        ("one at a time", "old", [bad(0), bad(1), untouched(2)], "-1"),
        ("a successor starts", "old", [bad(0), successor(1, "old"), untouched(2)], ""),
        ("a pod ends", "old", [bad(0), ready(1), pod(2, "bad", "deleting")], ""),
        ("a ready pod", "old", [pod(0, "bad", "ready"), ready(1), untouched(2)], ""),
        ("a crashing pod", "old", [crashing(0), ready(1), successor(2, "old")], "-0"),
        ("corrected, crashing", "new", [crashing(0), ready(1), successor(2, "new")], "-0"),
        ("corrected, all unready", "new", [crashing(0), untouched(1), successor(2, "new")], "-0"),
        ("corrected, slow", "new", [bad(0), ready(1), successor(2, "new")], ""),
    ] {
        let mut set = set(3);
        set.spec.as_mut().unwrap().pod_management_policy = Some("Parallel".into());
        let pods = (0..).zip(pods).collect();
        let steps = plan(&View { update, ..view(&set, &pods) }).steps;
        assert_eq!(short(&steps).join(" "), expected, "{name}");
    }
}
