//! Integration tests of the pod manager and the pod workers. They use a fake API server, and either
//! the fake container runtime or real Docker.

mod admission;
mod cgroups;
mod changes;
mod claims;
mod clock;
mod devices;
mod docker_faults;
mod drivers;
mod eviction;
mod faults;
mod features;
mod lifecycle;
mod numbers;
mod pauses;
mod restarts;
mod seccomp;
mod shims;
mod shutdown;
mod static_pods;
mod volumes;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};
use skiff_network_pods::HostPort;
use skiff_test_needs::scaled;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::context::{Context, Network};
use super::fake_api::FakeApi;
use super::image_users::ImageUsersCache;
use super::manager::Manager;
use super::objects::Objects;
use super::read_write_once_pod::ReadWriteOncePodClaims;
use super::shim_groups::ShimGroups;
use super::static_pods::ManifestDir;
use super::workers::PodWorkers;
use crate::cgroup;
use crate::config::Config;
use crate::config::grace_periods::GracePeriods;
use crate::config::thresholds::Thresholds;
use crate::devices::{Devices, Offers};
use crate::events::Recorder;
use crate::eviction::Evictor;
use crate::images::Images;
use crate::metrics::Metrics;
use crate::node::NodeFacts;
use crate::node::Pressures;
use crate::pause::PauseGates;
use crate::probe::Probes;
use crate::runtime::fake::FakeRuntime;
use crate::runtime::{Runtime, labels, sandbox_image};
use crate::shutdown::Shutdown;
use crate::shutdown::fake_logind::FakeLogind;

/// A fake pod network that gives every pod the same IP address, and counts the calls.
#[derive(Default)]
struct FakeNetwork {
    attached: AtomicUsize,
    detached: AtomicUsize,
    /// The number of upcoming calls of `attach` that will panic.
    panics: AtomicUsize,
    /// Whether calls of `attach` return an error.
    fails: AtomicBool,
}

#[async_trait]
impl Network for FakeNetwork {
    async fn attach(
        &self,
        _uid: &str,
        _sandbox_pid: i32,
        _ports: &[HostPort],
    ) -> anyhow::Result<skiff_util::ip::Ips> {
        let panics = self.panics.load(Ordering::Relaxed);
        if panics > 0 {
            self.panics.store(panics - 1, Ordering::Relaxed);
            panic!("asked to");
        }
        if self.fails.load(Ordering::Relaxed) {
            bail!("asked to");
        }
        self.attached.fetch_add(1, Ordering::Relaxed);
        Ok(IpAddr::from([10, 244, 0, 9]).into())
    }

    async fn detach(&self, _uid: &str) -> anyhow::Result<()> {
        self.detached.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// A simulated node for tests, whose agent can be stopped and started again.
struct TestNode<R> {
    api: FakeApi,
    runtime: Arc<R>,
    network: Arc<FakeNetwork>,
    driver: Arc<drivers::FakeDriver>,
    cgroups: Arc<cgroup::fake::FakeCgroups>,
    /// The maximum number of processes per pod.
    pod_pids: Option<i64>,
    pods_per_shim: usize,
    /// Tells the agent which resources the node is short of.
    pressures: watch::Sender<Pressures>,
    /// Tells the agent the labels and taints of the Node.
    facts: watch::Sender<NodeFacts>,
    runtime_hangs: watch::Sender<bool>,
    /// The grace periods that pods get when the machine shuts down.
    shutdown_grace: GracePeriods,
    /// The longest grace period, in seconds, for a pod that is evicted because of a soft threshold.
    soft_pod_grace: i64,
    /// The address of a D-Bus on which no logind runs. It is used if `logind` is `None`.
    bus_address: Option<String>,
    logind: Option<FakeLogind>,
    offers: Offers,
    pause_gates: PauseGates,
    dir: tempfile::TempDir,
    name: &'static str,
    agent: Option<(CancellationToken, JoinSet<()>)>,
}

const POD: &str = "/api/v1/namespaces/ns/pods/p";

impl<R> Drop for TestNode<R> {
    /// Removes the node's directory, and unmounts the volumes of pods that are still running.
    fn drop(&mut self) {
        let _ = crate::volume::mounts::unmount_and_remove_tree(self.dir.path());
    }
}

impl<R: Runtime> TestNode<R> {
    async fn new(runtime: Arc<R>) -> Self {
        sandbox_image::ensure(runtime.as_ref()).await.unwrap();
        let api = FakeApi::new();
        let network = Arc::default();
        let mut node = Self {
            api,
            runtime,
            network,
            driver: Arc::default(),
            cgroups: Arc::default(),
            pod_pids: None,
            pods_per_shim: 1,
            pressures: watch::Sender::default(),
            facts: watch::Sender::default(),
            runtime_hangs: watch::Sender::default(),
            shutdown_grace: GracePeriods::default(),
            soft_pod_grace: 0,
            bus_address: None,
            logind: None,
            offers: Offers::default(),
            pause_gates: PauseGates::default(),
            dir: tempfile::tempdir().unwrap(),
            name: "n1",
            agent: None,
        };
        node.start_agent();
        node
    }

    fn config(&self) -> Config {
        Config {
            pod_pids: self.pod_pids,
            shutdown: self.shutdown_grace.clone(),
            thresholds: Thresholds { soft_pod_grace: self.soft_pod_grace, ..Thresholds::default() },
            logind_conf_dir: self.dir.path().join("logind.conf.d"),
            ..Config::new(self.name, self.dir.path())
        }
    }

    fn static_dir(&self) -> std::path::PathBuf {
        self.dir.path().join("static")
    }

    fn start_agent(&mut self) {
        let cancel = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let client = self.api.client();
        let (recorder, events) = Recorder::new(client.clone(), "n1".into(), cancel.clone());
        tasks.spawn(events);
        let pause_gates = self.pause_gates.clone();
        let workers = Arc::new(PodWorkers { pause_gates, ..PodWorkers::default() });
        workers.drivers.register(self.driver.clone());
        let woken = workers.clone();
        let wake = Arc::new(move |uid: &str| woken.objects_changed(uid));
        let (objects, services) = Objects::new(client.clone(), wake, cancel.clone());
        tasks.spawn(services);
        let reported = workers.clone();
        let report = Arc::new(move |uid: &str, id: &str, health| reported.health(uid, id, health));
        let runtime: Arc<dyn Runtime> = self.runtime.clone();
        let (probes, probing) =
            Probes::new(runtime.clone(), recorder.clone(), report, cancel.clone());
        tasks.spawn(probing);
        let images = Images::new(runtime.clone());
        let evictor = Evictor::new(
            self.config(),
            runtime.clone(),
            images.clone(),
            workers.clone(),
            recorder.clone(),
        );
        tasks.spawn(evictor.run(client.clone(), self.pressures.subscribe(), cancel.clone()));
        let (shutdown_tx, shutting_down) = watch::channel(false);
        let shutdown =
            Shutdown::new(&self.config(), workers.clone(), recorder.clone(), shutdown_tx);
        let bus = self.logind.as_ref().map(|logind| &logind.address).or(self.bus_address.as_ref());
        // The fallback is a path that does not exist, so that a test never uses the machine's real
        // D-Bus.
        let shutdown =
            shutdown.with_dbus_address(bus.map_or("unix:path=/nonexistent", String::as_str));
        tasks.spawn(shutdown.run(cancel.clone()));
        let devices = Arc::new(Devices::open(&self.config(), self.offers.clone()));
        tasks.spawn(devices.plugins.clone().run(|| {}, cancel.clone()));
        let ctx = Arc::new(Context {
            add_ons: Vec::new(),
            shim_groups: ShimGroups::new(self.pods_per_shim),
            config: self.config(),
            client,
            runtime: runtime.clone(),
            network: self.network.clone(),
            cgroups: self.cgroups.clone(),
            images,
            image_users: ImageUsersCache::default(),
            single_pod_claims: ReadWriteOncePodClaims::default(),
            pods: workers,
            objects,
            recorder,
            probes,
            starts: Semaphore::new(8),
            devices,
            node_ips: vec![IpAddr::from([192, 0, 2, 1])],
            allocatable: [("cpu", "4"), ("pods", "20")]
                .map(|(name, amount)| (name.to_owned(), Quantity(amount.into())))
                .into(),
            memory_bytes: 1 << 30,
            sandbox_image: sandbox_image::name(),
            netns: None,
            least_oom_score: crate::runtime::daemon::least_oom_score(None),
            app_armor: false,
            pressures: self.pressures.subscribe(),
            shutting_down,
            node: self.facts.subscribe(),
            metrics: Metrics::new().unwrap(),
        });
        let (runtime_tx, _) = watch::channel(None);
        // Static pods are enabled only if the test has created their directory.
        let manifests = Some(self.static_dir()).filter(|dir| dir.exists());
        let manifests = manifests.map(|dir| ManifestDir::open(&dir, "n1").unwrap());
        let runtime_hangs_rx = self.runtime_hangs.subscribe();
        let manager = Manager::new(
            ctx,
            manifests,
            runtime_tx,
            runtime_hangs_rx,
            Arc::default(),
            cancel.clone(),
        );
        tasks.spawn(manager.run());
        self.agent = Some((cancel, tasks));
    }

    async fn stop_agent(&mut self) {
        if let Some((cancel, mut tasks)) = self.agent.take() {
            cancel.cancel();
            while tasks.join_next().await.is_some() {}
        }
    }

    fn apply_pod(&self, name: &str, spec: Value) {
        self.apply_annotated_pod(name, Value::Null, spec);
    }

    fn apply_annotated_pod(&self, name: &str, annotations: Value, spec: Value) {
        let mut pod = json!({"kind": "Pod", "apiVersion": "v1", "spec": spec,
            "metadata": {"name": name, "namespace": "ns", "uid": format!("uid-{name}"), "generation": 1}});
        pod["spec"]["nodeName"] = json!("n1");
        if !annotations.is_null() {
            pod["metadata"]["annotations"] = annotations;
        }
        self.api.put(&format!("/api/v1/namespaces/ns/pods/{name}"), pod);
    }

    async fn delete_pod(&self, name: &str) {
        let pods: kube::Api<k8s_openapi::api::core::v1::Pod> =
            kube::Api::namespaced(self.api.client(), "ns");
        pods.delete(name, &Default::default()).await.unwrap();
    }

    /// Waits until the pod `p` in the API satisfies `wanted`, and returns the pod. `what` describes
    /// the wait in the failure message.
    async fn wait_for_pod(&self, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        self.wait_for_object(POD, what, wanted).await
    }

    /// Waits until the object at this URL path satisfies `wanted`, and returns the object. A
    /// missing object is `null`.
    async fn wait_for_object(
        &self,
        path: &str,
        what: &str,
        wanted: impl Fn(&Value) -> bool,
    ) -> Value {
        // The timeout uses real time, because the workers plan by the wall clock even if Tokio's
        // clock is paused.
        let began = std::time::Instant::now();
        loop {
            let pod = self.api.get(path).unwrap_or_default();
            if wanted(&pod) {
                return pod;
            }
            assert!(
                began.elapsed() < scaled(Duration::from_secs(30)),
                "{what} did not happen: {pod:#}"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn wait_for_phase(&self, phase: &str) -> Value {
        self.wait_for_pod(phase, |pod| pod["status"]["phase"] == phase).await
    }

    async fn containers(&self) -> Vec<crate::runtime::Container> {
        let config = self.config();
        self.runtime.list(&labels::of_node(&config.instance, "n1")).await.unwrap()
    }

    async fn wait_for_no_containers(&self) {
        self.wait_for_container_count(0).await;
    }

    /// Waits until the node has exactly this number of containers, including sandboxes.
    async fn wait_for_container_count(&self, count: usize) {
        for _ in 0..max_polls() {
            if self.containers().await.len() == count {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("not {count} containers: {:?}", self.containers().await);
    }

    /// Returns the newest attempt of the container with this name.
    async fn latest_container(&self, name: &str) -> crate::runtime::Container {
        let mut attempts = self.containers().await;
        attempts.retain(|container| container.label(labels::CONTAINER) == name);
        attempts.sort_by_key(|container| container.label(labels::ATTEMPT).parse::<u32>().unwrap());
        attempts.pop().unwrap()
    }

    fn event_reasons(&self) -> Vec<String> {
        let events = self.api.objects_with_path_containing("/events/").into_iter();
        events.map(|event| event["reason"].as_str().unwrap().to_owned()).collect()
    }

    async fn wait_for_event(&self, reason: &str) {
        for _ in 0..max_polls() {
            if self.event_reasons().iter().any(|recorded| recorded == reason) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        panic!("no event {reason}, only {:?}", self.event_reasons());
    }
}

/// Returns the maximum number of iterations for a loop that polls every five or ten milliseconds.
fn max_polls() -> u128 {
    scaled(Duration::from_secs(10)).as_millis() / 5
}

async fn node_with_fake_runtime() -> TestNode<FakeRuntime> {
    let runtime = Arc::new(FakeRuntime::new());
    runtime.add_image("img:1");
    TestNode::new(runtime).await
}

fn one_container_spec() -> Value {
    json!({"containers": [{"name": "a", "image": "img:1"}]})
}

fn find_condition<'a>(pod: &'a Value, kind: &str) -> &'a Value {
    let mut all = pod["status"]["conditions"].as_array().into_iter().flatten();
    all.find(|condition| condition["type"] == kind).unwrap_or(&Value::Null)
}

fn is_ready(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    conditions
        .into_iter()
        .flatten()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Starts a node with a ready pod, whose container has a liveness probe that runs the command
/// `check`.
async fn node_with_probed_pod() -> TestNode<FakeRuntime> {
    let node = node_with_fake_runtime().await;
    let probe = json!({"exec": {"command": ["check"]}, "periodSeconds": 1, "failureThreshold": 1});
    node.apply_pod(
        "p",
        json!({"containers": [{"name": "a", "image": "img:1", "livenessProbe": probe}]}),
    );
    node.wait_for_pod("Ready", is_ready).await;
    node
}
