//! Keeps the pod's membership in the mesh in step with its sandbox and its labels.

use std::net::IpAddr;

use skiff_api::pod::{spec, uid};
use skiff_mesh_capture::Phase;

use super::Worker;
use crate::mesh::{Membership, Mesh, View, is_process};
use crate::runtime::State;

impl Worker {
    pub(super) fn tend_mesh(&mut self) {
        let Some(mesh) = self.ctx.pods.mesh.get().cloned() else { return };
        if is_process(&self.pod) {
            mesh.need();
        }
        if spec(&self.pod).host_network == Some(true) {
            return;
        }
        let has_begun =
            self.observed.containers.keys().any(|one| self.observed.current(one).is_some());
        let phase = self.ensure_membership(&mesh, has_begun);
        let is_held = !has_begun && mesh.wants(&self.pod) && phase != Some(Phase::Member);
        self.mesh = View { phase, is_held };
    }

    fn ensure_membership(&mut self, mesh: &Mesh, has_begun: bool) -> Option<Phase> {
        let Some((pid, addresses)) = self.connected_sandbox(has_begun) else {
            if self.membership.take().is_some() && self.observed.live_sandbox().is_none() {
                mesh.hub.forget(uid(&self.pod));
            }
            return None;
        };
        self.membership.take_if(|known| !known.is_of(pid, &addresses));
        if let Some(membership) = &self.membership {
            membership.update(mesh, &self.pod);
            return membership.phase();
        }
        if !mesh.wants(&self.pod) && !mesh.hub.has_touched(uid(&self.pod)) {
            return Some(Phase::Outside);
        }
        let inbox = self.inbox.clone();
        match Membership::start(mesh, &self.pod, pid, &addresses, move || inbox.wake.notify_one()) {
            Ok(membership) => self.membership = Some(membership),
            // The runtime is about to report the sandbox's end.
            Err(error) => {
                tracing::warn!(%error, pid, "cannot open the sandbox's network namespace")
            }
        }
        None
    }

    /// The process and addresses of the sandbox. An adopted pod may wait long for its volumes
    /// before it is set up again, so its status stands in.
    fn connected_sandbox(&self, has_begun: bool) -> Option<(i32, Vec<IpAddr>)> {
        let sandbox = self.observed.live_sandbox().filter(|_| !self.observed.cleaned)?;
        let State::Running { pid, .. } = sandbox.container.state else { return None };
        let is_adopted = has_begun && self.observed.ips.is_empty();
        let addresses = if is_adopted { self.known_addresses() } else { self.observed.ips.clone() };
        (!addresses.is_empty()).then_some((pid, addresses))
    }
}
