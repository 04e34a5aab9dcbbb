//! Creates an APIService for every served group version, and deletes those of dropped
//! versions.

use std::collections::HashSet;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use kube::Client;
use serde_json::{Value, json};
use skiff_api::catalogue::Catalogue;

use crate::discovery::{self, Shown};
use crate::registry::takeover::AUTOMANAGED;
use crate::request::in_process::{send, settled};

const COLLECTION: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

/// Number of concurrent writes, so that the store syncs them together.
const CONCURRENCY: usize = 64;

/// Priorities of the first group and of the first version in a group. Each next one
/// has a lower priority by one step.
const GROUP_PRIORITY: usize = 18_000;
const GROUP_STEP: usize = 100;
const VERSION_PRIORITY: usize = 100;
const VERSION_STEP: usize = 10;

#[derive(Debug, PartialEq)]
enum Step {
    Create(Value),
    Delete(String),
}

/// Creates missing APIServices and deletes those that are not served.
pub(super) async fn ensure(client: &Client) -> Result<(), kube::Error> {
    let list = send(client, Method::GET, COLLECTION, None).await?;
    let observed = list["items"].as_array().map(Vec::as_slice).unwrap_or_default();
    stream::iter(plan(&served(), observed))
        .map(Ok)
        .try_for_each_concurrent(CONCURRENCY, |step| async move {
            let done = match &step {
                Step::Create(object) => send(client, Method::POST, COLLECTION, Some(object)).await,
                Step::Delete(name) => {
                    send(client, Method::DELETE, &format!("{COLLECTION}/{name}"), None).await
                }
            };
            // Another master may have done it.
            settled(done)
        })
        .await
}

/// An APIService for each served group version, in order of preference.
fn served() -> Vec<Value> {
    let catalogue = Catalogue::built_in();
    let groups = std::iter::once("").chain(discovery::group_names(catalogue)).enumerate();
    groups
        .flat_map(|(nth, group)| {
            let versions =
                discovery::versions(catalogue, group, Shown::All).into_iter().enumerate();
            versions.map(move |(mth, version)| {
                json!({
                    "metadata": {
                        "name": format!("{version}.{group}"),
                        "labels": {AUTOMANAGED: "onstart"},
                    },
                    "spec": {
                        "group": group,
                        "version": version,
                        "groupPriorityMinimum": GROUP_PRIORITY - nth * GROUP_STEP,
                        "versionPriority": VERSION_PRIORITY - mth * VERSION_STEP,
                    },
                })
            })
        })
        .collect()
}

/// The necessary writes. APIServices that users have registered are not changed.
fn plan(served: &[Value], observed: &[Value]) -> Vec<Step> {
    let name = |object: &Value| object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let names = |objects: &[Value]| objects.iter().map(name).collect::<HashSet<_>>();
    let desired = names(served);
    let existing = names(observed);
    let missing = served.iter().filter(|object| !existing.contains(&name(object)));
    let dropped = observed.iter().filter(|object| {
        object["metadata"]["labels"][AUTOMANAGED].is_string() && !desired.contains(&name(object))
    });
    missing
        .cloned()
        .map(Step::Create)
        .chain(dropped.map(|object| Step::Delete(name(object))))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creates_missing_and_deletes_dropped_versions() {
        let served = served();
        let own =
            |name: &str| json!({"metadata": {"name": name, "labels": {AUTOMANAGED: "onstart"}}});
        let somebodys = json!({"metadata": {"name": "v1.somebody.example"}});
        assert_eq!(plan(&served, &served), []);
        assert_eq!(plan(&served, &[&served[..], &[somebodys]].concat()), []);
        assert_eq!(plan(&served, &served[1..]), [Step::Create(served[0].clone())]);
        let more = [&served[..], &[own("v1alpha1.gone.example")]].concat();
        assert_eq!(plan(&served, &more), [Step::Delete("v1alpha1.gone.example".into())]);
    }

    #[test]
    fn priorities_follow_the_order_of_discovery_and_are_valid() {
        let served = served();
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
