//! Plans the statuses of Gateways and ListenerSets.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::WritePlanner;
use super::address::Reachability;
use super::conditions::{Condition, ObjectForStatusUpdate};
use crate::gateway_api::gateway::{Gateway, parent_gateway_of};
use crate::gateway_api::listener::Listener;
use crate::json::Json as _;
use crate::kind::ObjectKey;
use crate::problem::Problem;
use crate::resources::gateway::ListenerSetSpec;

impl WritePlanner<'_> {
    pub(super) fn gateway_status(
        &self,
        subject: ObjectForStatusUpdate<'_>,
        warnings: &mut Vec<Problem>,
    ) -> Option<Value> {
        let key = subject.key;
        let gateway = self.model.gateway_api.gateways.get(key)?;
        let reach = self.gateway_reachability(key, gateway);
        let listeners = self.listeners_with_route_counts(key, gateway, key);
        let unresolved = gateway.client_certificate.as_ref().err().cloned().or_else(|| {
            let problem =
                listeners.iter().find_map(|(listener, _)| listener.unresolved.as_ref())?;
            Some(problem.with_reason("ListenersNotResolved"))
        });
        let mut conditions = vec![
            accepted_condition(gateway.refused.as_ref(), &listeners),
            Condition::true_unless_problem("Programmed", reach.pending.as_ref()),
            Condition::true_unless_problem("ResolvedRefs", unresolved.as_ref()),
        ];
        if gateway.listeners.iter().any(|listener| listener.is_insecure) {
            let message = "clients without a valid certificate are accepted";
            conditions.push(Condition::new(
                "InsecureFrontendValidationMode",
                true,
                "ConfigurationChanged",
                message,
            ));
        }
        let addresses = match &gateway.addresses {
            _ if !reach.has_pods => Vec::new(),
            Ok(requested) if !requested.is_empty() => {
                requested.iter().map(ToString::to_string).collect()
            }
            // List the cluster IP before the node addresses, because it is more stable. A node
            // address stops working for this Gateway if the node's port is later assigned to
            // another Gateway.
            _ => [&*reach.balancer, &reach.cluster, &reach.nodes].concat(),
        };
        let serving = gateway
            .listeners
            .iter()
            .filter(|listener| gateway.refused.is_none() && listener.blocking_problem().is_none());
        let listener_sets = BTreeSet::from_iter(
            serving.map(|listener| &listener.owner).filter(|owner| *owner != key),
        );
        warnings.extend(reach.warnings);
        Some(json!({
            "addresses": Value::from_iter(addresses.iter().map(|ip| json!({"type": "IPAddress", "value": ip}))),
            "conditions": subject.merged_conditions(subject.observed, conditions),
            "listeners": build_listener_status_list(&listeners, reach.pending.as_ref(), subject),
            "attachedListenerSets": listener_sets.len(),
        }))
    }

    pub(super) fn listener_set_status(&self, subject: ObjectForStatusUpdate<'_>) -> Option<Value> {
        let listener_set = subject.stored.decode::<ListenerSetSpec>();
        let parent = parent_gateway_of(subject.key, &listener_set.spec)?;
        let gateway = self.model.gateway_api.gateways.get(&parent)?;
        let listeners = self.listeners_with_route_counts(&parent, gateway, subject.key);
        let refused = if listeners.is_empty() {
            Some(Problem::new(
                "NotAllowed",
                format!(
                    "{parent} allows no ListenerSets of this namespace; check its allowedListeners"
                ),
            ))
        } else if listeners.iter().all(|(listener, _)| listener.blocking_problem().is_some()) {
            Some(Problem::new(
                "ListenersNotValid",
                "no listener is valid; see the conditions of the listeners",
            ))
        } else {
            gateway.refused.as_ref().map(|problem| problem.with_reason("ParentNotAccepted"))
        };
        let pending = self
            .gateway_reachability(&parent, gateway)
            .pending
            .map(|problem| problem.with_reason("Pending"));
        let conditions = vec![
            accepted_condition(refused.as_ref(), &listeners),
            Condition::true_unless_problem("Programmed", refused.as_ref().or(pending.as_ref())),
        ];
        Some(json!({
            "conditions": subject.merged_conditions(subject.observed, conditions),
            "listeners": build_listener_status_list(&listeners, pending.as_ref(), subject),
        }))
    }

    fn gateway_reachability(&self, key: &ObjectKey, gateway: &Gateway) -> Reachability {
        let invalid = gateway.refused.as_ref().map(|problem| problem.with_reason("Invalid"));
        match self.model.frontend(key) {
            Some(frontend) => {
                Reachability::from_service_and_endpoint_slices(self.objects, self.pods, frontend)
            }
            None => Reachability {
                pending: invalid.or(gateway.addresses.clone().err()),
                ..Reachability::default()
            },
        }
    }

    /// Returns the listeners of a Gateway that `owner` defines, each with its number of attached
    /// routes. The owner is the Gateway itself or a ListenerSet.
    fn listeners_with_route_counts<'a>(
        &self,
        key: &ObjectKey,
        gateway: &'a Gateway,
        owner: &ObjectKey,
    ) -> Vec<(&'a Listener, usize)> {
        let counts =
            self.model.gateway_api.attached_route_counts.get(key).into_iter().flatten().copied();
        gateway
            .listeners
            .iter()
            .zip(counts)
            .filter(|(listener, _)| listener.owner == *owner)
            .collect()
    }
}

fn accepted_condition(refused: Option<&Problem>, listeners: &[(&Listener, usize)]) -> Condition {
    match listeners
        .iter()
        .find_map(|(listener, _)| Some((&listener.name, listener.blocking_problem()?)))
    {
        Some((name, problem)) if refused.is_none() => Condition::new(
            "Accepted",
            true,
            "ListenersNotValid",
            &format!("listener {name}: {}", problem.message),
        ),
        _ => Condition::true_unless_problem("Accepted", refused),
    }
}

fn build_listener_status_list(
    listeners: &[(&Listener, usize)],
    pending: Option<&Problem>,
    subject: ObjectForStatusUpdate<'_>,
) -> Value {
    let status = |&(listener, routes): &(&Listener, usize)| {
        let not_programmed = (listener.conflict.clone())
            .or(listener.blocking_problem().map(|problem| problem.with_reason("Invalid")))
            .or(pending.map(|problem| problem.with_reason("Pending")));
        let mut conditions = vec![
            Condition::true_unless_problem(
                "Accepted",
                listener.conflict.as_ref().or(listener.refused.as_ref()),
            ),
            Condition::true_unless_problem("Programmed", not_programmed.as_ref()),
            Condition::true_unless_problem("ResolvedRefs", listener.unresolved.as_ref()),
        ];
        conditions.extend(
            listener
                .conflict
                .as_ref()
                .map(|problem| Condition::true_with_problem_as_reason("Conflicted", problem)),
        );
        let mut observed = subject.observed["listeners"].list().iter();
        let old = observed.find(|old| old["name"] == listener.name);
        let kinds =
            listener.kinds.iter().map(|kind| json!({"group": kind.group(), "kind": kind.name()}));
        json!({
            "name": listener.name,
            "attachedRoutes": routes,
            "supportedKinds": Value::from_iter(kinds),
            "conditions": subject.merged_conditions(old.unwrap_or(&Value::Null), conditions),
        })
    };
    listeners.iter().map(status).collect()
}
