//! Tests the Job plans in a simulation. The tests decide when pods finish. Only the Job's status
//! and its back-off are carried from one pass to the next.

use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::framework::meta::Key;
use crate::testing;
use crate::testing::{at, typed};
use crate::workloads::job::{TRACKING_FINALIZER, build_job_pod};

fn into_arcs(pods: Vec<Pod>) -> Vec<Arc<Pod>> {
    pods.into_iter().map(Arc::new).collect()
}

struct Simulation {
    job: Job,
    pods: Vec<Pod>,
    now: i64,
    created_pods: usize,
    back_off: JobBackOff,
}

fn job_with_spec(spec: Value) -> Job {
    let template = json!({ "spec": { "restartPolicy": "Never", "containers": [] } });
    let mut full_spec = json!({ "template": template, "parallelism": 1, "backoffLimit": 6 });
    for (name, value) in spec.as_object().unwrap() {
        full_spec[name] = value.clone();
    }
    let spec = Some(typed(full_spec));
    Job { metadata: testing::meta("sum"), spec, ..Job::default() }
}

impl Simulation {
    fn new(spec: Value) -> Self {
        let mut world = Self {
            job: job_with_spec(spec),
            pods: Vec::new(),
            now: 1000,
            created_pods: 0,
            back_off: JobBackOff::default(),
        };
        world.run_until_stable();
        world
    }

    /// Runs passes until a pass changes neither the status nor the pods.
    fn run_until_stable(&mut self) {
        for _ in 0..50 {
            let before = (self.job.status.clone(), self.pods.clone());
            self.pass();
            if before == (self.job.status.clone(), self.pods.clone()) {
                return;
            }
        }
        panic!("passes repeat without end: {:?}", self.job.status);
    }

    fn pass(&mut self) {
        self.pass_with_write_limit(usize::MAX);
    }

    /// Runs a pass that crashes after `writes` writes. The status is the first write, and the
    /// remaining number limits each list of the plan.
    fn pass_with_write_limit(&mut self, writes: usize) {
        let mut plan =
            plan_job(&self.job, &into_arcs(self.pods.clone()), &mut self.back_off, at(self.now));
        let Some(writes_left) = writes.checked_sub(1) else { return };
        self.job.status = Some(plan.status);
        for list in [&mut plan.untrack, &mut plan.surplus, &mut plan.delete] {
            list.truncate(writes_left);
        }
        plan.create.truncate(writes_left);
        let names_of = |pods: &[Arc<Pod>]| -> BTreeSet<String> {
            pods.iter().map(|pod| meta::name(&pod.metadata).to_owned()).collect()
        };
        let untracked: BTreeSet<String> =
            names_of(&plan.untrack).union(&names_of(&plan.surplus)).cloned().collect();
        let deleted: BTreeSet<String> =
            names_of(&plan.delete).union(&names_of(&plan.surplus)).cloned().collect();
        for pod in &mut self.pods {
            let name = meta::name(&pod.metadata).to_owned();
            if untracked.contains(&name) {
                pod.metadata.finalizers = None;
            }
            if deleted.contains(&name) {
                pod.metadata.deletion_timestamp = Some(meta::time(at(self.now)));
                pod.status.as_mut().unwrap().phase = Some("Failed".into());
            }
        }
        self.pods.retain(|pod| {
            !meta::is_deleting(&pod.metadata)
                || meta::has_finalizer(&pod.metadata, TRACKING_FINALIZER)
        });
        for planned in &plan.create {
            let mut pod = build_job_pod(&self.job, &Key::of(&self.job.metadata), planned).unwrap();
            self.created_pods += 1;
            let name = format!("sum-{}", self.created_pods);
            pod.metadata = k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
                annotations: pod.metadata.annotations.clone(),
                finalizers: pod.metadata.finalizers.clone(),
                creation_timestamp: Some(meta::time(at(self.now))),
                ..testing::meta(&name)
            };
            pod.spec.as_mut().unwrap().node_name = Some("node-1".into());
            pod.status = typed(json!({ "phase": "Running" }));
            self.pods.push(pod);
        }
    }

    /// Returns the completion index of each active pod, or `-` for a pod without an index.
    fn running_indexes(&self) -> Vec<String> {
        let active = self.pods.iter().filter(|pod| pods::is_active(pod));
        active
            .map(|pod| completion_index(pod).map_or("-".into(), |index| index.to_string()))
            .collect()
    }

    /// Lets the running pod of `index` (or the first running pod) exit with `code`. Then advances
    /// the clock until the pod may be replaced.
    fn finish_pod(&mut self, index: Option<i32>, code: i32) {
        let pod = (self.pods.iter_mut())
            .find(|pod| pods::is_active(pod) && (index.is_none() || completion_index(pod) == index))
            .unwrap();
        let finished = at(self.now).to_string();
        pod.status = typed(json!({
            "phase": if code == 0 { "Succeeded" } else { "Failed" },
            "containerStatuses": [{ "name": "main", "image": "", "imageID": "", "ready": false,
                "restartCount": 0,
                "state": { "terminated": { "exitCode": code, "finishedAt": finished } } }],
        }));
        self.run_until_stable();
        self.now += 700;
        self.run_until_stable();
    }

    fn status(&self) -> &JobStatus {
        self.job.status.as_ref().unwrap()
    }

    /// Returns the type and the reason of the Job's final condition, or `None` if the Job has not
    /// finished.
    fn final_condition(&self) -> Option<(&str, &str)> {
        let end = job::end(self.status())?;
        Some((end.type_.as_str(), end.reason.as_deref().unwrap()))
    }

    fn succeeded_and_failed(&self) -> (i32, i32) {
        (self.status().succeeded.unwrap_or(0), self.status().failed.unwrap_or(0))
    }
}

/// An event in the simulation of a Job: a pod finishes, or a pass crashes after some writes.
#[derive(Debug, Clone)]
enum SimulationEvent {
    End(usize, bool),
    Pass(usize),
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn every_pod_is_counted_exactly_once(
        events in proptest::collection::vec(
            prop_oneof![
                (0..4_usize, any::<bool>()).prop_map(|(nth, succeeds)| SimulationEvent::End(nth, succeeds)),
                (0..4_usize).prop_map(SimulationEvent::Pass),
            ],
            1..80,
        ),
    ) {
        let spec = json!({ "completions": 1000, "parallelism": 4, "backoffLimit": 1000 });
        let mut world = Simulation::new(spec);
        let mut expected_succeeded = 0;
        let mut expected_failed = 0;
        for event in events {
            world.now += 700;
            match event {
                SimulationEvent::Pass(writes) => world.pass_with_write_limit(writes),
                SimulationEvent::End(nth, succeeds) => {
                    let mut running = world.pods.iter_mut().filter(|pod| pods::is_active(pod));
                    if let Some(pod) = running.nth(nth) {
                        let phase = if succeeds { "Succeeded" } else { "Failed" };
                        pod.status.as_mut().unwrap().phase = Some(phase.into());
                        if succeeds {
                            expected_succeeded += 1;
                        } else {
                            expected_failed += 1;
                        }
                    }
                }
            }
        }
        world.now += 700;
        world.run_until_stable();
        prop_assert_eq!(world.succeeded_and_failed(), (expected_succeeded, expected_failed));
    }
}

const COMPLETE_CONDITION: Option<(&str, &str)> = Some(("Complete", "CompletionsReached"));

#[test]
fn a_job_runs_as_many_pods_as_it_needs() {
    let mut world = Simulation::new(json!({ "completions": 3, "parallelism": 2 }));
    assert_eq!(world.running_indexes().len(), 2);
    world.finish_pod(None, 0);
    assert_eq!(world.running_indexes().len(), 2);
    world.finish_pod(None, 0);
    assert_eq!((world.running_indexes().len(), world.final_condition()), (1, None));
    world.finish_pod(None, 0);
    assert_eq!(
        (world.final_condition(), world.succeeded_and_failed()),
        (COMPLETE_CONDITION, (3, 0))
    );
    assert!(world.status().completion_time.is_some());

    let mut work_queue = Simulation::new(json!({ "parallelism": 2 }));
    work_queue.finish_pod(None, 0);
    assert_eq!(
        (work_queue.running_indexes().len(), work_queue.final_condition()),
        (1, None),
        "no new ones after a success"
    );
    work_queue.finish_pod(None, 1);
    assert_eq!(
        (work_queue.final_condition(), work_queue.succeeded_and_failed()),
        (COMPLETE_CONDITION, (1, 1))
    );
}

#[test]
fn a_pod_is_counted_once_across_interruptions() {
    let mut world = Simulation::new(json!({ "completions": 2 }));
    let pod = &mut world.pods[0];
    pod.status.as_mut().unwrap().phase = Some("Succeeded".into());
    let counts = |world: &Simulation| {
        let uncounted = world.status().uncounted_terminated_pods.clone().unwrap();
        (uncounted.succeeded.map_or(0, |uids| uids.len()), world.succeeded_and_failed().0)
    };
    let tracked =
        |world: &Simulation| meta::has_finalizer(&world.pods[0].metadata, TRACKING_FINALIZER);
    world.pass();
    assert_eq!((counts(&world), tracked(&world)), ((1, 0), true), "the status is written first");
    world.pass();
    assert_eq!((counts(&world), tracked(&world)), ((1, 0), false));
    world.pass();
    assert_eq!(counts(&world), (0, 1));
    world.pods.remove(0);
    world.run_until_stable();
    assert_eq!(counts(&world), (0, 1), "it may go then");
}

#[test]
fn a_job_fails_at_its_backoff_limit() {
    let mut world =
        Simulation::new(json!({ "completions": 2, "parallelism": 2, "backoffLimit": 1 }));
    world.finish_pod(None, 1);
    assert_eq!((world.running_indexes().len(), world.final_condition()), (2, None));
    world.finish_pod(None, 1);
    assert_eq!(world.final_condition(), Some(("Failed", "BackoffLimitExceeded")));
    assert!(world.running_indexes().is_empty());
    let conditions = world.status().conditions.iter().flatten();
    assert!(conditions.into_iter().any(|condition| condition.type_ == "FailureTarget"));
}

#[test]
fn restarts_in_place_count_as_failures() {
    let template = json!({ "spec": { "restartPolicy": "OnFailure", "containers": [] } });
    let mut world =
        Simulation::new(json!({ "completions": 1, "backoffLimit": 3, "template": template }));
    let restarted = |times: i32| {
        json!({ "phase": "Running", "containerStatuses": [{ "name": "main", "image": "",
            "imageID": "", "ready": false, "restartCount": times }] })
    };
    world.pods[0].status = typed(restarted(2));
    world.run_until_stable();
    assert_eq!(world.final_condition(), None);
    world.pods[0].status = typed(restarted(3));
    world.run_until_stable();
    assert_eq!(world.final_condition(), Some(("Failed", "BackoffLimitExceeded")));
}

#[test]
fn a_deleted_pod_on_a_dead_node_is_released_and_replaced() {
    let mut world = Simulation::new(json!({ "completions": 1 }));
    world.pods[0].metadata.deletion_timestamp = Some(meta::time(at(world.now)));
    world.run_until_stable();
    assert!(world.pods.is_empty(), "the back-off outlives the pod");
    world.now += 10;
    world.run_until_stable();
    let names: Vec<&str> = world.pods.iter().map(|pod| meta::name(&pod.metadata)).collect();
    assert_eq!(
        (names, world.succeeded_and_failed()),
        (vec!["sum-2"], (0, 1)),
        "without its finalizer it can go"
    );

    let mut waits_for_failure =
        Simulation::new(json!({ "completions": 1, "podReplacementPolicy": "Failed" }));
    waits_for_failure.pods[0].metadata.deletion_timestamp =
        Some(meta::time(at(waits_for_failure.now)));
    waits_for_failure.now += 700;
    waits_for_failure.run_until_stable();
    assert_eq!(
        (waits_for_failure.pods.len(), waits_for_failure.running_indexes().len()),
        (1, 0),
        "it may still work"
    );
    waits_for_failure.pods[0].status.as_mut().unwrap().phase = Some("Failed".into());
    waits_for_failure.now += 700;
    waits_for_failure.run_until_stable();
    assert_eq!(
        (waits_for_failure.running_indexes().len(), waits_for_failure.succeeded_and_failed()),
        (1, (0, 1))
    );
}

#[test]
fn an_indexed_job_completes_each_index_once() {
    let mut world =
        Simulation::new(json!({ "completions": 3, "parallelism": 2, "completionMode": "Indexed" }));
    assert_eq!(world.running_indexes(), ["0", "1"]);
    world.finish_pod(Some(0), 1);
    assert_eq!(world.running_indexes(), ["1", "0"], "the same index again");
    world.finish_pod(Some(1), 0);
    world.finish_pod(Some(2), 0);
    assert_eq!(world.status().completed_indexes.as_deref(), Some("1,2"));
    world.finish_pod(Some(0), 0);
    assert_eq!(
        (world.final_condition(), world.succeeded_and_failed()),
        (COMPLETE_CONDITION, (3, 1))
    );
    assert_eq!(world.status().completed_indexes.as_deref(), Some("0-2"));
}

#[test]
fn an_indexed_job_completes_after_its_completions_shrink() {
    let mut world =
        Simulation::new(json!({ "completions": 4, "parallelism": 4, "completionMode": "Indexed" }));
    world.finish_pod(Some(2), 0);
    world.finish_pod(Some(3), 0);
    let spec = world.job.spec.as_mut().unwrap();
    spec.completions = Some(2);
    spec.parallelism = Some(2);
    world.run_until_stable();
    assert_eq!(
        (world.running_indexes(), world.final_condition()),
        (vec!["0".into(), "1".into()], None)
    );
    let spec = world.job.spec.as_mut().unwrap();
    spec.completions = Some(1);
    spec.parallelism = Some(1);
    world.run_until_stable();
    assert_eq!(
        (world.running_indexes(), world.succeeded_and_failed()),
        (vec!["0".into()], (0, 0)),
        "no failure"
    );
    world.finish_pod(Some(0), 0);
    assert_eq!(world.final_condition(), COMPLETE_CONDITION);
}

#[test]
fn a_failure_policy_ends_ignores_and_counts() {
    let rule = |action: &str, code: i32| json!({ "action": action, "onExitCodes": { "operator": "In", "values": [code] } });
    let rules = json!({ "rules": [rule("Ignore", 3), rule("FailJob", 42)] });
    let spec = json!({ "completions": 1, "backoffLimit": 0, "podFailurePolicy": rules });
    let mut world = Simulation::new(spec);
    for _ in 0..3 {
        world.finish_pod(None, 3);
    }
    assert_eq!(
        (world.running_indexes().len(), world.succeeded_and_failed()),
        (1, (0, 0)),
        "ignored"
    );
    world.finish_pod(None, 42);
    assert_eq!(
        (world.final_condition(), world.succeeded_and_failed()),
        (Some(("Failed", "PodFailurePolicy")), (0, 1))
    );
    let message = job::end(world.status()).unwrap().message.clone().unwrap();
    assert!(message.contains("exit code 42 matching FailJob rule at index 1"), "{message}");
}

#[test]
fn backoff_limit_per_index() {
    let spec = json!({ "completions": 3, "parallelism": 3, "completionMode": "Indexed",
        "backoffLimit": i32::MAX, "backoffLimitPerIndex": 1 });
    let mut world = Simulation::new(spec.clone());
    world.finish_pod(Some(1), 1);
    let failures: Vec<i32> = world
        .pods
        .iter()
        .filter(|pod| pods::is_active(pod))
        .map(accounting::count_earlier_failures_of_same_index)
        .collect();
    assert_eq!(
        (world.running_indexes(), failures),
        (vec!["0".into(), "2".into(), "1".into()], vec![0, 0, 1])
    );
    world.finish_pod(Some(1), 1);
    assert_eq!(world.status().failed_indexes.as_deref(), Some("1"));
    assert_eq!(world.running_indexes(), ["0", "2"], "it is given up, the others go on");
    world.finish_pod(Some(0), 0);
    world.finish_pod(Some(2), 0);
    assert_eq!(
        (world.final_condition(), world.succeeded_and_failed()),
        (Some(("Failed", "FailedIndexes")), (2, 2))
    );

    let mut strict = spec;
    strict["maxFailedIndexes"] = json!(0);
    let mut world = Simulation::new(strict);
    world.finish_pod(Some(0), 1);
    world.finish_pod(Some(0), 1);
    assert_eq!(world.final_condition(), Some(("Failed", "MaxFailedIndexesExceeded")));
}

#[test]
fn the_fail_index_action_gives_up_the_index() {
    let rules = json!({ "rules": [{ "action": "FailIndex",
        "onExitCodes": { "operator": "In", "values": [9] } }] });
    let mut world = Simulation::new(json!({ "completions": 2, "parallelism": 2,
        "completionMode": "Indexed", "backoffLimit": i32::MAX, "backoffLimitPerIndex": 5,
        "podFailurePolicy": rules }));
    world.finish_pod(Some(0), 9);
    assert_eq!(
        (world.status().failed_indexes.as_deref(), world.running_indexes()),
        (Some("0"), vec!["1".into()])
    );
}

#[test]
fn a_success_policy_ends_the_job_early() {
    let mut world = Simulation::new(json!({ "completions": 3, "parallelism": 3,
        "completionMode": "Indexed", "successPolicy": { "rules": [{ "succeededIndexes": "0" }] } }));
    world.finish_pod(Some(1), 0);
    assert_eq!(world.final_condition(), None);
    world.finish_pod(Some(0), 0);
    assert_eq!(
        (world.final_condition(), world.succeeded_and_failed()),
        (Some(("Complete", "SuccessPolicy")), (2, 0))
    );
    assert!(world.running_indexes().is_empty());
}

#[test]
fn retries_wait_for_the_failures_since_the_last_success() {
    let mut world =
        Simulation::new(json!({ "completions": 5, "parallelism": 1, "backoffLimit": 9 }));
    for code in [1, 1, 0, 1] {
        world.finish_pod(None, code);
    }
    let pods = into_arcs(world.pods.iter().filter(|pod| !pods::is_active(pod)).cloned().collect());
    // The last pod failed 700 seconds ago. It is the only failure since the successful pod.
    let failed_at = world.now - 700;
    let next =
        |second| plan_job(&world.job, &pods, &mut JobBackOff::default(), at(second)).next_pass_in;
    assert_eq!(next(failed_at + 4), Some(Duration::from_secs(6)));
    assert_eq!(next(failed_at + 10), None);
}

#[test]
fn a_suspended_job_has_no_pods_and_no_failures() {
    let mut world =
        Simulation::new(json!({ "completions": 2, "parallelism": 2, "activeDeadlineSeconds": 60 }));
    world.job.spec.as_mut().unwrap().suspend = Some(true);
    world.run_until_stable();
    assert!(world.pods.is_empty());
    assert_eq!((world.succeeded_and_failed(), world.status().start_time.as_ref()), ((0, 0), None));
    world.now += 600;
    world.job.spec.as_mut().unwrap().suspend = Some(false);
    world.run_until_stable();
    assert_eq!((world.running_indexes().len(), world.final_condition()), (2, None));
    world.now += 60;
    world.run_until_stable();
    assert_eq!(world.final_condition(), Some(("Failed", "DeadlineExceeded")));
}

#[test]
fn a_finished_job_expires_after_its_ttl() {
    let mut world = Simulation::new(json!({ "completions": 1, "ttlSecondsAfterFinished": 800 }));
    assert_eq!(time_until_expiry(&world.job, at(world.now)), None);
    world.finish_pod(None, 0);
    assert_eq!(time_until_expiry(&world.job, at(world.now)), Some(Duration::from_secs(100)));
    assert_eq!(time_until_expiry(&world.job, at(world.now + 100)), Some(Duration::ZERO));
}

#[test]
fn the_largest_numbers_do_not_exceed_the_limits_of_a_pass() {
    let pod = Simulation::new(json!({ "completions": 1 })).pods.remove(0);
    for mode in ["Indexed", "NonIndexed"] {
        for number in [i32::MAX, 0] {
            let mut job = job_with_spec(json!({
                "parallelism": number, "completions": number, "completionMode": mode,
                "backoffLimit": number, "ttlSecondsAfterFinished": number,
                "activeDeadlineSeconds": i64::from(number) << 32,
                "backoffLimitPerIndex": number, "maxFailedIndexes": number,
            }));
            for second in [0, 1, 1_000_000] {
                let plan = plan_job(
                    &job,
                    &into_arcs(vec![pod.clone()]),
                    &mut JobBackOff::default(),
                    at(second),
                );
                assert!(plan.create.len() <= MAX_PODS_PER_PASS, "{mode} {number}");
                job.status = Some(plan.status);
            }
            time_until_expiry(&job, Timestamp::MAX);
        }
    }
}

#[test]
fn a_lower_parallelism_keeps_the_pod_that_has_worked_longest() {
    let mut world = Simulation::new(json!({ "completions": 2, "parallelism": 2 }));
    world.pods[1].metadata.creation_timestamp = Some(meta::time(at(0)));
    world.job.spec.as_mut().unwrap().parallelism = Some(1);
    world.run_until_stable();
    assert_eq!((world.pods.len(), meta::name(&world.pods[0].metadata)), (1, "sum-2"));
}

#[test]
fn a_deleted_pod_that_then_exits_with_zero_has_one_result() {
    let indexed =
        json!({ "completions": 1, "completionMode": "Indexed", "backoffLimitPerIndex": 0 });
    let cases = [(json!({ "completions": 1 }), None), (indexed, Some(("Failed", "FailedIndexes")))];
    for (spec, end) in cases {
        let mut world = Simulation::new(spec);
        world.pods[0].metadata.deletion_timestamp = Some(meta::time(at(world.now)));
        world.pass();
        world.pods[0].status = typed(json!({ "phase": "Succeeded" }));
        world.run_until_stable();
        assert_eq!((world.succeeded_and_failed(), world.final_condition()), ((0, 1), end));
    }
}

#[test]
fn pods_that_a_suspension_deleted_cause_no_back_off() {
    let mut world = Simulation::new(json!({ "completions": 1 }));
    world.pods[0].metadata.finalizers = None;
    world.pods[0].metadata.deletion_timestamp = Some(meta::time(at(world.now)));
    world.pass();
    assert_eq!(world.running_indexes().len(), 1);
}

#[test]
fn the_index_decides_the_host_name() {
    let template = json!({ "spec": { "hostname": "same", "containers": [] } });
    let world = Simulation::new(
        json!({ "completions": 1, "completionMode": "Indexed", "template": template }),
    );
    assert_eq!(world.pods[0].spec.as_ref().unwrap().hostname.as_deref(), Some("sum-0"));
}

#[test]
fn the_failure_policy_spares_pods_that_a_suspension_deleted() {
    let rule =
        json!({ "action": "FailJob", "onExitCodes": { "operator": "NotIn", "values": [7] } });
    let mut world = Simulation::new(json!({ "podFailurePolicy": { "rules": [rule] } }));
    let mut job = world.job.clone();
    job.spec.as_mut().unwrap().suspend = Some(true);
    world.finish_pod(None, 143);
    assert_eq!(world.final_condition(), Some(("Failed", "PodFailurePolicy")));
    // Now the pod exits in the same way, but after it has lost its finalizer and was deleted.
    world.job = job;
    world.pods[0].metadata.deletion_timestamp = Some(meta::time(at(world.now)));
    world.run_until_stable();
    assert_eq!((world.succeeded_and_failed(), world.final_condition()), ((0, 0), None));
}

#[test]
fn a_lower_parallelism_keeps_no_pod_whose_result_would_be_lost() {
    let mut world = Simulation::new(json!({ "completions": 2, "parallelism": 2 }));
    world.pods[0].metadata.finalizers = None;
    world.job.spec.as_mut().unwrap().parallelism = Some(1);
    world.run_until_stable();
    assert_eq!((world.pods.len(), meta::name(&world.pods[0].metadata)), (1, "sum-2"));
}
