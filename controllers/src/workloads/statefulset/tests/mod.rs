//! Tests of the StatefulSet controller. Tables check single plans, and `model` runs many plans
//! against random events.

mod model;
mod stuck;

use k8s_openapi::api::apps::v1::{
    RollingUpdateStatefulSetStrategy, StatefulSetOrdinals,
    StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetUpdateStrategy,
};
use k8s_openapi::api::core::v1::PersistentVolumeClaimSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::*;
use crate::testing;
use crate::testing::at;
use crate::workloads::revisions::REVISION_LABEL;

/// Returns the StatefulSet `web`, which selects the label `app=web`.
pub(super) fn stateful_set(replicas: i32) -> StatefulSet {
    let match_labels = testing::labels(&[("app", "web")]);
    StatefulSet {
        metadata: testing::meta("web"),
        spec: Some(StatefulSetSpec {
            replicas: Some(replicas),
            service_name: Some("web".into()),
            selector: LabelSelector { match_labels, ..LabelSelector::default() },
            template: testing::template("web:2"),
            ..StatefulSetSpec::default()
        }),
        status: None,
    }
}

pub(super) fn claim_template(name: &str) -> PersistentVolumeClaim {
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(name.into()),
            labels: testing::labels(&[("tier", "disk")]),
            ..ObjectMeta::default()
        },
        spec: Some(PersistentVolumeClaimSpec::default()),
        status: None,
    }
}

/// Returns a pod of the StatefulSet `web`. `state` is `ready`, `just ready`, `deleting` or
/// `failed`. Any other state gives a pod that is not ready.
fn pod_in_state(ordinal: i32, revision: &str, state: &str) -> Arc<Pod> {
    let name = pod_name("web", ordinal);
    let mut pod = match state {
        "ready" | "deleting" => testing::ready_pod(&name, at(0)),
        "just ready" => testing::ready_pod(&name, at(97)),
        _ => testing::pod(&name),
    };
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.extend(identity_labels(&name, ordinal));
    labels.insert(REVISION_LABEL.into(), revision.into());
    if state == "failed" {
        pod.status.as_mut().unwrap().phase = Some("Failed".into());
    }
    pod.metadata.deletion_timestamp = (state == "deleting").then(|| meta::time(at(1)));
    Arc::new(pod)
}

fn observed_state<'a>(
    set: &'a StatefulSet,
    pods: &'a BTreeMap<i32, Arc<Pod>>,
) -> ObservedState<'a> {
    ObservedState {
        set,
        spec: set.spec.as_ref().unwrap(),
        current_revision: "old",
        update_revision: "new",
        pods,
        find_claim: &|_| None,
        remaining_back_off: &|_| None,
        now: at(100),
    }
}

/// Returns each step as a short text: `+1 new` creates pod 1 from the revision `new`, and `-1`
/// deletes pod 1.
fn summarize_steps(steps: &[StatefulSetAction]) -> Vec<String> {
    let name = |pod: &Pod| meta::name(&pod.metadata).trim_start_matches("web-").to_owned();
    let text = |step: &StatefulSetAction| match step {
        StatefulSetAction::CreatePod(ordinal, revision) => format!("+{ordinal} {revision}"),
        StatefulSetAction::DeletePod(pod) | StatefulSetAction::DeleteFailedPod(_, pod) => {
            format!("-{}", name(pod))
        }
        StatefulSetAction::CreateClaims(ordinal) => format!("claim {ordinal}"),
        StatefulSetAction::RestoreLabels(ordinal, _) => format!("label {ordinal}"),
        StatefulSetAction::SetClaimOwners(claim, owners) => {
            format!("own {} {}", meta::name(&claim.metadata), owners.len())
        }
    };
    steps.iter().map(text).collect()
}

fn plan_summary(set: &StatefulSet, pods: &[Arc<Pod>]) -> Vec<String> {
    let ordinal = |pod: &Pod| ordinal_in_pod_name("web", meta::name(&pod.metadata)).unwrap();
    let pods = pods.iter().map(|pod| (ordinal(pod), Arc::clone(pod))).collect();
    summarize_steps(&plan_stateful_set(&observed_state(set, &pods)).steps)
}

fn rolling_update_strategy(
    partition: i32,
    max_unavailable: Option<IntOrString>,
) -> StatefulSetUpdateStrategy {
    StatefulSetUpdateStrategy {
        type_: Some("RollingUpdate".into()),
        rolling_update: Some(RollingUpdateStatefulSetStrategy {
            partition: Some(partition),
            max_unavailable,
        }),
    }
}

#[test]
fn pods_are_created_replaced_and_deleted_in_order() {
    type Case<'a> = (&'a str, i32, Vec<Arc<Pod>>, &'a [&'a str], &'a [&'a str]);
    let ready = |ordinal| pod_in_state(ordinal, "new", "ready");
    let unready = |ordinal| pod_in_state(ordinal, "new", "unready");
    let failed = |ordinal| pod_in_state(ordinal, "new", "failed");
    let deleting = |ordinal| pod_in_state(ordinal, "new", "deleting");
    let cases: [Case<'_>; 15] = [
        ("none yet", 3, vec![], &["+0 new"], &["+0 new", "+1 new", "+2 new"]),
        ("the first is not ready", 2, vec![unready(0)], &[], &["+1 new"]),
        ("the first is ready", 2, vec![ready(0)], &["+1 new"], &["+1 new"]),
        ("a gap", 3, vec![ready(0), ready(2)], &["+1 new"], &["+1 new"]),
        ("complete", 2, vec![ready(0), ready(1)], &[], &[]),
        ("a failed pod", 2, vec![failed(0), ready(1)], &["-0"], &["-0"]),
        ("it is being deleted", 2, vec![deleting(0)], &[], &["+1 new"]),
        ("two are surplus", 1, vec![ready(0), ready(1), ready(2)], &["-2"], &["-2", "-1"]),
        ("the next waits for it", 1, vec![ready(0), ready(1), deleting(2)], &[], &["-1"]),
        ("a pod that stays is not ready", 1, vec![unready(0), ready(1)], &[], &["-1"]),
        ("the only unready one", 0, vec![ready(0), unready(1)], &["-1"], &["-1", "-0"]),
        ("a lower one is unready", 0, vec![unready(0), ready(1)], &["-1"], &["-1", "-0"]),
        ("several are unready", 0, vec![unready(0), unready(1)], &[], &["-1", "-0"]),
        ("several have failed", 0, vec![failed(0), failed(1)], &["-1"], &["-1", "-0"]),
        ("to zero", 0, vec![ready(0)], &["-0"], &["-0"]),
    ];
    for (name, replicas, pods, ordered, parallel) in cases {
        let mut set = stateful_set(replicas);
        assert_eq!(plan_summary(&set, &pods), ordered, "ordered: {name}");
        set.spec.as_mut().unwrap().pod_management_policy = Some("Parallel".into());
        assert_eq!(plan_summary(&set, &pods), parallel, "parallel: {name}");
    }
}

#[test]
fn updates_replace_pods_from_the_highest_ordinal_down() {
    let old = |ordinal| pod_in_state(ordinal, "old", "ready");
    let new = |ordinal| pod_in_state(ordinal, "new", "ready");
    let all_old = || vec![old(0), old(1), old(2), old(3)];
    let percent = |text: &str| Some(IntOrString::String(text.into()));
    let on_delete =
        StatefulSetUpdateStrategy { type_: Some("OnDelete".into()), rolling_update: None };
    let without_partition =
        || StatefulSetUpdateStrategy { rolling_update: None, ..rolling_update_strategy(0, None) };
    let stalled = || vec![old(1), old(2), pod_in_state(3, "new", "unready")];
    type Case<'a> = (&'a str, StatefulSetUpdateStrategy, Vec<Arc<Pod>>, &'a [&'a str]);
    let cases: [Case<'_>; 13] = [
        ("lost in a stalled update", rolling_update_strategy(0, None), stalled(), &["+0 new"]),
        ("the same without a partition", without_partition(), stalled(), &["+0 old"]),
        (
            "its turn without a partition",
            without_partition(),
            vec![old(0), old(1), new(3)],
            &["+2 new"],
        ),
        ("one by one", rolling_update_strategy(0, None), all_old(), &["-3"]),
        (
            "the next",
            rolling_update_strategy(0, None),
            vec![old(0), old(1), old(2), new(3)],
            &["-2"],
        ),
        ("a canary", rolling_update_strategy(3, None), all_old(), &["-3"]),
        (
            "the canary is done",
            rolling_update_strategy(3, None),
            vec![old(0), old(1), old(2), new(3)],
            &[],
        ),
        ("a partition above all", rolling_update_strategy(9, None), all_old(), &[]),
        (
            "two at a time",
            rolling_update_strategy(0, Some(IntOrString::Int(2))),
            all_old(),
            &["-3", "-2"],
        ),
        (
            "half, rounded down",
            rolling_update_strategy(0, percent("70%")),
            all_old(),
            &["-3", "-2"],
        ),
        ("at least one", rolling_update_strategy(0, percent("1%")), all_old(), &["-3"]),
        ("by hand", on_delete.clone(), all_old(), &[]),
        ("replaced by hand", on_delete, vec![old(0), old(1), old(2)], &["+3 new"]),
    ];
    for (name, strategy, pods, expected) in cases {
        let mut set = stateful_set(4);
        set.spec.as_mut().unwrap().update_strategy = Some(strategy);
        assert_eq!(plan_summary(&set, &pods), expected, "{name}");
    }
    let mut set = stateful_set(4);
    set.spec.as_mut().unwrap().update_strategy = Some(rolling_update_strategy(2, None));
    let pods = [old(0), new(3)];
    assert_eq!(
        plan_summary(&set, &pods),
        ["+1 old"],
        "below the partition pods keep their template"
    );
}

#[test]
fn an_ordered_set_replaces_an_outdated_pod_that_has_never_run() {
    let ready = |ordinal, revision| pod_in_state(ordinal, revision, "ready");
    let stuck = |ordinal, revision| pod_in_state(ordinal, revision, "pending");
    let mut initializing = stuck(1, "typo");
    Arc::make_mut(&mut initializing).status = Some(testing::typed(serde_json::json!({
        "phase": "Pending", "initContainerStatuses": [{"state": {"running": {}}}]})));
    let on_delete =
        StatefulSetUpdateStrategy { type_: Some("OnDelete".into()), rolling_update: None };
    let default_strategy = || rolling_update_strategy(0, None);
    for (name, strategy, pods, expected) in [
        ("undone", default_strategy(), vec![ready(0, "new"), stuck(1, "typo")], "-1"),
        ("wrong from the start", default_strategy(), vec![stuck(0, "old")], "-0"),
        (
            "lost during the mistake",
            default_strategy(),
            vec![stuck(0, "typo"), ready(1, "old")],
            "-0",
        ),
        ("not corrected", default_strategy(), vec![ready(0, "old"), stuck(1, "new")], ""),
        ("both start anew", default_strategy(), vec![stuck(0, "old"), stuck(1, "new")], ""),
        ("not its turn", default_strategy(), vec![stuck(0, "old"), ready(1, "old")], ""),
        ("an init container runs", default_strategy(), vec![ready(0, "new"), initializing], ""),
        ("below the partition", rolling_update_strategy(1, None), vec![stuck(0, "old")], ""),
        ("by hand", on_delete, vec![stuck(0, "old")], ""),
    ] {
        let mut set = stateful_set(2);
        set.spec.as_mut().unwrap().update_strategy = Some(strategy);
        assert_eq!(plan_summary(&set, &pods).join(" "), expected, "{name}");
    }
}

#[test]
fn parallel_updates_replace_unavailable_pods_first() {
    let old = |ordinal, state| pod_in_state(ordinal, "old", state);
    let new = |ordinal, state| pod_in_state(ordinal, "new", state);
    type Case<'a> = (&'a str, i32, Vec<Arc<Pod>>, &'a [&'a str]);
    let cases: [Case<'_>; 11] = [
        ("all broken", 0, vec![old(0, "x"), old(1, "x"), old(2, "x")], &["-2"]),
        ("the first of them ends", 0, vec![old(0, "x"), old(1, "x"), old(2, "deleting")], &[]),
        ("its successor starts", 0, vec![old(0, "x"), old(1, "x"), new(2, "x")], &[]),
        ("its successor is ready", 0, vec![old(0, "x"), old(1, "x"), new(2, "ready")], &["-1"]),
        ("stalled below", 0, vec![new(0, "x"), old(1, "x"), old(2, "ready")], &[]),
        ("one ends below", 0, vec![old(0, "deleting"), old(1, "ready"), old(2, "x")], &[]),
        ("one is missing below", 0, vec![old(1, "x"), old(2, "x")], &["+0 new"]),
        ("one broken", 0, vec![old(0, "x"), old(1, "ready"), old(2, "ready")], &["-0"]),
        ("waits", 0, vec![old(0, "ready"), old(1, "ready"), new(2, "x")], &[]),
        (
            "its predecessor ends",
            0,
            vec![old(0, "ready"), old(1, "ready"), old(2, "deleting")],
            &[],
        ),
        ("broken below", 1, vec![old(0, "x"), old(1, "ready"), old(2, "ready")], &[]),
    ];
    for (name, partition, pods, expected) in cases {
        let mut set = stateful_set(3);
        let spec = set.spec.as_mut().unwrap();
        spec.pod_management_policy = Some("Parallel".into());
        spec.update_strategy = Some(rolling_update_strategy(partition, None));
        assert_eq!(plan_summary(&set, &pods), expected, "{name}");
    }
}

#[test]
fn a_rollback_does_not_wait_for_pods_that_the_update_never_reached() {
    let mut set = stateful_set(3);
    set.spec.as_mut().unwrap().pod_management_policy = Some("Parallel".into());
    let pods = [(0, "old"), (1, "old"), (2, "new")]
        .map(|(ordinal, revision)| (ordinal, pod_in_state(ordinal, revision, "x")))
        .into();
    assert_eq!(
        summarize_steps(
            &plan_stateful_set(&ObservedState {
                update_revision: "old",
                ..observed_state(&set, &pods)
            })
            .steps
        ),
        ["-2"]
    );
}

#[test]
fn ready_pods_are_not_replaced_at_once_before_they_are_available() {
    let mut set = stateful_set(3);
    let spec = set.spec.as_mut().unwrap();
    spec.pod_management_policy = Some("Parallel".into());
    spec.min_ready_seconds = Some(10);
    let pods = [0, 1, 2].map(|ordinal| pod_in_state(ordinal, "old", "just ready"));
    assert_eq!(plan_summary(&set, &pods), [""; 0]);
}

#[test]
fn ordinals_may_start_anywhere() {
    let mut set = stateful_set(2);
    let spec = set.spec.as_mut().unwrap();
    spec.ordinals = Some(StatefulSetOrdinals { start: Some(5) });
    spec.update_strategy = Some(rolling_update_strategy(1, None));
    assert_eq!(plan_summary(&set, &[]), ["+5 old"]);
    let ready = |ordinal| pod_in_state(ordinal, "new", "ready");
    assert_eq!(plan_summary(&set, &[ready(5)]), ["+6 new"]);
    assert_eq!(plan_summary(&set, &[ready(0), ready(5), ready(6), ready(7)]), ["-7"]);
    assert_eq!(plan_summary(&set, &[ready(0), ready(5), ready(6)]), ["-0"]);
}

#[test]
fn claims_are_created_and_change_owners() {
    let mut set = stateful_set(1);
    let spec = set.spec.as_mut().unwrap();
    spec.volume_claim_templates = Some(vec![claim_template("data")]);
    spec.persistent_volume_claim_retention_policy =
        Some(StatefulSetPersistentVolumeClaimRetentionPolicy {
            when_deleted: Some("Retain".into()),
            when_scaled: Some("Delete".into()),
        });
    let steps = |pods: &[Arc<Pod>], owner: Option<&Pod>| {
        let pods = pods.iter().map(|pod| {
            (ordinal_in_pod_name("web", meta::name(&pod.metadata)).unwrap(), Arc::clone(pod))
        });
        let pods = pods.collect();
        let claim = |name: &str| {
            let mut metadata = testing::meta(name);
            metadata.owner_references = owner.map(|pod| vec![meta::controller_reference(pod)]);
            Some(Arc::new(PersistentVolumeClaim { metadata, ..Default::default() }))
        };
        summarize_steps(
            &plan_stateful_set(&ObservedState {
                find_claim: &claim,
                ..observed_state(&set, &pods)
            })
            .steps,
        )
    };
    let first = pod_in_state(0, "new", "ready");
    let second = pod_in_state(1, "new", "ready");
    assert_eq!(steps(&[], None), ["+0 new"], "its claim may be there already");
    assert!(steps(&[], Some(&first)).is_empty(), "the claim of the last pod 0 has to go first");
    assert_eq!(steps(&[first, second], None), ["own data-web-1 1", "-1"]);
    for (state, expected) in
        [("deleting", &["own data-web-0 0"][..]), ("failed", &["own data-web-0 0", "-0"])]
    {
        let pods = [pod_in_state(0, "new", state)];
        assert_eq!(steps(&pods, Some(&pods[0])), expected, "scaled down and up again");
    }
    assert_eq!(
        plan_summary(&set, &[pod_in_state(0, "new", "unready")]),
        ["claim 0"],
        "a pending pod needs it"
    );
}

#[test]
fn a_failed_pod_is_replaced_after_its_back_off() {
    let set = stateful_set(1);
    let pods = [(0, pod_in_state(0, "new", "failed"))].into();
    let back_off = Some(Duration::from_secs(4));
    let waiting_plan = plan_stateful_set(&ObservedState {
        remaining_back_off: &|_| back_off,
        ..observed_state(&set, &pods)
    });
    assert_eq!((waiting_plan.steps.len(), waiting_plan.next_pass_in), (0, back_off));
}

#[test]
fn status_counts_pods() {
    let mut set = stateful_set(4);
    set.metadata.generation = Some(7);
    set.spec.as_mut().unwrap().min_ready_seconds = Some(10);
    let pods = [
        (0, pod_in_state(0, "old", "ready")),
        (1, pod_in_state(1, "new", "just ready")),
        (2, pod_in_state(2, "new", "unready")),
        (3, pod_in_state(3, "old", "deleting")),
    ];
    let pods = pods.into();
    let (status, next) = plan_status(&observed_state(&set, &pods));
    let expected = StatefulSetStatus {
        replicas: 4,
        ready_replicas: Some(3),
        available_replicas: Some(2),
        current_replicas: Some(1),
        updated_replicas: Some(2),
        current_revision: Some("old".into()),
        update_revision: Some("new".into()),
        observed_generation: Some(7),
        collision_count: Some(0),
        conditions: None,
    };
    assert_eq!((status, next), (expected, Some(Duration::from_secs(7))));

    let done = (0..4).map(|ordinal| (ordinal, pod_in_state(ordinal, "new", "ready"))).collect();
    let (status, _) = plan_status(&observed_state(&set, &done));
    assert_eq!(status.current_revision.as_deref(), Some("new"), "the update is complete");
    assert_eq!(status.current_replicas, Some(4));
}

#[test]
fn the_largest_numbers_do_not_overflow() {
    let mut set = stateful_set(i32::MAX);
    let spec = set.spec.as_mut().unwrap();
    spec.ordinals = Some(StatefulSetOrdinals { start: Some(i32::MAX - 1) });
    spec.min_ready_seconds = Some(i32::MAX);
    spec.update_strategy =
        Some(rolling_update_strategy(i32::MAX, Some(IntOrString::Int(i32::MAX))));
    assert_eq!(plan_summary(&set, &[]).len(), 1);
    let spec = set.spec.as_mut().unwrap();
    spec.ordinals = None;
    spec.pod_management_policy = Some("Parallel".into());
    assert_eq!(
        plan_summary(&set, &[]).len(),
        crate::workloads::pod_control::MAX_PODS_PER_PASS,
        "per pass"
    );
}

#[tokio::test]
async fn a_failed_pod_is_deleted_though_another_one_is_refused() {
    let (client, requests) = testing::fake_server([403]);
    let (controller, _) = StatefulSets::new(&testing::context(client));
    let key = &Key::new("default", "web");
    let set = &stateful_set(2);
    let spec = set.spec.as_ref().unwrap();
    let current_revision = &ControllerRevision::default();
    let pods = controller.pods.for_owner(key, set);
    let steps = vec![
        StatefulSetAction::DeleteFailedPod(0, pod_in_state(0, "new", "failed")),
        StatefulSetAction::CreatePod(1, "new".into()),
    ];
    PlanExecutor { controller: &controller, key, set, spec, current_revision, pods }
        .apply_steps(steps)
        .await
        .unwrap_err();
    assert_eq!(requests.lock()[0].0, "DELETE /api/v1/namespaces/default/pods/web-0");
}

#[tokio::test]
async fn the_history_is_limited_though_pods_are_refused() {
    let (client, requests) = testing::fake_server([200, 403]);
    let context = testing::context(client);
    let mut set = stateful_set(1);
    set.spec.as_mut().unwrap().revision_history_limit = Some(0);
    for number in [1, 2] {
        let metadata = ObjectMeta {
            labels: testing::labels(&[("app", "web")]),
            owner_references: Some(vec![meta::controller_reference(&set)]),
            ..testing::meta(&format!("web-r{number}"))
        };
        let data = json!({ "spec": { "template": testing::template(&format!("web:{number}")) } });
        let revision: ControllerRevision =
            testing::typed(json!({ "metadata": metadata, "data": data, "revision": number }));
        context.caches.controller_revisions.apply(revision);
    }
    context.caches.stateful_sets.apply(set);
    StatefulSets::new(&context).0.pass(&Key::new("default", "web")).await.unwrap_err();
    let requests = requests.lock();
    assert_eq!(requests[1].0, "DELETE /apis/apps/v1/namespaces/default/controllerrevisions/web-r1");
    assert_eq!(requests[2].0, "POST /api/v1/namespaces/default/pods");
}
