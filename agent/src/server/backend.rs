//! Defines the trait `Backend`. The agent's HTTPS server uses it to reach the node's containers,
//! images and volumes. This module also contains its implementation, which uses the container
//! runtime.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream as StdTcpStream},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Pod;
use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::configz;
use crate::config::Config;
use crate::images::Images;
use crate::layout::Layout;
use crate::metrics::Metrics;
use crate::pause::PauseGate;
use crate::pod::workers::PodWorkers;
use crate::runtime::{Container, Runtime, RuntimeError, State, labels};
use crate::usage::Meter;
use crate::volume::persistent::volumes_dir;
use crate::volume::shared::Shared;

/// The directory that contains the machine's system logs.
const LOG_DIR: &str = "/var/log";
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The errors that the node can report to the agent's HTTPS server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackendError {
    /// The requested pod, container or image does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request is invalid, or is not possible in the current state of the pod or container.
    #[error("{0}")]
    BadState(String),
    /// The client is not allowed to use the requested resource.
    #[error("{0}")]
    Forbidden(String),
    /// A call to the container runtime failed.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// A network connection inside the pod failed.
    #[error("{0}")]
    Network(#[from] io::Error),
}

/// Selects one of the runs of a container that has been restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Run {
    /// The newest run.
    Latest,
    /// The run before the newest one, as for `kubectl logs --previous`.
    Previous,
}

/// The operations that the agent's HTTPS server needs from the node.
#[async_trait]
pub(crate) trait Backend: Send + Sync + 'static {
    /// Returns the node's container runtime.
    fn runtime(&self) -> &dyn Runtime;

    /// Finds one run of the container with this name in a pod.
    async fn container(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        run: Run,
    ) -> Result<Container, BackendError>;

    /// Returns the gate at which work on the pod with this UID waits while the pod is paused.
    fn pause_gate(&self, uid: &str) -> PauseGate;

    /// Connects to `port` on the loopback address inside the pod.
    async fn dial(&self, namespace: &str, pod: &str, port: u16) -> Result<TcpStream, BackendError>;

    /// Returns the pod's current IP address.
    fn address(&self, namespace: &str, pod: &str) -> Option<IpAddr>;

    /// Returns the agent's pods as a PodList.
    fn pods(&self) -> Value;

    /// Returns those of the agent's pods whose UID is in `uids`.
    fn pods_with(&self, uids: &BTreeSet<&str>) -> Vec<Value>;

    /// Returns the pods that have running containers in the runtime. The result is a PodList that
    /// contains only names and containers.
    async fn running_pods(&self) -> Result<Value, BackendError>;

    /// Lists the node's running containers.
    async fn running(&self) -> Result<Vec<Container>, BackendError>;

    /// Returns the agent's metrics in Prometheus' text format.
    fn metrics(&self) -> String;

    /// Returns the manager for the container images on this machine.
    fn images(&self) -> &Images;

    /// The directory of this node's local volumes.
    fn volumes_dir(&self) -> &Path;

    /// Returns the component that manages volumes of the class `shared` on this node, if there is
    /// one.
    fn shared_volumes(&self) -> Option<&Shared>;

    /// Returns the component that measures the resource usage of the node and its pods.
    fn meter(&self) -> &Meter;

    /// Returns the agent's configuration as a KubeletConfiguration.
    fn settings(&self) -> &Value;

    /// Returns the directory that contains the machine's system logs.
    fn log_dir(&self) -> &Path;

    /// Returns the directory in which this node has the log directories `pods` and `containers`.
    /// Each node of a lab has its own.
    fn pod_logs_parent_dir(&self) -> PathBuf;
}

/// The implementation of [`Backend`] for a real node. The agent's HTTPS server uses it to reach the
/// node's containers. It finds containers in the runtime by their labels.
pub(crate) struct NodeBackend {
    runtime: Arc<dyn Runtime>,
    instance: String,
    node: String,
    node_ip: Option<IpAddr>,
    workers: Arc<PodWorkers>,
    metrics: Metrics,
    images: Images,
    shared: Option<Shared>,
    data_dir: PathBuf,
    volumes_dir: PathBuf,
    meter: Meter,
    settings: Value,
}

impl NodeBackend {
    /// Creates the backend for the node that `config` describes.
    pub(crate) fn new(
        config: &Config,
        runtime: Arc<dyn Runtime>,
        workers: Arc<PodWorkers>,
        metrics: Metrics,
        images: Images,
        shared: Option<Shared>,
    ) -> Self {
        let meter = Meter::new(runtime.clone(), &config.instance, &config.node_name)
            .with_pods(workers.clone(), &config.data_dir);
        Self {
            runtime,
            instance: config.instance.clone(),
            node: config.node_name.clone(),
            node_ip: config.node_ips.iter().next(),
            workers,
            metrics,
            images,
            shared,
            data_dir: config.data_dir.clone(),
            volumes_dir: volumes_dir(&config.data_dir),
            meter,
            settings: configz::kubelet_configuration(config),
        }
    }

    /// Finds the running container `name` of a pod. This avoids listing all of Docker's containers,
    /// which gets slower with every container on the machine.
    ///
    /// Callers want the latest run of the container. A running container is always the latest run
    /// within its pod. But if the node has two pods with the same name, the latest run may be in
    /// either pod. The function then returns `None`.
    async fn find_running_container(
        &self,
        namespace: &str,
        pod: &str,
        name: &str,
    ) -> Option<Container> {
        let mut matching_pods = self.workers.pods();
        matching_pods.retain(|candidate| {
            candidate.metadata.namespace.as_deref() == Some(namespace)
                && candidate.metadata.name.as_deref() == Some(pod)
        });
        let [only_pod] = &matching_pods[..] else { return None };
        let candidates = self.running().await.ok()?.into_iter().filter(|container| {
            container.label(labels::POD_UID) == skiff_api::pod::uid(only_pod)
                && container.label(labels::CONTAINER) == name
        });
        let newest = pick_run(candidates.collect(), Run::Latest)?;
        self.runtime.inspect(&newest.id).await.ok().filter(Container::is_running)
    }
}

#[async_trait]
impl Backend for NodeBackend {
    fn runtime(&self) -> &dyn Runtime {
        &*self.runtime
    }

    async fn container(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        run: Run,
    ) -> Result<Container, BackendError> {
        if run == Run::Latest
            && let Some(found) = self.find_running_container(namespace, pod, container).await
        {
            return Ok(found);
        }
        let wanted = labels::of_container(&self.instance, &self.node, namespace, pod, container);
        let found = self.runtime.list(&wanted).await?;
        // During a restart back-off, the container that exited last is also the newest container.
        // So for the previous run, prefer the container that the pod's status reports in `lastState`.
        let last_terminated_id = if run == Run::Previous {
            last_terminated_container_id(&self.pods(), namespace, pod, container)
        } else {
            None
        };
        let reported = last_terminated_id
            .and_then(|id| found.iter().find(|candidate| candidate.id == id).cloned());
        reported.or_else(|| pick_run(found, run)).ok_or_else(|| {
            let what =
                if run == Run::Previous { "previous terminated container" } else { "container" };
            BackendError::NotFound(format!(
                "{what} {container:?} in pod {pod:?} of namespace {namespace:?} not found"
            ))
        })
    }

    async fn dial(&self, namespace: &str, pod: &str, port: u16) -> Result<TcpStream, BackendError> {
        let sandbox = self.container(namespace, pod, labels::SANDBOX, Run::Latest).await?;
        let State::Running { pid, .. } = sandbox.state else {
            return Err(BackendError::BadState(format!("pod {pod:?} is not running")));
        };
        let (reply_tx, reply_rx) = tokio::sync::oneshot::channel();
        // Connect from a separate thread, because the thread enters the pod's network namespace and
        // never leaves it.
        std::thread::Builder::new().name("skiff-dial".to_owned()).spawn(move || {
            // Sending fails only if the request was cancelled, so the error can be ignored.
            let _ = reply_tx.send(connect_in_pod_netns(pid, port));
        })?;
        let stream = reply_rx.await.map_err(io::Error::other)??;
        Ok(TcpStream::from_std(stream)?)
    }

    fn pause_gate(&self, uid: &str) -> PauseGate {
        self.workers.pause_gates.of(uid)
    }

    fn address(&self, namespace: &str, pod: &str) -> Option<IpAddr> {
        self.workers.pod_address(namespace, pod, self.node_ip?)
    }

    fn pods(&self) -> Value {
        let pods = self.workers.pods();
        let items: Vec<&Pod> = pods.iter().map(Arc::as_ref).collect();
        json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
    }

    fn pods_with(&self, uids: &BTreeSet<&str>) -> Vec<Value> {
        let pods =
            self.workers.pods().into_iter().filter(|pod| uids.contains(skiff_api::pod::uid(pod)));
        pods.map(|pod| json!(*pod)).collect()
    }

    async fn running_pods(&self) -> Result<Value, BackendError> {
        let found = self.runtime.list(&labels::of_node(&self.instance, &self.node)).await?;
        Ok(to_running_pod_list(&found))
    }

    async fn running(&self) -> Result<Vec<Container>, BackendError> {
        Ok(self.runtime.running(&labels::of_node(&self.instance, &self.node)).await?)
    }

    fn metrics(&self) -> String {
        self.metrics.render(&self.node, &self.workers.pods())
    }

    fn images(&self) -> &Images {
        &self.images
    }

    fn shared_volumes(&self) -> Option<&Shared> {
        self.shared.as_ref()
    }

    fn volumes_dir(&self) -> &Path {
        &self.volumes_dir
    }

    fn meter(&self) -> &Meter {
        &self.meter
    }

    fn settings(&self) -> &Value {
        &self.settings
    }

    fn log_dir(&self) -> &Path {
        Path::new(LOG_DIR)
    }

    fn pod_logs_parent_dir(&self) -> PathBuf {
        Layout::of(&self.data_dir).log_dir()
    }
}

fn to_running_pod_list(all_containers: &[Container]) -> Value {
    let mut pods = BTreeMap::<[&str; 3], Vec<Value>>::new();
    for container in
        all_containers.iter().filter(|container| matches!(container.state, State::Running { .. }))
    {
        let pod = [labels::POD_NAMESPACE, labels::POD_NAME, labels::POD_UID];
        let containers = pods.entry(pod.map(|label| container.label(label))).or_default();
        let name = container.label(labels::CONTAINER);
        if name != labels::SANDBOX {
            containers.push(json!({"name": name, "image": container.image, "resources": {}}));
        }
    }
    let items = pods.into_iter().map(|([namespace, name, uid], containers)| {
        json!({
            "metadata": {"namespace": namespace, "name": name, "uid": uid},
            "spec": {"containers": containers},
            "status": {},
        })
    });
    let items = items.collect::<Vec<_>>();
    json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
}

fn connect_in_pod_netns(pid: i32, port: u16) -> io::Result<StdTcpStream> {
    let namespace = std::fs::File::open(format!("/proc/{pid}/ns/net"))?;
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    let connect = |address| StdTcpStream::connect_timeout(&address, DIAL_TIMEOUT);
    let stream = connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).or_else(|ipv4_error| {
        connect(SocketAddr::from((Ipv6Addr::LOCALHOST, port))).map_err(|_| ipv4_error)
    })?;
    stream.set_nonblocking(true)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Finds a pod in the PodList `pods`, and returns its status.
fn find_pod_status<'a>(pods: &'a Value, namespace: &str, pod: &str) -> Option<&'a Value> {
    let is_wanted = |item: &&Value| {
        item["metadata"]["namespace"] == namespace && item["metadata"]["name"] == pod
    };
    Some(&pods["items"].as_array()?.iter().find(is_wanted)?["status"])
}

/// Returns the id of the terminated container that the pod's status shows under `lastState`.
fn last_terminated_container_id(
    pods: &Value,
    namespace: &str,
    pod: &str,
    container: &str,
) -> Option<String> {
    let status = find_pod_status(pods, namespace, pod)?;
    let lists = ["containerStatuses", "initContainerStatuses"];
    let mut statuses = lists.iter().filter_map(|list| status[*list].as_array()).flatten();
    let container_status = statuses.find(|entry| entry["name"] == container)?;
    let id = container_status["lastState"]["terminated"]["containerID"].as_str()?;
    id.strip_prefix("docker://").map(str::to_owned)
}

/// Picks one run from several containers that have the same name in a pod.
fn pick_run(mut containers: Vec<Container>, run: Run) -> Option<Container> {
    let attempt =
        |container: &Container| container.label(labels::ATTEMPT).parse::<u64>().unwrap_or(0);
    // A new pod with the same name may exist while the old pod is being cleaned up. Keep only the
    // containers of the newest pod.
    let newest = containers.iter().max_by_key(|container| container.created)?;
    let uid = newest.label(labels::POD_UID).to_owned();
    containers.retain(|container| container.label(labels::POD_UID) == uid);
    // Sort by attempt number first, because the clock may have been set back between two attempts.
    containers.sort_by_key(|container| (attempt(container), container.created));
    containers.into_iter().nth_back(usize::from(run == Run::Previous))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_container(id: &str, uid: &str, attempt: &str, created: i64) -> Container {
        Container {
            id: id.to_owned(),
            name: String::new(),
            labels: [(labels::POD_UID, uid), (labels::ATTEMPT, attempt)]
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
            image: String::new(),
            image_id: String::new(),
            created: jiff::Timestamp::from_second(created).unwrap(),
            state: State::Created,
            limits: crate::runtime::Limits::default(),
            user: None,
        }
    }

    #[test]
    fn previous_is_the_container_in_last_state() {
        let pods = json!({"items": [
            {"metadata": {"namespace": "ns", "name": "p"}, "status": {"containerStatuses": [
                {"name": "a", "lastState": {"terminated": {"containerID": "docker://c2"}}},
                {"name": "b", "lastState": {}}]}},
        ]});
        assert_eq!(last_terminated_container_id(&pods, "ns", "p", "a").as_deref(), Some("c2"));
        assert_eq!(last_terminated_container_id(&pods, "ns", "p", "b"), None, "it never ended");
        assert_eq!(last_terminated_container_id(&pods, "other", "p", "a"), None);
    }

    #[test]
    fn running_pods_have_running_containers() {
        let named = |uid: &str, name: &str, state: State| {
            let mut found = Container { state, ..test_container(name, uid, "0", 0) };
            let more = [(labels::POD_NAMESPACE, "ns"), (labels::POD_NAME, "p")];
            found.labels.extend(more.map(|(key, value)| (key.to_owned(), value.to_owned())));
            found.labels.insert(labels::CONTAINER.to_owned(), name.to_owned());
            found
        };
        let running = || State::Running { pid: 1, started: jiff::Timestamp::UNIX_EPOCH };
        let pods = to_running_pod_list(&[
            named("u1", "a", running()),
            named("u1", "b", State::Created),
            named("u1", labels::SANDBOX, running()),
            named("u2", "a", State::Created),
            named("u3", labels::SANDBOX, running()),
        ]);
        let summaries = pods["items"].as_array().unwrap().iter().map(|pod| {
            let names = pod["spec"]["containers"].as_array().unwrap();
            let names = names
                .iter()
                .map(|container| container["name"].as_str().unwrap())
                .collect::<Vec<_>>();
            format!("{} {}", pod["metadata"]["uid"].as_str().unwrap(), names.join(","))
        });
        assert_eq!(summaries.collect::<Vec<_>>(), ["u1 a", "u3 "]);
    }

    #[test]
    fn previous_containers_belong_to_the_same_pod() {
        let all = || {
            vec![
                test_container("c2", "new", "1", 30),
                test_container("old", "old", "5", 10),
                test_container("c1", "new", "0", 20),
            ]
        };
        let id = |found: Option<Container>| found.map(|found| found.id);
        assert_eq!(id(pick_run(all(), Run::Latest)).as_deref(), Some("c2"));
        assert_eq!(id(pick_run(all(), Run::Previous)).as_deref(), Some("c1"));
        assert_eq!(id(pick_run(vec![], Run::Latest)), None);
        let set_back =
            vec![test_container("c1", "new", "0", 20), test_container("c2", "new", "1", 5)];
        assert_eq!(id(pick_run(set_back, Run::Latest)).as_deref(), Some("c2"));
        let fresh =
            vec![test_container("c1", "new", "0", 20), test_container("old", "old", "5", 10)];
        assert_eq!(
            id(pick_run(fresh, Run::Previous)),
            None,
            "another pod's container is no previous one"
        );
    }
}
