//! Finds the Gateways, ListenerSets and routes that reject requests because they have a restriction
//! that Skiff cannot enforce. `skiff check` lists them before an upgrade. This module does no I/O.

use serde_json::Value;
use skiff_client::Change;

use crate::gateway_api::GatewayApi;
use crate::kind::Kind;
use crate::memo::{ConfigUpdate, MissingReferences};
use crate::objects::WatchedObjects;
use crate::policies::Policies;
use crate::services::Services;
use crate::translation::Warnings;

const KINDS: [Kind; 4] = [Kind::Namespace, Kind::GatewayClass, Kind::Gateway, Kind::ListenerSet];

/// Returns each affected object with the cause.
///
/// The function `list` gets an API group, its possible versions and a resource name, and must
/// return all objects of that resource.
pub async fn closed_objects<E>(
    list: impl AsyncFn(&'static str, Vec<&'static str>, &'static str) -> Result<Vec<Value>, E>,
) -> Result<Vec<(String, String)>, E> {
    let mut objects = WatchedObjects::default();
    for &kind in KINDS.iter().chain(Kind::ROUTES).chain(&[Kind::TrafficPolicy]) {
        let [_, group, version, plural] = kind.names();
        for object in list(group, skiff_api::gateway::versions(group, version), plural).await? {
            objects.apply_event(kind, Change::Put(object));
        }
    }
    let changes = std::mem::take(&mut objects.changes);
    let mut missing = MissingReferences::new();
    let mut pass = ConfigUpdate::new(&objects, &changes, &mut missing);
    let services = Services::default();
    let mut policies = Policies::default();
    policies.replan_changed_policies(&mut pass, &services.isolation);
    let mut gateway_api = GatewayApi::default();
    gateway_api.update_config_from_changed_objects(&mut pass, &services, &policies);

    let mut warnings = Warnings::new();
    gateway_api.warn_of_unenforceable_restrictions(&mut warnings);
    let findings = warnings.into_iter().flat_map(|(key, problems)| {
        problems.into_iter().map(move |problem| (key.to_string(), problem.message))
    });
    Ok(findings.collect())
}
