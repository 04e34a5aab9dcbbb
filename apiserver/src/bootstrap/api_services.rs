//! Creates an APIService for every API group version that the server serves. Deletes the
//! APIServices of versions that the server no longer serves.

use std::collections::HashSet;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use kube::Client;
use serde_json::{Value, json};
use skiff_api::catalogue::Catalogue;

use crate::discovery::{self, ListedVersions};
use crate::registry::takeover::AUTOMANAGED_LABEL;
use crate::request::in_process::{ignore_lost_race, send_json_request};

const API_SERVICES_PATH: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

/// The maximum number of concurrent writes. The store can sync concurrent writes to disk together,
/// which is faster.
const CONCURRENCY: usize = 64;

/// The priority of the first API group. The priority of each following group is lower by
/// `GROUP_STEP`.
const GROUP_PRIORITY: usize = 18_000;
const GROUP_STEP: usize = 100;
/// The priority of the first version in a group. The priority of each following version is lower by
/// `VERSION_STEP`.
const VERSION_PRIORITY: usize = 100;
const VERSION_STEP: usize = 10;

#[derive(Debug, PartialEq)]
enum ApiServiceChange {
    Create(Value),
    Delete(String),
}

/// Creates the missing APIServices, and deletes automatically managed APIServices whose version is
/// no longer served.
pub(super) async fn ensure_api_services(client: &Client) -> Result<(), kube::Error> {
    let list = send_json_request(client, Method::GET, API_SERVICES_PATH, None).await?;
    let observed = list["items"].as_array().map(Vec::as_slice).unwrap_or_default();
    stream::iter(plan_api_service_changes(&desired_api_services(), observed))
        .map(Ok)
        .try_for_each_concurrent(CONCURRENCY, |step| async move {
            let result = match &step {
                ApiServiceChange::Create(object) => {
                    send_json_request(client, Method::POST, API_SERVICES_PATH, Some(object)).await
                }
                ApiServiceChange::Delete(name) => {
                    send_json_request(
                        client,
                        Method::DELETE,
                        &format!("{API_SERVICES_PATH}/{name}"),
                        None,
                    )
                    .await
                }
            };
            // It is not an error if another master has already made this change.
            ignore_lost_race(result)
        })
        .await
}

/// Returns an APIService for each group version that the server serves, with the preferred groups
/// and versions first.
fn desired_api_services() -> Vec<Value> {
    let catalogue = Catalogue::built_in();
    let groups = std::iter::once("").chain(discovery::group_names(catalogue)).enumerate();
    groups
        .flat_map(|(group_index, group)| {
            let versions = discovery::group_versions(catalogue, group, ListedVersions::All)
                .into_iter()
                .enumerate();
            versions.map(move |(version_index, version)| {
                json!({
                    "metadata": {
                        "name": format!("{version}.{group}"),
                        "labels": {AUTOMANAGED_LABEL: "onstart"},
                    },
                    "spec": {
                        "group": group,
                        "version": version,
                        "groupPriorityMinimum": GROUP_PRIORITY - group_index * GROUP_STEP,
                        "versionPriority": VERSION_PRIORITY - version_index * VERSION_STEP,
                    },
                })
            })
        })
        .collect()
}

/// Decides which APIServices must be created or deleted. APIServices that users have registered are
/// not changed.
fn plan_api_service_changes(served: &[Value], observed: &[Value]) -> Vec<ApiServiceChange> {
    let name = |object: &Value| object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let names = |objects: &[Value]| objects.iter().map(name).collect::<HashSet<_>>();
    let desired = names(served);
    let existing = names(observed);
    let missing = served.iter().filter(|object| !existing.contains(&name(object)));
    let dropped = observed.iter().filter(|object| {
        object["metadata"]["labels"][AUTOMANAGED_LABEL].is_string()
            && !desired.contains(&name(object))
    });
    missing
        .cloned()
        .map(ApiServiceChange::Create)
        .chain(dropped.map(|object| ApiServiceChange::Delete(name(object))))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creates_missing_and_deletes_dropped_versions() {
        let served = desired_api_services();
        let automanaged = |name: &str| json!({"metadata": {"name": name, "labels": {AUTOMANAGED_LABEL: "onstart"}}});
        let registered_by_user = json!({"metadata": {"name": "v1.somebody.example"}});
        assert_eq!(plan_api_service_changes(&served, &served), []);
        assert_eq!(
            plan_api_service_changes(&served, &[&served[..], &[registered_by_user]].concat()),
            []
        );
        assert_eq!(
            plan_api_service_changes(&served, &served[1..]),
            [ApiServiceChange::Create(served[0].clone())]
        );
        let more = [&served[..], &[automanaged("v1alpha1.gone.example")]].concat();
        assert_eq!(
            plan_api_service_changes(&served, &more),
            [ApiServiceChange::Delete("v1alpha1.gone.example".into())]
        );
    }

    #[test]
    fn priorities_follow_the_order_of_discovery_and_are_valid() {
        let served = desired_api_services();
        assert_eq!(served[0]["metadata"]["name"], "v1.");
        let priority = |name: &str| {
            let found = served.iter().find(|object| object["metadata"]["name"] == name);
            let spec = &found.unwrap_or_else(|| panic!("no {name}"))["spec"];
            (spec["groupPriorityMinimum"].as_u64(), spec["versionPriority"].as_u64())
        };
        assert!(priority("v1.apps").0 > priority("v1beta1.extensions").0);
        assert!(priority("v1.apps").1 > priority("v1beta2.apps").1);
        assert!(priority("v1beta1.metrics.k8s.io").0.is_some_and(|least| least > 0));
        let resource = skiff_api::catalogue::find("apiregistration.k8s.io", "v1", "apiservices");
        for object in &served {
            let mut object = object.clone();
            object["metadata"]["uid"] = json!("u");
            object["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
            assert_eq!(resource.unwrap().behaviour.validate_create(&object), [], "{object}");
        }
    }
}
