//! `skiff lab up`: starts a lab's machines, and joins new machines to the lab's cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use kube::Client;
use skiff_apiserver::join::{self, Purpose};
use skiff_apiserver::pki::merge::{Entries, Login};
use skiff_lab::{Lab, LabError, Machine, Role, Size};
use skiff_lifecycle::ranges::Ranges;
use skiff_util::advice::quote;
use tokio::time::timeout;

use super::faults::join_machine_names;
use super::masters::{
    close_dashboard_if_outdated, is_healthy, is_member_on_machine, serving_master_names,
};
use super::{front, guests, hollow, slow};
use crate::ports::{FrontProxyClient, Request};
use crate::skiff::args::RangeArgs;
use crate::skiff::args::lab::LabUpArgs;
use crate::skiff::commands::member;
use crate::skiff::node::ready;
use crate::skiff::{access, preflight};

/// The number of nodes in a new lab, unless the command line specifies a number.
const DEFAULT_NODES: u32 = 3;
/// Time-out for a lab to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the lab's join tokens are valid. They are needed only while the machines start.
const TOKEN_TTL: Duration = Duration::from_secs(3600);
/// The time to wait for the master to create a join token, if all nodes have joined before. These
/// nodes need a token only if their certificates no longer work, so the wait is short.
const SPARE_TOKEN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn run(mut lab: Lab, args: &LabUpArgs) -> anyhow::Result<()> {
    let started = Instant::now();
    save_ranges_from_flags(&mut lab, args.ranges)?;
    args.outside.map_or(Ok(()), |is_wanted| lab.set_outside(is_wanted))?;
    require_docker_on_all_nodes(&lab)?;
    args.api_port.into_iter().for_each(crate::published::warn_if_unpublished);
    front::ensure_api_port(&mut lab, args.api_port)?;
    if args.master_nodes {
        for master in lab.plan.masters() {
            preflight::require_docker(&lab.plan.docker_socket(master), &lab.plan.dir)?;
        }
        lab.ensure_master_nodes()?;
    }
    // Finish any `lab vacate` that was interrupted, so that Skiff does not keep running there.
    lab.vacate(&Vec::from_iter(lab.vacant_machines().cloned()))?;
    match lab.need_quorum_without_vacant_masters() {
        Ok(()) => start(&lab, &lab.plan.machines).await?,
        Err(no_quorum) => start_without_api(&lab, no_quorum).await?,
    }
    report_vacant_machines(&lab);
    println!(
        "skiff: lab ready in {:.2}s, {} nodes, kubeconfig {}",
        started.elapsed().as_secs_f64(),
        lab.plan.size().nodes.saturating_add(lab.plan.hollow),
        lab.kubeconfig().display()
    );
    let dir = &lab.plan.dir;
    eprintln!("skiff: the lab in {} runs{}", dir.display(), kubeconfig_advice(&lab));
    Ok(())
}

/// Starts a lab whose API cannot serve, because too many masters are vacant. This function does not
/// wait for the machines, because they cannot become ready. It fails with `no_quorum` if a new
/// machine needs the API to join the cluster.
async fn start_without_api(lab: &Lab, no_quorum: LabError) -> anyhow::Result<()> {
    lab.ensure_network()?;
    front::ensure_running(lab).await?;
    let machines = without_vacant(lab, &lab.plan.machines);
    let (known, new): (Vec<_>, Vec<_>) =
        machines.iter().partition(|machine| lab.has_joined(machine));
    for machine in known {
        lab.start(machine, None)?;
    }
    if !new.is_empty() {
        let names = join_machine_names(new, ", ");
        return Err(no_quorum).with_context(|| format!("{names} cannot join the cluster"));
    }
    eprintln!("skiff: Skiff's API server does not answer, because too many masters are vacant");
    Ok(())
}

/// Tells the user on which machines Skiff was not started.
pub(super) fn report_vacant_machines(lab: &Lab) {
    let vacant = Vec::from_iter(lab.vacant_machines());
    if !vacant.is_empty() {
        let state = guests::describe_as_vacant(&vacant);
        let names = join_machine_names(vacant, " ");
        eprintln!("skiff: {state}; `skiff lab start {names}` brings Skiff back");
    }
}

fn without_vacant(lab: &Lab, machines: &[Machine]) -> Vec<Machine> {
    machines.iter().filter(|machine| !lab.is_vacant(machine)).cloned().collect()
}

/// Returns advice on how to use the lab from a shell, or an empty string if `KUBECONFIG` already
/// points to the lab. A user of `sudo` needs a separate kubeconfig, because only root may read the
/// lab's file.
fn kubeconfig_advice(lab: &Lab) -> String {
    let file = lab.kubeconfig();
    if std::env::var_os("KUBECONFIG").is_some_and(|set| set == file.as_os_str()) {
        return String::new();
    }
    let export = format!("`export KUBECONFIG={}`", quote(&file));
    match skiff_util::advice::sudo_user() {
        Some(user) => {
            let skiff = skiff_util::advice::as_root(&skiff_util::advice::program("skiff"));
            let flags = format!("--user {} --data-dir {}", quote(user), quote(&lab.plan.dir));
            format!("; to use it, run `{skiff} kubeconfig {flags}`, or as root {export}")
        }
        None => format!("; to use it, run {export}"),
    }
}

pub(super) fn require_docker_on_all_nodes(lab: &Lab) -> anyhow::Result<()> {
    let sockets: BTreeSet<_> = lab.nodes().map(|node| lab.plan.docker_socket(node)).collect();
    for socket in &sockets {
        preflight::require_docker(socket, &lab.plan.dir)?;
    }
    Ok(())
}

/// Returns the numbers of masters and nodes that the flags of `skiff lab up` request. If the lab
/// already exists and has fewer machines, adds the missing machines to its file `lab.json`.
pub(super) fn grow_to_requested_size(
    dir: &Path,
    program: &Path,
    masters: Option<u32>,
    nodes: Option<u32>,
    hollow: Option<u32>,
) -> anyhow::Result<Size> {
    let with_flags = |size: Size| Size {
        masters: masters.unwrap_or(size.masters),
        nodes: nodes.unwrap_or(size.nodes),
        hollow: hollow.unwrap_or(size.hollow),
    };
    let mut lab = match Lab::open(dir, program) {
        Err(LabError::Missing(_)) => {
            let nodes = if hollow > Some(0) { 0 } else { DEFAULT_NODES };
            return Ok(with_flags(Size { masters: 1, nodes, hollow: 0 }));
        }
        opened => opened?,
    };
    skiff_lab::saved::need_whole(&lab)?;
    let current_size = lab.plan.size();
    lab.plan.grow(with_flags(current_size))?;
    if lab.plan.size() != with_flags(current_size) {
        bail!(LabError::OtherSize { dir: lab.plan.dir, size: current_size });
    }
    let has_grown =
        lab.plan.hollow > current_size.hollow || lab.plan.size().masters > current_size.masters;
    if has_grown && lab.plan.hollow > 0 {
        // One process simulates all hollow nodes (nodes that run no containers). It reads their
        // number and the list of masters only when it starts. So stop it now, and it will be
        // started again with the new values.
        lab.kill(lab.machine("hollow")?)?;
    }
    lab.save()?;
    Ok(lab.plan.size())
}

/// Saves the IP ranges from the flags in the lab's plan. Without such flags, the lab keeps its
/// current ranges.
fn save_ranges_from_flags(lab: &mut Lab, flags: RangeArgs) -> anyhow::Result<()> {
    let Some(founder) =
        lab.founder().filter(|_| flags.requested_address_ranges().family().is_some())
    else {
        return Ok(());
    };
    let saved =
        RangeArgs { cluster_cidr: lab.plan.cluster_cidr, service_cidr: lab.plan.service_cidr };
    let existing_ranges = lab.has_joined(founder).then_some(Ranges::plan(
        saved.requested_address_ranges(),
        None,
        &[],
    )?);
    let ranges = Ranges::plan(flags.requested_address_ranges(), existing_ranges, &[])?;
    lab.plan.set_ranges(ranges.cluster, ranges.service);
    Ok(lab.save()?)
}

/// Starts the `machines` that are neither running nor vacant, and waits until they are ready.
pub(super) async fn start(lab: &Lab, machines: &[Machine]) -> anyhow::Result<()> {
    lab.connect(machines)?;
    let client = start_masters(lab, machines).await?;
    start_nodes(lab, &client, machines).await
}

/// Starts the masters among `machines`, and waits until they are voters and serve requests.
pub(super) async fn start_masters(lab: &Lab, machines: &[Machine]) -> anyhow::Result<Client> {
    let machines = without_vacant(lab, machines);
    // In a new lab, the first master bootstraps the cluster, and the other masters join it. At
    // later starts, all known masters start together, because they need each other for a quorum.
    let founder = lab.founder().context("the lab has no master")?;
    let masters = Vec::from_iter(machines.iter().filter(|machine| machine.role == Role::Master));
    let (known, new): (Vec<_>, Vec<_>) =
        masters.iter().copied().partition(|master| *master == founder || lab.has_joined(master));
    let is_in_use =
        front::is_running(lab) && lab.plan.masters().any(|master| lab.pid(master).is_some());
    known.iter().try_for_each(|master| lab.start(master, None))?;
    let serve = async {
        if is_in_use && new.is_empty() {
            // The front proxy forwards API connections from the host. Ask it to reload its list of
            // masters. Ignore an error, because replacing the proxy would break the API requests
            // that are in progress.
            let _ = FrontProxyClient(lab.plan.port).send_request(&Request::Reload).await;
        } else {
            front::ensure_running(lab).await?;
        }
        let client = wait_for_first_response(lab, &known).await?;
        ensure_kubeconfig(lab)?;
        // Before new masters join, wait until the running master reports that it is healthy. It
        // answers requests even before it has created the RBAC roles that joining masters need.
        while !new.is_empty() && !is_healthy(&client).await {
            need_masters_running(lab, &known)?;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for master in new {
            let token = create_join_token(lab, &client, Purpose::Master).await?;
            remove_stale_member(&lab.plan.dir, master).await?;
            lab.start(master, Some(&token))?;
        }
        // No event announces that a master has become a voter, so poll. This takes a second or two.
        while !are_voting_and_serving(lab, &masters).await? {
            need_masters_running(lab, &masters)?;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(client)
    };
    timeout(START_TIMEOUT, serve).await.with_context(|| {
        format!(
            "the masters do not serve requests in time; their logs are in {}/master-*.log",
            lab.plan.dir.display()
        )
    })?
}

/// Starts the `machines` that are not masters. Waits until their nodes are ready, unless the lab is
/// paused.
pub(super) async fn start_nodes(
    lab: &Lab,
    client: &Client,
    machines: &[Machine],
) -> anyhow::Result<()> {
    let machines = &without_vacant(lab, machines);
    let with = |role| machines.iter().filter(move |machine| machine.role == role);
    let have_all_joined = machines.iter().any(|machine| lab.is_node(machine))
        && with(Role::Node).all(|node| lab.has_joined(node));
    let all = async {
        // Creating a join token means creating a Secret, which an admission webhook may have to
        // approve. The webhook's pods may run on nodes that are not started yet. That approval then
        // never comes. So if all nodes have joined before, wait only briefly, and then start them
        // without a token.
        let token = create_join_token(lab, client, Purpose::Node);
        let token = match have_all_joined {
            true => timeout(SPARE_TOKEN_TIMEOUT, token).await.ok().transpose()?,
            false => Some(token.await?),
        };
        for machine in with(Role::Node).chain(with(Role::Hollow)) {
            lab.start(machine, token.as_deref())?;
        }
        if let Some(notice) = slow::fetch_slow_motion_mode(lab).await.notice() {
            eprintln!("{notice}");
            return Ok(());
        }
        let without = crate::skiff::args::without::omitted_in_lab(lab)?;
        let keeps_taints = lab.plan.hollow > 0 && without.controller("node-lifecycle");
        if without.controller("node-ipam") || keeps_taints {
            // Do not wait, because the built-in controller is disabled. New nodes wait for the
            // user's own controller to assign a pod CIDR or to remove their taint.
            return Ok(());
        }
        let nodes = machines.iter().filter(|machine| lab.is_node(machine));
        let names = Vec::from_iter(nodes.map(|node| node.name.clone()));
        let hollow = with(Role::Hollow).next().map_or(0, |_| lab.plan.hollow);
        let hollow = hollow::wait_until_ready(client.clone(), hollow);
        tokio::try_join!(ready::wait_for_ready_nodes(client.clone(), &names), hollow).map(drop)
    };
    timeout(START_TIMEOUT, all).await.with_context(|| {
        let logs = lab.plan.dir.display();
        format!("not all nodes became ready; their logs are in {logs}/*.log")
    })?
}

/// Waits until a master of the test cluster `lab` answers API requests. The master must also have
/// written its CA and the administrator's certificate. Returns an API client with the
/// administrator's credentials.
async fn wait_for_first_response(lab: &Lab, started: &[&Machine]) -> anyhow::Result<Client> {
    loop {
        need_masters_running(lab, started)?;
        // No event announces that the master is up, so poll. This takes only a moment.
        if let Ok(client) = access::admin_client(&lab.plan.dir)
            && client.apiserver_version().await.is_ok()
        {
            return Ok(client);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn need_masters_running(lab: &Lab, masters: &[&Machine]) -> anyhow::Result<()> {
    match masters.iter().find(|master| lab.pid(master).is_none()) {
        Some(ended) => {
            bail!(
                "{} exited right after its start; its log is {}",
                ended.name,
                lab.log(ended).display()
            )
        }
        None => Ok(()),
    }
}

async fn create_join_token(lab: &Lab, client: &Client, purpose: Purpose) -> anyhow::Result<String> {
    let pin = access::ca_certificate_hash(&lab.plan.dir)?;
    loop {
        // Retry after errors, because the master creates the namespaces only shortly after its
        // first response.
        match join::create_token(client, &pin, purpose, TOKEN_TTL).await {
            Ok(token) => return Ok(token.to_string()),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Returns whether all `masters` are voters and serve requests. Both checks are needed, because a
/// restarted master is a voter before it serves.
async fn are_voting_and_serving(lab: &Lab, masters: &[&Machine]) -> anyhow::Result<bool> {
    let Ok(group) = member::fetch_raft_group(&lab.plan.dir).await else { return Ok(false) };
    if lab.plan.size().masters == 1 {
        return Ok(true);
    }
    let votes = |master| {
        group.members.iter().any(|member| member.voter && is_member_on_machine(member, master))
    };
    let serving = serving_master_names(lab)?;
    Ok(masters.iter().all(|master| votes(master) && serving.contains(&master.name)))
}

/// If `master` has lost its data but is still in the Raft group, removes its old member. The master
/// can then join with a new id.
async fn remove_stale_member(dir: &Path, master: &Machine) -> anyhow::Result<()> {
    let group = member::fetch_raft_group(dir).await?;
    if let Some(lost) = group.members.iter().find(|member| is_member_on_machine(member, master)) {
        member::remove_master_from_raft_group(dir, lost.id)
            .await
            .with_context(|| format!("{} has lost its data and cannot be replaced", master.name))?;
    }
    Ok(())
}

/// Merges the administrator's credentials into the lab's kubeconfig. A failed merge is only a
/// warning, because the lab works without that file. Closes a dashboard that has older credentials.
pub(crate) fn ensure_kubeconfig(lab: &Lab) -> anyhow::Result<()> {
    let admin = access::read_admin_credentials(&lab.plan.dir)?;
    let path = lab.kubeconfig();
    let login = Login::Renewal(&admin.identity);
    let entries =
        Entries { server: &admin.server, server_name: None, ca_pem: &admin.ca_pem, login };
    if let Err(error) = entries.merge_into(&path) {
        let path = path.display();
        let fix = "move it away, and run `skiff lab up`";
        eprintln!("warning: cannot update {path}: {error}; {fix}");
    }
    close_dashboard_if_outdated(lab)
}
