//! Decides which object is responsible for each fault in a trace, so that the user knows which
//! object to change.
//!
//! A trace also shows the neighbours of the traced object, such as the Services in front of a
//! Deployment. A neighbour's fault never changes the Deployment's card in the dashboard. It makes
//! the Deployment's trace fail only if it keeps requests from reaching the pods. Otherwise it
//! becomes a warning.
//!
//! If the traced object is a Service or a route, every fault on the path from that object to the
//! pods counts as the object's own fault.

use super::{Scope, Stage, State, Step};
use crate::kind::Kind;
use crate::object::Object;

impl<'a> Scope<'a> {
    /// Returns the object that a step is about, if that object exists in the trace's namespace.
    pub(crate) fn object_of_trace_step(&self, step: &Step) -> Option<&'a Object> {
        let (kind_name, name) = step.object.split_once('/')?;
        let kind = Kind::ALL.iter().find(|kind| kind.name().eq_ignore_ascii_case(kind_name))?;
        self.cluster.get_by_kind_and_name(*kind, &self.root.metadata.namespace, name)
    }

    /// Returns whether a step reports a fault of a neighbour. A neighbour is another object that
    /// the traced object does not need in order to work, such as the Service in front of a
    /// Deployment.
    pub(super) fn is_fault_of_neighbour(&self, step: &Step) -> bool {
        if step.state < State::Warning {
            return false;
        }
        let Some(object) = self.object_of_trace_step(step) else { return false };
        let root_kind = self.root.kind;
        let is_service_or_route = root_kind == Kind::Service || root_kind.is_route();
        match object.kind {
            _ if std::ptr::eq(object, self.root) => false,
            Kind::HorizontalPodAutoscaler | Kind::PodDisruptionBudget => true,
            Kind::Service | Kind::Gateway => !root_kind.is_route(),
            kind if kind.is_route() => true,
            kind if kind == Kind::NetworkPolicy || Kind::MESH.contains(&kind) => {
                !is_service_or_route
            }
            // A socket's fault may belong to another workload whose pods the same Service selects.
            _ => {
                step.stage == Stage::Socket && !is_service_or_route && !self.follows_pods_of(object)
            }
        }
    }

    /// Returns whether the fault in `step` keeps requests from reaching the traced object. A broken
    /// Service does not count if another Service in front of the object works.
    pub(super) fn blocks_requests(&self, step: &Step, has_working_service: bool) -> bool {
        let is_service =
            self.object_of_trace_step(step).is_some_and(|object| object.kind == Kind::Service);
        step.state == State::Failed && !(is_service && has_working_service)
    }

    /// Returns whether at least one Service in front of the traced object has no warning and no
    /// failure.
    pub(super) fn has_working_service(&self, steps: &[Step]) -> bool {
        let faults = || steps.iter().filter(|step| step.state >= State::Warning);
        self.services
            .iter()
            .any(|service| faults().all(|step| step.object != service.kind_and_name()))
    }

    /// Returns whether the trace shows at least one pod of the top-level `workload`.
    pub(super) fn follows_pods_of(&self, workload: &Object) -> bool {
        self.pods_shown_in_trace()
            .any(|pod| std::ptr::eq(self.cluster.top_level_owner(pod), workload))
    }

    /// Puts the name of the object that must be changed in front of a step's advice, as in
    /// `For deployment/web: ...`. If the step is about a pod, this object is the pod's workload,
    /// because the workload contains the pod template.
    pub(super) fn prefix_advice_with_object(&self, step: &mut Step) {
        let Some(advice) = &step.advice else { return };
        let Some(object) = self.object_of_trace_step(step) else { return };
        let object_to_change =
            if object.kind == Kind::Pod { self.cluster.top_level_owner(object) } else { object };
        let needs_name = match step.stage {
            // The advice of this stage already says which node is affected.
            Stage::Node => false,
            // A workload's controller steps need no prefix, because they are about the workload
            // itself and their commands contain its name. Autoscalers and budgets do need it.
            Stage::Controller => Kind::RELATED.contains(&object.kind),
            _ => object_to_change.kind != Kind::Pod || !std::ptr::eq(object_to_change, self.root),
        };
        if needs_name {
            step.advice = Some(format!("For {}: {advice}", object_to_change.kind_and_name()));
        }
    }
}
