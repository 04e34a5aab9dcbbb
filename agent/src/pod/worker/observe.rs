//! Updates a worker's observed state from its inbox and from the runtime.

use std::time::Duration;

use skiff_api::pod::{container_named, spec};
use tracing::debug;

use super::super::apply;
use super::super::model::{Attempt, Observed, Work};
use super::super::status::user_in;
use super::{JobResult, Worker};
use crate::cgroup::controllers;
use crate::probe::Health;
use crate::revision::revision_of;
use crate::runtime::{Container, RuntimeError, State, labels};

impl Worker {
    pub(super) async fn take_news(&mut self) {
        let news = self.inbox.take();
        if let Some(pod) = news.pod {
            // Volumes may contain labels or annotations.
            if pod.metadata.labels != self.pod.metadata.labels
                || pod.metadata.annotations != self.pod.metadata.annotations
            {
                self.volumes_stale = true;
                self.retry_configs();
            }
            // New ephemeral containers may mount further volumes.
            if spec(&pod).ephemeral_containers != spec(&self.pod).ephemeral_containers {
                self.volumes = None;
                self.volumes_stale = true;
            }
            if pod.metadata.generation != self.pod.metadata.generation {
                self.observed.resize_failures.clear();
                // A corrected image does not wait for the back-off of the wrong one.
                self.observed.failures.retain(|name, _| {
                    container_named(&pod, name) == container_named(&self.pod, name)
                });
            }
            if revision_of(&pod.metadata) < revision_of(&self.pod.metadata) {
                // A restore has taken back the status that was reported.
                self.reported = None;
            }
            self.pod = pod;
        }
        self.gone |= news.gone;
        if let Some(why) = news.disruption {
            self.disrupt(why);
        }
        if let Some(mirror) = news.mirror {
            self.take_mirror(mirror);
        }
        if let Some(found) = news.containers {
            self.runtime_lost = false;
            // Failures may have been caused by the runtime going down.
            self.observed.forget_failures();
            self.take_containers(found).await;
        }
        self.runtime_lost |= news.runtime_lost;
        for id in news.touched {
            // The job that stops or removes the container inspects it.
            if !self.is_in_hand(&id) {
                self.inspect(&id).await;
            }
        }
        for id in news.started {
            // The job that starts a container inspects it. A user may start an earlier one.
            let is_of_job = !self.starting.is_empty() && self.observed.find(&id).is_none();
            if !is_of_job && !self.is_known_to_run(&id) {
                self.inspect(&id).await;
            }
        }
        for (id, health) in news.health {
            // A probe that fails because the container has ended must not restart it.
            if !self.is_known_to_run(&id) {
                continue;
            }
            let known = self.observed.health.entry(id).or_default();
            let hook_pending = known.hook_pending;
            *known = Health {
                hook_pending,
                kill_request: known.kill_request.take().or(health.kill_request),
                ..health
            };
        }
        if news.objects {
            self.volumes_stale = true;
            // The missing object or driver may exist now.
            self.end_retry.succeeded();
            self.observed.setup_failure = None;
            self.retry_configs();
        }
    }

    /// An object that a container refers to has changed: retries at once.
    fn retry_configs(&mut self) {
        let failures = &mut self.observed.failures;
        failures.retain(|_, failure| failure.reason != "CreateContainerConfigError");
    }

    /// Applies a new list of containers, except for those with running jobs.
    pub(super) async fn take_containers(&mut self, found: Vec<Container>) {
        let mut fresh = Observed::new(found);
        let busy = std::mem::take(&mut self.observed.busy);
        fresh.health = std::mem::take(&mut self.observed.health);
        fresh.failures = std::mem::take(&mut self.observed.failures);
        fresh.resize_failures = std::mem::take(&mut self.observed.resize_failures);
        fresh.setup_failure = self.observed.setup_failure.take();
        fresh.refused = self.observed.refused.take();
        fresh.disruption = self.observed.disruption.take();
        fresh.cleaned = self.observed.cleaned;
        fresh.ending_since = self.observed.ending_since;
        fresh.served = self.observed.served;
        if fresh.sandbox.as_ref().map(Attempt::id)
            == self.observed.sandbox.as_ref().map(Attempt::id)
        {
            fresh.ips = std::mem::take(&mut self.observed.ips);
        }
        fresh.busy = busy;
        self.observed = fresh;
        self.fill_in().await;
    }

    fn is_known_to_run(&self, id: &str) -> bool {
        let mut running = self
            .observed
            .live_sandbox()
            .into_iter()
            .chain(self.observed.running().map(|(_, attempt)| attempt));
        running.any(|attempt| attempt.id() == id)
    }

    /// Whether a running job will report how this container ended.
    fn is_in_hand(&self, id: &str) -> bool {
        let busy = &self.observed.busy;
        if busy.get(labels::SANDBOX) == Some(&Work::Clearing) {
            return true;
        }
        let stops = |(name, _): (&str, &Attempt)| matches!(busy.get(name), Some(Work::Stopping(_)));
        self.observed.find(id).is_some_and(stops)
    }

    /// Reads details that the list of containers lacks.
    pub(super) async fn fill_in(&mut self) {
        let missing = self.ctx.cgroups.missing();
        for attempt in self.observed.containers.values_mut().flatten() {
            controllers::note(&mut attempt.container, &missing);
            self.ctx.cgroups.observe(&mut attempt.container);
        }
        self.read_messages().await;
        self.read_users().await;
    }

    /// Reads the users of containers. Each is read once, because a process may change
    /// its user later.
    async fn read_users(&mut self) {
        let reported = self.reported.as_ref().map(|own| &own.status);
        let told = [reported, self.pod.status.as_ref()];
        for attempt in self.observed.containers.values_mut().flatten() {
            if attempt.user.is_some() || attempt.container.state == State::Created {
                continue;
            }
            let known = told.into_iter().flatten().find_map(|told| user_in(told, attempt.id()));
            attempt.user = match known {
                Some(user) => Some(user),
                None => self.ctx.runtime.user(&attempt.container).await,
            };
        }
    }

    /// Reads termination messages that are still unknown.
    async fn read_messages(&mut self) {
        for (name, attempts) in &mut self.observed.containers {
            for attempt in attempts.iter_mut().filter(|attempt| attempt.message.is_empty()) {
                if attempt.exit_code().is_some() {
                    attempt.message =
                        apply::termination_message(&self.ctx, &self.pod, name, attempt).await;
                }
            }
        }
    }

    pub(super) async fn inspect(&mut self, id: &str) {
        match self.ctx.runtime.inspect(id).await {
            Ok(container) => self.observe(container).await,
            Err(RuntimeError::NotFound(_)) => self.observed.remove(id),
            // The next list has the result.
            Err(_) if self.runtime_lost => {}
            // No second event will tell of the container's end.
            Err(error) => {
                debug!(%error, id, "container not inspected, will be tried again");
                let again = JobResult::Inspect(id.to_owned());
                self.spawn_job(async move {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    again
                });
            }
        }
    }

    pub(super) async fn observe(&mut self, container: Container) {
        let known = self.observed.sandbox.as_ref().map(|known| &known.container);
        let ran = known.filter(|known| known.id == container.id && known.state != State::Created);
        let before = ran.map(|known| known.state.clone());
        self.observed.insert(container);
        // After `docker restart` a sandbox has new, empty namespaces. It is replaced like a
        // lost one.
        if let (Some(before), Some(live)) = (before, self.observed.live_sandbox())
            && live.container.state != before
            && let Err(error) = self.ctx.runtime.kill(live.id(), "SIGKILL").await
        {
            tracing::warn!(%error, id = live.id(), "restarted sandbox not killed");
        }
        self.fill_in().await;
    }

    /// Ends the probes of containers that have ended or vanished.
    pub(super) async fn forget_probes(&mut self) {
        let running = self.running_tx.borrow().clone();
        // The reason for a kill decides on the restart.
        self.observed.health.retain(|id, one| running.contains(id) || one.kill_request.is_some());
        let ended: Vec<_> = self.probed.difference(&running).cloned().collect();
        for id in ended {
            self.probed.remove(&id);
            self.ctx.probes.forget(&id).await;
        }
    }
}
