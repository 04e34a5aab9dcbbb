//! Lets the agent's optional features (add-ons), such as the service mesh, influence how a pod is
//! run.
//!
//! An add-on may need to delay a pod's containers, for example until it has prepared the pod's
//! network. The code that decides on a pod's actions should not know about any particular add-on.
//! So each add-on can provide a `PodObserver` for the pod.
//!
//! Before each decision, the task that manages the pod shows the pod's sandbox to every observer.
//! It combines their requests into plain data.

use std::sync::Arc;

use jiff::Timestamp;

use super::super::context::Context;
use super::super::inbox::Inbox;
use super::super::plan::grace_left;
use super::Worker;
use crate::add_on::{PodObserver, PodObserverRequests, Sandbox, WakeWorker};
use crate::events::Severity;
use crate::runtime::{State, labels};

/// Creates a `PodObserver` for each optional feature, such as the service mesh, that needs to know
/// a pod's state. Through `inbox`, an observer can wake the task that manages the pod.
pub(super) fn create_pod_observers(ctx: &Context, inbox: &Arc<Inbox>) -> Vec<Box<dyn PodObserver>> {
    let inbox = inbox.clone();
    let wake: WakeWorker = Arc::new(move || inbox.wake.notify_one());
    ctx.add_ons.iter().filter_map(|add_on| add_on.clone().new_pod_observer(wake.clone())).collect()
}

impl Worker {
    /// Shows the pod's state to each optional feature that observes the pod, such as the service
    /// mesh. Stores what these features ask for, such as delaying the start of containers.
    pub(super) fn call_pod_observers(&mut self, now: Timestamp) {
        // Collect the state of the pod's sandbox, which is shown to features such as the service
        // mesh.
        let observed = &self.observed;
        let has_begun = observed.containers.keys().any(|name| observed.current(name).is_some());
        let live_sandbox = match observed.live_sandbox() {
            Some(attempt) if !observed.cleaned => Some(&attempt.container),
            _ => None,
        };
        // A pod may have been running before the agent started. Its addresses are then unknown
        // until the agent has repeated its set-up. The set-up may wait a long time for volumes.
        // Until then, use the addresses in the pod's status.
        let is_adopted = has_begun && observed.ips.is_empty();
        let sandbox = Sandbox {
            pid: live_sandbox.and_then(|container| match container.state {
                State::Running { pid, .. } => Some(pid),
                State::Created | State::Exited { .. } => None,
            }),
            addresses: if is_adopted { self.addresses_in_api() } else { observed.ips.clone() },
            handler: live_sandbox.map_or("", |container| container.label(labels::HANDLER)),
            has_begun,
            grace: grace_left(&self.pod, self.gone, observed, now),
        };

        // Call each add-on, and combine the requests of all add-ons.
        let mut combined = PodObserverRequests::default();
        for observer in &mut self.add_ons.observers {
            let requests = observer.observe_pod(&self.pod, &sandbox, now);
            if let Some((reason, message)) = requests.warning {
                self.ctx.recorder.pod(&self.pod, None, Severity::Warning, reason, message);
            }
            combined.holds_starts |= requests.holds_starts;
            combined.restart_grace = combined.restart_grace.or(requests.restart_grace);
            combined.due = [combined.due, requests.due].into_iter().flatten().min();
        }
        self.add_ons.requests = combined;
    }
}
