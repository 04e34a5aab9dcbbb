//! `skiff lab`: runs test clusters of many machines on this one.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use skiff_api::node::{is_hollow, is_ready};
use skiff_apiserver::join::{self, Purpose};
use skiff_apiserver::members::{Group, Member};
use skiff_client::Api;
use skiff_lab::{Lab, Machine, Role, Size, netns};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::api_failover::LoadBalancer;
use super::args::{LabArgs, LabCommand, Machines, RangeArgs};
use super::ranges::Ranges;
use super::{hollow, lab_export, member, preflight, ready, token};

/// Number of nodes unless the command line names one.
const DEFAULT_NODES: u32 = 3;
/// Time-out for a lab to become ready.
const START_PATIENCE: Duration = Duration::from_secs(60);
/// Time-out for status requests to the API.
const STATUS_PATIENCE: Duration = Duration::from_secs(3);
/// Validity of join tokens: long enough for the start.
const TOKEN_TTL: Duration = Duration::from_secs(3600);

pub(super) fn run(args: LabArgs) -> anyhow::Result<ExitCode> {
    preflight::need_root("skiff lab")?;
    let program = std::env::current_exe().context("cannot find my own program file")?;
    if let LabCommand::Up { masters, nodes, hollow, docker_socket, ranges } = args.command {
        preflight::need_nft()?;
        let nodes = nodes.unwrap_or(if hollow > 0 { 0 } else { DEFAULT_NODES });
        let size = Size { masters, nodes, hollow };
        let mut lab = Lab::create(&args.dir, size, docker_socket.as_deref(), &program)?;
        choose_ranges(&mut lab, ranges)?;
        let sockets: BTreeSet<_> =
            lab.plan.nodes().map(|node| lab.plan.docker_socket(node)).collect();
        sockets.iter().try_for_each(|socket| preflight::need_docker(socket, &args.dir))?;
        return super::wait_for("warn", up(lab)).map(|()| ExitCode::SUCCESS);
    }
    if matches!(args.command, LabCommand::Down) && !args.dir.join("lab.json").exists() {
        return Ok(ExitCode::SUCCESS);
    }
    let lab = Lab::open(&std::path::absolute(&args.dir)?, &program)?;
    let named = |machines: &Machines| -> anyhow::Result<Vec<Machine>> {
        machines.names.iter().map(|name| Ok(lab.machine(name)?.clone())).collect()
    };
    match args.command {
        LabCommand::Up { .. } => {}
        LabCommand::Status { output } => super::wait_for("warn", status(&lab, output.is_some()))?,
        LabCommand::Exec { name, command } => return exec(&lab, &name, &command),
        LabCommand::Kill(machines) => {
            named(&machines)?.iter().try_for_each(|machine| lab.kill(machine))?
        }
        LabCommand::Stop(machines) => {
            named(&machines)?.iter().try_for_each(|machine| lab.stop(machine))?
        }
        LabCommand::Start(machines) => {
            named(&machines)?.iter().try_for_each(|machine| lab.start(machine, None))?
        }
        LabCommand::Partition(machines) => {
            lab.partition(&named(&machines)?.iter().collect::<Vec<_>>())?
        }
        LabCommand::Heal => lab.heal()?,
        LabCommand::Export { folder, .. } => {
            super::wait_for("warn", lab_export::export(&lab, &folder))?
        }
        LabCommand::Down => {
            lab.remove()?;
            for master in lab.plan.masters() {
                super::down::tell_kept_store(&lab.plan.data_dir(master));
            }
        }
        LabCommand::Front => {
            let kubeconfig = lab.plan.dir.join("admin.kubeconfig");
            lab.serve_front(|port, masters| front(kubeconfig, port, masters))?
        }
        LabCommand::Hollow => super::wait_for("info", hollow::run(lab))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Notes the ranges that flags name. Without flags a lab keeps its own.
fn choose_ranges(lab: &mut Lab, flags: RangeArgs) -> anyhow::Result<()> {
    let Some(founder) = lab.founder().filter(|_| flags.family().is_some()) else { return Ok(()) };
    let noted =
        RangeArgs { cluster_cidr: lab.plan.cluster_cidr, service_cidr: lab.plan.service_cidr };
    let kept = lab.has_joined(founder).then_some(Ranges::plan(noted, None, &[])?);
    let ranges = Ranges::plan(flags, kept, &[])?;
    lab.plan.set_ranges(ranges.cluster, ranges.service);
    Ok(lab.save()?)
}

async fn up(lab: Lab) -> anyhow::Result<()> {
    let started = Instant::now();
    lab.ensure_network()?;
    // The others join the founder. At later starts all masters are needed at
    // once for a quorum.
    let founder = lab.founder().cloned().context("the lab has no master")?;
    for master in lab.plan.masters() {
        if *master == founder || lab.has_joined(master) {
            lab.start(master, None)?;
        }
    }
    lab.ensure_front()?;
    let joined = timeout(START_PATIENCE, start_others(&lab, &founder)).await;
    let logs = lab.plan.dir.display();
    let client = joined.with_context(|| {
        format!("the masters do not serve; their logs are in {logs}/master-*.log")
    })??;
    let names: Vec<String> = lab.plan.nodes().map(|node| node.name.clone()).collect();
    let all = async {
        let hollow = hollow::ready(client.clone(), lab.plan.hollow);
        tokio::try_join!(ready::nodes(client.clone(), &names), hollow)
    };
    timeout(START_PATIENCE, all).await.with_context(|| {
        format!("not all nodes became ready; their logs are in {logs}/node-*.log and hollow.log")
    })??;
    println!(
        "skiff: lab ready in {:.2}s, {} nodes, kubeconfig {}",
        started.elapsed().as_secs_f64(),
        names.len() + lab.plan.hollow as usize,
        lab.plan.dir.join("admin.kubeconfig").display()
    );
    Ok(())
}

/// Waits for the founder, then starts the other masters and the nodes, which
/// join it.
async fn start_others(lab: &Lab, master: &Machine) -> anyhow::Result<Client> {
    let original = lab.plan.data_dir(master).join("admin.kubeconfig");
    let ours = lab.plan.dir.join("admin.kubeconfig");
    let client = loop {
        if lab.pid(master).is_none() {
            bail!("the master ended at once; its log is {}", lab.log(master).display());
        }
        // There is no event for this; polling takes only a moment.
        if original.exists() {
            write_kubeconfig(&original, &ours, lab.plan.port)?;
            let client = token::client(&ours)?;
            if client.apiserver_version().await.is_ok() {
                break client;
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    let pin = token::ca_pin(&ours)?;
    let token = async |purpose| loop {
        // The namespaces are created shortly after the first response.
        match join::create_token_for(&client, &pin, purpose, TOKEN_TTL).await {
            Ok(token) => break token.to_string(),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    };
    let fresh = |other: &&Machine| *other != master && !lab.has_joined(other);
    let mut new = lab.plan.masters().filter(fresh).peekable();
    if new.peek().is_some() {
        let token = token(Purpose::Master).await;
        for other in new {
            forget(&ours, other).await?;
            lab.start(other, Some(&token))?;
        }
    }
    let masters: Vec<_> = lab.plan.masters().collect();
    // There is no event for a promotion to voter; polling takes a second or
    // two. A restarted master is a voter before it serves.
    while member::group(&ours).await.map_or(0, |group| voters(&group)) < masters.len()
        || (masters.len() > 1 && serving(lab)?.len() < masters.len())
    {
        if let Some(ended) = masters.iter().find(|master| lab.pid(master).is_none()) {
            bail!("{} ended at once; its log is {}", ended.name, lab.log(ended).display());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let token = token(Purpose::Node).await;
    for node in lab.plan.machines.iter().filter(|machine| machine.role != Role::Master) {
        lab.start(node, Some(&token))?;
    }
    Ok(client)
}

/// Removes a master whose data is lost from the group, so that it joins with a
/// new id.
async fn forget(kubeconfig: &Path, master: &Machine) -> anyhow::Result<()> {
    let group = member::group(kubeconfig).await?;
    if let Some(lost) = group.members.iter().find(|member| is_at(member, master)) {
        member::remove(kubeconfig, lost.id)
            .await
            .with_context(|| format!("{} has lost its data and cannot be replaced", master.name))?;
    }
    Ok(())
}

fn is_at(member: &Member, machine: &Machine) -> bool {
    member.address.parse().is_ok_and(|at: SocketAddr| at.ip() == machine.address)
}

fn voters(group: &Group) -> usize {
    group.members.iter().filter(|member| member.voter).count()
}

/// Copies a master's kubeconfig with the lab's loopback port as its server.
fn write_kubeconfig(original: &Path, copy: &Path, port: u16) -> anyhow::Result<()> {
    let mut document = skiff_yaml::read(&std::fs::read_to_string(original)?)?;
    let server = document.pointer_mut("/clusters/0/cluster/server");
    *server.context("the master's kubeconfig names no server")? =
        format!("https://127.0.0.1:{port}").into();
    let text = skiff_yaml::write(&document)?;
    if std::fs::read_to_string(copy).is_ok_and(|old| old == text) {
        return Ok(());
    }
    skiff_files::replace(copy, text.as_bytes(), skiff_files::Access::Private)
        .with_context(|| format!("cannot write {}", copy.display()))
}

/// One row of `lab status`.
#[derive(serde::Serialize)]
struct Row<'a> {
    name: &'a str,
    role: Role,
    address: std::net::IpAddr,
    namespace: &'a str,
    pid: Option<u32>,
    leader: bool,
    ready: bool,
}

/// Returns the masters whose `/readyz` succeeds, requested in the lab's
/// network.
fn serving(lab: &Lab) -> anyhow::Result<BTreeSet<String>> {
    let kubeconfig = lab.plan.dir.join("admin.kubeconfig");
    let masters = lab.plan.masters().filter(|master| lab.pid(master).is_some());
    let masters: Vec<_> = masters.map(|one| (one.name.clone(), lab.url(one))).collect();
    let asked = netns::run_in(&lab.plan.switch, move || async move {
        let asked = masters.iter().map(|(name, url)| {
            let client = token::client_at(&kubeconfig, url);
            async move { is_healthy(&client.ok()?).await.then(|| name.clone()) }
        });
        Ok(join_all(asked).await.into_iter().flatten().collect())
    });
    asked.context("cannot ask the masters")
}

async fn is_healthy(client: &Client) -> bool {
    let Ok(request) = http::Request::get("/readyz").body(Vec::new()) else { return false };
    matches!(timeout(STATUS_PATIENCE, client.request_text(request)).await, Ok(Ok(_)))
}

/// Runs the front proxy: forwards connections from the host to a healthy
/// master.
async fn front(
    kubeconfig: PathBuf,
    port: TcpListener,
    masters: Vec<SocketAddr>,
) -> std::io::Result<()> {
    let frontend = balancer(kubeconfig, masters).listen_on(port)?;
    frontend.serve(CancellationToken::new()).await.map_err(std::io::Error::other)
}

/// A load balancer for the healthy masters.
pub(super) fn balancer(kubeconfig: PathBuf, masters: Vec<SocketAddr>) -> LoadBalancer {
    // Clients are reused with their connections. A failed client is replaced,
    // because the lab may have been recreated with other keys.
    let clients: Arc<Mutex<HashMap<SocketAddr, Client>>> = Arc::default();
    LoadBalancer::with_health_check(masters, move |master| {
        let (kubeconfig, clients) = (kubeconfig.clone(), Arc::clone(&clients));
        Box::pin(async move {
            let known = lock(&clients).get(&master).cloned();
            let client = known
                .map_or_else(|| token::client_at(&kubeconfig, &format!("https://{master}")), Ok);
            // Without the kubeconfig of the first master there is no check.
            let Ok(client) = client else { return true };
            let ready = is_healthy(&client).await;
            if ready {
                lock(&clients).insert(master, client);
            } else {
                lock(&clients).remove(&master);
            }
            ready
        })
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn status(lab: &Lab, json: bool) -> anyhow::Result<()> {
    // Without a running master the machines are still listed.
    let kubeconfig = lab.plan.dir.join("admin.kubeconfig");
    let nodes = timeout(STATUS_PATIENCE, async {
        let client = token::client(&kubeconfig)?;
        anyhow::Ok(Api::<Node>::all(client).list(&Default::default()).await?)
    })
    .await;
    let nodes = nodes.ok().and_then(Result::ok).unwrap_or_default();
    let node_ready = |name: &str| {
        nodes.iter().any(|node| node.metadata.name.as_deref() == Some(name) && is_ready(node))
    };
    let hollow = nodes.iter().filter(|node| is_hollow(node) && is_ready(node)).count();
    let group = timeout(STATUS_PATIENCE, member::group(&kubeconfig)).await;
    let members = group.ok().and_then(Result::ok).map_or_else(Vec::new, |group| group.members);
    let member_of = |machine: &Machine| members.iter().find(|member| is_at(member, machine));
    let serving = serving(lab)?;
    let rows: Vec<Row> = (lab.plan.machines.iter())
        .map(|machine| {
            let pid = lab.pid(machine);
            let member = member_of(machine).filter(|_| pid.is_some());
            Row {
                name: &machine.name,
                role: machine.role,
                address: machine.address,
                namespace: &machine.namespace,
                pid,
                leader: member.is_some_and(|member| member.leader),
                ready: match machine.role {
                    Role::Master => serving.contains(&machine.name),
                    Role::Node => pid.is_some() && node_ready(&machine.name),
                    Role::Hollow => pid.is_some() && hollow == lab.plan.hollow as usize,
                },
            }
        })
        .collect();
    if json {
        println!("{}", serde_json::to_string_pretty(&serde_json::json!({"machines": rows}))?);
        return Ok(());
    }
    let width = rows.iter().map(|row| row.address.to_string().len()).fold(13, usize::max);
    println!(
        "{:<10} {:<7} {:<width$} {:<8} {:<6} {:<7} NAMESPACE",
        "NAME", "ROLE", "ADDRESS", "PID", "READY", "LEADER"
    );
    for row in rows {
        let role = match row.role {
            Role::Master => "master",
            Role::Node => "node",
            Role::Hollow => "hollow",
        };
        let pid = row.pid.map_or("-".into(), |pid| pid.to_string());
        println!(
            "{:<10} {role:<7} {:<width$} {pid:<8} {:<6} {:<7} {}",
            row.name, row.address, row.ready, row.leader, row.namespace
        );
    }
    Ok(())
}

/// Replaces this process by the command, which so has the terminal, signals and
/// exit code.
fn exec(lab: &Lab, name: &str, command: &[std::ffi::OsString]) -> anyhow::Result<ExitCode> {
    let machine = lab.machine(name)?;
    let Some((program, arguments)) = command.split_first() else { bail!("no command given") };
    let error = lab.command(machine, Path::new(program))?.args(arguments).exec();
    bail!("cannot run {} on {name}: {error}", program.display())
}
