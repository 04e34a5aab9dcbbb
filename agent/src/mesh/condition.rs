//! Computes the pod condition that shows whether a pod is a mesh member. Clients use this condition
//! to decide whether they connect with mutual TLS. This module does no I/O.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
use skiff_api::conditions;
use skiff_api::mesh::{CONDITION, JOINING, LEAVING, is_member};
use skiff_api::pod::{condition, is_terminal_phase};
use skiff_mesh_capture::Phase;
use skiff_util::clock::later;

use crate::time::to_api_time;

/// Time that a pod waits to join the mesh before the first warning Event. It is long, because the
/// first member on a node has to wait for the mesh proxy to start.
const FIRST_WARNING_DELAY: SignedDuration = SignedDuration::from_secs(60);
/// Time between further warning Events while a pod still waits to join the mesh.
const WARNING_INTERVAL: SignedDuration = SignedDuration::from_secs(120);

/// The agent's current knowledge of whether one pod has joined the service mesh. The pod's mesh
/// condition is computed from it.
#[derive(Default)]
pub(crate) struct MembershipView {
    /// Whether the pod is outside the mesh, joining it, a member, or leaving it. It is `None` while
    /// the pod has no sandbox, or the sandbox has not been inspected yet.
    pub(crate) phase: Option<Phase>,
    /// Whether the start of the sandbox's first container is delayed until the pod has joined the
    /// mesh.
    pub(crate) is_held: bool,
    /// The time of the next warning Event, while the pod waits to join the mesh.
    pub(crate) warn_at: Option<Timestamp>,
}

impl MembershipView {
    /// Returns the reason why the pod has not joined the mesh yet, if a warning Event is due. In
    /// that case, also schedules the next warning.
    pub(crate) fn take_warning(&mut self, now: Timestamp) -> Option<String> {
        let Some(Phase::Joining(obstacle)) = &self.phase else {
            self.warn_at = None;
            return None;
        };
        let due = self.warn_at.get_or_insert(later(now, FIRST_WARNING_DELAY));
        (*due <= now).then(|| {
            *due = later(now, WARNING_INTERVAL);
            obstacle.clone()
        })
    }
}

/// Adds the mesh condition to `status`, which the agent is about to report. The condition shows
/// whether the pod has joined the service mesh. Also removes the IP addresses from `status` while a
/// new pod still waits to join the mesh.
pub(crate) fn set_condition(
    status: &mut PodStatus,
    pod: &Pod,
    view: &MembershipView,
    now: Timestamp,
) {
    if status.phase.as_deref().is_some_and(is_terminal_phase) {
        return;
    }
    let old = condition(pod, CONDITION).cloned();
    let new_condition = |reason: Option<&str>, message: Option<&String>| {
        let new = PodCondition {
            type_: CONDITION.into(),
            status: conditions::status(reason.is_none()).into(),
            reason: reason.map(str::to_owned),
            message: message.cloned(),
            last_transition_time: Some(to_api_time(now)),
            ..PodCondition::default()
        };
        Some(conditions::keeping_time(old.as_slice(), new))
    };
    status.conditions.get_or_insert_default().extend(match &view.phase {
        None => old.clone(),
        // The pod was already in the mesh, and its new sandbox is still joining. Keep the old mesh
        // condition. This is safe, because no program accepts connections in the new sandbox yet.
        Some(_) if view.is_held && is_member(pod) => old.clone(),
        Some(Phase::Outside) => None,
        Some(Phase::Joining(obstacle)) => new_condition(Some(JOINING), Some(obstacle)),
        Some(Phase::Member) => new_condition(None, None),
        Some(Phase::Leaving) => new_condition(Some(LEAVING), None),
    });
    // Hide a new pod's address until the pod has joined the mesh. Otherwise a client could learn
    // the address before it knows that it must use mutual TLS.
    let is_published = pod.status.as_ref().is_some_and(|old| old.pod_ip == status.pod_ip);
    if view.is_held && !is_member(pod) && !is_published {
        status.pod_ip = None;
        status.pod_ips = None;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::testing::{at, from_json};

    #[test]
    fn only_a_long_wait_is_warned_of() {
        let mut view = MembershipView {
            phase: Some(Phase::Joining("why".into())),
            ..MembershipView::default()
        };
        let warned = [0, 59, 60, 61, 180].map(|second| view.take_warning(at(second)).is_some());
        assert_eq!(warned, [false, false, true, false, true]);
        view.phase = Some(Phase::Member);
        assert_eq!((view.take_warning(at(999)), view.warn_at), (None, None));
    }

    #[test]
    fn clients_never_take_a_member_for_an_outsider() {
        let new = json!([]);
        let member = json!([{"type": CONDITION, "status": "True"}]);
        let joining = || Some(Phase::Joining(String::new()));
        for (name, old, phase, is_held, expected, has_address) in [
            ("new, not looked at", &new, None, true, None, false),
            ("new, waiting", &new, joining(), true, Some(JOINING), false),
            ("running, waiting", &new, joining(), false, Some(JOINING), true),
            ("served", &new, Some(Phase::Member), false, Some("True"), true),
            ("new agent", &member, None, false, Some("True"), true),
            ("new sandbox", &member, joining(), true, Some("True"), true),
            ("leaving", &member, Some(Phase::Leaving), false, Some(LEAVING), true),
            ("left", &member, Some(Phase::Outside), false, None, true),
        ] {
            let pod = from_json(json!({"status": {"conditions": old}}));
            let mut status = from_json(json!({"podIP": "10.244.0.2"}));
            set_condition(
                &mut status,
                &pod,
                &MembershipView { phase, is_held, warn_at: None },
                Timestamp::UNIX_EPOCH,
            );
            let reported = status
                .conditions
                .unwrap()
                .pop()
                .map(|condition| condition.reason.unwrap_or(condition.status));
            assert_eq!(
                (reported.as_deref(), status.pod_ip.is_some()),
                (expected, has_address),
                "{name}"
            );
        }
    }
}
