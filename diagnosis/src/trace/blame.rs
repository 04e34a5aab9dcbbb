//! Decides which object is responsible for each problem that `skiffctl trace` finds, so that the
//! user knows which object to change.
//!
//! The trace of a Deployment also checks related objects, such as the Services that send traffic to
//! it. The code calls these objects "neighbours". A neighbour's problem makes the Deployment's
//! trace fail only if it keeps requests from reaching the pods. Otherwise it becomes a warning. It
//! never changes the health that the dashboard shows for the Deployment.
//!
//! If the traced object is a Service or a route, every problem on the path from that object to the
//! pods counts as the object's own problem.

use super::{Scope, Stage, State, Step};
use crate::kind::Kind;
use crate::object::Object;

impl<'a> Scope<'a> {
    /// Returns the API object that `step`, an entry of the `skiffctl trace` report, is about.
    /// Returns `None` if that object does not exist in the traced namespace.
    pub(crate) fn object_of_trace_step(&self, step: &Step) -> Option<&'a Object> {
        let (kind_name, name) = step.object.split_once('/')?;
        let kind = Kind::ALL.iter().find(|kind| kind.name().eq_ignore_ascii_case(kind_name))?;
        self.cluster.get_by_kind_and_name(*kind, &self.root.metadata.namespace, name)
    }

    /// Returns whether an entry of the `skiffctl trace` report describes a problem of a
    /// "neighbour". A neighbour is a related object, but the traced object can work without it. For
    /// example, a Service is a neighbour of the Deployment whose pods it selects.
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
            // A Service can select the pods of several workloads. If a pod does not listen on the
            // Service's port, the problem may therefore belong to another workload than the traced
            // one.
            _ => {
                step.stage == Stage::Socket && !is_service_or_route && !self.follows_pods_of(object)
            }
        }
    }

    /// Returns whether the problem in the report entry `step` keeps requests from reaching the
    /// traced object. A broken Service does not count if another working Service selects the
    /// object's pods.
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

    /// Returns whether the `skiffctl trace` report describes at least one pod whose top-level owner
    /// is `workload`.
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
            // Advice about a node's problem already says which node is affected, so no name is
            // added.
            Stage::Node => false,
            // Advice about a workload's controller already contains the workload's name in its
            // commands. Add the object's name only for related objects, such as a
            // HorizontalPodAutoscaler or a PodDisruptionBudget.
            Stage::Controller => Kind::RELATED.contains(&object.kind),
            _ => object_to_change.kind != Kind::Pod || !std::ptr::eq(object_to_change, self.root),
        };
        if needs_name {
            step.advice = Some(format!("For {}: {advice}", object_to_change.kind_and_name()));
        }
    }
}
