//! `skiff check`: finds out why a machine cannot join, or a cluster misbehaves.
//!
//! [`gather`] reads this machine, and [`machine`] judges it; [`firewall`] does both for its rules.
//! With a master here, [`cluster`] judges the state of its API. Each problem has its fix.

mod backups;
mod cluster;
mod finding;
mod firewall;
mod gather;
mod machine;
mod running;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::ListParams;
use serde::de::DeserializeOwned;
use skiff_agent::address;
use skiff_agent::cluster_settings;
use skiff_apiserver::members::Group;
use skiff_client::Api;
use skiff_hostnet::local;
use skiff_hostnet::survey::Used;
use skiff_ip::{Cidrs, Family, Ips};
use skiff_lifecycle::ranges::Ranges;
use skiff_pod_network::{features, internal_ips};
use tokio::time::timeout;

use super::{agent, member};
use crate::skiff::args::CheckArgs;
use crate::skiff::preflight::{overlaps, reachability};
use crate::skiff::{access, certificates};
use cluster::Cluster;
use finding::{Finding, Level};
use firewall::Site;
use running::Flags;

/// Time-out for a node's answer through a master.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Time-out for reading the whole cluster.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);

/// Subjects that matter only where pods run.
const OF_NODES: [&str; 7] = ["docker", "cgroups", "apparmor", "selinux", "nfs", "tunnel", "name"];

/// The fix for a token that does not work.
const NEW_TOKEN: &str = "copy the line that `skiff token create` prints on that master";

/// Seconds by which a clock may differ from a master's.
const CLOCK_SECONDS: i64 = 10;

/// Requires the kernel modules without which a node has no pods or Services.
pub(crate) async fn need_modules() -> anyhow::Result<()> {
    if features::accepts_basic_rules().await {
        return Ok(());
    }
    let ipv4 = Cidrs::from(ipnet::IpNet::default());
    let tried = tokio::task::spawn_blocking(move || features::missing_modules(ipv4)).await?;
    // Without a result, the first rule that fails tells more.
    let mut missing = tried.unwrap_or_default();
    missing.retain(|module| features::OPTIONAL_MODULES.iter().all(|one| one.0 != *module));
    if missing.is_empty() {
        return Ok(());
    }
    let version = gather::read("/proc/sys/kernel/osrelease");
    let found = machine::lacking(version.trim(), gather::installer(), &missing);
    anyhow::bail!("{}; {}", found.message, found.cure.unwrap_or_default())
}

/// Checks this machine, the way to a master if one is given, and the cluster of a
/// master that runs here. The exit code is 1 if something does not work.
pub(crate) async fn run(args: CheckArgs) -> anyhow::Result<ExitCode> {
    let given = args.server.as_deref().map(agent::server_addresses).transpose()?;
    let is_master = access::is_master(&args.master.data_dir);
    let joined =
        || (!is_master).then(|| cluster_settings::remembered_masters(&args.master.data_dir));
    let masters = given.or_else(joined).unwrap_or_default();
    let family = masters.first().map_or(Family::V4, |master| Family::of(master.ip()));
    let (pods, overlaps) = ranges(&args, family).await?;
    let flags = Flags::of(&args.master.data_dir);
    let machine = gather::machine(&args, &flags, masters.first().copied(), pods);
    let (cluster, of_cluster) =
        if is_master { own_cluster(&args).await } else { (None, Vec::new()) };
    let mut findings = machine::findings(&machine);
    let nodes = match cluster {
        Some(cluster) => cluster.nodes,
        None => known_nodes(&args.master.data_dir, &masters).await.unwrap_or_default(),
    };
    let address = Ips::first_of(machine.address.as_ref().ok().copied());
    let mut site = site(address, &flags, pods, &masters, &nodes);
    site.may_be_master |= is_master;
    findings.retain(|one| site.may_be_node || !OF_NODES.contains(&one.subject.as_str()));
    if machine.is_root && machine.has_nft {
        findings.push(firewall::finding(&site).await);
    }
    findings.extend(overlaps);
    findings.extend(
        probe_masters(&masters, flags.get("server").filter(|_| args.server.is_none())).await,
    );
    if let (Some(urls), Some(token)) = (&args.server, &args.token) {
        for url in urls.split(',') {
            findings.extend(trust(&agent::with_port(url.trim()), token).await);
        }
    }
    findings.extend(of_cluster);
    if is_master {
        findings.extend(backups::findings(&args.master.data_dir).await);
    }
    match args.output {
        Some(_) => println!("{:#}", serde_json::json!({"findings": findings})),
        None => {
            print!("{}", skiff_advice::complete(&finding::table(&findings)));
            if skiff_advice::sudo_user().is_some() && findings.iter().any(|it| it.cure.is_some()) {
                eprintln!(
                    "skiff: commands that change this machine need root; `sudo -i` opens a shell for them"
                );
            }
        }
    }
    let failed = findings.iter().any(|finding| finding.level == Level::Error);
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Warns whenever rules that a running agent leaves alone begin to stop packets.
pub(crate) async fn watch_firewall(dir: PathBuf, ips: Ips, pods: Cidrs) -> anyhow::Result<()> {
    let mut told = None;
    loop {
        skiff_pod_network::firewall::left_alone().await;
        let masters = cluster_settings::remembered_masters(&dir);
        let found = firewall::finding(&site(Some(ips), &Flags::own(), pods, &masters, &[])).await;
        if let Some(fix) = found.cure.as_ref().filter(|_| found.cure != told) {
            tracing::warn!("firewall: {}. `skiff check` tests more. The fix: {fix}", found.message);
        }
        told = found.cure;
        // Docker changes its rules for every published port.
        tokio::time::sleep(TIMEOUT).await;
    }
}

/// The cluster's nodes, as the agent of a machine that has joined may read them.
async fn known_nodes(dir: &Path, masters: &[SocketAddr]) -> Option<Vec<Node>> {
    let name = &skiff_agent::name::read(dir).ok()??;
    let lists = masters.iter().map(|master| async move {
        let node = skiff_agent::join(&format!("https://{master}"), None, dir, name, drop).await;
        timeout(TIMEOUT, list(&node.ok()?.client)).await.ok()?.ok()
    });
    join_all(lists).await.into_iter().flatten().next()
}

/// Tries the masters' ports. A running agent may have `joined` them at other URLs.
async fn probe_masters(masters: &[SocketAddr], joined: Option<String>) -> Vec<Finding> {
    let joined = joined.and_then(|urls| agent::server_addresses(&urls).ok());
    let detour = reachability::problem_of_pods(&joined.unwrap_or_default(), masters).await;
    if let Some(problem) = detour {
        return vec![Finding::error("master", problem, reachability::FIX_FOR_PODS)];
    }
    let probes = masters.iter().map(|&master| async move {
        match reachability::port(master).await.problem(master) {
            None => Finding::ok("master", format!("{master} answers")),
            Some((problem, fix)) => Finding::error("master", problem, fix),
        }
    });
    join_all(probes).await
}

/// The cluster of the master on this machine, and its findings.
async fn own_cluster(args: &CheckArgs) -> (Option<Cluster>, Vec<Finding>) {
    let judged = async {
        let group = group(args).await?;
        // Without a quorum no list is answered.
        if let Some(lost) = cluster::lost_quorum(&group) {
            return Ok((None, vec![lost]));
        }
        let state = state(args, group).await?;
        let found = cluster::findings(&state);
        anyhow::Ok((Some(state), found))
    };
    let why = match timeout(CLUSTER_TIMEOUT, judged).await {
        Ok(Ok(judged)) => return judged,
        Ok(Err(error)) => format!("{error:#}"),
        Err(_) => "its master does not answer in time".to_owned(),
    };
    let dir = &args.master.data_dir;
    let fix = match super::install::master_dir().is_some_and(|installed| installed == *dir) {
        true => "start its master with `systemctl start skiff` (or skiff-server)".to_owned(),
        false => format!("start its master {}", crate::advice::start(dir)),
    };
    (None, vec![Finding::error("cluster", why, fix)])
}

/// This machine's addresses, ports and peers.
fn site(
    address: Option<Ips>,
    flags: &Flags,
    pods: Cidrs,
    masters: &[SocketAddr],
    nodes: &[Node],
) -> Site {
    let local = local::addresses().unwrap_or_default();
    let interface = |ip| local.iter().find(|one| one.1 == ip).map(|one| one.0.as_str());
    let bound = flags.get::<Ips>("bind-address").filter(|ips| !ips.primary().is_unspecified());
    let known = flags.get::<Ips>("node-ip").or(bound).or(address);
    let own = known.and_then(|known| address::of_node(known, pods).ok());
    let addresses = pods.families().map(|family| {
        let ip = own.and_then(|own| own.get(family)).unwrap_or(family.unspecified());
        // An address may have a label such as eth0:1.
        let name = interface(ip).and_then(|label| label.split(':').next());
        (name.unwrap_or("?").to_owned(), ip)
    });
    let nodes =
        nodes.iter().filter(|node| !skiff_api::node::is_hollow(node)).filter_map(internal_ips);
    let nodes: Vec<_> = nodes.flat_map(Ips::iter).collect();
    let is_node = nodes.iter().any(|ip| interface(*ip).is_some());
    let peers = masters.iter().map(SocketAddr::ip).chain(nodes);
    Site {
        cluster: pods,
        addresses: addresses.collect(),
        peers: peers.filter(|ip| interface(*ip).is_none()).collect(),
        api_port: flags.get("api-port").or(masters.first().map(SocketAddr::port)).unwrap_or(6443),
        agent_port: flags.get("agent-port").unwrap_or(10250),
        may_be_master: masters.is_empty(),
        may_be_node: is_node || !flags.is_server(),
        has_gateway: gather::is_taken(skiff_api::gateway::ADMIN_PORT),
        has_mesh: gather::is_taken(skiff_api::mesh::ADMIN_PORT),
        exports_volumes: !gather::read(skiff_api::shared_volume::EXPORTS_FILE).is_empty(),
    }
}

/// Compares the machine's networks with the ranges of its cluster, or of a new one. Returns the
/// pods' range, too.
async fn ranges(args: &CheckArgs, family: Family) -> anyhow::Result<(Cidrs, Vec<Finding>)> {
    let used = overlaps::used().await?;
    let dir = &args.master.data_dir;
    let published = async { cluster_settings::read(&access::client(dir).ok()?).await.ok() };
    let published = timeout(TIMEOUT, published).await.ok().flatten();
    let (whose, ranges) = match published.or_else(|| cluster_settings::remembered(dir)) {
        Some(info) => ("in this cluster", Ranges::of(&info)),
        None if args.server.is_some() || access::is_master(dir) => {
            ("if the cluster has the defaults", Ranges::of_new_cluster(family, &[]))
        }
        None => {
            let taken: Vec<_> = used.iter().map(Used::net).collect();
            ("for a new cluster", Ranges::of_new_cluster(Family::V4, &taken))
        }
    };
    let found = overlaps::with_networks(ranges, &used);
    if found.is_empty() {
        let Ranges { cluster, service } = ranges;
        return Ok((
            cluster,
            vec![Finding::ok("ranges", format!("{cluster} and {service} {whose}"))],
        ));
    }
    let warnings = found.iter().map(|one| {
        let fix = format!("renumber that network, or create the cluster with another {}", one.flag);
        Finding::warning("ranges", format!("{one} {whose}"), fix)
    });
    Ok((ranges.cluster, warnings.collect()))
}

/// Checks the master's certificate by the token, the token's secret, and the master's clock.
async fn trust(url: &str, token: &str) -> Vec<Finding> {
    let client = match skiff_agent::token_client(url, token).await {
        Ok(client) => client,
        Err(error) => {
            let fix = match error.is_wrong_name() {
                true => "use a name of its certificate, or give the master this one with --tls-san",
                false => NEW_TOKEN,
            };
            return vec![Finding::error("token", error.to_string(), fix)];
        }
    };
    let mut findings = vec![match timeout(TIMEOUT, client.list_core_api_versions()).await {
        Ok(Ok(_)) => Finding::ok("token", "is for this master's cluster"),
        Ok(Err(kube::Error::Api(status))) if status.code == 401 => {
            Finding::error("token", "has expired, was deleted or is mistyped", NEW_TOKEN)
        }
        _ => Finding::warning("token", "the master does not confirm it", "`skiff check` there"),
    }];
    if let Some(ahead) = reachability::clock_ahead(&client).await {
        findings.push(match ahead.abs() {
            ..=CLOCK_SECONDS => Finding::ok("time", "agrees with the master's"),
            seconds => Finding::warning(
                "time",
                format!(
                    "{seconds}s {} the master's",
                    if ahead > 0 { "ahead of" } else { "behind" }
                ),
                "timedatectl set-ntp true, on both machines",
            ),
        });
    }
    findings
}

/// The masters. Only the leader knows whether the others answer, so a follower tries their ports.
async fn group(args: &CheckArgs) -> anyhow::Result<Group> {
    let mut group = member::group(&args.master.data_dir).await?;
    for other in group.members.iter_mut().filter(|member| member.id != group.member) {
        if let (None, Ok(address)) = (other.active, other.address.parse()) {
            other.active = Some(reachability::port(address).await == reachability::Port::Open);
        }
    }
    Ok(group)
}

/// Reads the state of the cluster from the master of this machine.
async fn state(args: &CheckArgs, group: Group) -> anyhow::Result<Cluster> {
    let client = access::client(&args.master.data_dir)?;
    let nodes = list(&client).await?;
    let agents = nodes.iter().filter_map(|node: &Node| {
        let name = node.metadata.name.clone()?;
        let asked = client.clone();
        Some(async move { (agent_error(&asked, &name).await, name) })
    });
    let silent_agents: BTreeMap<_, _> = (join_all(agents).await.into_iter())
        .filter_map(|(error, name)| Some((name, error?)))
        .collect();
    Ok(Cluster {
        now: Timestamp::now(),
        group: Some(group),
        certificates: certificates::of(&args.master.data_dir),
        nodes,
        silent_agents,
        leases: list(&client).await?,
        pods: list(&client).await?,
        services: list(&client).await?,
        slices: list(&client).await?,
        claims: list(&client).await?,
    })
}

async fn list<K>(client: &Client) -> anyhow::Result<Vec<K>>
where
    K: kube::Resource<DynamicType = ()> + Clone + DeserializeOwned + std::fmt::Debug,
{
    Ok(Api::<K>::all(client.clone()).list(&ListParams::default()).await?)
}

/// The error of a master that asks a node's agent.
async fn agent_error(client: &Client, node: &str) -> Option<String> {
    let path = format!("/api/v1/nodes/{node}/proxy/healthz");
    let request = http::Request::get(path).body(Vec::new()).ok()?;
    match timeout(TIMEOUT, client.request_text(request)).await {
        Ok(Ok(_)) => None,
        Ok(Err(kube::Error::Api(status))) => Some(status.message.clone()),
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some("no answer in time".to_owned()),
    }
}
