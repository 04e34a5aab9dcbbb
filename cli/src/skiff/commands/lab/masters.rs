//! Checks the health of a lab's masters, and builds clients that reach a healthy master.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use kube::Client;
use parking_lot::Mutex;
use skiff_apiserver::members::Member;
use skiff_apiserver::pki::kubeconfig::{ADMIN, render};
use skiff_client::failover::LoadBalancer;
use skiff_lab::{Lab, Machine, netns, process};
use tokio::time::timeout;

use crate::skiff::access;

/// Time-out for status requests to the API.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the running masters to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The file in the lab's directory with the credentials for the lab's own `skiffctl` processes.
const INTERNAL_KUBECONFIG: &str = "internal.kubeconfig";

/// Returns whether the Raft `member` runs on the lab's `machine`.
pub(super) fn is_member_on_machine(member: &Member, machine: &Machine) -> bool {
    member.address.parse().is_ok_and(|address: SocketAddr| address.ip() == machine.address)
}

/// Returns the names of the masters whose `/readyz` check succeeds. The requests are sent from
/// inside the lab's network.
pub(super) fn serving_master_names(lab: &Lab) -> anyhow::Result<BTreeSet<String>> {
    let dir = lab.plan.dir.clone();
    let masters = lab.plan.masters().filter(|master| lab.pid(master).is_some());
    let masters: Vec<_> = masters.map(|master| (master.name.clone(), lab.url(master))).collect();
    let healthy_names = netns::run_in(&lab.plan.switch, move || async move {
        let checks = masters.iter().map(|(name, url)| {
            let client = access::admin_client_at(&dir, url);
            async move { is_healthy(&client.ok()?).await.then(|| name.clone()) }
        });
        Ok(join_all(checks).await.into_iter().flatten().collect())
    });
    healthy_names.context(
        "cannot ask the masters for their health; after a reboot, start them with `skiff lab up`",
    )
}

pub(super) async fn is_healthy(client: &Client) -> bool {
    let Ok(request) = http::Request::get("/readyz").body(Vec::new()) else { return false };
    matches!(timeout(STATUS_TIMEOUT, client.request_text(request)).await, Ok(Ok(_)))
}

/// Returns an administrator's client once the lab's API is healthy. Waits if the masters are
/// electing a leader, and fails if no master serves.
pub(super) async fn wait_for_healthy_api(lab: &Lab) -> anyhow::Result<Client> {
    skiff_lab::saved::need_whole(lab)?;
    lab.need_quorum_without_vacant_masters()?;
    let no_master_error = "no master of the lab serves; `skiff lab up` starts the masters, and `skiff lab heal` \
         removes a network partition";
    anyhow::ensure!(lab.plan.masters().any(|master| lab.pid(master).is_some()), no_master_error);
    let client = access::admin_client(&lab.plan.dir)?;
    let healthy = async {
        while !is_healthy(&client).await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(ELECTION_TIMEOUT, healthy).await.ok().context(no_master_error)?;
    Ok(client)
}

/// Builds a command that runs this binary as `skiffctl`, with the credentials of the lab's
/// administrator.
pub(super) fn admin_skiffctl_command(lab: &Lab) -> anyhow::Result<Command> {
    close_dashboard_if_outdated(lab)?;
    let kubeconfig = lab.plan.dir.join(INTERNAL_KUBECONFIG);
    write_admin_kubeconfig(lab, &kubeconfig, None)?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("skiffctl").arg("--kubeconfig").arg(kubeconfig);
    Ok(command)
}

/// Stops the lab's dashboard if the administrator's certificate has been replaced since its start.
///
/// The dashboard does not get the new certificate, because its address gives the same rights as the
/// certificate. So a revocation must end that address too.
pub(super) fn close_dashboard_if_outdated(lab: &Lab) -> anyhow::Result<()> {
    if process::running(&lab.plan.dir.join("dashboard.pid")).is_none() {
        return Ok(());
    }
    let admin = access::read_admin_credentials(&lab.plan.dir)?;
    let in_use = access::read_kubeconfig_file(&lab.plan.dir.join(INTERNAL_KUBECONFIG));
    if in_use.is_ok_and(|in_use| in_use.identity.certificate_pem == admin.identity.certificate_pem)
    {
        return Ok(());
    }
    lab.stop_on_host("dashboard")?;
    eprintln!(
        "skiff: closed the dashboard, because the administrator's certificate was replaced; \
         `skiff lab open dashboard` prints a new address"
    );
    Ok(())
}

/// Writes a kubeconfig with the credentials of the lab's administrator, which only its owner may
/// read. The default `server` is the lab's port on the host.
pub(super) fn write_admin_kubeconfig(
    lab: &Lab,
    path: &Path,
    server: Option<&str>,
) -> anyhow::Result<()> {
    let admin = access::read_admin_credentials(&lab.plan.dir)?;
    let server = server.unwrap_or(&admin.server);
    let text = render(server, &admin.ca_pem, ADMIN, &admin.identity)?;
    skiff_util::files::ensure(path, text.as_bytes(), skiff_util::files::Access::Private)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Builds a load balancer that forwards connections to the healthy masters of the lab in `dir`.
pub(super) fn master_load_balancer(dir: PathBuf, masters: Vec<SocketAddr>) -> LoadBalancer {
    // The health checks reuse their clients, and so their connections. A client whose check fails
    // is replaced, because the lab may have been recreated with other keys.
    let clients: Arc<Mutex<HashMap<SocketAddr, Client>>> = Arc::default();
    LoadBalancer::with_health_check(masters, move |master| {
        let dir = dir.clone();
        let clients = Arc::clone(&clients);
        Box::pin(async move {
            let known = clients.lock().get(&master).cloned();
            let client = known
                .map_or_else(|| access::admin_client_at(&dir, &format!("https://{master}")), Ok);
            // Until the first master has created its keys, no check is possible, so assume that the
            // master is healthy.
            let Ok(client) = client else { return true };
            let ready = is_healthy(&client).await;
            if ready {
                clients.lock().insert(master, client);
            } else {
                clients.lock().remove(&master);
            }
            ready
        })
    })
}
