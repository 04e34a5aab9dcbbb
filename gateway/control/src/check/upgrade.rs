//! Predicts which objects of a running cluster this release's gateway serves to fewer clients than
//! the cluster's current gateway does.
//!
//! The gateway's normal code translates the cluster's objects, and this module picks the warnings
//! about requests that are rejected. It reads no Secret, so it skips the warnings about missing
//! objects.

use kube::Client;
use serde_json::Value;
use skiff_api::gateway::{NAME, NAMESPACE};
use skiff_api::reasons;
use skiff_client::{Api, Change};

use super::Name;
use crate::kind::{Kind, ObjectKey};
use crate::model::GatewayModel;
use crate::objects::WatchedObjects;
use crate::problem::{Effect, Problem};
use crate::publish::address::explain_lost_clients;
use crate::settings::Settings;
use crate::translation::Warnings;

/// Returns the affected objects, each with a message that names the problem and, after the first
/// semicolon, the fix.
pub async fn affected_objects(client: &Client) -> kube::Result<Vec<(Name, String)>> {
    let mut objects = WatchedObjects::default();
    let skipped = [Kind::Secret, Kind::ConfigMap, Kind::Pod];
    for &kind in Kind::ALL.iter().filter(|kind| !skipped.contains(kind)) {
        let versions = kind.api_clients_for_all_versions(client, "");
        for object in Api::<Value>::list_any_version(versions).await? {
            objects.apply_event(kind, Change::Put(object));
        }
    }
    if let Some(settings) = Kind::ConfigMap.api_client(client, NAMESPACE).get_opt(NAME).await? {
        objects.apply_event(Kind::ConfigMap, Change::Put(settings));
    }
    let problems = find_problems(&objects).into_iter();
    Ok(problems.map(|(key, problem)| (Name::from(&key), problem.message)).collect())
}

pub(crate) fn find_problems(objects: &WatchedObjects) -> Vec<(ObjectKey, Problem)> {
    let mut model = GatewayModel::default();
    model.update(objects, &objects.changes, jiff::Timestamp::now().as_second());

    let mut problems = Warnings::new();
    let mut add = |key: &ObjectKey, problem| problems.entry(key.clone()).or_default().push(problem);
    // Without their Secrets, the HTTPS listeners of a Gateway count as closed.
    for frontend in model.frontends.iter().chain(&model.gateway_api.closed_frontends) {
        if let Some(problem) = explain_lost_clients(objects, frontend) {
            add(&frontend.key, problem);
        }
    }
    let is_unenforced_rule = |problem: &Problem| {
        problem.effect == Effect::Closed
            && problem.reason == reasons::INVALID_ANNOTATION
            && problem.missing.is_none()
    };
    for key in objects.keys(Kind::Ingress) {
        let warnings = model.ingresses.warnings(&key).into_iter().flatten();
        warnings.filter(is_unenforced_rule).for_each(|problem| add(&key, problem));
    }
    for problem in
        objects.settings.warnings.iter().filter(|problem| problem.effect == Effect::Closed)
    {
        add(&Settings::key(), problem.clone());
    }
    model.refused_hosts.add_warnings(&mut problems);

    let pairs = problems.into_iter().flat_map(|(key, mut problems)| {
        problems.dedup();
        problems.into_iter().map(move |problem| (key.clone(), problem))
    });
    pairs.collect()
}
