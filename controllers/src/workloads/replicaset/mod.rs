//! ReplicaSet controller: keeps live pods equal in number to `spec.replicas`.
//! The same code serves ReplicationControllers; see `kind`.
//!
//! Reads the sets and the pods they own. Writes pods and the sets' `status`,
//! nothing else.
//!
//! Each pass compares two lists, so a lost event costs time, never
//! correctness. A pod with a deletion timestamp does not count as live;
//! otherwise its replacement would wait for its grace period. A pass waits
//! until the cache shows the writes of the last pass (`expectations`), or it
//! would create the same pods twice.

mod kind;
mod rank;

use std::iter;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skiff_api::reasons;

pub(crate) use self::kind::Replicated;
use self::kind::{Counts, Failure};
use self::rank::plan_victims;
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods::{self, Availability};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};
use crate::workloads::claim::{apply_claim, plan_claim};
use crate::workloads::pod_control::{BURST, PodControl};

/// The controller of one replicated kind.
pub(crate) struct ReplicaSets<O> {
    context: Context,
    sets: Cache<O>,
    pods: PodControl,
    /// Writes to the sets themselves.
    own: Expectations<Key>,
}

impl<O: Replicated> ReplicaSets<O> {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context, sets: &Cache<O>) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        queue.reconciles(sets);
        queue.owns::<O>(&context.caches.pods);
        queue.adopts(&context.caches.pods, sets, selects);
        let pods = PodControl::new(context, O::COMPONENT);
        let sets = sets.clone();
        let own = Expectations::new();
        (Arc::new(Self { context: context.clone(), sets, pods, own }), queue)
    }

    async fn apply(&self, key: &Key, set: &O, plan: PodPlan) -> Result<(), Failed> {
        let pods = self.pods.of(key, set);
        match plan {
            PodPlan::Settled => Ok(()),
            PodPlan::Create(count) => {
                let Some(template) = set.template() else { return Ok(()) };
                let owner = meta::controller_reference(set);
                let pod = pods::from_template(template, &key.namespace, &key.name, owner);
                pods.create(iter::repeat_n(&pod, count))
                    .await
                    .map_err(|error| Failed { reason: reasons::FAILED_CREATE, error })
            }
            PodPlan::Delete(victims) => pods
                .delete(&victims)
                .await
                .map_err(|error| Failed { reason: "FailedDelete", error }),
        }
    }

    /// Writes the status if it differs. Returns the time until it changes without an event.
    async fn report(
        &self,
        key: &Key,
        set: &O,
        pods: &[Arc<Pod>],
        failed: Option<&Failed>,
        now: Timestamp,
    ) -> Result<Option<Duration>, Error> {
        let failure = failed.map(|failed| Failure {
            reason: failed.reason.to_owned(),
            message: failed.error.cause(),
            since: now,
        });
        let (desired, next) = plan_status(set, pods, failure, now);
        if desired != set.status() {
            let update = set.with_status(&desired);
            let updated = self.context.write_status(&O::kind(&()), key, &update).await?;
            // Pods change faster than this write comes back. A pass before that
            // would only run into a conflict.
            self.own.wrote(key, updated.meta());
        }
        Ok(next)
    }

    /// The pods of all sets under the same Deployment as this one.
    fn related(&self, set: &O, own: &[Arc<Pod>]) -> Vec<Arc<Pod>> {
        let Some(parent) = meta::controller_of(set.meta()) else { return own.to_vec() };
        let siblings = self.sets.in_namespace(meta::namespace(set.meta()));
        let siblings =
            siblings.iter().filter(|sibling| meta::is_controlled_by(sibling.meta(), &parent.uid));
        siblings
            .flat_map(|sibling| {
                self.context.caches.pods.indexed(&pods::controlled_by(sibling.meta()))
            })
            .collect()
    }
}

impl<O: Replicated> Controller for ReplicaSets<O> {
    type Key = Key;
    const NAME: &'static str = O::CONTROLLER;

    async fn pass(&self, key: &Key) -> Result<Next, Error> {
        // Observe: the set and its pods, once the caches show the writes of the last pass.
        // Revisions are read before objects: those may be newer, never older.
        let own = self.sets.revision();
        let observed = self.context.caches.pods.revision();
        let Some(set) = self.sets.get(key) else {
            self.pods.forget(key);
            self.own.forget(key);
            return Ok(Next::OnChange);
        };
        if let Some(wait) = self.own.wait(key, own, |_| false) {
            return Ok(Next::After(wait));
        }
        let uid = meta::uid(set.meta());
        let mut candidates = pods::candidates(&self.context.caches.pods, &key.namespace, uid);
        let is_staying = |uid: &str| pods::is_staying(&candidates, uid);
        if let Some(wait) = self.pods.expectations.wait(key, observed, is_staying) {
            return Ok(Next::After(wait));
        }

        // Claim: adopt orphans that match the selector, and release pods that no longer do.
        // Ended pods do not count; they are kept for their logs.
        candidates.retain(|pod| !pods::is_terminal(pod));
        let deleting = meta::is_deleting(set.meta());
        let claim = plan_claim(uid, deleting, &set.selector()?, candidates);
        let owned = apply_claim(&self.context.client, &*set, claim).await?;

        // Plan and apply: create the missing pods, or delete the surplus.
        let now = meta::now();
        let plan = if deleting {
            PodPlan::Settled
        } else {
            plan_pods(set.replicas(), &owned, |active| self.related(&set, active), now)
        };
        // Pods that never start are replaced after a back-off.
        let creates = matches!(plan, PodPlan::Create(_));
        let rest = self.pods.back_off(key, &*set, set.replicas(), &owned, creates);
        let failed = if rest.is_none() { self.apply(key, &set, plan).await.err() } else { None };

        // Report: the counts, and a failure as a condition.
        let next = self.report(key, &set, &owned, failed.as_ref(), now).await?;
        failed.map_or(Ok(next.into_iter().chain(rest).min().into()), |failed| Err(failed.error))
    }
}

fn selects<O: Replicated>(set: &O, pod: &Pod) -> bool {
    set.selector().is_ok_and(|selector| meta::selects(&selector, &pod.metadata))
}

struct Failed {
    reason: &'static str,
    error: Error,
}

/// The pods to create or delete.
#[derive(Debug, PartialEq)]
enum PodPlan {
    /// None: their number is right.
    Settled,
    /// Create this many.
    Create(usize),
    /// Delete these.
    Delete(Vec<Arc<Pod>>),
}

/// Compares `desired` replicas with the `observed` pods of the set.
fn plan_pods(
    desired: i32,
    observed: &[Arc<Pod>],
    related: impl FnOnce(&[Arc<Pod>]) -> Vec<Arc<Pod>>,
    now: Timestamp,
) -> PodPlan {
    let active: Vec<Arc<Pod>> =
        observed.iter().filter(|pod| pods::is_active(pod)).cloned().collect();
    let desired = usize::try_from(desired).unwrap_or(0);
    match desired.checked_sub(active.len()) {
        Some(0) => PodPlan::Settled,
        Some(missing) => PodPlan::Create(missing),
        None => {
            let related = related(&active);
            let excess = active.len().saturating_sub(desired).min(BURST);
            PodPlan::Delete(plan_victims(active, &related, excess, now))
        }
    }
}

/// The status that follows from the pods, and the time until it changes without
/// an event.
fn plan_status<O: Replicated>(
    set: &O,
    observed: &[Arc<Pod>],
    failure: Option<Failure>,
    now: Timestamp,
) -> (Counts, Option<Duration>) {
    let template_labels =
        set.template().and_then(|template| template.metadata.as_ref()).map(meta::labels);
    let mut counts =
        Counts { observed_generation: set.meta().generation.unwrap_or(0), ..Counts::default() };
    let mut next: Option<Duration> = None;
    for pod in observed {
        if !pods::is_active(pod) {
            counts.terminating +=
                i32::from(meta::is_deleting(&pod.metadata) && !pods::is_terminal(pod));
            continue;
        }
        counts.replicas += 1;
        let labels = meta::labels(&pod.metadata);
        let carries_all = template_labels.is_none_or(|wanted| {
            wanted.iter().all(|(name, value)| labels.get(name) == Some(value))
        });
        counts.fully_labeled += i32::from(carries_all);
        match pods::availability(pod, set.min_ready(), now) {
            Availability::Available => {
                counts.ready += 1;
                counts.available += 1;
            }
            Availability::In(wait) => {
                counts.ready += 1;
                next = Some(next.map_or(wait, |known| known.min(wait)));
            }
            Availability::Unready => {}
        }
    }
    let known = set.status();
    if !O::REPORTS_TERMINATING {
        counts.terminating = 0;
    }
    // A lasting failure keeps its first time and message: each error names another
    // pod, and a status that changes with every try would be written every time.
    counts.failure = failure.map(|failure| match known.failure {
        Some(old) if old.reason == failure.reason => old,
        _ => failure,
    });
    (counts, next)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetSpec};

    use super::*;
    use crate::testing;
    use crate::testing::at;

    fn deleting(mut pod: Pod) -> Arc<Pod> {
        pod.metadata.deletion_timestamp = Some(meta::time(at(1)));
        Arc::new(pod)
    }

    fn failed(mut pod: Pod) -> Arc<Pod> {
        pod.status.as_mut().unwrap().phase = Some("Failed".into());
        Arc::new(pod)
    }

    #[test]
    fn live_pods_are_counted() {
        let live = |name| Arc::new(testing::ready_pod(name, at(0)));
        let cases = [
            ("none yet", 3, vec![], PodPlan::Create(3)),
            ("enough", 2, vec![live("a"), live("b")], PodPlan::Settled),
            (
                "a deleting pod is replaced at once",
                2,
                vec![live("a"), deleting(testing::pod("b"))],
                PodPlan::Create(1),
            ),
            ("a failed pod is replaced", 1, vec![failed(testing::pod("a"))], PodPlan::Create(1)),
            (
                "the pending one goes first",
                1,
                vec![live("a"), Arc::new(testing::pod("b"))],
                PodPlan::Delete(vec![Arc::new(testing::pod("b"))]),
            ),
            ("to zero", 0, vec![live("a")], PodPlan::Delete(vec![live("a")])),
            ("the largest number", i32::MAX, vec![], PodPlan::Create(0x7fff_ffff)),
        ];
        for (name, desired, observed, expected) in cases {
            assert_eq!(plan_pods(desired, &observed, <[_]>::to_vec, at(100)), expected, "{name}");
        }
    }

    #[test]
    fn status_counts_pods() {
        let set = ReplicaSet {
            metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
                generation: Some(4),
                ..testing::meta("web")
            },
            spec: Some(ReplicaSetSpec {
                min_ready_seconds: Some(10),
                template: Some(testing::template("web:1")),
                ..ReplicaSetSpec::default()
            }),
            status: None,
        };
        let mut unlabelled = testing::pod("c");
        unlabelled.metadata.labels = None;
        let observed = vec![
            Arc::new(testing::ready_pod("a", at(80))),
            Arc::new(testing::ready_pod("b", at(97))),
            Arc::new(unlabelled),
            deleting(testing::pod("d")),
            deleting(Arc::unwrap_or_clone(failed(testing::pod("e")))),
        ];
        let (counts, next) = plan_status(&set, &observed, None, at(100));
        let expected = Counts {
            replicas: 3,
            fully_labeled: 2,
            ready: 2,
            available: 1,
            terminating: 1,
            observed_generation: 4,
            failure: None,
        };
        assert_eq!(counts, expected);
        assert_eq!(next, Some(Duration::from_secs(7)));
        let reported = set.with_status(&counts);
        assert_eq!(reported.status(), counts, "what is written reads back");
        assert_eq!(
            plan_status(&reported, &observed, None, at(100)).0,
            reported.status(),
            "nothing is written twice"
        );
    }

    #[test]
    fn a_lasting_failure_keeps_its_first_time_and_message() {
        let failure = |second| Failure {
            reason: "FailedCreate".into(),
            message: format!("pods \"web-{second}\" is forbidden: exceeded quota"),
            since: at(second),
        };
        let set = ReplicaSet { metadata: testing::meta("web"), ..ReplicaSet::default() };
        let (counts, _) = plan_status(&set, &[], Some(failure(5)), at(5));
        let reported = set.with_status(&counts);
        let (again, _) = plan_status(&reported, &[], Some(failure(9)), at(9));
        assert_eq!(again, reported.status());
        let other = || Some(Failure { reason: "FailedDelete".into(), ..failure(9) });
        assert_eq!(plan_status(&reported, &[], other(), at(9)).0.failure, other());
        let (recovered, _) = plan_status(&reported, &[], None, at(10));
        assert_eq!(recovered.failure, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_set_whose_pods_vanish_backs_off() {
        let (client, asked) = testing::server([200]);
        let context = testing::context(client);
        let spec = serde_json::json!({"replicas": 3, "selector": {}, "template": {}});
        let set =
            ReplicaSet { metadata: testing::meta("web"), spec: testing::typed(spec), status: None };
        context.caches.replica_sets.apply(set);
        let (controller, _) = ReplicaSets::new(&context, &context.caches.replica_sets);
        let mut next = Next::OnChange;
        for _ in 0..20 {
            next = controller.pass(&Key::new("default", "web")).await.unwrap();
        }
        let created = asked.lock().iter().filter(|one| one.0.starts_with("POST")).count();
        assert_eq!((created, next), (15, Next::After(Duration::from_secs(1))));
    }
}
