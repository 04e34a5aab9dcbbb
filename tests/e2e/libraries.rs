//! Tests Skiff with third-party client libraries: the Rust crate `kube` with its controller
//! runtime, and the official Python client.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::api::{DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::finalizer::{Event as Finalizer, finalizer};
use kube::runtime::{WatchStreamExt as _, reflector, watcher};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use skiff_test_needs::{PYTHON_CLIENT, skipped};
use skiff_tests::{Lab, Master, repository, run, scaled};
use tokio::sync::mpsc;
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(30);

async fn kube_client(kubeconfig: &Path) -> Client {
    let file = Kubeconfig::read_from(kubeconfig).unwrap();
    let config =
        kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await.unwrap();
    Client::try_from(config).unwrap()
}

fn labelled_config_map(name: &str) -> ConfigMap {
    let labels = BTreeMap::from([("lib".to_owned(), "yes".to_owned())]);
    ConfigMap {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            labels: Some(labels),
            ..ObjectMeta::default()
        },
        ..ConfigMap::default()
    }
}

#[tokio::test]
async fn kube_watcher_lists_or_streams() {
    let master = Master::up();
    let maps: Api<ConfigMap> = Api::default_namespaced(kube_client(&master.kubeconfig()).await);
    let selected = watcher::Config::default().labels("lib=yes");
    for (name, config) in [("listed", selected.clone()), ("streamed", selected.streaming_lists())] {
        maps.create(&PostParams::default(), &labelled_config_map(name)).await.unwrap();
        let mut events = pin!(watcher(maps.clone(), config));
        let mut seen = Vec::new();
        while seen.last().map(String::as_str) != Some("deleted") {
            let event = timeout(scaled(LIMIT), events.try_next()).await.unwrap().unwrap().unwrap();
            seen.push(match event {
                watcher::Event::Init => "init".to_owned(),
                watcher::Event::InitApply(map) => format!("init {}", map.name_any()),
                watcher::Event::InitDone => {
                    let patch = Patch::Merge(json!({"data": {"a": "b"}}));
                    maps.patch(name, &PatchParams::default(), &patch).await.unwrap();
                    "ready".to_owned()
                }
                watcher::Event::Apply(map) => {
                    assert_eq!(map.data.unwrap()["a"], "b");
                    maps.delete(name, &DeleteParams::default()).await.unwrap();
                    "changed".to_owned()
                }
                watcher::Event::Delete(_) => "deleted".to_owned(),
            });
        }
        let first = format!("init {name}");
        assert_eq!(seen, ["init", first.as_str(), "ready", "changed", "deleted"]);
    }
}

#[tokio::test]
async fn kube_reflector() {
    let master = Master::up();
    let namespaces: Api<Namespace> = Api::all(kube_client(&master.kubeconfig()).await);
    let (reader, writer) = reflector::store();
    let changes =
        watcher(namespaces.clone(), watcher::Config::default()).reflect(writer).applied_objects();
    let following = tokio::spawn(changes.for_each(|_| std::future::ready(())));
    timeout(scaled(LIMIT), reader.wait_until_ready()).await.unwrap().unwrap();
    let listed = namespaces.list(&ListParams::default()).await.unwrap();
    assert_eq!(reader.len(), listed.items.len());
    assert!(reader.get(&reflector::ObjectRef::new("kube-system")).is_some());
    following.abort();
}

/// The context of the test's controller. The controller reports each of its actions to the test
/// over a channel.
struct ControllerContext {
    maps: Api<ConfigMap>,
    actions_tx: mpsc::UnboundedSender<String>,
}

async fn reconcile(
    map: Arc<ConfigMap>,
    context: Arc<ControllerContext>,
) -> Result<Action, kube::runtime::finalizer::Error<kube::Error>> {
    finalizer(&context.maps, "example.com/tests", map, |event| async {
        // Ignore a failed send, because the test may have dropped the receiver.
        let _ = context.actions_tx.send(match event {
            Finalizer::Apply(map) => format!("apply {}", map.name_any()),
            Finalizer::Cleanup(map) => format!("cleanup {}", map.name_any()),
        });
        Ok::<_, kube::Error>(Action::await_change())
    })
    .await
}

#[tokio::test]
async fn kube_controller_with_a_finalizer() {
    let master = Master::up();
    let maps: Api<ConfigMap> = Api::default_namespaced(kube_client(&master.kubeconfig()).await);
    let (actions_tx, mut actions_rx) = mpsc::unbounded_channel();
    let context = Arc::new(ControllerContext { maps: maps.clone(), actions_tx });
    let controller = Controller::new(maps.clone(), watcher::Config::default().labels("lib=yes"));
    let retry = |_: Arc<ConfigMap>, _: &_, _: Arc<ControllerContext>| {
        Action::requeue(Duration::from_secs(1))
    };
    let running = controller.run(reconcile, retry, context);
    let running = tokio::spawn(running.for_each(|_| std::future::ready(())));

    let wait_for_action = async |receiver: &mut mpsc::UnboundedReceiver<String>, wanted: &str| {
        while timeout(scaled(LIMIT), receiver.recv()).await.unwrap().unwrap() != wanted {}
    };
    maps.create(&PostParams::default(), &labelled_config_map("held")).await.unwrap();
    wait_for_action(&mut actions_rx, "apply held").await;
    assert_eq!(maps.get("held").await.unwrap().finalizers(), ["example.com/tests"]);
    maps.delete("held", &DeleteParams::default()).await.unwrap();
    wait_for_action(&mut actions_rx, "cleanup held").await;
    let gone = |map: Option<&ConfigMap>| map.is_none();
    let gone = kube::runtime::wait::await_condition(maps.clone(), "held", gone);
    timeout(scaled(LIMIT), gone).await.unwrap().unwrap();
    running.abort();
}

#[tokio::test]
async fn kube_server_side_apply() {
    let master = Master::up();
    let maps: Api<ConfigMap> = Api::default_namespaced(kube_client(&master.kubeconfig()).await);
    let apply_patch = |value: &str| {
        Patch::Apply(json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "applied"}, "data": {"a": value},
        }))
    };
    let ours = PatchParams::apply("ours");
    let theirs = PatchParams::apply("theirs");
    maps.patch("applied", &ours, &apply_patch("1")).await.unwrap();
    match maps.patch("applied", &theirs, &apply_patch("2")).await {
        Err(kube::Error::Api(status)) => assert_eq!(status.code, 409),
        other => panic!("no conflict: {other:?}"),
    }
    let forced = maps.patch("applied", &theirs.force(), &apply_patch("2")).await.unwrap();
    assert_eq!(forced.data.unwrap()["a"], "2");
    let managers: Vec<String> = forced
        .metadata
        .managed_fields
        .unwrap()
        .into_iter()
        .filter_map(|entry| entry.manager)
        .collect();
    assert_eq!(managers, ["theirs"], "a forced apply takes the field over");
}

/// Returns the path of a Python interpreter that has the Kubernetes client installed. Returns
/// `None` if the tests of the Python client are skipped.
fn python_interpreter() -> Option<PathBuf> {
    (!skipped(PYTHON_CLIENT)).then(|| repository().join("target/python-client/bin/python"))
}

fn run_python_client(interpreter: &Path, kubeconfig: &Path, words: &[&str]) {
    let mut command = Command::new(interpreter);
    command.arg(repository().join("tests/clients/client.py")).args(words);
    command.env("KUBECONFIG", kubeconfig);
    assert_eq!(run(command, None).ok(), "done");
}

#[test]
fn python_client_without_nodes() {
    let Some(interpreter) = python_interpreter() else { return };
    let master = Master::up();
    run_python_client(&interpreter, &master.kubeconfig(), &[]);
}

#[test]
fn python_client_with_pods() {
    let Some(interpreter) = python_interpreter() else { return };
    let files = tempfile::tempdir().unwrap();
    let mut lab = Lab::planned();
    lab.set("SKIFF_SHARE", files.path().to_str().unwrap());
    lab.begin(1, 1);
    run_python_client(&interpreter, &lab.kubeconfig(), &["--pods"]);

    // Also test the older Python client of Debian 12. That client reads only one frame each time it
    // wakes up, so it is sensitive to the way in which the server closes a stream.
    let mut old_client = Command::new(repository().join("target/clients/python-22/bin/python"));
    old_client.arg("-B").arg(repository().join("tests/clients/quick.py"));
    old_client.arg(scaled(LIMIT).as_secs().to_string());
    old_client.env("KUBECONFIG", lab.kubeconfig()).current_dir(&files);
    assert_eq!(run(old_client, None).ok(), "done");
}
