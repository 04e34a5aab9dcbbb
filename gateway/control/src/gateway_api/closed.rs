//! Reports the Gateways, listeners and routes that reject requests because they have a restriction
//! that Skiff cannot enforce. Their status shows this too, but an Event is easier to notice.

use super::GatewayApi;
use crate::kind::ObjectKey;
use crate::problem::{Effect, Problem};
use crate::translation::Warnings;

impl GatewayApi {
    pub(crate) fn warn_of_unenforceable_restrictions(&self, warnings: &mut Warnings) {
        let mut warn = |key: &ObjectKey, problem: &Option<Problem>| {
            let Some(problem) = problem.as_ref().filter(|problem| problem.effect == Effect::Closed)
            else {
                return;
            };
            let known = warnings.entry(key.clone()).or_default();
            if !known.contains(problem) {
                known.push(problem.clone());
            }
        };
        for (key, gateway) in self.gateways.oldest_first() {
            warn(key, &gateway.refused);
            gateway.listeners.iter().for_each(|listener| warn(&listener.owner, &listener.refused));
        }
        for (key, parents) in self.routes.oldest_first() {
            parents.iter().for_each(|parent| warn(key, &parent.rules.unknown_field));
        }
    }
}
