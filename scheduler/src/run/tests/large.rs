//! Tests of the scheduler on generated clusters of more than 100 nodes.
//!
//! The scheduler takes several shortcuts: it reuses assessments, reuses the refusal of one replica
//! for the next, retries only the pods that a change can help, and samples the nodes. Its decisions
//! must still agree with a simple search of all nodes.

use proptest::prelude::*;

use super::*;
use crate::assessment::CachedNodeAssessments;
use crate::preempt::plan_preemption;
use crate::sampling::ENOUGH_FITTING_NODES;

const ZONE: &str = "topology.kubernetes.io/zone";
/// The number of different pod specs that these tests generate.
const SPEC_KIND_COUNT: usize = 6;

/// Returns the pod spec of the app `app-{kind}`. A pod of any kind except the last requests all CPU
/// of a node.
fn spec_of_kind(kind: usize, priority: i32) -> Value {
    let app = |kind: usize| json!({"matchLabels": {"app": format!("app-{kind}")}});
    let term = |kind| json!({"requiredDuringSchedulingIgnoredDuringExecution": [{"labelSelector": app(kind), "topologyKey": ZONE}]});
    let mut spec = one_core_spec(priority);
    match kind {
        0 => {}
        1 => spec["nodeSelector"] = json!({"kubernetes.io/hostname": "n0"}),
        2 => spec["affinity"] = json!({"podAffinity": term(5)}),
        3 => spec["affinity"] = json!({"podAntiAffinity": term(3)}),
        4 => {
            spec["topologySpreadConstraints"] = json!([{"maxSkew": 1, "topologyKey": ZONE,
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": app(4)}])
        }
        _ => spec["containers"] = json!([{"name": "c"}]),
    }
    spec
}

/// Returns the names of all nodes on which `pod` fits. This is the simple search, which checks
/// every node and reuses no earlier results.
fn all_fitting_nodes<'a>(pod: &Arc<PodInfo>, cluster: &'a Cluster) -> Vec<&'a str> {
    let assessment = CachedNodeAssessments::new(pod.clone(), cluster);
    let minimums = assessment.min_pods_per_topology_domain();
    let fits = |index: &usize| {
        assessment.node_verdict(*index, cluster).refusals.is_empty()
            && assessment.check_inter_pod_rules(*index, &minimums).is_ok()
    };
    (0..cluster.nodes().len()).filter(fits).map(|index| cluster.nodes()[index].name()).collect()
}

/// Returns a scheduler with this number of `nodes`. Each node `n{index}` is filled by the pod
/// `old-{index}`.
fn scheduler_with_full_nodes(nodes: usize) -> Scheduler {
    let mut scheduler = empty_scheduler();
    for index in 0..nodes {
        scheduler.receive_one_core_node(index, false);
        scheduler.receive_bound_pod(&format!("old-{index}"), &format!("n{index}"), 0);
    }
    scheduler
}

impl Scheduler {
    fn receive_one_core_node(&mut self, index: usize, is_cordoned: bool) {
        let patch = json!({"metadata": {"labels": {ZONE: format!("z{}", index % 3)}},
            "spec": {"unschedulable": is_cordoned}, "status": {"allocatable": {"cpu": "1"}}});
        self.receive_node(&format!("n{index}"), patch);
    }

    /// Tells the scheduler that the pod `old-{index}` is terminating, if that pod still has a node.
    fn receive_terminating_pod(&mut self, index: usize) {
        let name = format!("old-{index}");
        let Some(node) = self.node_of(&name) else { return };
        let mut pod = pending_pod_json(&name, None, one_core_spec(0));
        pod["spec"]["nodeName"] = json!(node);
        pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        self.receive_pod_json(pod);
    }

    /// Runs scheduling rounds until no pod is in the active queue. Pods do not wait for their
    /// back-off.
    async fn run_until_no_pod_is_active(&mut self) {
        for _ in 0..1000 {
            self.run_scheduling_round().await.unwrap();
            self.queue.activate_due_pods(Instant::now() + Duration::from_secs(10));
            if !self.queue.has_active_pods() {
                return;
            }
        }
        panic!("the scheduler never rests");
    }

    /// Checks that no node is overcommitted, and that none of `pods` is pending although it could
    /// be placed or could preempt other pods.
    fn assert_no_overcommit_or_needless_wait(&self, pods: &[String]) {
        assert!(self.cluster.nodes().iter().all(|node| node.requested.cpu_milli <= 1000));
        let mut cluster = self.cluster.clone();
        let waiting = pods.iter().filter(|uid| self.node_of(uid).is_none());
        for pod in waiting.filter_map(|uid| self.queue.get(uid)) {
            let nominated = cluster.withdraw(&pod.uid);
            assert_eq!(all_fitting_nodes(pod, &cluster), [""; 0], "{} fits", pod.name);
            if let Some(node) = nominated {
                cluster.nominate(pod.clone(), &node);
            } else {
                let plan = plan_preemption(pod, &mut Placer::default(), &cluster);
                assert!(plan.is_err(), "{} could preempt", pod.name);
            }
        }
    }

    /// Checks that the scheduler's next decision for a pod of this `kind` agrees with the simple
    /// search.
    fn assert_choice_matches_simple_search(&mut self, kind: usize, priority: i32) {
        let pod =
            pending_pod_json("next", Some(&format!("app-{kind}")), spec_of_kind(kind, priority));
        let pod = Arc::new(PodInfo::of(&from_json(pod)).unwrap());
        let placed = self.placer.place(&pod, None, &self.cluster);
        let fitting = all_fitting_nodes(&pod, &self.cluster);
        assert_eq!(placed, Placer::default().place(&pod, None, &self.cluster));
        assert_eq!(
            placed.as_ref().map_or(0, |placed| placed.fitting),
            fitting.len().min(ENOUGH_FITTING_NODES)
        );
        assert!(placed.iter().all(|placed| fitting.contains(&placed.node.as_str())));
    }
}

/// One step of a generated test: the number of an action, a number that selects the affected node
/// or pod, and a pod priority.
type GeneratedStep = (usize, usize, i32);

async fn run_steps_and_check(nodes: usize, steps: Vec<GeneratedStep>) {
    let mut scheduler = scheduler_with_full_nodes(nodes);
    let mut pods = Vec::<String>::new();
    for (action, number, priority) in steps {
        // Half of the steps change the node `n0`, because some pods can run only on that node.
        let index = if number < 500 { 0 } else { number % nodes };
        let kind = number % SPEC_KIND_COUNT;
        match action {
            0 => scheduler.receive_one_core_node(index, priority == 0),
            1 => scheduler.receive_terminating_pod(index),
            2 => scheduler.receive_pod_deletion(&format!("old-{index}")),
            3 => pods
                .iter()
                .skip(kind)
                .step_by(4)
                .for_each(|uid| scheduler.receive_pod_deletion(uid)),
            4 => {
                let ending = scheduler.cluster.pods().filter(|pod| pod.terminating);
                let ending: Vec<_> = ending.map(|pod| pod.uid.clone()).collect();
                ending.iter().for_each(|uid| scheduler.receive_pod_deletion(uid));
            }
            _ => {
                for _ in 0..=number % 5 {
                    let name = format!("new-{}", pods.len());
                    let app = format!("app-{kind}");
                    scheduler.receive_pending_pod(&name, Some(&app), spec_of_kind(kind, priority));
                    pods.push(name);
                }
            }
        }
        scheduler.run_until_no_pod_is_active().await;
        scheduler.assert_no_overcommit_or_needless_wait(&pods);
        scheduler.assert_choice_matches_simple_search(kind, priority);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn shortcuts_agree_with_the_plain_search(
        nodes in prop_oneof![3 => 101..160usize, 1 => ENOUGH_FITTING_NODES + 1..ENOUGH_FITTING_NODES + 60],
        steps in prop::collection::vec((0..8usize, 0..1000usize, 0..3i32), 1..40),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(run_steps_and_check(nodes, steps));
    }
}

#[tokio::test]
async fn nominees_keep_the_nodes_of_ending_pods_and_evict_nobody() {
    for (nodes, ending) in [(211, 0..211), (307, 237..307)] {
        let mut scheduler = scheduler_with_full_nodes(nodes);
        ending.for_each(|index| scheduler.receive_terminating_pod(index));
        let pods: Vec<_> = (0..70).map(|number| format!("high-{number}")).collect();
        pods.iter()
            .for_each(|name| scheduler.receive_pending_pod(name, Some("high"), one_core_spec(10)));
        let nominations = |scheduler: &Scheduler| {
            Vec::from_iter(
                pods.iter().map(|uid| scheduler.cluster.nominated_node(uid).unwrap().to_owned()),
            )
        };
        scheduler.run_until_no_pod_is_active().await;
        let before = nominations(&scheduler);
        scheduler.receive_terminating_pod(0);
        scheduler.run_until_no_pod_is_active().await;
        assert_eq!((nominations(&scheduler), scheduler.evicting.len()), (before, 0), "{nodes}");
    }
}

#[tokio::test]
async fn a_round_ends_though_pods_are_ready() {
    let mut scheduler = scheduler_with_full_nodes(101);
    (0..2000).for_each(|number| {
        scheduler.receive_pending_pod(&format!("p{number}"), None, one_core_spec(10))
    });
    // When the scheduler first yields, this task blocks the thread for the whole duration of a
    // round.
    tokio::spawn(async { std::thread::sleep(MAX_ROUND_DURATION) });
    let due = scheduler.run_scheduling_round().await.unwrap().unwrap();
    assert!(scheduler.queue.has_active_pods() && due <= Instant::now());
}

#[tokio::test]
async fn short_rounds_share_a_time_slice() {
    let mut scheduler = scheduler_with_full_nodes(101);
    let other = tokio::spawn(async {});
    scheduler.time_slice_used = TIME_SLICE - Duration::from_nanos(1);
    scheduler.receive_pending_pod("p", None, one_core_spec(10));
    scheduler.run_scheduling_round().await.unwrap();
    assert!(other.is_finished() && scheduler.time_slice_used.is_zero());
}
