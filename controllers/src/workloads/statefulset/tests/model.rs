//! A model-based test of a cluster with one StatefulSet.
//!
//! Between passes, random events change the pods and the spec. Some passes see an outdated state,
//! and some writes fail after they have taken effect. Whatever happens, the guarantees of the
//! StatefulSet must hold, and the pods must finally match the spec.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum ModelEvent {
    /// The controller runs a pass that sees the state as it was `lag` events ago.
    Pass { lag: usize },
    /// The pod with this ordinal becomes ready.
    Ready(i32),
    /// The pod with this ordinal becomes unready.
    Unready(i32),
    /// The pod with this ordinal fails permanently, as if its node had evicted it.
    Fail(i32),
    /// The pod with this ordinal is removed, if it is terminating.
    Gone(i32),
    /// The user scales the StatefulSet to this number of replicas.
    Scale(i32),
    /// The user changes the StatefulSet's pod template.
    Update,
    /// The user sets the partition of the rolling update to this ordinal.
    Partition(i32),
}

fn arbitrary_event() -> impl Strategy<Value = ModelEvent> {
    prop_oneof![
        8 => (0..3_usize).prop_map(|lag| ModelEvent::Pass { lag }),
        6 => (0..5).prop_map(ModelEvent::Ready),
        1 => (0..5).prop_map(ModelEvent::Unready),
        1 => (0..5).prop_map(ModelEvent::Fail),
        4 => (0..5).prop_map(ModelEvent::Gone),
        1 => (0..5).prop_map(ModelEvent::Scale),
        1 => Just(ModelEvent::Update),
        1 => (0..5).prop_map(ModelEvent::Partition),
    ]
}

#[derive(Debug, Clone)]
struct ClusterModel {
    set: StatefulSet,
    /// The number of the newest pod template.
    update_revision: u32,
    /// The number of the pod template that the pods below the partition get.
    current_revision: u32,
    /// The pods on the API server, by ordinal. Like the API server, the map cannot contain two pods
    /// with the same name.
    pods: BTreeMap<i32, Arc<Pod>>,
}

impl ClusterModel {
    fn new(policy: &str, max_unavailable: i32) -> Self {
        let mut set = stateful_set(3);
        let spec = set.spec.as_mut().unwrap();
        spec.pod_management_policy = Some(policy.into());
        spec.update_strategy =
            Some(rolling_update_strategy(0, Some(IntOrString::Int(max_unavailable))));
        Self { set, update_revision: 1, current_revision: 1, pods: BTreeMap::new() }
    }

    fn spec_mut(&mut self) -> &mut StatefulSetSpec {
        self.set.spec.as_mut().unwrap()
    }

    fn change_unfinished_pod(&mut self, ordinal: i32, change: impl FnOnce(&mut Pod)) {
        if let Some(pod) = self.pods.get_mut(&ordinal)
            && !pods::is_terminal(pod)
        {
            change(Arc::make_mut(pod));
        }
    }

    fn set_pod_state(&mut self, ordinal: i32, state: &str) {
        self.change_unfinished_pod(ordinal, |pod| {
            let revision = pod_revision_name(pod).to_owned();
            pod.status.clone_from(&super::pod_in_state(ordinal, &revision, state).status);
        });
    }

    /// Returns the steps that a pass plans if its caches show the state `observed`.
    fn plan_steps(&self, observed: &Self) -> Vec<StatefulSetAction> {
        let names =
            [observed.current_revision, observed.update_revision].map(|number| number.to_string());
        let view = ObservedState {
            current_revision: &names[0],
            update_revision: &names[1],
            ..observed_state(&observed.set, &observed.pods)
        };
        plan_stateful_set(&view).steps
    }

    /// Changes the pods in the model as the API server would for these steps.
    fn apply_steps(&mut self, steps: Vec<StatefulSetAction>) {
        for step in steps {
            match step {
                StatefulSetAction::CreatePod(ordinal, revision) => {
                    let pod = pod_in_state(ordinal, &revision, "unready");
                    self.pods.entry(ordinal).or_insert(pod);
                }
                StatefulSetAction::DeletePod(pod) | StatefulSetAction::DeleteFailedPod(_, pod) => {
                    let ordinal = ordinal_in_pod_name("web", meta::name(&pod.metadata)).unwrap();
                    // The deletion only marks the pod as terminating. A later `Gone` event removes
                    // the pod.
                    if let Some(stored_pod) = self.pods.get_mut(&ordinal) {
                        Arc::make_mut(stored_pod).metadata.deletion_timestamp =
                            Some(meta::time(at(1)));
                    }
                }
                other => panic!("not needed here: {other:?}"),
            }
        }
        let is_update_complete = self.pods.values().all(|pod| {
            pod_revision_name(pod) == self.update_revision.to_string() && pods::is_ready(pod)
        });
        if is_update_complete
            && self.pods.len() == usize::try_from(self.spec_mut().replicas.unwrap()).unwrap()
        {
            self.current_revision = self.update_revision;
        }
    }

    fn apply_event(&mut self, event: &ModelEvent) {
        match event {
            ModelEvent::Pass { .. } => {}
            ModelEvent::Ready(ordinal) => self.set_pod_state(*ordinal, "ready"),
            ModelEvent::Unready(ordinal) => self.set_pod_state(*ordinal, "unready"),
            ModelEvent::Fail(ordinal) => self.set_pod_state(*ordinal, "failed"),
            ModelEvent::Gone(ordinal) => {
                if self.pods.get(ordinal).is_some_and(|pod| meta::is_deleting(&pod.metadata)) {
                    self.pods.remove(ordinal);
                }
            }
            ModelEvent::Scale(replicas) => self.spec_mut().replicas = Some(*replicas),
            ModelEvent::Update => self.update_revision += 1,
            ModelEvent::Partition(partition) => {
                let strategy = self.spec_mut().update_strategy.as_mut().unwrap();
                strategy.rolling_update.as_mut().unwrap().partition = Some(*partition);
            }
        }
    }

    fn available_ordinals(&self) -> Vec<i32> {
        let is_available = |pod: &Pod| pods::is_ready(pod) && !meta::is_deleting(&pod.metadata);
        self.pods.iter().filter(|(_, pod)| is_available(pod)).map(|(ordinal, _)| *ordinal).collect()
    }

    /// Asserts that a plan for the newest state respects the partition, `max_unavailable` and the
    /// order of the pods.
    fn assert_steps_are_allowed(&mut self, steps: &[StatefulSetAction], max_unavailable: i32) {
        let available = self.available_ordinals();
        let replicas = self.spec_mut().replicas.unwrap();
        let deleted_while_available: Vec<i32> = steps
            .iter()
            .filter_map(|step| match step {
                StatefulSetAction::DeletePod(pod) => {
                    ordinal_in_pod_name("web", meta::name(&pod.metadata))
                }
                _ => None,
            })
            .filter(|ordinal| available.contains(ordinal) && *ordinal < replicas)
            .collect();
        let rolling = self.spec_mut().update_strategy.clone().unwrap().rolling_update.unwrap();
        let partition = rolling.partition.unwrap();
        assert!(
            deleted_while_available.iter().all(|ordinal| *ordinal >= partition),
            "below the partition"
        );
        let still_available = (0..replicas)
            .filter(|ordinal| {
                available.contains(ordinal) && !deleted_while_available.contains(ordinal)
            })
            .count();
        let unavailable = replicas - i32::try_from(still_available).unwrap();
        assert!(
            deleted_while_available.is_empty() || unavailable <= max_unavailable,
            "{unavailable} unavailable"
        );
        if self.spec_mut().pod_management_policy.as_deref() == Some("OrderedReady") {
            let creates =
                |step: &StatefulSetAction| matches!(step, StatefulSetAction::CreatePod(..));
            assert!(steps.len() <= 1 || !steps.iter().any(creates), "one at a time: {steps:?}");
            if let [StatefulSetAction::CreatePod(ordinal, _)] = steps {
                assert!((0..*ordinal).all(|before| available.contains(&before)), "in order");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn a_set_keeps_its_promises_and_ends_as_specified(
        is_parallel in any::<bool>(),
        max_unavailable in 1..4,
        events in prop::collection::vec(arbitrary_event(), 0..120),
    ) {
        let policy = if is_parallel { "Parallel" } else { "OrderedReady" };
        let mut model = ClusterModel::new(policy, max_unavailable);
        let mut past = vec![model.clone()];
        for event in &events {
            model.apply_event(event);
            if let ModelEvent::Pass { lag } = event {
                // With a lag, the pass simulates another leader or a broken watch. The API server
                // rejects its outdated writes.
                let observed = &past[past.len().saturating_sub(1 + lag)];
                let steps = model.plan_steps(observed);
                if *lag == 0 {
                    let steps = model.plan_steps(&model);
                    model.assert_steps_are_allowed(&steps, max_unavailable);
                    model.apply_steps(steps);
                } else {
                    let creates = |step: &StatefulSetAction| matches!(step, StatefulSetAction::CreatePod(..));
                    model.apply_steps(steps.into_iter().filter(creates).collect());
                }
            }
            past.push(model.clone());
        }
        // From now on, every pod becomes ready, and every terminating pod is removed.
        for _ in 0..60 {
            let steps = model.plan_steps(&model);
            model.assert_steps_are_allowed(&steps, max_unavailable);
            model.apply_steps(steps);
            for ordinal in 0..5 {
                model.apply_event(&ModelEvent::Gone(ordinal));
                model.apply_event(&ModelEvent::Ready(ordinal));
            }
        }
        let replicas = model.spec_mut().replicas.unwrap();
        prop_assert_eq!(model.available_ordinals(), (0..replicas).collect::<Vec<_>>());
        prop_assert_eq!(model.pods.len(), usize::try_from(replicas).unwrap());
        let partition = model.spec_mut().update_strategy.clone().unwrap().rolling_update.unwrap();
        let update = model.update_revision.to_string();
        for ordinal in partition.partition.unwrap()..replicas {
            prop_assert_eq!(pod_revision_name(&model.pods[&ordinal]), update.as_str());
        }
    }
}
