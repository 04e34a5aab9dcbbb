//! Starts all parts of the agent in the right order, and supervises them until the agent stops.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::{FutureExt as _, TryFutureExt as _};
use skiff_network_pods::{self as network, PodNetwork};
use skiff_util::ip::Cidrs;
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::account_pods::AccountPods;
use crate::add_on::AddOn;
use crate::cgroup::HostCgroups;
use crate::config::Config;
use crate::devices::facts::Facts;
use crate::devices::{self, Devices};
use crate::events::Recorder;
use crate::eviction::Evictor;
use crate::images::Images;
use crate::images::peers::ClusterPeers;
use crate::images::pull_records::PullRecords;
use crate::layout::Layout;
use crate::mesh::Mesh;
use crate::metrics::Metrics;
use crate::namespace_lock::NamespaceLock;
use crate::node::{Health, NodeAgent};
use crate::oom_score;
use crate::pause::PodPauses;
use crate::plugins;
use crate::pod::context::Context;
use crate::pod::manager::Manager;
use crate::pod::objects::Objects;
use crate::pod::shim_groups::ShimGroups;
use crate::pod::static_pods::ManifestDir;
use crate::pod::workers::PodWorkers;
use crate::probe::Probes;
use crate::runtime::docker::Docker;
use crate::runtime::{Runtime, daemon, labels, sandbox_image};
use crate::server;
use crate::shutdown::Shutdown;
use crate::volume::shared::{InlineNfsDriver, Shared};
use crate::volume::transfer::DiskSpace;
use crate::volume::{csi::Csi, for_add_ons, local, persistent};
use skiff_client::chain;

/// Maximum number of containers that start at the same time, for each CPU. Docker does not get
/// faster with more.
const STARTS_PER_CPU: usize = 4;
/// Time that the agent's tasks get to finish after a stop was requested.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between retries of calls that need a running container runtime.
const RUNTIME_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The error with which [`run`] tells its caller to restart the agent. A restart is needed because
/// address pools, routes and firewall rules depend on the node's podCIDR.
#[derive(Debug, thiserror::Error)]
#[error("the node's podCIDR has changed, so the agent restarts with the new podCIDR")]
pub struct PodCidrChanged;

/// Runs the node agent until it is cancelled or one of its parts fails.
///
/// The pods keep running afterwards. The next agent with the same data directory and node name
/// adopts them. `lock` is held until this function returns.
///
/// If a master runs in the same process, it passes an `issuer` that signs the agent's serving
/// certificates.
pub async fn run(
    _lock: NamespaceLock,
    config: Config,
    issuer: Option<server::Issuer>,
    client: kube::Client,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let _kubelet_dir = for_add_ons::KubeletDir::open(&config.data_dir);
    let manifests = open_data_dir(&config)?;
    // Use a child token, so that all parts can be stopped as soon as one of them exits.
    let cancel = cancel.child_token();
    let _stop = cancel.clone().drop_guard();
    let mut tasks = AgentTasks { running: JoinSet::new(), cancel: cancel.clone() };

    // Register the node, and report its status.
    let (runtime_tx, runtime_rx) = watch::channel(Some("not asked yet".to_owned()));
    let registered = Agent::register_node(config, client, runtime_rx, &mut tasks).await?;
    let Some(mut agent) = registered else { return Ok(()) };
    let node = agent.node.clone();
    let api_back = agent.api_back.clone();

    // Start the parts of the agent that work without the pod network.
    agent.start_eviction();
    agent.start_server(issuer).await?;
    let (objects, probes) = agent.start_watches();

    // Wait until Docker has the sandbox image and the node has a podCIDR.
    let (image, pod_cidr) = tokio::join!(
        wait_for_sandbox_image(agent.runtime.as_ref(), &runtime_tx, &cancel),
        node.pod_cidr(&cancel)
    );
    let Some(sandbox_image) = image else { return tasks.shut_down().await };
    let Some(pod_cidr) = pod_cidr else { return tasks.shut_down().await };

    // Start the network and the plug-ins, and then run pods.
    let ctx = Arc::new(agent.prepare_pods(pod_cidr, sandbox_image, objects, probes).await?);
    let manager =
        Manager::new(ctx, manifests, runtime_tx, node.runtime_hangs(), api_back, cancel.clone());
    tasks.spawn("pods", manager.run());
    tasks.supervise(&node).await
}

/// The state that the steps of the agent's start-up share.
struct Agent<'a> {
    config: Config,
    client: kube::Client,
    runtime: Arc<dyn Runtime>,
    metrics: Metrics,
    recorder: Recorder,
    node: Arc<NodeAgent>,
    workers: Arc<PodWorkers>,
    pauses: PodPauses,
    images: Images,
    /// Publishes the reason why the pod network is not ready, or `None` when it is ready.
    network_tx: watch::Sender<Option<String>>,
    shutdown_tx: watch::Sender<bool>,
    /// Notified when the API server responds again after an outage.
    api_back: Arc<Notify>,
    tasks: &'a mut AgentTasks,
}

impl<'a> Agent<'a> {
    /// Registers the node, and starts its heartbeat. Returns `None` if the agent is cancelled
    /// first.
    async fn register_node(
        config: Config,
        client: kube::Client,
        runtime_rx: watch::Receiver<Option<String>>,
        tasks: &'a mut AgentTasks,
    ) -> anyhow::Result<Option<Self>> {
        let docker =
            Docker::new(&config.docker_socket).with_seccomp_default(config.seccomp_default);
        let docker = Arc::new(
            docker.with_container_cache(config.container_labels(), Layout::of(&config.data_dir)),
        );
        let runtime: Arc<dyn Runtime> = docker.clone();
        tasks.spawn_cancellable(
            "missed exits",
            async move { docker.watch_for_missed_exits().await },
        );

        // Resume paused pods before the registration, which waits for the API server.
        let workers = Arc::new(PodWorkers::default());
        let pauses =
            PodPauses::new(runtime.clone(), workers.pause_gates.clone(), &config, tasks.token());
        pauses.resume_interrupted().await;
        tasks.spawn("pauses", pauses.clone().resume_all_at_shutdown());

        let metrics = Metrics::new().context("cannot set up metrics")?;
        let name = &config.node_name;
        let (recorder, events) = Recorder::new(client.clone(), name.clone(), tasks.token());
        tasks.spawn("events", events);
        let node =
            NodeAgent::new(config.clone(), client.clone(), runtime.clone(), recorder.clone());
        let node = Arc::new(node?);
        info!(node = name, ip = %node.ips[0], instance = config.instance, "the agent is starting");
        let Some(registered) = node.register(&tasks.cancel).await? else { return Ok(None) };

        let network_tx = watch::Sender::new(Some("waiting for the node's podCIDR".to_owned()));
        let shutdown_tx = watch::Sender::new(false);
        let api_back = Arc::new(Notify::new());
        let health = Health {
            runtime_rx: Some(runtime_rx),
            network_rx: Some(network_tx.subscribe()),
            shutdown_rx: Some(shutdown_tx.subscribe()),
        };
        tasks.spawn("node", node.clone().run(registered, health, api_back.clone(), tasks.token()));
        let images = new_image_manager(&config, client.clone(), runtime.clone());
        Ok(Some(Self {
            config,
            client,
            runtime,
            metrics,
            recorder,
            node,
            workers,
            pauses,
            images,
            network_tx,
            shutdown_tx,
            api_back,
            tasks,
        }))
    }

    /// Starts the garbage collection of images and the eviction of pods.
    fn start_eviction(&mut self) {
        let Self { config, runtime, images, workers, recorder, tasks, .. } = self;
        tasks.spawn("images", images.clone().keep_room(tasks.token()));
        let config = config.clone();
        let runtime = runtime.clone();
        let images = images.clone();
        let evictor = Evictor::new(config, runtime, images, workers.clone(), recorder.clone());
        tasks.spawn(
            "evictor",
            evictor.run(self.client.clone(), self.node.pressures(), tasks.token()),
        );
    }

    /// Starts three parts: the shared volume service, the machine shutdown handler, and the server
    /// for logs and exec.
    async fn start_server(&mut self, issuer: Option<server::Issuer>) -> anyhow::Result<()> {
        let Self { config, client, workers, recorder, tasks, .. } = self;
        let (shared, sharing) =
            Shared::start(&config.data_dir, &config.node_name, self.node.ips[0]).await?;
        tasks.spawn_cancellable("shared volumes", sharing);
        workers.drivers.register(Arc::new(shared.clone()));
        workers.drivers.register(Arc::new(InlineNfsDriver(client.clone())));
        let shutdown =
            Shutdown::new(config, workers.clone(), recorder.clone(), self.shutdown_tx.clone());
        tasks.spawn("shutdown", shutdown.run(tasks.token()));

        let backend = server::backend::NodeBackend::new(
            config,
            self.runtime.clone(),
            workers.clone(),
            self.metrics.clone(),
            self.images.clone(),
            Some(shared),
        );
        let listener = TcpListener::bind(config.listen).await.with_context(|| {
            format!(
                "cannot serve logs and exec on {}; check whether another agent already listens \
                 there",
                config.listen
            )
        })?;
        let settings = server::Settings {
            ca_pem: config.server_ca_pem.clone(),
            node_name: config.node_name.clone(),
            data_dir: config.data_dir.clone(),
            addresses: config.node_ips.iter().collect(),
        };
        let space =
            DiskSpace::new(&config.data_dir, config.thresholds.clone(), Some(self.runtime.clone()));
        let serving = server::run(
            skiff_http::Listeners::with_private(listener, skiff_util::ip::Family::V4.private()),
            settings,
            client.clone(),
            issuer,
            Arc::new(backend),
            server::VolumeAccess { space, pauses: self.pauses.clone() },
            tasks.token(),
        );
        let log_failure = |error: anyhow::Error| {
            error!(error = format!("{error:#}"), "the server for logs and exec has failed")
        };
        tasks.spawn("server", serving.unwrap_or_else(log_failure));
        Ok(())
    }

    /// Starts the tasks that watch API objects and run probes. Both tasks wake a pod worker when
    /// something changes for its pod.
    fn start_watches(&mut self) -> (Objects, Probes) {
        let Self { client, runtime, recorder, tasks, .. } = self;
        let workers = self.workers.clone();
        let wake = Arc::new(move |uid: &str| workers.objects_changed(uid));
        let (objects, services) = Objects::new(client.clone(), wake, tasks.token());
        tasks.spawn("services", services);
        let workers = self.workers.clone();
        let report = Arc::new(move |uid: &str, id: &str, health| workers.health(uid, id, health));
        let (probes, probing) =
            Probes::new(runtime.clone(), recorder.clone(), report, tasks.token());
        tasks.spawn("probes", probing);
        (objects, probes)
    }

    /// Starts the remaining parts of the agent once the node has a podCIDR: the pod network,
    /// devices, plug-ins and cgroups. Returns the context that all pod workers share.
    async fn prepare_pods(
        mut self,
        pod_cidr: Cidrs,
        sandbox_image: String,
        objects: Objects,
        probes: Probes,
    ) -> anyhow::Result<Context> {
        let network = self.open_network(pod_cidr).await?;
        let devices = self.detect_devices_and_serve_plugins().await;
        let add_ons = self.start_network(network.clone());
        self.start_plugins(&devices);
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let engine = daemon::process(&self.config.docker_socket);
        Ok(Context {
            cgroups: Arc::new(self.start_cgroups().await),
            client: self.client,
            runtime: self.runtime,
            network,
            add_ons,
            shim_groups: ShimGroups::new(self.config.pods_per_shim),
            images: self.images,
            image_users: Default::default(),
            single_pod_claims: Default::default(),
            pods: self.workers,
            objects,
            recorder: self.recorder,
            probes,
            starts: Semaphore::new(cpus * STARTS_PER_CPU),
            node_ips: self.node.ips.clone(),
            devices,
            allocatable: self.node.allocatable(),
            memory_bytes: self.node.memory_bytes(),
            sandbox_image,
            netns: daemon::foreign_netns(engine),
            least_oom_score: daemon::least_oom_score(engine)
                .max(oom_score::lowest_container_oom_score_adj()),
            app_armor: daemon::enforces_app_armor(),
            pressures: self.node.pressures(),
            shutting_down: self.shutdown_tx.subscribe(),
            node: self.node.facts(),
            metrics: self.metrics,
            config: self.config,
        })
    }

    async fn open_network(&self, pod_cidr: Cidrs) -> anyhow::Result<Arc<PodNetwork>> {
        let Config { node_ips, cluster_cidr, .. } = self.config;
        let data_dir = self.config.data_dir.clone();
        let trusted_networks = self.config.trusted_networks.clone();
        let settings =
            network::Config { node_ips, pod_cidr, cluster_cidr, trusted_networks, data_dir };
        let network =
            Arc::new(PodNetwork::open(settings).await.context("cannot open the pod network")?);
        self.workers.network.get_or_init(|| network.clone());
        let stopped = self.stop_sandboxes_outside_pod_cidr(&network).await;
        stopped.context("cannot move the pods to the node's new podCIDR")?;
        Ok(network)
    }

    /// Stops the sandboxes whose addresses belong to an earlier podCIDR of the node. The affected
    /// pods keep their volumes, and restart with new addresses.
    async fn stop_sandboxes_outside_pod_cidr(&self, network: &PodNetwork) -> anyhow::Result<()> {
        for uid in self.config.pods_with_files().into_iter().filter(|uid| network.is_stray(uid)) {
            warn!(
                uid,
                "stopping the pod's sandbox, because the pod's address is outside the node's \
                 podCIDR"
            );
            let mut selector = self.config.container_labels();
            selector.insert(labels::POD_UID.into(), uid.clone());
            selector.insert(labels::CONTAINER.into(), labels::SANDBOX.into());
            for sandbox in
                self.runtime.list(&selector).await?.iter().filter(|sandbox| sandbox.is_running())
            {
                self.runtime.stop(&sandbox.id, Duration::ZERO).await?;
            }
            network.detach(&uid).await?;
        }
        Ok(())
    }

    /// Detects the devices that the runtime can give to containers, and serves device plug-ins.
    async fn detect_devices_and_serve_plugins(&mut self) -> Arc<Devices> {
        let Self { config, tasks, .. } = self;
        let hardware = Facts::read(&config.hardware_root);
        let offers = devices::offer::find(&hardware, self.runtime.as_ref(), config).await;
        let devices = Arc::new(Devices::open(config, offers));
        let node = self.node.clone();
        node.set_devices(devices.clone());
        let on_change = move || node.devices_changed.notify_one();
        tasks.spawn("device plug-ins", devices.plugins.clone().run(on_change, tasks.token()));
        devices
    }

    /// Reports that the pod network is ready, and starts the tasks for routes, NetworkPolicies and
    /// the mesh. Returns the add-ons that take part in each pod's lifecycle.
    fn start_network(&mut self, network: Arc<PodNetwork>) -> Vec<Arc<dyn AddOn>> {
        let Self { config, client, node, tasks, .. } = self;
        self.network_tx.send_replace(None);
        let account_pods: Arc<dyn AddOn> =
            Arc::new(AccountPods { client: client.clone(), network: network.clone() });
        tasks.spawn("routes", maintain_pod_network(network, client.clone(), tasks.token()));
        let protected_node = skiff_network_policy::Node {
            name: config.node_name.clone(),
            addresses: node.ips.clone(),
            cluster_dns: config.cluster_dns,
            interface: network::interface_name,
        };
        let (policies, enforcing) =
            skiff_network_policy::start(protected_node, client.clone(), tasks.token());
        tasks.spawn("network policies", enforcing);
        let reporting = node.clone().report_policy_failures(policies.clone());
        tasks.spawn("status of network policies", reporting);
        let mesh = Mesh::new(config, client.clone());
        let workers = self.workers.clone();
        let add_ons: Vec<Arc<dyn AddOn>> = vec![Arc::new(policies), account_pods, mesh.clone()];
        tasks.spawn_cancellable("mesh", mesh.run(move || workers.wake_all()));
        add_ons
    }

    /// Starts the CSI support, and watches the directory in which CSI drivers and device plug-ins
    /// register.
    fn start_plugins(&mut self, devices: &Devices) {
        let Self { config, client, recorder, workers, tasks, .. } = self;
        let pods = Arc::downgrade(workers);
        let wake =
            move |uid: &str| pods.upgrade().iter().for_each(|pods| pods.volumes_changed(uid));
        let csi = Csi::open(config, client.clone(), recorder.clone(), wake, tasks.token());
        tasks.spawn("CSI", csi.clone().run());
        workers.drivers.register(Arc::new(csi.clone()));
        let mut handlers = plugins::Handlers::new();
        handlers.insert("CSIPlugin", Arc::new(csi));
        handlers.insert("DevicePlugin", devices.plugins.clone());
        let registry = Layout::of(&config.data_dir).plugins_registry();
        tasks
            .spawn("plug-ins", plugins::watch_plugin_socket_dir(registry, handlers, tasks.token()));
    }

    async fn start_cgroups(&mut self) -> HostCgroups {
        let Config { docker_socket, instance, .. } = &self.config;
        let mut cgroups = HostCgroups::new(self.runtime.clone(), docker_socket, instance);
        if !self.config.single_process_oom_kill
            && let Some(oom_group_task) = cgroups.kill_whole_containers_on_oom().await
        {
            self.tasks.spawn_cancellable("OOM groups", oom_group_task);
        }
        cgroups
    }
}

/// The running parts of the agent. Each task returns its name when it exits, so that the exit can
/// be logged.
struct AgentTasks {
    running: JoinSet<&'static str>,
    cancel: CancellationToken,
}

impl AgentTasks {
    /// Returns the cancellation token that tells the tasks to stop.
    fn token(&self) -> CancellationToken {
        self.cancel.clone()
    }

    fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        // Box the task, so that Tokio's generic task code is compiled only once.
        self.running.spawn(task.map(move |()| name).boxed());
    }

    /// Starts a task that does not check a cancellation token itself. Its future is dropped when
    /// the agent stops.
    fn spawn_cancellable(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(name, self.token().run_until_cancelled_owned(task).map(drop));
    }

    /// Lets the tasks run until one of them exits, a stop is requested, or the node's podCIDR
    /// changes. Then shuts all tasks down.
    async fn supervise(mut self, node: &NodeAgent) -> anyhow::Result<()> {
        tokio::select! {
            () = self.wait_for_stop_or_task_exit() => self.shut_down().await,
            () = node.pod_cidr_changed() => {
                self.cancel.cancel();
                self.shut_down().await.and(Err(PodCidrChanged.into()))
            }
        }
    }

    /// Waits until a stop is requested, or until a task exits unexpectedly.
    async fn wait_for_stop_or_task_exit(&mut self) {
        tokio::select! {
            () = self.cancel.cancelled() => {}
            ended = self.running.join_next() => match ended {
                Some(Ok(name)) if !self.cancel.is_cancelled() => error!(
                    name,
                    "a part of the agent ended unexpectedly; the field `name` says which task \
                     ended"
                ),
                Some(Err(panicked)) => error!(%panicked, "a part of the agent panicked"),
                _ => {}
            },
        }
    }

    async fn shut_down(mut self) -> anyhow::Result<()> {
        let was_stop_requested = self.cancel.is_cancelled();
        self.cancel.cancel();
        let drain = async { while self.running.join_next().await.is_some() {} };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, drain).await.is_err() {
            warn!(
                unfinished = self.running.len(),
                "aborting the agent's tasks that did not stop within the grace period"
            );
            self.running.shutdown().await;
        }
        if was_stop_requested {
            Ok(())
        } else {
            Err(anyhow::anyhow!(
                "a part of the agent ended unexpectedly; look for the error of that task \
                 earlier in the log"
            ))
        }
    }
}

/// Prepares the directories for pods and volumes. Returns the directory with the manifests of
/// static pods, if one is configured.
fn open_data_dir(config: &Config) -> anyhow::Result<Option<ManifestDir>> {
    for name in ["pods", "agent", "network"] {
        let dir = config.data_dir.join(name);
        // Another part of the node may have created the directory a moment ago.
        skiff_util::files::private::create_dir(&dir)
            .and_then(|()| skiff_util::files::private::close_unless_link(&dir))
            .with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let manifests = config.static_pods.as_ref().map(|path| {
        ManifestDir::open(path, &config.node_name)
            .with_context(|| format!("cannot watch static pods in {}", path.display()))
    });
    let manifests = manifests.transpose()?;
    local::recover_after_restart(&persistent::volumes_dir(&config.data_dir));
    Ok(manifests)
}

/// Loads the sandbox image and returns its name. Retries until the load succeeds, and returns
/// `None` if it is cancelled first.
async fn wait_for_sandbox_image(
    runtime: &dyn Runtime,
    runtime_tx: &watch::Sender<Option<String>>,
    cancel: &CancellationToken,
) -> Option<String> {
    loop {
        match sandbox_image::ensure(runtime).await {
            Ok(name) => {
                runtime_tx.send_replace(None);
                return Some(name);
            }
            Err(error) => {
                warn!(%error, "cannot load the sandbox image; the agent will try again");
                runtime_tx.send_replace(Some(error.reason().to_owned()));
            }
        }
        cancel.run_until_cancelled(tokio::time::sleep(RUNTIME_RETRY_DELAY)).await?;
    }
}

/// Creates the image manager, which can also fetch images from other nodes.
fn new_image_manager(config: &Config, client: kube::Client, runtime: Arc<dyn Runtime>) -> Images {
    let peers = ClusterPeers::new(client, &config.node_name, &config.server_ca_pem);
    let records = PullRecords::open(&config.data_dir);
    Images::new(runtime)
        .with_peers(Arc::new(peers), records)
        .with_gc_thresholds(config.image_gc)
        .with_registry_credentials_file(config.data_dir.join("agent/config.json"))
}

async fn maintain_pod_network(
    network: Arc<PodNetwork>,
    client: kube::Client,
    cancel: CancellationToken,
) {
    if let Err(error) = network.keep(client, cancel).await {
        error!(
            error = chain(&error),
            "the pod network is no longer monitored, because the agent's task that maintains it \
             has failed"
        );
    }
}
