//! Shows the pod's sandbox to the add-ons that follow it, and gathers their wishes.

use std::sync::Arc;

use jiff::Timestamp;

use super::super::context::Context;
use super::super::inbox::Inbox;
use super::super::plan::grace_left;
use super::Worker;
use crate::add_on::{Companion, Sandbox, Wake, Wishes};
use crate::events::Severity;
use crate::runtime::{State, labels};

pub(super) fn companions(ctx: &Context, inbox: &Arc<Inbox>) -> Vec<Box<dyn Companion>> {
    let inbox = inbox.clone();
    let wake: Wake = Arc::new(move || inbox.wake.notify_one());
    let add_ons = ctx.pods.add_ons.get().into_iter().flatten();
    add_ons.filter_map(|add_on| add_on.clone().companion(wake.clone())).collect()
}

impl Worker {
    pub(super) fn ask_add_ons(&mut self, now: Timestamp) {
        let observed = &self.observed;
        let has_begun = observed.containers.keys().any(|name| observed.current(name).is_some());
        let live = observed.live_sandbox().filter(|_| !observed.cleaned).map(|it| &it.container);
        // An adopted pod may wait long for its volumes before it is set up again, so its status
        // stands in.
        let is_adopted = has_begun && observed.ips.is_empty();
        let sandbox = Sandbox {
            pid: live.and_then(|it| match it.state {
                State::Running { pid, .. } => Some(pid),
                State::Created | State::Exited { .. } => None,
            }),
            addresses: if is_adopted { self.known_addresses() } else { observed.ips.clone() },
            handler: live.map_or("", |it| it.label(labels::HANDLER)),
            has_begun,
            grace: grace_left(&self.pod, self.gone, observed, now),
        };
        let mut all = Wishes::default();
        for companion in &mut self.companions {
            let one = companion.follow(&self.pod, &sandbox, now);
            if let Some((reason, message)) = one.warning {
                self.ctx.recorder.pod(&self.pod, None, Severity::Warning, reason, message);
            }
            all.holds_starts |= one.holds_starts;
            all.restart_grace = all.restart_grace.or(one.restart_grace);
            all.due = all.due.into_iter().chain(one.due).min();
        }
        self.wishes = all;
    }
}
