//! Starts and stops the probes of a pod's containers.
//!
//! The worker does not run probes itself. One task of the agent runs the probes of all pods, and
//! sends changed results to the workers' inboxes. That task must know which containers to probe.
//! So in each pass, the worker compares the running containers with the probed containers, and
//! starts or stops probes until both match.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};
use skiff_api::pod::{container_named, is_ready, spec};
use skiff_util::clock::elapsed;

use super::Worker;
use crate::events::About;
use crate::probe::{Target, initial_health};

/// A running container whose probes have not been started yet.
struct UnprobedContainer<'a> {
    /// The container's spec, which defines the probes.
    container: Container,
    /// The container's id in the container runtime.
    id: String,
    /// The time since the container was started.
    age: Duration,
    /// The container's status in the API, if that status describes the running attempt.
    api_status: Option<&'a ContainerStatus>,
}

impl Worker {
    /// Starts the probes of each running container that is not being probed yet.
    pub(super) async fn start_missing_probes(&mut self) {
        let api_pod = self.api_pod();
        let unprobed_containers = self.find_unprobed_containers(api_pod.as_deref());
        for unprobed in unprobed_containers {
            self.start_container_probes(unprobed, api_pod.as_deref()).await;
        }
    }

    /// Returns the running containers whose probes should be started now.
    fn find_unprobed_containers<'a>(&self, api_pod: Option<&'a Pod>) -> Vec<UnprobedContainer<'a>> {
        let mut unprobed = Vec::new();
        for (name, attempt) in self.observed.running() {
            let Some(container) = container_named(&self.pod, name) else { continue };
            if !has_probes(&container) || self.probed_containers.contains(attempt.id()) {
                continue;
            }

            // Probes start only after the container's postStart hook has succeeded.
            let health = self.observed.health.get(attempt.id());
            if health.is_some_and(|health| health.hook_pending) {
                continue;
            }

            let age = match attempt.started() {
                Some(started_at) => elapsed(started_at, skiff_util::clock::now()),
                None => Duration::ZERO,
            };
            unprobed.push(UnprobedContainer {
                container: container.into_owned(),
                id: attempt.id().to_owned(),
                age,
                api_status: api_pod.and_then(|pod| attempt.status_in(pod)),
            });
        }
        unprobed
    }

    /// Sets the initial health of one container, and starts its probes if the pod has an address.
    async fn start_container_probes(
        &mut self,
        unprobed: UnprobedContainer<'_>,
        api_pod: Option<&Pod>,
    ) {
        let UnprobedContainer { container, id, age, api_status } = unprobed;

        // Start from the health in the API, which an earlier run of the agent may have written.
        // But if the pod was marked as not ready meanwhile, the container must pass a probe first.
        let mut health = initial_health(&container, api_status);
        if health.ready == Some(true) && !api_pod.is_some_and(is_ready) {
            health.ready = Some(false);
        }

        // If a failed probe or hook has already asked to kill the container, keep that request.
        if let Some(old_health) = self.observed.health.get(&id) {
            health.kill_request.clone_from(&old_health.kill_request);
        }
        self.observed.health.insert(id.clone(), health.clone());

        // After a restart of the agent, a running pod's address may be unknown until the pod is set
        // up again. In that case the probes are started later.
        let host = self.address_for_probes(api_status);
        if host.is_none() {
            return;
        }

        self.probed_containers.insert(id.clone());
        let about = About::pod(&self.pod, Some(&container.name));
        let pause_gate = self.ctx.pause_gate(&self.pod);
        let target = Target { about, container, id, host, known: health, age, pause_gate };
        self.ctx.probes.watch(target).await;
    }

    /// Returns the address that a container's probes connect to, or `None` if it is not known yet.
    fn address_for_probes(&self, api_status: Option<&ContainerStatus>) -> Option<IpAddr> {
        if spec(&self.pod).host_network == Some(true) {
            return self.ctx.node_ips.first().copied();
        }
        if let Some(address) = self.observed.ips.first() {
            return Some(*address);
        }
        // Use the pod's address from the API only if the API's status describes the container's
        // current run, not an earlier run.
        if api_status.is_some() { self.addresses_in_api().first().copied() } else { None }
    }

    /// Stops the probes of the containers that have exited or were removed.
    pub(super) async fn stop_obsolete_probes(&mut self) {
        let running_ids = self.jobs.running_tx.borrow().clone();

        // Forget the probe results of containers that are no longer running. But if a failed probe
        // or hook has asked to kill a container, keep that record. It helps to decide whether the
        // exited container is restarted.
        self.observed
            .health
            .retain(|id, health| running_ids.contains(id) || health.kill_request.is_some());

        let exited_ids: Vec<_> = self.probed_containers.difference(&running_ids).cloned().collect();
        for id in exited_ids {
            self.probed_containers.remove(&id);
            self.ctx.probes.forget(&id).await;
        }
    }

    /// Stops the probes of all containers of the pod.
    pub(super) async fn stop_all_probes(&mut self) {
        for id in std::mem::take(&mut self.probed_containers) {
            self.ctx.probes.forget(&id).await;
        }
    }
}

/// Whether the container has a liveness, readiness or startup probe.
fn has_probes(container: &Container) -> bool {
    container.liveness_probe.is_some()
        || container.readiness_probe.is_some()
        || container.startup_probe.is_some()
}
