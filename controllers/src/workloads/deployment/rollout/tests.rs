//! Tests the planning of rollouts. Tables check single steps, and a simulated rollout checks
//! `maxSurge` and `maxUnavailable` after every step.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use proptest::prelude::*;

use super::*;
use crate::testing::at;
use crate::workloads::deployment::fixtures::{
    deployment, deployment_with_strategy, replica_set, rolling_deployment,
};
use crate::workloads::deployment::spec::max_surge;

/// Builds the step that resizes only one ReplicaSet.
fn resize_step(replica_set: Arc<ReplicaSet>, replicas: i32) -> RolloutStep {
    RolloutStep::Resize(vec![Resize { replica_set, replicas }])
}

/// Adds the annotations that say that the ReplicaSet was last resized for `deployment`.
fn with_size_annotations(set: Arc<ReplicaSet>, deployment: &Deployment) -> Arc<ReplicaSet> {
    let mut set = Arc::unwrap_or_clone(set);
    set.metadata.annotations = Some(revision::replica_count_annotations(deployment).into());
    Arc::new(set)
}

#[test]
fn rolling_steps() {
    let cases = [
        ("first rollout", vec![], RolloutStep::Create(3)),
        ("new template", vec![replica_set("web:1", 3, 3)], RolloutStep::Create(1)),
        (
            "waits for the new pod",
            vec![replica_set("web:1", 3, 3), replica_set("web:2", 1, 0)],
            RolloutStep::Wait,
        ),
        (
            "an old pod is removed when the new pod is available",
            vec![replica_set("web:1", 3, 3), replica_set("web:2", 1, 1)],
            resize_step(replica_set("web:1", 3, 3), 2),
        ),
        (
            "room for the next new pod",
            vec![replica_set("web:1", 2, 2), replica_set("web:2", 1, 1)],
            resize_step(replica_set("web:2", 1, 1), 2),
        ),
        (
            "broken old pods are removed first",
            vec![
                replica_set("web:0", 1, 0),
                replica_set("web:1", 2, 2),
                replica_set("web:2", 1, 1),
            ],
            resize_step(replica_set("web:0", 1, 0), 0),
        ),
        (
            "broken old pods do not wait for new ones",
            vec![replica_set("web:1", 3, 1), replica_set("web:2", 1, 0)],
            RolloutStep::Wait,
        ),
        (
            "all old sets together lose only the excess",
            vec![
                replica_set("web:0", 1, 0),
                replica_set("web:1", 3, 2),
                replica_set("web:2", 1, 0),
            ],
            resize_step(replica_set("web:0", 1, 0), 0),
        ),
        (
            "an empty set of another size does not look like scaling",
            vec![
                with_size_annotations(replica_set("web:0", 0, 0), &deployment(7, "web:0")),
                replica_set("web:1", 2, 2),
                replica_set("web:2", 1, 1),
            ],
            resize_step(replica_set("web:2", 1, 1), 2),
        ),
        (
            "settled",
            vec![replica_set("web:1", 0, 0), replica_set("web:2", 3, 3)],
            RolloutStep::Wait,
        ),
    ];
    let deployment = deployment(3, "web:2");
    for (name, owned, expected) in cases {
        let sets = OwnedReplicaSets::classify(&deployment, owned);
        assert_eq!(plan_rollout(&deployment, &sets, || false), expected, "{name}");
    }
}

#[test]
fn recreate_steps() {
    let deployment = deployment_with_strategy(2, "web:2", "Recreate");
    let mut shrinking = replica_set("web:1", 2, 2);
    Arc::make_mut(&mut shrinking).spec.as_mut().unwrap().replicas = Some(0);
    let larger = with_size_annotations(
        replica_set("web:1", 3, 3),
        &deployment_with_strategy(3, "web:1", "RollingUpdate"),
    );
    let cases = [
        ("the cache lacks the old pods", vec![shrinking], false, RolloutStep::Wait),
        (
            "scaled, after a stalled rolling update",
            vec![Arc::clone(&larger), replica_set("web:2", 1, 0)],
            true,
            resize_step(larger, 0),
        ),
        (
            "old pods are removed first",
            vec![replica_set("web:1", 2, 2)],
            true,
            resize_step(replica_set("web:1", 2, 2), 0),
        ),
        (
            "waits until the old pods have stopped",
            vec![replica_set("web:1", 0, 0)],
            true,
            RolloutStep::Wait,
        ),
        ("settled", vec![replica_set("web:2", 2, 2)], false, RolloutStep::Wait),
        (
            "then all new pods are created at once",
            vec![replica_set("web:1", 0, 0)],
            false,
            RolloutStep::Create(2),
        ),
        (
            "an undo",
            vec![replica_set("web:1", 0, 0), replica_set("web:2", 0, 0)],
            false,
            resize_step(replica_set("web:2", 0, 0), 2),
        ),
    ];
    for (name, owned, running, expected) in cases {
        let sets = OwnedReplicaSets::classify(&deployment, owned);
        assert_eq!(plan_rollout(&deployment, &sets, || running), expected, "{name}");
    }
}

#[test]
fn scaling_during_a_rollout_is_proportional() {
    let before = rolling_deployment(10, "web:2", IntOrString::Int(3), IntOrString::Int(2));
    let owned = || {
        vec![
            with_size_annotations(replica_set("web:1", 8, 8), &before),
            with_size_annotations(replica_set("web:2", 5, 0), &before),
        ]
    };
    let cases = [
        ("up", 15, vec![(8, 11), (5, 7)]),
        ("down", 5, vec![(8, 5), (5, 3)]),
        ("to zero", 0, vec![(8, 0), (5, 0)]),
    ];
    for (name, replicas, expected) in cases {
        let after = rolling_deployment(replicas, "web:2", IntOrString::Int(3), IntOrString::Int(2));
        let RolloutStep::Resize(resizes) =
            plan_rollout(&after, &OwnedReplicaSets::classify(&after, owned()), || false)
        else {
            panic!("{name}: nothing resized");
        };
        let sizes: Vec<(i32, i32)> = resizes
            .iter()
            .map(|resize| (replica_set_size(&resize.replica_set), resize.replicas))
            .collect();
        assert_eq!(sizes, expected, "{name}");
    }
}

#[test]
fn scaling_divides_the_pods_between_the_old_and_the_new_set() {
    // Each case has a name, the Deployment's replicas before and after the scaling, the size and
    // the available pods of the old and the new ReplicaSet, and the two expected sizes.
    let cases = [
        ("an empty set gets nothing", 3, 5, [(0, 0), (3, 3)], [0, 5]),
        ("the new set is complete", 3, 3, [(1, 1), (3, 3)], [0, 3]),
        ("it lacks an available pod", 3, 3, [(1, 1), (3, 2)], [1, 3]),
        ("it has the new size by chance", 5, 3, [(3, 3), (3, 3)], [2, 2]),
        ("the newer of equals grows", 3, 4, [(2, 2), (2, 0)], [2, 3]),
        ("the older of equals shrinks", 3, 2, [(2, 2), (2, 0)], [1, 2]),
    ];
    for (name, before, after, [old, new], expected) in cases {
        let owned = [(1, old), (2, new)].map(|(nth, (size, available))| {
            let mut set = replica_set(&format!("web:{nth}"), size, available);
            Arc::make_mut(&mut set).metadata.creation_timestamp = Some(meta::time(at(nth)));
            with_size_annotations(set, &deployment(before, "web:2"))
        });
        let scaled = deployment(after, "web:2");
        let resizes = plan_scale(&scaled, &OwnedReplicaSets::classify(&scaled, owned.to_vec()));
        // A ReplicaSet that keeps its size must also be written, so that its annotations record the
        // Deployment's new number of replicas.
        let active = owned.iter().filter(|set| replica_set_size(set) > 0).count();
        assert!(before == after || resizes.len() == active, "{name}");
        let next_size =
            |set: Arc<ReplicaSet>| match resizes.iter().find(|resize| resize.replica_set == set) {
                Some(resize) => resize.replicas,
                None => replica_set_size(&set),
            };
        assert_eq!(owned.map(next_size), expected, "{name}");
    }
}

#[test]
fn the_history_limit_spares_a_set_that_may_have_pods() {
    let mut deployment = deployment(3, "web:2");
    deployment.spec.as_mut().unwrap().revision_history_limit = Some(0);
    for (name, desired, observed, generation, deleted) in [
        ("empty", 0, 0, 0, 1),
        ("it gets a pod", 1, 0, 0, 0),
        ("it still has one", 0, 1, 0, 0),
        ("its status is behind", 0, 0, 1, 0),
    ] {
        let mut old = Arc::unwrap_or_clone(replica_set("web:1", observed, 0));
        old.spec.as_mut().unwrap().replicas = Some(desired);
        old.metadata.generation = Some(generation);
        let sets = OwnedReplicaSets::classify(&deployment, vec![Arc::new(old)]);
        assert_eq!(plan_cleanup(&deployment, &sets).len(), deleted, "{name}");
    }
}

#[test]
fn a_paused_deployment_scales_and_does_not_roll() {
    let mut paused = deployment(3, "web:2");
    paused.spec.as_mut().unwrap().paused = Some(true);
    let owned = vec![with_size_annotations(replica_set("web:1", 3, 3), &paused)];
    assert_eq!(
        plan_rollout(&paused, &OwnedReplicaSets::classify(&paused, owned), || false),
        RolloutStep::Wait
    );
    paused.spec.as_mut().unwrap().replicas = Some(5);
    let set = with_size_annotations(replica_set("web:1", 3, 3), &deployment(3, "web:2"));
    let sets = OwnedReplicaSets::classify(&paused, vec![Arc::clone(&set)]);
    assert_eq!(plan_rollout(&paused, &sets, || false), resize_step(set, 5));
}

#[test]
fn the_history_limit_deletes_the_oldest_sets() {
    let mut deployment = deployment(3, "web:9");
    deployment.spec.as_mut().unwrap().revision_history_limit = Some(1);
    let with_revision = |image: &str, size, revision: i64| {
        let mut set = Arc::unwrap_or_clone(replica_set(image, size, size));
        set.metadata.annotations =
            crate::testing::labels(&[(revision::REVISION, &revision.to_string())]);
        Arc::new(set)
    };
    let owned = vec![
        with_revision("web:3", 0, 3),
        with_revision("web:1", 0, 1),
        with_revision("web:2", 1, 2),
        with_revision("web:9", 3, 9),
    ];
    let surplus = plan_cleanup(&deployment, &OwnedReplicaSets::classify(&deployment, owned));
    let names: Vec<&str> = surplus.iter().map(|set| meta::name(&set.metadata)).collect();
    assert_eq!(names, ["web-1"], "web:2 still has a pod, web:3 is within the limit");
}

/// A simulated Deployment with its ReplicaSets. Pods are created and deleted as soon as a
/// ReplicaSet's size changes, but the test decides when new pods become available.
struct SimulatedRollout {
    deployment: Deployment,
    /// The image, the size and the number of available pods of each ReplicaSet.
    sets: Vec<(String, i32, i32)>,
}

impl SimulatedRollout {
    fn owned_replica_sets(&self) -> OwnedReplicaSets {
        let owned = self
            .sets
            .iter()
            .map(|(image, size, available)| replica_set(image, *size, *available))
            .collect();
        OwnedReplicaSets::classify(&self.deployment, owned)
    }

    fn apply_step(&mut self, step: RolloutStep) {
        match step {
            RolloutStep::Wait => {}
            RolloutStep::Create(size) => self.sets.push(("web:2".into(), size, 0)),
            RolloutStep::Resize(resizes) => {
                for resize in resizes {
                    let name = meta::name(&resize.replica_set.metadata);
                    let set = self
                        .sets
                        .iter_mut()
                        .find(|(image, ..)| image.replace(':', "-") == name)
                        .unwrap();
                    set.1 = resize.replicas;
                    set.2 = set.2.min(resize.replicas);
                }
            }
        }
    }
}

proptest! {
    /// A rollout always keeps the minimum number of pods available, never exceeds `maxSurge`, and
    /// finally completes. This must be true for all limits, and at whatever pace the new pods
    /// become available.
    #[test]
    fn a_rollout_stays_within_its_bounds(
        replicas in 1..30i32,
        surge in 0..10i32,
        unavailable in 0..10i32,
        order in proptest::collection::vec(0..4i32, 400),
    ) {
        let deployment = rolling_deployment(replicas, "web:2", IntOrString::Int(surge), IntOrString::Int(unavailable));
        let minimum = replicas - max_unavailable(&deployment);
        let maximum = replicas + max_surge(&deployment);
        let mut world = SimulatedRollout { deployment, sets: vec![("web:1".into(), replicas, replicas)] };
        for ready in order {
            let step = plan_rollout(&world.deployment, &world.owned_replica_sets(), || false);
            world.apply_step(step);
            let serving: i32 = world.sets.iter().map(|(_, _, available)| available).sum();
            let total: i32 = world.sets.iter().map(|(_, size, _)| size).sum();
            prop_assert!(serving >= minimum, "{serving} serve, {minimum} must");
            prop_assert!(total <= maximum, "{total} pods, {maximum} may");
            if let Some(new) = world.sets.get_mut(1) {
                new.2 = (new.2 + ready).min(new.1);
            }
        }
        let sizes: Vec<(i32, i32)> = world.sets.iter().map(|(_, size, available)| (*size, *available)).collect();
        prop_assert_eq!(sizes, vec![(0, 0), (replicas, replicas)]);
    }
}

#[test]
fn the_largest_numbers_do_not_overflow() {
    let numbers = [0, 1, i32::MAX - 1, i32::MAX];
    let bounds = || {
        let percent = ["0%", "100%", "2147483647%", "9223372036854775807%"];
        let percent = percent.map(|text| IntOrString::String(text.into()));
        numbers.map(IntOrString::Int).into_iter().chain(percent)
    };
    for replicas in numbers {
        for (surge, unavailable) in
            bounds().flat_map(|first| bounds().map(move |second| (first.clone(), second)))
        {
            let mut deployment = rolling_deployment(replicas, "web:2", surge, unavailable);
            let spec = deployment.spec.as_mut().unwrap();
            spec.min_ready_seconds = Some(i32::MAX);
            spec.progress_deadline_seconds = Some(i32::MAX - 1);
            spec.revision_history_limit = Some(i32::MAX);
            for (old, new) in [(0, 0), (i32::MAX, 1), (1, i32::MAX), (i32::MAX, i32::MAX)] {
                let owned = vec![replica_set("web:1", old, old), replica_set("web:2", new, 0)];
                let sized = |set| {
                    with_size_annotations(
                        set,
                        &rolling_deployment(
                            7,
                            "web:2",
                            IntOrString::Int(i32::MAX),
                            IntOrString::Int(0),
                        ),
                    )
                };
                let scaled = owned.iter().cloned().map(sized).collect();
                for owned in [owned, scaled] {
                    let sets = OwnedReplicaSets::classify(&deployment, owned);
                    if let RolloutStep::Resize(resizes) = plan_rollout(&deployment, &sets, || false)
                    {
                        assert!(
                            resizes.iter().all(|resize| resize.replicas >= 0),
                            "{replicas} {old} {new}"
                        );
                    }
                    let outcome =
                        crate::workloads::deployment::plan_status::CreationOutcome::NotAttempted;
                    let now = crate::framework::meta::now();
                    crate::workloads::deployment::plan_status::plan_status(
                        &deployment,
                        &sets,
                        outcome,
                        now,
                    );
                }
            }
        }
    }
}
