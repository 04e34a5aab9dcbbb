//! Updates a pod's membership in the mesh whenever the pod's sandbox or labels change.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use skiff_api::mesh::{DISABLED, LABEL};
use skiff_api::pod::{spec, uid};
use skiff_mesh_capture::Phase;
use tokio::time::Instant;

use super::condition::{MembershipView, set_condition};
use super::membership::MeshMembership;
use super::{Mesh, RESTART_GRACE, is_mesh_proxy};
use crate::add_on::{PodObserver, PodObserverRequests, Sandbox, WakeWorker};
use crate::runtime::labels;

/// Observes one pod for the service mesh, and makes the pod join or leave the mesh as needed. The
/// task that manages the pod calls it through the trait [`PodObserver`].
pub(super) struct MeshPodObserver {
    mesh: Arc<Mesh>,
    wake: WakeWorker,
    membership: Option<MeshMembership>,
    view: MembershipView,
}

impl PodObserver for MeshPodObserver {
    fn observe_pod(
        &mut self,
        pod: &Pod,
        sandbox: &Sandbox<'_>,
        now: Timestamp,
    ) -> PodObserverRequests {
        let restart_grace = is_mesh_proxy(pod).then_some(RESTART_GRACE);
        if is_mesh_proxy(pod) {
            self.mesh.activate_mesh_on_node();
        }
        if spec(pod).host_network == Some(true) {
            return PodObserverRequests { restart_grace, ..PodObserverRequests::default() };
        }
        let phase = self.ensure_mesh_membership(pod, sandbox);
        self.mesh.deadlines_tx.send_modify(|deadlines| match sandbox.grace.zip(sandbox.pid) {
            // Record when the pod's grace period ends. If a deadline is already recorded, keep the
            // earlier of the two. A forced deletion or a shutdown of the machine can shorten the
            // grace period.
            Some((grace, _)) => {
                let due = skiff_util::clock::after(Instant::now(), grace);
                deadlines
                    .entry(uid(pod).into())
                    .and_modify(|deadline| *deadline = due.min(*deadline))
                    .or_insert(due);
            }
            None => _ = deadlines.remove(uid(pod)),
        });
        let is_held = !sandbox.has_begun
            && self.mesh.should_be_mesh_member(pod)
            && phase != Some(Phase::Member);
        self.view.phase = phase;
        self.view.is_held = is_held;
        let warning = self.view.take_warning(now).map(|obstacle| ("FailedJoinMesh", obstacle));
        PodObserverRequests {
            holds_starts: is_held,
            restart_grace,
            due: self.view.warn_at,
            warning,
        }
    }

    fn add_to_status(&self, status: &mut PodStatus, pod: &Pod, now: Timestamp) {
        set_condition(status, pod, &self.view, now);
    }
}

impl MeshPodObserver {
    pub(super) fn new(mesh: Arc<Mesh>, wake: WakeWorker) -> Self {
        Self { mesh, wake, membership: None, view: MembershipView::default() }
    }

    fn ensure_mesh_membership(&mut self, pod: &Pod, sandbox: &Sandbox<'_>) -> Option<Phase> {
        let mesh = &self.mesh;
        let Sandbox { addresses, handler, has_begun, .. } = sandbox;
        let Some(pid) = sandbox.pid.filter(|_| !addresses.is_empty()) else {
            // The sandbox is not running or has no address, so stop the task that connects it to
            // the mesh. Do this before the call of `forget` below. Otherwise that task would open
            // new listening sockets for the pod.
            self.membership = None;
            if sandbox.pid.is_none() {
                mesh.hub.forget(uid(pod));
            }
            return None;
        };
        self.membership.take_if(|known| !known.is_for_sandbox(pid, addresses));
        if let Some(membership) = &self.membership {
            membership.update(mesh, pod);
            return membership.phase();
        }
        if !mesh.should_be_mesh_member(pod) && !mesh.hub.has_touched(uid(pod)) {
            return Some(Phase::Outside);
        }
        if labels::has_own_network_stack(handler) {
            return Some(Phase::Joining(format!(
                "the runtime {handler} bypasses the mesh; label the pod {LABEL}={DISABLED}"
            )));
        }
        match MeshMembership::start(mesh, pod, pid, addresses, self.wake.clone()) {
            Ok(membership) => self.membership = Some(membership),
            // The pod's network namespace could not be opened, so report the pod as still joining
            // the mesh. The agent tries again when the next warning Event is due. If the pod
            // already runs in the mesh, only log the error. The pod then keeps its redirection
            // rules and its mesh condition.
            Err(error) if !has_begun || !mesh.hub.has_touched(uid(pod)) => {
                return Some(Phase::Joining(format!(
                    "cannot open the pod's network namespace: {error}"
                )));
            }
            Err(error) => {
                tracing::warn!(%error, pid, "cannot open the sandbox's network namespace")
            }
        }
        None
    }
}
