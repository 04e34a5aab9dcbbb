//! Wires the agent's parts together and waits.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use skiff_ip::Cidrs;
use skiff_pod_network::{self as network, PodNetwork};
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::cgroup::HostCgroups;
use crate::config::{Config, ContainerOptions};
use crate::devices::facts::Facts;
use crate::devices::{self, Devices};
use crate::events::Recorder;
use crate::eviction::Evictor;
use crate::images::Images;
use crate::images::peers::ClusterPeers;
use crate::images::pull_records::PullRecords;
use crate::mesh::Mesh;
use crate::metrics::Metrics;
use crate::namespace_lock::NamespaceLock;
use crate::node::{Health, NodeAgent};
use crate::oom_score;
use crate::plugins;
use crate::pod::context::Context;
use crate::pod::image_users::ImageUsersCache;
use crate::pod::manager::Manager;
use crate::pod::objects::Objects;
use crate::pod::read_write_once_pod::ReadWriteOncePodClaims;
use crate::pod::static_pods::ManifestDir;
use crate::pod::workers::PodWorkers;
use crate::probe::Probes;
use crate::runtime::docker::Docker;
use crate::runtime::{Runtime, daemon, labels, sandbox_image};
use crate::server;
use crate::shutdown::Shutdown;
use skiff_client::chain;

/// Containers started at the same time. Docker gains nothing from more.
const STARTS_PER_CPU: usize = 4;
/// Time for tasks to end after a stop was requested.
const SHUTDOWN: Duration = Duration::from_secs(5);
/// Wait between retries of calls that need a running container runtime.
const RETRY: Duration = Duration::from_millis(500);

/// Error of [`run`] that asks for a new start: pools, routes and rules depend on the
/// podCIDR.
#[derive(Debug, thiserror::Error)]
#[error("the node has another podCIDR, and starts again with it")]
pub struct PodCidrChanged;

/// Runs the node agent until cancelled or until one of its parts fails. The pods keep
/// running; the next agent with the same data directory and node name adopts them. The
/// claim is held until the agent returns.
pub async fn run(
    lock: NamespaceLock,
    config: Config,
    client: kube::Client,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    run_with(lock, config, ContainerOptions::default(), client, cancel).await
}

/// Like [`run`], with options for containers.
pub async fn run_with(
    _lock: NamespaceLock,
    config: Config,
    options: ContainerOptions,
    client: kube::Client,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let _kubelet_dir = crate::volume::for_add_ons::KubeletDir::open(&config.data_dir);
    let runtime = docker(&config, options);
    let pods_dir = config.data_dir.join("pods");
    std::fs::create_dir_all(&pods_dir)
        .with_context(|| format!("cannot create {}", pods_dir.display()))?;
    let manifests = static_pods(&config)?;
    crate::volume::local::recover(&crate::volume::persistent::volumes_dir(&config.data_dir));
    // Every part stops when the first one ends.
    let cancel = cancel.child_token();
    let _stop = cancel.clone().drop_guard();
    let mut tasks = JoinSet::new();

    // Register the node, and report its status.
    let metrics = Metrics::new().context("cannot set up metrics")?;
    let (recorder, events) =
        Recorder::new(client.clone(), config.node_name.clone(), cancel.clone());
    tasks.spawn(named("events", events));
    let node = Arc::new(NodeAgent::new(
        config.clone(),
        client.clone(),
        runtime.clone(),
        recorder.clone(),
    )?);
    info!(node = config.node_name, ip = %node.ips[0], instance = config.instance, "agent starts");
    let Some(registered) = node.register(&cancel).await? else { return Ok(()) };

    let (runtime_tx, runtime_rx) = watch::channel(Some("not asked yet".to_owned()));
    let (network_tx, network_rx) =
        watch::channel(Some("waiting for the node's podCIDR".to_owned()));
    let (shutdown_tx, shutdown_rx) = watch::channel(false);
    let health = Health {
        runtime_rx: Some(runtime_rx),
        network_rx: Some(network_rx),
        shutdown_rx: Some(shutdown_rx.clone()),
    };
    let api_back = Arc::new(Notify::new());
    let reporting = node.clone().run(registered, health, api_back.clone(), cancel.clone());
    tasks.spawn(named("node", reporting));
    // Start the parts that need no pod network.
    let pressures = node.pressures();
    let (ips, memory_bytes) = (node.ips.clone(), node.memory_bytes());
    let workers = Arc::new(PodWorkers::default());
    workers.unsafe_sysctls.get_or_init(|| options.allowed_unsafe_sysctls);
    let images = open_images(&config, client.clone(), runtime.clone());
    tasks.spawn(named("images", images.clone().keep_room(cancel.clone())));
    let evictor = Evictor::new(
        config.clone(),
        runtime.clone(),
        images.clone(),
        workers.clone(),
        recorder.clone(),
    );
    tasks.spawn(named("evictor", evictor.run(pressures.clone(), cancel.clone())));
    let (shared, sharing) =
        crate::volume::shared::Shared::start(&config.data_dir, &config.node_name, ips[0]).await?;
    let sharing = cancel.clone().run_until_cancelled_owned(sharing);
    tasks.spawn(named("shared volumes", async { sharing.await.unwrap_or_default() }));
    workers.drivers.register(Arc::new(shared.clone()));
    workers.drivers.register(Arc::new(crate::volume::shared::InlineNfs(client.clone())));
    let shutdown = Shutdown::new(&config, workers.clone(), recorder.clone(), shutdown_tx);
    tasks.spawn(named("shutdown", shutdown.run(cancel.clone())));
    let backend = backend(&config, runtime.clone(), workers.clone(), metrics.clone())
        .with_shared_volumes(shared)
        .with_images(images.clone())
        .with_options(options);
    let server = serve(&config, client.clone(), backend, cancel.clone());
    tasks.spawn(named("server", server.await?));
    let wake = workers.clone();
    let wake = Arc::new(move |uid: &str| wake.objects_changed(uid));
    let (objects, services) = Objects::new(client.clone(), wake, cancel.clone());
    tasks.spawn(named("services", services));
    let report = workers.clone();
    let report = Arc::new(move |uid: &str, id: &str, health| report.health(uid, id, health));
    let (probes, probing) = Probes::new(runtime.clone(), recorder.clone(), report, cancel.clone());
    tasks.spawn(named("probes", probing));

    // Wait for Docker and the node's pod range, then set up routes and policies.
    let (image, pod_cidr) = tokio::join!(
        sandbox_image_ready(runtime.as_ref(), &runtime_tx, &cancel),
        node.pod_cidr(&cancel)
    );
    let (Some(sandbox_image), Some(pod_cidr)) = (image, pod_cidr) else {
        return shut_down(tasks, &cancel).await;
    };
    let network = open_network(&config, pod_cidr).await?;
    workers.network.get_or_init(|| network.clone());
    end_stray_sandboxes(&config, runtime.as_ref(), &network)
        .await
        .context("cannot move the pods to the node's new podCIDR")?;
    let devices = detect_devices(&config, runtime.as_ref()).await;
    node.set_devices(devices.clone());
    let reporter = node.clone();
    let changed = move || reporter.devices_changed.notify_one();
    tasks.spawn(named("device plug-ins", devices.plugins.clone().run(changed, cancel.clone())));
    let allocatable = node.allocatable();
    network_tx.send_replace(None);
    let routes = keep_routes(network.clone(), client.clone(), cancel.clone());
    tasks.spawn(named("routes", routes));
    let protected = skiff_policy::Node {
        name: config.node_name.clone(),
        addresses: ips.clone(),
        cluster_dns: config.cluster_dns,
        kernel_release: node.kernel_release().to_owned(),
        interface: network::interface_name,
    };
    let (policies, enforcing) = skiff_policy::start(protected, client.clone(), cancel.clone());
    tasks.spawn(named("network policies", enforcing));
    let reporting = node.clone().report_policies(policies.failures());
    tasks.spawn(named("status of network policies", reporting));
    let (mesh, pods) = (Mesh::new(&config, client.clone()), workers.clone());
    workers.add_ons.get_or_init(|| vec![mesh.clone()]);
    let linking = cancel.clone().run_until_cancelled_owned(mesh.run(move || pods.wake_all()));
    tasks.spawn(named("mesh", async { linking.await.unwrap_or_default() }));

    // Let plug-ins register.
    let pods = Arc::downgrade(&workers);
    let wake = move |uid: &str| pods.upgrade().iter().for_each(|pods| pods.volumes_changed(uid));
    let csi = crate::volume::csi::Csi::open(
        &config,
        client.clone(),
        recorder.clone(),
        wake,
        cancel.clone(),
    );
    tasks.spawn(named("CSI", csi.clone().run()));
    workers.drivers.register(Arc::new(csi.clone()));
    let mut handlers = plugins::Handlers::new();
    handlers.insert("CSIPlugin", Arc::new(csi));
    handlers.insert("DevicePlugin", devices.plugins.clone());
    let registry = crate::layout::Layout::of(&config.data_dir).plugins_registry();
    tasks.spawn(named("plug-ins", plugins::watch(registry, handlers, cancel.clone())));

    // Run pods.
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let engine = daemon::process(&config.docker_socket);
    let mut cgroups = HostCgroups::new(runtime.clone(), &config.docker_socket, &config.instance);
    if !options.single_process_oom_kill
        && let Some(keep) = cgroups.group_oom_kills().await
    {
        let keep = cancel.clone().run_until_cancelled_owned(keep);
        tasks.spawn(named("OOM groups", async { keep.await.unwrap_or_default() }));
    }
    let ctx = Arc::new(Context {
        cgroups: Arc::new(cgroups),
        client,
        runtime,
        network,
        policies: Some(policies),
        images,
        image_users: ImageUsersCache::default(),
        single_pod_claims: ReadWriteOncePodClaims::default(),
        pods: workers.clone(),
        objects,
        recorder,
        probes,
        starts: Semaphore::new(cpus * STARTS_PER_CPU),
        node_ips: ips,
        devices,
        allocatable,
        memory_bytes,
        sandbox_image,
        netns: daemon::foreign_netns(engine),
        least_oom_score: daemon::least_oom_score(engine).max(oom_score::least_for_containers()),
        app_armor: daemon::enforces_app_armor(),
        pressures,
        shutting_down: shutdown_rx,
        node: node.facts(),
        metrics,
        config,
    });
    let manager = Manager::new(ctx, workers, runtime_tx, api_back, cancel.clone())
        .with_static_pods(manifests)
        .paused_while(node.runtime_hangs());
    tasks.spawn(named("pods", manager.run()));

    tokio::select! {
        () = until_one_ends(&mut tasks, &cancel) => shut_down(tasks, &cancel).await,
        () = node.pod_cidr_changed() => {
            cancel.cancel();
            shut_down(tasks, &cancel).await.and(Err(PodCidrChanged.into()))
        }
    }
}

/// The runtime of this node.
fn docker(config: &Config, options: ContainerOptions) -> Arc<dyn Runtime> {
    let node = labels::of_node(&config.instance, &config.node_name);
    let docker = Docker::new(&config.docker_socket).with_seccomp_default(options.seccomp_default);
    Arc::new(docker.of_node(node, crate::layout::Layout::of(&config.data_dir)))
}

/// Ends the sandboxes whose addresses are of an earlier podCIDR. Their pods keep their
/// volumes and restart with new addresses.
async fn end_stray_sandboxes(
    config: &Config,
    runtime: &dyn Runtime,
    network: &PodNetwork,
) -> anyhow::Result<()> {
    for uid in config.pods_with_files().into_iter().filter(|uid| network.is_stray(uid)) {
        warn!(uid, "the pod's address is outside the node's podCIDR, ending its sandbox");
        let mut wanted = labels::of_node(&config.instance, &config.node_name);
        wanted.insert(labels::POD_UID.into(), uid.clone());
        wanted.insert(labels::CONTAINER.into(), labels::SANDBOX.into());
        for sandbox in runtime.list(&wanted).await?.iter().filter(|one| one.is_running()) {
            runtime.stop(&sandbox.id, Duration::ZERO).await?;
        }
        network.detach(&uid).await?;
    }
    Ok(())
}

/// The directory of static pods, if one is configured.
fn static_pods(config: &Config) -> anyhow::Result<Option<ManifestDir>> {
    let Some(path) = &config.static_pods else { return Ok(None) };
    ManifestDir::open(path, &config.node_name)
        .map(Some)
        .with_context(|| format!("cannot watch static pods in {}", path.display()))
}

/// Images of the runtime, with other nodes as sources.
fn open_images(config: &Config, client: kube::Client, runtime: Arc<dyn Runtime>) -> Images {
    let peers = ClusterPeers::new(client, &config.node_name, &config.server_ca_pem);
    let records = PullRecords::open(&config.data_dir);
    Images::new(runtime)
        .with(Arc::new(peers), records)
        .within(config.image_gc)
        .with_logins(config.data_dir.join("agent/config.json"))
}

/// The machine's devices that the runtime can give to containers.
async fn detect_devices(config: &Config, runtime: &dyn Runtime) -> Arc<Devices> {
    let hardware = Facts::read(&config.hardware_root);
    Arc::new(Devices::open(config, devices::offer::find(&hardware, runtime, config).await))
}

/// The node as its server sees it.
fn backend(
    config: &Config,
    runtime: Arc<dyn Runtime>,
    workers: Arc<PodWorkers>,
    metrics: Metrics,
) -> server::backend::Node {
    let pods = {
        let workers = workers.clone();
        move || {
            let items = workers.pods();
            let items: Vec<_> = items.iter().map(AsRef::as_ref).collect();
            serde_json::json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
        }
    };
    let node = config.node_name.clone();
    let counted = workers.clone();
    let numbers = move || metrics.render(&node, &counted.pods());
    server::backend::Node::new(runtime, &config.instance, &config.node_name, pods, numbers)
        .with_workers(workers, config)
        .configured(config)
}

/// Opens the port for logs and exec, and returns the task that serves it.
async fn serve(
    config: &Config,
    client: kube::Client,
    backend: server::backend::Node,
    cancel: CancellationToken,
) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let listener = TcpListener::bind(config.listen).await.with_context(|| {
        format!("cannot serve logs and exec on {}: is another agent there?", config.listen)
    })?;
    let settings = server::Settings {
        ca_pem: config.server_ca_pem.clone(),
        node_name: config.node_name.clone(),
        data_dir: config.data_dir.clone(),
        addresses: config.node_ips.iter().collect(),
    };
    Ok(async move {
        if let Err(error) = server::run(listener, settings, client, Arc::new(backend), cancel).await
        {
            error!(error = format!("{error:#}"), "logs and exec are not served");
        }
    })
}

async fn keep_routes(network: Arc<PodNetwork>, client: kube::Client, cancel: CancellationToken) {
    if let Err(error) = network.keep(client, cancel).await {
        error!(error = chain(&error), "the pod network is no longer monitored");
    }
}

fn named(
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, &'static str> {
    // Boxed, so that Tokio's code for a task is compiled once.
    task.map(move |()| name).boxed()
}

/// Waits for a stop request, or for a part of the agent that ends without one.
async fn until_one_ends(tasks: &mut JoinSet<&'static str>, cancel: &CancellationToken) {
    tokio::select! {
        () = cancel.cancelled() => {}
        ended = tasks.join_next() => match ended {
            Some(Ok(name)) if !cancel.is_cancelled() => error!(name, "a part of the agent ended unexpectedly"),
            Some(Err(panicked)) => error!(%panicked, "a part of the agent panicked"),
            _ => {}
        },
    }
}

async fn shut_down(
    mut tasks: JoinSet<&'static str>,
    cancel: &CancellationToken,
) -> anyhow::Result<()> {
    let asked = cancel.is_cancelled();
    cancel.cancel();
    let drain = async { while tasks.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN, drain).await.is_err() {
        warn!(unfinished = tasks.len(), "grace period over, aborting");
        tasks.shutdown().await;
    }
    if asked { Ok(()) } else { Err(anyhow::anyhow!("a part of the agent ended unexpectedly")) }
}

/// Loads the sandbox image; retries until the runtime answers. `None` when cancelled.
async fn sandbox_image_ready(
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
                warn!(%error, "sandbox image not loaded, will be tried again");
                runtime_tx.send_replace(Some(error.reason().to_owned()));
            }
        }
        tokio::select! {
            () = cancel.cancelled() => return None,
            () = tokio::time::sleep(RETRY) => {}
        }
    }
}

async fn open_network(config: &Config, pod_cidr: Cidrs) -> anyhow::Result<Arc<PodNetwork>> {
    let settings = network::Config {
        node_ips: config.node_ips,
        pod_cidr,
        cluster_cidr: config.cluster_cidr,
        data_dir: config.data_dir.clone(),
    };
    Ok(Arc::new(PodNetwork::open(settings).await.context("cannot open the pod network")?))
}
