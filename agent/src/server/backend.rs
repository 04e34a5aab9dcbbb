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
use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, items};
use tokio::net::TcpStream;

use super::configz;
use crate::config::{Config, ContainerOptions};
use crate::images::Images;
use crate::layout::Layout;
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
pub enum BackendError {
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

/// The operations that the agent's HTTPS server needs from the node.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Returns the node's container runtime.
    fn runtime(&self) -> &dyn Runtime;

    /// Finds the newest container with this name in a pod. If `previous` is true, finds the
    /// container that ran before it instead.
    async fn container(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        previous: bool,
    ) -> Result<Container, BackendError>;

    /// Returns the gate at which work on the pod with this UID waits while the pod is paused.
    fn pause_gate(&self, _uid: &str) -> PauseGate {
        PauseGate::default()
    }

    /// Connects to `port` on the loopback address inside the pod.
    async fn dial(&self, namespace: &str, pod: &str, port: u16) -> Result<TcpStream, BackendError>;

    /// Returns the pod's current IP address. The default implementation takes it from the pod's
    /// status, unless the pod has finished.
    fn address(&self, namespace: &str, pod: &str) -> Option<IpAddr> {
        pod_ip_from_status(&self.pods(), namespace, pod)
    }

    /// Returns the agent's pods as a PodList.
    fn pods(&self) -> Value;

    /// Returns those of the agent's pods whose UID is in `uids`.
    fn pods_with(&self, uids: &BTreeSet<&str>) -> Vec<Value> {
        filter_pods_by_uid(&self.pods(), uids)
    }

    /// Returns the pods that have running containers in the runtime. The result is a PodList that
    /// contains only names and containers.
    async fn running_pods(&self) -> Result<Value, BackendError>;

    /// Lists the node's running containers.
    async fn running(&self) -> Result<Vec<Container>, BackendError> {
        Err(BackendError::BadState("this node does not list its containers".into()))
    }

    /// Returns the agent's metrics in Prometheus' text format.
    fn metrics(&self) -> String;

    /// Returns the manager for the container images on this machine.
    fn images(&self) -> &Images;

    /// The directory of this node's local volumes.
    fn volumes_dir(&self) -> &Path;

    /// Returns the component that manages volumes of the class `shared` on this node, if there is
    /// one.
    fn shared_volumes(&self) -> Option<&Shared> {
        None
    }

    /// Returns the component that measures the resource usage of the node and its pods.
    fn meter(&self) -> &Meter;

    /// Returns the agent's configuration as a KubeletConfiguration.
    fn settings(&self) -> &Value;

    /// Returns the directory that contains the machine's system logs.
    fn log_dir(&self) -> &Path;

    /// Returns the directory in which this node has the log directories `pods` and `containers`.
    /// Each node of a lab has its own.
    fn pod_logs_parent_dir(&self) -> PathBuf {
        self.log_dir().to_owned()
    }
}

/// The implementation of [`Backend`] for a real node. The agent's HTTPS server uses it to reach the
/// node's containers. It finds containers in the runtime by their labels.
pub struct Node {
    runtime: Arc<dyn Runtime>,
    instance: String,
    node: String,
    pods: Box<dyn Fn() -> Value + Send + Sync>,
    metrics: Box<dyn Fn() -> String + Send + Sync>,
    images: Images,
    shared: Option<Shared>,
    data_dir: Option<PathBuf>,
    volumes_dir: PathBuf,
    meter: Meter,
    /// The node's pod workers, together with the node's IP address.
    workers: Option<(Arc<PodWorkers>, IpAddr)>,
    settings: Value,
}

impl Node {
    /// Creates the backend for the node called `node` in the Skiff installation `instance`. The
    /// functions `pods` and `metrics` return the agent's current pods and metrics.
    pub fn new(
        runtime: Arc<dyn Runtime>,
        instance: &str,
        node: &str,
        pods: impl Fn() -> Value + Send + Sync + 'static,
        metrics: impl Fn() -> String + Send + Sync + 'static,
    ) -> Self {
        Self {
            images: Images::new(runtime.clone()),
            meter: Meter::new(runtime.clone(), instance, node),
            data_dir: None,
            volumes_dir: PathBuf::new(),
            shared: None,
            workers: None,
            settings: Value::Null,
            runtime,
            instance: instance.to_owned(),
            node: node.to_owned(),
            pods: Box::new(pods),
            metrics: Box::new(metrics),
        }
    }
}

impl Node {
    /// Sets the image manager that the server uses.
    pub fn with_images(self, images: Images) -> Self {
        Self { images, ..self }
    }

    pub(crate) fn with_shared_volumes(self, shared: Shared) -> Self {
        Self { shared: Some(shared), ..self }
    }

    /// Takes the directory of local volumes and the settings for `/configz` from the agent's
    /// configuration.
    pub fn configured(self, config: &Config) -> Self {
        let settings = configz::kubelet_configuration(config);
        let data_dir = Some(config.data_dir.clone());
        Self { data_dir, volumes_dir: volumes_dir(&config.data_dir), settings, ..self }
    }

    /// Adds the node's pod workers. They tell the backend the pods' resource usage and IP
    /// addresses.
    pub(crate) fn with_workers(self, workers: Arc<PodWorkers>, config: &Config) -> Self {
        let meter = self.meter.with_pods(workers.clone(), &config.data_dir);
        Self { meter, workers: Some(workers).zip(config.node_ips.iter().next()), ..self }
    }

    /// Adds the container options to the settings that `/configz` shows. Call this after the method
    /// [`Self::configured`], because that method replaces all settings.
    pub(crate) fn with_container_options(mut self, options: ContainerOptions) -> Self {
        self.settings.put(&["seccompDefault"], Value::from(options.seccomp_default));
        self.settings.put(&["singleProcessOOMKill"], Value::from(options.single_process_oom_kill));
        if let allowed @ [_, ..] = options.allowed_unsafe_sysctls {
            self.settings.put(&["allowedUnsafeSysctls"], Value::from(allowed));
        }
        self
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
        let mut matching_pods = self.workers.as_ref()?.0.pods();
        matching_pods.retain(|candidate| {
            candidate.metadata.namespace.as_deref() == Some(namespace)
                && candidate.metadata.name.as_deref() == Some(pod)
        });
        let [only_pod] = &matching_pods[..] else { return None };
        let candidates = self.running().await.ok()?.into_iter().filter(|container| {
            container.label(labels::POD_UID) == skiff_api::pod::uid(only_pod)
                && container.label(labels::CONTAINER) == name
        });
        let newest = pick_newest_or_previous(candidates.collect(), false)?;
        self.runtime.inspect(&newest.id).await.ok().filter(Container::is_running)
    }
}

#[async_trait]
impl Backend for Node {
    fn runtime(&self) -> &dyn Runtime {
        &*self.runtime
    }

    async fn container(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        previous: bool,
    ) -> Result<Container, BackendError> {
        if !previous
            && let Some(found) = self.find_running_container(namespace, pod, container).await
        {
            return Ok(found);
        }
        let wanted = labels::of_container(&self.instance, &self.node, namespace, pod, container);
        let found = self.runtime.list(&wanted).await?;
        // During a restart back-off, the container that exited last is also the newest container.
        // So for `previous`, prefer the container that the pod's status reports in `lastState`.
        let last_terminated_id = if previous {
            last_terminated_container_id(&self.pods(), namespace, pod, container)
        } else {
            None
        };
        let reported = last_terminated_id
            .and_then(|id| found.iter().find(|candidate| candidate.id == id).cloned());
        reported.or_else(|| pick_newest_or_previous(found, previous)).ok_or_else(|| {
            let what = if previous { "previous terminated container" } else { "container" };
            BackendError::NotFound(format!(
                "{what} {container:?} in pod {pod:?} of namespace {namespace:?} not found"
            ))
        })
    }

    async fn dial(&self, namespace: &str, pod: &str, port: u16) -> Result<TcpStream, BackendError> {
        let sandbox = self.container(namespace, pod, labels::SANDBOX, false).await?;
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
        self.workers.as_ref().map(|(workers, _)| workers.pause_gates.of(uid)).unwrap_or_default()
    }

    fn address(&self, namespace: &str, pod: &str) -> Option<IpAddr> {
        match &self.workers {
            Some((workers, node_ip)) => workers.pod_address(namespace, pod, *node_ip),
            None => pod_ip_from_status(&self.pods(), namespace, pod),
        }
    }

    fn pods(&self) -> Value {
        (self.pods)()
    }

    fn pods_with(&self, uids: &BTreeSet<&str>) -> Vec<Value> {
        let Some((workers, _)) = &self.workers else {
            return filter_pods_by_uid(&self.pods(), uids);
        };
        let pods = workers.pods().into_iter().filter(|pod| uids.contains(skiff_api::pod::uid(pod)));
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
        (self.metrics)()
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
        match &self.data_dir {
            Some(data_dir) => Layout::of(data_dir).log_dir(),
            None => LOG_DIR.into(),
        }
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

/// Returns the pods in the PodList `pods` whose UID is in `uids`.
fn filter_pods_by_uid(pods: &Value, uids: &BTreeSet<&str>) -> Vec<Value> {
    let all = items(&pods["items"]).iter();
    all.filter(|pod| uids.contains(skiff_api::meta::uid(pod))).cloned().collect()
}

/// Finds a pod in the PodList `pods`, and returns its status.
fn find_pod_status<'a>(pods: &'a Value, namespace: &str, pod: &str) -> Option<&'a Value> {
    let is_wanted = |item: &&Value| {
        item["metadata"]["namespace"] == namespace && item["metadata"]["name"] == pod
    };
    Some(&pods["items"].as_array()?.iter().find(is_wanted)?["status"])
}

fn pod_ip_from_status(pods: &Value, namespace: &str, pod: &str) -> Option<IpAddr> {
    let status = find_pod_status(pods, namespace, pod)?;
    let is_finished = status["phase"].as_str().is_some_and(skiff_api::pod::is_terminal_phase);
    status["podIP"].as_str().filter(|_| !is_finished)?.parse().ok()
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

/// Picks the newest of several containers that have the same name in a pod. If `previous` is true,
/// picks the second newest.
fn pick_newest_or_previous(mut containers: Vec<Container>, previous: bool) -> Option<Container> {
    let attempt =
        |container: &Container| container.label(labels::ATTEMPT).parse::<u64>().unwrap_or(0);
    // A new pod with the same name may exist while the old pod is being cleaned up. Keep only the
    // containers of the newest pod.
    let newest = containers.iter().max_by_key(|container| container.created)?;
    let uid = newest.label(labels::POD_UID).to_owned();
    containers.retain(|container| container.label(labels::POD_UID) == uid);
    // Sort by attempt number first, because the clock may have been set back between two attempts.
    containers.sort_by_key(|container| (attempt(container), container.created));
    containers.into_iter().nth_back(usize::from(previous))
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
    fn only_unfinished_pods_report_an_address() {
        let pod = |phase: &str| {
            let status = json!({"phase": phase, "podIP": "10.244.1.2"});
            json!({"metadata": {"namespace": "a", "name": phase}, "status": status})
        };
        let pods = json!({"items": [pod("Running"), pod("Failed")]});
        assert_eq!(pod_ip_from_status(&pods, "a", "Running"), Some([10, 244, 1, 2].into()));
        assert_eq!(pod_ip_from_status(&pods, "b", "Running"), None);
        assert_eq!(pod_ip_from_status(&pods, "a", "Failed"), None);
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
        assert_eq!(id(pick_newest_or_previous(all(), false)).as_deref(), Some("c2"));
        assert_eq!(id(pick_newest_or_previous(all(), true)).as_deref(), Some("c1"));
        assert_eq!(id(pick_newest_or_previous(vec![], false)), None);
        let set_back =
            vec![test_container("c1", "new", "0", 20), test_container("c2", "new", "1", 5)];
        assert_eq!(id(pick_newest_or_previous(set_back, false)).as_deref(), Some("c2"));
        let fresh =
            vec![test_container("c1", "new", "0", 20), test_container("old", "old", "5", 10)];
        assert_eq!(
            id(pick_newest_or_previous(fresh, true)),
            None,
            "another pod's container is no previous one"
        );
    }
}
