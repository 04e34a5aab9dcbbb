//! `skiff lab front`: the front proxy, a process that forwards loopback ports of the host into a
//! lab.
//!
//! One port leads to a healthy master. Other ports are opened on request, and are saved in
//! `DIR/ports.json` so that the next start opens them again. The module `dial` connects to a
//! Service, and `site` sets the host name of an Ingress in HTTP requests.
//!
//! A user without root may request a port only for a Service that the user can read in the API. All
//! other requests need root.

mod dial;
mod site;

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::FutureExt;
use skiff_client::failover::LoadBalancer;
use skiff_lab::lab::free_port;
use skiff_lab::{Lab, netns};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::masters::master_load_balancer;
use crate::ports::{FRONT_PROXY_TIMEOUT, FrontProxyClient, FrontProxyResponse, Request, Target};
use crate::published;
use dial::ServiceDialler;

/// The file in the lab's directory that lists the open ports.
pub(super) const PORTS_FILE: &str = "ports.json";
/// The maximum number of open ports. This limit leaves most of the usual 1,024 file descriptors for
/// connections.
const MAX_PORTS: usize = 400;
/// The size in bytes of the buffer for each direction of a connection.
const BUFFER_BYTES: usize = 32 << 10;

pub(super) fn run(lab: &Lab) -> anyhow::Result<()> {
    let host = File::open("/proc/thread-self/ns/net")?;
    let served = lab.serve_front(|api, masters| async {
        let masters = master_load_balancer(lab.plan.dir.clone(), masters);
        serve(lab, host, api, masters).await.map_err(std::io::Error::other)
    });
    Ok(served?)
}

/// Starts the lab's front proxy, which is the process that forwards loopback ports of the host into
/// the lab. If the proxy is already running, makes it reload the list of masters. A proxy that does
/// not answer is replaced.
pub(super) async fn ensure_running(lab: &Lab) -> anyhow::Result<FrontProxyClient> {
    let front = FrontProxyClient(lab.plan.port);
    if front.send_request(&Request::Reload).await.is_err() {
        lab.stop_on_host("front")?;
        lab.ensure_front()?;
        while front.send_request(&Request::Reload).await.is_err() {
            let dir = lab.plan.dir.display();
            ensure!(
                is_running(lab),
                "cannot forward ports of the host into the lab, because the front proxy exited; \
                 its log is {dir}/front.log"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    Ok(front)
}

/// Chooses the loopback port at which the lab serves its API, and saves it. Uses the `wanted` port
/// if one is given.
///
/// Otherwise the lab keeps its port, unless its proxy is not running and one of these is true:
///
/// - Another process has taken the port. Clients find the lab's proxy by this port, so they could
///   reach another lab.
/// - Skiff runs in a container, and the port cannot be reached from outside that container.
pub(super) fn ensure_api_port(lab: &mut Lab, wanted: Option<u16>) -> anyhow::Result<()> {
    let former = lab.plan.port;
    let is_usable = || {
        published::is_reachable_from_host(former) && published::listen("127.0.0.1", former).is_ok()
    };
    if wanted.is_none_or(|wanted| wanted == former) && (is_running(lab) || is_usable()) {
        return Ok(());
    }
    let free =
        || free_port(&lab.plan.dir).ok().filter(|port| published::is_reachable_from_host(*port));
    let port = wanted.or_else(free).unwrap_or(0);
    let listener = published::listen("127.0.0.1", port).with_context(|| match wanted {
        Some(port) => format!("cannot listen on 127.0.0.1:{port}; try another --api-port"),
        None => "cannot find a free port for the lab's API".to_owned(),
    })?;
    let port = listener.local_addr()?.port();
    ["dashboard", "front"].into_iter().try_for_each(|name| lab.stop_on_host(name))?;
    if lab.kubeconfig().exists() && port != former {
        let advice = format!(
            "renew the copies of its kubeconfig and the kubeconfigs of its users, or run \
             `skiff lab up --api-port {former}` when that port is free"
        );
        eprintln!("skiff: the lab's API moves from port {former} to {port}; {advice}");
    }
    lab.plan.port = port;
    Ok(lab.save()?)
}

pub(super) fn is_running(lab: &Lab) -> bool {
    skiff_lab::process::running(&lab.plan.dir.join("front.pid")).is_some()
}

async fn serve(
    lab: &Lab,
    host: File,
    api: TcpListener,
    masters: LoadBalancer,
) -> anyhow::Result<()> {
    let socket = FrontProxyClient(lab.plan.port).socket_name();
    let runtime = tokio::runtime::Handle::current();
    let control = netns::socket_in(host.try_clone()?, move || {
        let _entered = runtime.enter();
        UnixListener::bind(socket)
    })?;
    let outer = masters.listen_on(api)?;
    let inner = masters.listen().await?;
    let dialler = Arc::new(ServiceDialler::new(lab.clone(), inner.address));
    let ports = Arc::new(ForwardedPorts { host, masters, dialler, open: Mutex::default() });
    let saved_ports = std::fs::read(lab.plan.dir.join(PORTS_FILE)).unwrap_or_default();
    for (target, number) in serde_json::from_slice::<Vec<_>>(&saved_ports).unwrap_or_default() {
        match ports.listen(&target, number) {
            Ok(port) => drop(ports.open.lock().await.insert(target, port)),
            Err(error) => eprintln!("{error:#}"),
        }
    }
    let requests = serve_connections(
        || control.accept(),
        |stream| Arc::clone(&ports).serve_control_connection(stream),
    );
    tokio::select! {
        () = outer.serve(CancellationToken::new()) => Ok(()),
        () = inner.serve(CancellationToken::new()) => Ok(()),
        () = requests => Ok(()),
    }
}

/// Accepts connections, and serves each in its own task. Dropping this future closes all
/// connections.
async fn serve_connections<S, P, A, F>(accept: impl Fn() -> A, serve: impl Fn(S) -> F)
where
    A: Future<Output = std::io::Result<(S, P)>>,
    F: Future<Output: Send> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        match accept().await {
            Ok((stream, _)) => drop(connections.spawn(serve(stream).boxed())),
            // This error usually means that no file descriptors are left. Wait for other
            // connections to close.
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// The number of an open port, and the task that serves its connections.
type OpenPort = (u16, AbortOnDropHandle<()>);

struct ForwardedPorts {
    /// The host's network namespace, where the listening ports are opened. This process itself runs
    /// in another namespace, which contains the bridge between the lab's machines.
    host: File,
    masters: LoadBalancer,
    dialler: Arc<ServiceDialler>,
    open: Mutex<BTreeMap<Target, OpenPort>>,
}

impl ForwardedPorts {
    async fn serve_control_connection(
        self: Arc<Self>,
        mut stream: UnixStream,
    ) -> anyhow::Result<()> {
        let mut text = Vec::new();
        let is_root = stream.peer_cred()?.uid() == 0;
        tokio::time::timeout(FRONT_PROXY_TIMEOUT, (&mut stream).take(4096).read_to_end(&mut text))
            .await??;
        let done = self.apply_request(serde_json::from_slice(&text)?, is_root).await;
        let answer: FrontProxyResponse = done.map_err(|error| format!("{error:#}"));
        Ok(stream.write_all(&serde_json::to_vec(&answer)?).await?)
    }

    async fn apply_request(&self, request: Request, is_root: bool) -> anyhow::Result<u16> {
        let is_allowed_without_root =
            matches!(request, Request::Open(Target { site: None, .. }, None));
        ensure!(
            is_root || is_allowed_without_root,
            "this request to the lab's front proxy needs root; without root, you can only ask \
             the proxy to forward any free local port to a Service"
        );
        match request {
            Request::Open(mut target, wanted) => {
                let uid = target.uid.take();
                if !is_root {
                    self.require_uid_of_service(&target, uid).await?;
                }
                return self.open_port(target, wanted).await;
            }
            Request::Reload => self.masters.follow(&self.dialler.reload_lab()?.servers()),
            Request::Close => {
                let mut open = self.open.lock().await;
                open.clear();
                self.save_open_ports(&open)?;
            }
        }
        Ok(0)
    }

    /// Fails unless `uid` is the UID of the target's Service, which only a reader of the Service
    /// can know. The error does not reveal whether the Service exists.
    async fn require_uid_of_service(
        &self,
        target: &Target,
        uid: Option<String>,
    ) -> anyhow::Result<()> {
        let resolved = self.dialler.resolve_target(target).await;
        ensure!(
            uid.is_some() && resolved.is_ok_and(|service| service.uid == uid),
            "the lab cannot confirm that you may read the service {}/{}; run `skiffctl service` \
             again, with the skiffctl of the release that runs the lab",
            target.namespace,
            target.service
        );
        Ok(())
    }

    async fn open_port(&self, target: Target, wanted: Option<u16>) -> anyhow::Result<u16> {
        self.dialler.resolve_target(&target).await?;
        let mut open = self.open.lock().await;
        if let Some(&(number, _)) = open.get(&target)
            && wanted.is_none_or(|wanted| wanted == number)
        {
            return Ok(number);
        }
        let listen = |open: &BTreeMap<Target, OpenPort>| -> anyhow::Result<OpenPort> {
            ensure!(
                open.len() < MAX_PORTS,
                "the lab cannot forward more local ports: {MAX_PORTS} ports are open, which is \
                 the limit; delete Services, or close all ports with `skiff lab close`"
            );
            self.listen(&target, wanted.unwrap_or(0))
        };
        let (number, task) = match listen(&open) {
            Ok(port) => port,
            Err(_) => {
                self.close_unused(&mut open).await?;
                listen(&open)?
            }
        };
        open.insert(target, (number, task));
        self.save_open_ports(&open).map(|()| number)
    }

    /// Closes the ports of deleted Services. This runs only when a new port cannot be opened. So a
    /// Service keeps its address if it is deleted and created again.
    async fn close_unused(&self, open: &mut BTreeMap<Target, OpenPort>) -> anyhow::Result<()> {
        let existing = self.dialler.list_all_targets().await?;
        let is_unused =
            |target: &&Target| !existing.contains(&Target { site: None, ..(*target).clone() });
        let unused = Vec::from_iter(open.keys().filter(is_unused).cloned());
        for target in unused {
            if let Some((_, task)) = open.remove(&target) {
                // Wait for the task, because the port is free only after the task has finished.
                task.abort();
                let _ = task.await;
            }
        }
        self.save_open_ports(open)
    }

    fn save_open_ports(&self, open: &BTreeMap<Target, OpenPort>) -> anyhow::Result<()> {
        let ports = Vec::from_iter(open.iter().map(|(target, (number, _))| (target, number)));
        let file = self.dialler.reload_lab()?.plan.dir.join(PORTS_FILE);
        skiff_util::files::replace(
            &file,
            &serde_json::to_vec(&ports)?,
            skiff_util::files::Access::Private,
        )
        .with_context(|| format!("cannot write {}", file.display()))
    }

    fn listen(&self, target: &Target, number: u16) -> anyhow::Result<OpenPort> {
        let bind = move || published::listen("127.0.0.1", number);
        let listener = netns::socket_in(self.host.try_clone()?, bind)
            .with_context(|| format!("cannot listen on 127.0.0.1:{number}; try another --port"))?;
        let number = listener.local_addr()?.port();
        let listener = TcpListener::from_std(listener)?;
        let dialler = Arc::clone(&self.dialler);
        let target = target.clone();
        let serve = move |client| forward(client, Arc::clone(&dialler), target.clone());
        let task = tokio::spawn(
            async move { serve_connections(|| listener.accept(), serve).await }.boxed(),
        );
        Ok((number, AbortOnDropHandle::new(task)))
    }
}

async fn forward(client: tokio::net::TcpStream, dialler: Arc<ServiceDialler>, target: Target) {
    let _ = client.set_nodelay(true);
    if let Some(site) = &target.site {
        return site::serve(client, &dialler, &target, site).await;
    }
    match dialler.connect(&target).await {
        Ok(server) => skiff_client::tunnel(client, server, BUFFER_BYTES).await,
        // The client's connection is already accepted, so it cannot be refused. Close it with a TCP
        // reset, which is most similar to a refusal.
        Err(_) => drop(socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO))),
    }
}
