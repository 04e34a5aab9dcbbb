//! The agent's part of the service mesh. It decides which pods are mesh members, and communicates
//! with the node's mesh proxy through a Unix socket.
//!
//! - `labels` reads the labels that enable the mesh for a Namespace.
//! - `companion` runs in each pod worker, and keeps the pod's `membership` up to date.
//! - `membership` runs [`skiff_mesh_capture`] for one sandbox.
//! - `condition` computes the pod's mesh condition.
//! - `dial` lets probes bypass the mesh.
//!
//! The agent starts no watch and opens no socket until the node has a mesh member or the mesh
//! proxy's pod. Every node gets that pod as soon as any pod in the cluster should join the mesh.

mod labels;

mod companion;
mod membership;

mod condition;
mod dial;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Container, Namespace, Pod};
use skiff_api::mesh::{self, CONDITION, LEAVING, MemberSelector};
use skiff_api::pod::{condition, is_static, spec, uid};
use skiff_client::{Api, Delays, Reflector};
use skiff_mesh_capture::{DIRECTORY, Hub, Scope};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

pub(crate) use dial::{connect, connect_to_host};

use self::companion::MeshPodObserver;
use self::labels::NamespaceLabelCache;
use crate::add_on::{AddOn, PodObserver, SandboxStep, WakeWorker};
use crate::config::Config;
use crate::runtime::labels::{BACK_OFF, STEADY, STOP_TIMEOUT};
use crate::runtime::{ContainerSpec, Mount};

/// Timeout for reading a Namespace from the API, and for the agent's mesh socket to start
/// listening.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for a mesh pod's half-closed connections to finish after its containers
/// have exited. The limit is needed because the other side may never close its end. A slow other
/// side may not have received all data yet. The agent then waits longer, until the pod's grace
/// period ends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time to wait for the mesh proxy to close a stopped member's remaining connections. The
/// proxy resets them after at most four seconds.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The grace period of the mesh proxy's container when it is restarted. A stopping proxy waits for
/// a new proxy to take over. In a restart, the new container starts only after the old one has
/// exited, so a long grace period would only waste time.
const RESTART_GRACE: Duration = Duration::from_secs(2);

/// The agent's state for the service mesh on this node.
pub(crate) struct Mesh {
    hub: Arc<Hub>,
    client: kube::Client,
    directory: PathBuf,
    labels_tx: watch::Sender<NamespaceLabelCache>,
    /// The time at which the grace period of each terminating pod expires, by pod UID.
    deadlines_tx: watch::Sender<BTreeMap<String, Instant>>,
    needed: Notify,
    listening_tx: watch::Sender<bool>,
}

impl Mesh {
    pub(crate) fn new(config: &Config, client: kube::Client) -> Arc<Self> {
        let ranges = config.cluster_cidr.iter().collect();
        let scope = Scope { ranges, exempt: [config.cluster_dns].into(), ..Scope::default() };
        Arc::new(Self {
            hub: Hub::new(config.data_dir.join("pods"), scope),
            client,
            directory: socket_directory(&config.data_dir),
            labels_tx: watch::Sender::default(),
            deadlines_tx: watch::Sender::default(),
            needed: Notify::new(),
            listening_tx: watch::Sender::default(),
        })
    }

    /// Waits until this node has the mesh proxy's pod, or a pod that takes part in the mesh. Then
    /// serves the socket for the mesh proxy and watches the Namespaces. Calls `wake` whenever a
    /// Namespace's mesh label may have changed.
    pub(crate) async fn run(self: Arc<Self>, wake: impl Fn()) {
        self.needed.notified().await;
        let watch_namespaces = async {
            let events = skiff_client::watch(
                Api::all(self.client.clone()),
                Default::default(),
                Delays::ONE_SECOND,
            );
            let mut namespaces = Reflector::over("namespaces", events);
            loop {
                let change = namespaces.next().await;
                if self.labels_tx.send_if_modified(|labels| labels.apply(change)) {
                    wake();
                }
            }
        };
        tokio::join!(self.serve_proxy_socket(), watch_namespaces);
    }

    /// Signals that the node needs the mesh, so that [`Self::run`] stops waiting.
    fn activate_mesh_on_node(&self) {
        self.needed.notify_one();
    }

    /// Reads the mesh label of a starting pod's namespace directly from the API. The watch could
    /// deliver the label later than the pod, and the pod's first connections would then be
    /// unencrypted.
    async fn read_namespace_label(&self, pod: &Pod) -> anyhow::Result<()> {
        if is_static(pod)
            || MemberSelector::DISABLED.is_wanted(pod) == MemberSelector::ENABLED.is_wanted(pod)
        {
            return Ok(());
        }
        let name = namespace(pod);
        let cause = match timeout(RESPONSE_TIMEOUT, self.read_deciding_namespaces(pod)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => anyhow::Error::from(error),
            Err(_) => anyhow!("no answer from the API server"),
        };
        // The Namespace could not be read. Let the pod start anyway if it has run before, or if the
        // Namespace's mesh label is cached. Pods must be able to start again after Docker restarts,
        // even while the masters are down.
        let has_run =
            pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"));
        if has_run || self.labels_tx.borrow().is_wanted(pod).is_some() {
            return Ok(());
        }
        Err(cause.context(format!("cannot tell whether namespace {name} is in the mesh")))
    }

    /// Reads and caches the Namespaces that decide whether `pod` is a member.
    async fn read_deciding_namespaces(&self, pod: &Pod) -> kube::Result<()> {
        let api = Api::<Namespace>::all(self.client.clone());
        let Some(own) = api.get_opt(namespace(pod)).await? else { return Ok(()) };
        let mut members = MemberSelector::of(&own.metadata);
        let mut namespaces = vec![own];
        if members.depends_on_istio(pod) {
            let mesh_namespace = api.get(mesh::NAMESPACE).await?;
            members = members.obeying_istio(mesh::translates_istio(&mesh_namespace.metadata));
            namespaces.push(mesh_namespace);
        }
        self.labels_tx
            .send_modify(|labels| labels.record_read(&namespaces, members.is_wanted(pod)));
        Ok(())
    }

    /// Returns whether the pod should be a mesh member. While the labels of its namespace are
    /// unknown, the pod's current mesh condition is used instead of the labels.
    fn should_be_mesh_member(&self, pod: &Pod) -> bool {
        let by_condition = || {
            let was_enabled = condition(pod, CONDITION)
                .is_some_and(|mesh| mesh.reason.as_deref() != Some(LEAVING));
            let members =
                if was_enabled { MemberSelector::ENABLED } else { MemberSelector::DISABLED };
            members.is_wanted(pod)
        };
        !is_static(pod) && self.labels_tx.borrow().is_wanted(pod).unwrap_or_else(by_condition)
    }

    /// Returns the mount that gives the mesh proxy the directory with the agent's socket. Waits
    /// until the agent listens on that socket.
    async fn socket_dir_mount(&self) -> anyhow::Result<Mount> {
        let source = self.directory.display();
        let mut listening_rx = self.listening_tx.subscribe();
        if timeout(RESPONSE_TIMEOUT, listening_rx.wait_for(|listens| *listens)).await.is_err() {
            bail!(
                "the agent cannot listen for the mesh proxy in {source}, the directory for the \
                 agent's Unix socket; see the agent's log"
            );
        }
        Ok(Mount {
            read_only: true,
            ..Mount::without_propagation(&self.directory, DIRECTORY.into())
        })
    }

    async fn serve_proxy_socket(&self) {
        let serving = loop {
            match self.hub.clone().listen(&self.directory) {
                Ok(serving) => break serving,
                Err(error) => {
                    warn!(%error, "cannot listen for the mesh proxy; the agent will try again")
                }
            }
            sleep(RESPONSE_TIMEOUT).await;
        };
        self.listening_tx.send_replace(true);
        serving.await;
    }
}

#[async_trait]
impl AddOn for Mesh {
    async fn handle_sandbox_network_step(
        &self,
        pod: &Pod,
        step: SandboxStep<'_>,
    ) -> anyhow::Result<()> {
        match step {
            SandboxStep::Attaching => self.read_namespace_label(pod).await?,
            SandboxStep::Ending => {
                let _ = timeout(FLUSH_TIMEOUT, self.hub.flushed(uid(pod))).await;
                let has_time = || self.deadlines_tx.borrow().get(uid(pod)) > Some(&Instant::now());
                self.hub.delivered(uid(pod), has_time).await;
                let _ = timeout(CLOSE_TIMEOUT, self.hub.end(uid(pod))).await;
            }
            SandboxStep::Attached(_) | SandboxStep::Detached => {}
        }
        Ok(())
    }

    /// Mounts the agent's socket into the mesh proxy's container. Also makes that container restart
    /// quickly, because all mesh members depend on it.
    async fn extend_container_spec(
        &self,
        pod: &Pod,
        container: &Container,
        spec: &mut ContainerSpec,
    ) -> anyhow::Result<()> {
        if is_mesh_proxy(pod) && container.image.as_deref() == Some(skiff_api::gateway::IMAGE) {
            spec.mounts.push(self.socket_dir_mount().await?);
            spec.labels.insert(BACK_OFF.into(), STEADY.into());
            spec.labels.insert(STOP_TIMEOUT.into(), RESTART_GRACE.as_secs().to_string());
        }
        Ok(())
    }

    fn new_pod_observer(self: Arc<Self>, wake: WakeWorker) -> Option<Box<dyn PodObserver>> {
        Some(Box::new(MeshPodObserver::new(self, wake)))
    }
}

/// Returns whether the pod runs the mesh proxy. Such a pod is recognized by its namespace and its
/// ServiceAccount.
fn is_mesh_proxy(pod: &Pod) -> bool {
    namespace(pod) == mesh::NAMESPACE
        && spec(pod).service_account_name.as_deref() == Some(mesh::NAME)
}

/// Removes the directory with the socket for the mesh proxy. All other state of the mesh disappears
/// together with the sandboxes.
pub(crate) fn remove_mesh_socket_dir(data_dir: &Path) -> io::Result<()> {
    let directory = socket_directory(data_dir);
    if directory.exists() { skiff_util::files::remove_tree(&directory) } else { Ok(()) }
}

fn socket_directory(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/mesh")
}

fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}
