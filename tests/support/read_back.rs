//! The last step of every end-to-end test. It reads all stored objects back and checks that each
//! object is valid for its kind. It also checks that no process has recovered from a panic.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::core::{ApiResource, DynamicObject, Request};
use kube::discovery::{Discovery, verbs};
use kube::{Client, Config, Resource as _};
use serde_json::Value;
use skiff_test_needs::netns::run_in;
use skiff_test_needs::scaled;

/// The time within which a cluster must respond again after the faults of a test.
const LIMIT: Duration = Duration::from_secs(60);

/// The kubeconfig and the network namespace of each cluster that this test process has started.
static STARTED_CLUSTERS: Mutex<Vec<(PathBuf, Option<String>)>> = Mutex::new(Vec::new());

/// Registers a cluster, so that [`read_back_all`] checks it.
pub(crate) fn register_started_cluster(kubeconfig: PathBuf, namespace: Option<String>) {
    STARTED_CLUSTERS.lock().expect("nothing panics with the lock").push((kubeconfig, namespace));
}

/// Runs [`read_back`] for every registered cluster. This covers the shared clusters, which keep
/// running after a test.
pub(crate) fn read_back_all() -> Result<(), String> {
    let started = STARTED_CLUSTERS.lock().expect("nothing panics with the lock").clone();
    started
        .iter()
        .try_for_each(|(kubeconfig, namespace)| read_back(kubeconfig, namespace.as_deref()))
}

/// Reads all objects of a cluster. Fails if an object does not match its kind, if a process has
/// panicked, or if the cluster does not respond. Does nothing if the test has already failed, or if
/// the cluster was never created or has been removed.
pub fn read_back(kubeconfig: &Path, namespace: Option<&str>) -> Result<(), String> {
    if std::thread::panicking() || !kubeconfig.exists() {
        return Ok(());
    }
    let read = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let begun = Instant::now();
        loop {
            match runtime.block_on(find_problems(kubeconfig)) {
                Ok(wrong) if wrong.is_empty() => return Ok(()),
                Ok(wrong) => return Err(wrong.join("; ")),
                Err(error) if begun.elapsed() > scaled(LIMIT) => {
                    return Err(format!("a test must end with masters that answer: {error}"));
                }
                Err(_) => std::thread::sleep(Duration::from_millis(200)),
            }
        }
    };
    match namespace {
        Some(name) => {
            let network = std::fs::File::open(format!("/run/netns/{name}"));
            run_in(&network.map_err(|error| format!("network namespace {name}: {error}"))?, read)
        }
        // Use another thread, because the test may already run a Tokio runtime on this thread.
        None => std::thread::scope(|scope| scope.spawn(read).join().expect("the reading ends")),
    }
}

async fn find_problems(kubeconfig: &Path) -> Result<Vec<String>, Box<dyn Error>> {
    let file = Kubeconfig::read_from(kubeconfig)?;
    let mut config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
    config.read_timeout = Some(scaled(LIMIT) / 4);
    let client = Client::try_from(config)?;
    let discovery = Discovery::new(client.clone()).run_aggregated().await?;
    let mut wrong = crate::panics::find_recovered_panics(&client, kubeconfig).await?;
    for (resource, capabilities) in
        discovery.groups().flat_map(|group| group.resources_by_stability())
    {
        // Skip kinds that cannot be watched, because their objects are not stored.
        if !capabilities.supports_operation(verbs::WATCH) {
            continue;
        }
        let path = DynamicObject::url_path(&resource, None);
        let list = client.request::<Value>(Request::new(&path).list(&Default::default())?).await;
        let mut list = list.map_err(|error| format!("{path}: {error}"))?;
        for object in list["items"].as_array_mut().ok_or("a list has no items")? {
            let name = object["metadata"]["name"].clone();
            wrong.extend(
                check_matches_kind(&resource, object)
                    .err()
                    .map(|why| format!("{path} {name}: {why}")),
            );
        }
    }
    Ok(wrong)
}

/// Checks an object's `kind` and `apiVersion`. For a built-in kind, also checks that the object can
/// be decoded and has no unknown fields.
fn check_matches_kind(resource: &ApiResource, object: &mut Value) -> Result<(), String> {
    if object["kind"] != resource.kind || object["apiVersion"] != resource.api_version {
        return Err(format!("it is a {} of {}", object["kind"], object["apiVersion"]));
    }
    let built_in = skiff_api::catalogue::find(&resource.group, &resource.version, &resource.plural);
    let unknown = built_in.map_or(Ok(Vec::new()), |kind| kind.decode(object));
    let unknown = unknown.map_err(|error| error.to_string())?;
    if unknown.is_empty() { Ok(()) } else { Err(format!("it has the fields {unknown:?}")) }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::policy::v1::PodDisruptionBudget;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_type_or_a_field_of_another_kind_is_found() {
        let budgets = ApiResource::erase::<PodDisruptionBudget>(&());
        let cases = [
            ("PodDisruptionBudget", json!({"minAvailable": 1}), true),
            ("Pod", json!({"minAvailable": 1}), false),
            ("PodDisruptionBudget", json!({"containers": []}), false),
        ];
        for (kind, spec, is_right) in cases {
            let mut object = json!({"apiVersion": "policy/v1", "kind": kind, "spec": spec});
            assert_eq!(
                check_matches_kind(&budgets, &mut object).is_ok(),
                is_right,
                "{kind} {spec}"
            );
        }
    }
}
