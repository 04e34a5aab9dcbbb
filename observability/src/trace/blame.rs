//! Attributes each finding to the object that must be changed.
//!
//! A trace also shows its object's neighbours, such as the Services in front of a Deployment.
//! Their faults never mark the Deployment's card. They fail its trace only if they cut its
//! pods off from requests, and are warnings otherwise. A fault on the way that requests take
//! from a Service or route counts as its own.

use super::{Scope, Stage, State, Step};
use crate::kind::Kind;
use crate::object::Object;

impl<'a> Scope<'a> {
    /// The object that a step is about.
    pub(crate) fn object_of_step(&self, step: &Step) -> Option<&'a Object> {
        let (kind_name, name) = step.object.split_once('/')?;
        let kind = Kind::ALL.iter().find(|kind| kind.name().eq_ignore_ascii_case(kind_name))?;
        self.cluster.find(*kind, &self.root.metadata.namespace, name)
    }

    /// Whether a step reports a fault of another object, without which the traced one works.
    pub(super) fn is_fault_of_neighbour(&self, step: &Step) -> bool {
        if step.state < State::Warning {
            return false;
        }
        let Some(object) = self.object_of_step(step) else { return false };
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
            // Another workload may be behind the same Service.
            _ => {
                step.stage == Stage::Socket && !is_service_or_route && !self.follows_pods_of(object)
            }
        }
    }

    /// Whether a neighbour's fault keeps requests from the traced object. A broken Service does
    /// not while the object `has_working_service` by another one.
    pub(super) fn blocks_requests(&self, step: &Step, has_working_service: bool) -> bool {
        let is_service =
            self.object_of_step(step).is_some_and(|object| object.kind == Kind::Service);
        step.state == State::Failed && !(is_service && has_working_service)
    }

    /// Whether one of the Services in front of the traced object has no fault.
    pub(super) fn has_working_service(&self, steps: &[Step]) -> bool {
        let faults = || steps.iter().filter(|step| step.state >= State::Warning);
        self.services
            .iter()
            .any(|service| faults().all(|step| step.object != service.kind_and_name()))
    }

    /// Whether a followed pod belongs to a top-level workload.
    pub(super) fn follows_pods_of(&self, workload: &Object) -> bool {
        self.followed_pods().any(|pod| std::ptr::eq(self.cluster.top_level_owner(pod), workload))
    }

    /// Begins a step's advice with the object to change. For a pod that is its workload, which
    /// has the template.
    pub(super) fn prefix_advice_with_object(&self, step: &mut Step) {
        let Some(advice) = &step.advice else { return };
        let Some(object) = self.object_of_step(step) else { return };
        let object_to_change =
            if object.kind == Kind::Pod { self.cluster.top_level_owner(object) } else { object };
        let needs_name = match step.stage {
            // These remedies name their node.
            Stage::Node => false,
            // A workload's own steps are about the object to change, and its commands name it.
            Stage::Controller => Kind::RELATED.contains(&object.kind),
            _ => object_to_change.kind != Kind::Pod || !std::ptr::eq(object_to_change, self.root),
        };
        if needs_name {
            step.advice = Some(format!("For {}: {advice}", object_to_change.kind_and_name()));
        }
    }
}
