//! `skiff check`: finds out why a machine cannot join a cluster, or why a cluster misbehaves.
//!
//! [`gather`] collects facts about this machine, and the module `machine` turns them into findings.
//! [`firewall`] does both for the firewall rules. If this machine is a master, [`cluster`] also
//! checks the objects in the API. Each problem is reported together with a fix.

mod backups;
mod cluster;
mod disk;
mod finding;
mod firewall;
mod firewall_watch;
mod gather;
mod lost_volumes;
mod machine;
pub(super) mod newest_copy;
mod nft;
mod running;
mod schedules;
mod shims;
mod upgrade;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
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
use skiff_agent::{JoinError, ServerError};
use skiff_apiserver::members::Group;
use skiff_client::Api;
use skiff_lifecycle::ranges::Ranges;
use skiff_network_host::local;
use skiff_network_host::survey::Used;
use skiff_network_pods::{features, internal_ips};
use skiff_util::ip::{Cidrs, Family, Ips};
use tokio::time::timeout;

use super::{agent, member};
use crate::skiff::args::CheckArgs;
use crate::skiff::preflight::{overlaps, reachability};
use crate::skiff::{access, certificates};
pub(super) use backups::fetch_reports;
use cluster::ClusterState;
use finding::{Finding, Level};
use firewall::MachineNetwork;
pub(crate) use firewall_watch::FirewallWatch;
use running::ProcessFlags;

/// Time-out for one request to a master, including a request that the master forwards to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time-out for reading the state of the whole cluster.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);

/// The names of the checks that matter only on a machine that runs pods. On other machines,
/// `skiff check` leaves their results out.
const NODE_ONLY_SUBJECTS: [&str; 9] =
    ["docker", "shims", "cgroups", "apparmor", "selinux", "nfs", "ca-bundle", "tunnel", "name"];

/// The fix that is suggested if a join token does not work.
const NEW_TOKEN_FIX: &str = "copy the line that `skiff token create` prints on that master";

/// The number of seconds by which this machine's clock may differ from a master's clock.
const MAX_CLOCK_SKEW_SECONDS: i64 = 10;

/// Fails if the kernel lacks a module that a node needs for pods or Services.
pub(crate) async fn fail_if_kernel_modules_missing() -> anyhow::Result<()> {
    if features::accepts_basic_rules().await {
        return Ok(());
    }
    let ipv4 = Cidrs::from(ipnet::IpNet::default());
    let probe_result = tokio::task::spawn_blocking(move || features::missing_modules(ipv4)).await?;
    // If the test for missing kernel modules has itself failed, assume that no module is missing.
    // If one is missing after all, a firewall rule will fail later with a more useful error.
    let mut missing = probe_result.unwrap_or_default();
    missing
        .retain(|module| features::OPTIONAL_MODULES.iter().all(|(optional, _)| optional != module));
    if missing.is_empty() {
        return Ok(());
    }
    let version = gather::read_or_empty("/proc/sys/kernel/osrelease");
    let finding =
        machine::missing_modules_finding(version.trim(), gather::install_command(), &missing);
    anyhow::bail!("{}; {}", finding.message, finding.cure.unwrap_or_default())
}

/// Checks this machine, and its connection to a master if one is given. If this machine is a
/// master, also checks the cluster. The exit code is 1 if any finding is an error.
pub(crate) async fn run(args: CheckArgs) -> anyhow::Result<ExitCode> {
    let given = args.server.as_deref().map(agent::server_addresses).transpose()?;
    let is_master = access::is_master_dir(&args.master.data_dir);
    let remembered =
        || (!is_master).then(|| cluster_settings::remembered_masters(&args.master.data_dir));
    let masters = given.or_else(remembered).unwrap_or_default();
    let family = masters.first().map_or(Family::V4, |master| Family::of(master.ip()));
    let (pods, overlaps) = check_ip_ranges(&args, family).await?;
    let flags = ProcessFlags::for_data_dir(&args.master.data_dir);
    let machine = gather::inspect_this_machine(&args, &flags, masters.first().copied(), pods);
    let (cluster, mut cluster_findings) =
        if is_master { check_local_cluster(&args).await } else { (None, Vec::new()) };
    if is_master {
        let dir = &args.master.data_dir;
        cluster_findings.extend(backups::check_scheduled_backups(dir, cluster.as_ref()).await);
    }
    if let Some(cluster) = &cluster {
        cluster_findings.extend(lost_volumes::findings(&args.master.data_dir, cluster).await);
    }
    let mut findings = machine::check_machine_requirements(&machine);
    let nodes = match cluster {
        Some(cluster) => cluster.nodes,
        None => list_nodes_as_agent(&args.master.data_dir, &masters).await.unwrap_or_default(),
    };
    let address = Ips::first_of(machine.address.as_ref().ok().copied());
    let mut site = describe_machine_network(address, &flags, pods, &masters, &nodes);
    site.may_be_master |= is_master;
    findings.retain(|finding| {
        site.may_be_node || !NODE_ONLY_SUBJECTS.contains(&finding.subject.as_str())
    });
    if machine.is_root && machine.has_nft {
        findings.extend(nft::check_nft_reads_rules().await);
        findings.push(firewall::check_firewalls(&site).await);
    }
    findings.extend(overlaps);
    findings.extend(
        check_masters_are_reachable(
            &masters,
            flags.get("server").filter(|_| args.server.is_none()),
        )
        .await,
    );
    if let Some(urls) = &args.server
        && let Some(token) = &args.token
    {
        for url in urls.split(',') {
            findings
                .extend(check_token_and_clock(&agent::with_default_port(url.trim()), token).await);
        }
    }
    findings.extend(cluster_findings);
    for reminder in super::key::take_away::reminders(&args.master.data_dir) {
        findings.push(Finding::warning("recovery key", reminder.problem, reminder.fix));
    }
    match args.output {
        Some(_) => println!("{:#}", serde_json::json!({"findings": findings})),
        None => {
            print!("{}", skiff_util::advice::complete(&finding::format_table(&findings)));
            if skiff_util::advice::sudo_user().is_some()
                && findings.iter().any(|finding| finding.cure.is_some())
            {
                eprintln!(
                    "skiff: commands that change this machine need root; `sudo -i` opens a shell \
                     for them"
                );
            }
        }
    }
    let failed = findings.iter().any(|finding| finding.level == Level::Error);
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Lists the cluster's nodes with the credentials of this machine's agent. Returns `None` if the
/// machine has not joined, or if no master responds.
async fn list_nodes_as_agent(dir: &Path, masters: &[SocketAddr]) -> Option<Vec<Node>> {
    let name = &skiff_agent::name::read(dir).ok()??;
    let lists = masters.iter().map(|master| async move {
        let node = skiff_agent::join(&format!("https://{master}"), None, dir, name, drop).await;
        timeout(REQUEST_TIMEOUT, list_all_objects(&node.ok()?.client)).await.ok()?.ok()
    });
    join_all(lists).await.into_iter().flatten().next()
}

/// Checks that the ports of the masters are reachable. `joined_urls` are the URLs that a running
/// agent used to join. They may differ from the addresses in `masters`.
async fn check_masters_are_reachable(
    masters: &[SocketAddr],
    joined_urls: Option<String>,
) -> Vec<Finding> {
    let joined_addresses = joined_urls.and_then(|urls| agent::server_addresses(&urls).ok());
    let pod_problem = reachability::explain_if_pods_cannot_reach_api(
        &joined_addresses.unwrap_or_default(),
        masters,
    )
    .await;
    if let Some(problem) = pod_problem {
        return vec![Finding::error("master", problem, reachability::FIX_FOR_POD_API_ACCESS)];
    }
    let probes = masters.iter().map(|&master| async move {
        match reachability::probe_port(master).await.problem_and_fix(master) {
            None => Finding::ok("master", format!("{master} answers")),
            Some((problem, fix)) => Finding::error("master", problem, fix),
        }
    });
    join_all(probes).await
}

/// Checks the cluster of this machine's master. Returns the cluster's state, if it could be read,
/// and the findings.
async fn check_local_cluster(args: &CheckArgs) -> (Option<ClusterState>, Vec<Finding>) {
    let check = async {
        let group = read_raft_group(args).await?;
        // Without a quorum, the master cannot serve list requests, so stop here.
        if let Some(lost) = cluster::lost_quorum_finding(&group) {
            return Ok((None, vec![lost]));
        }
        let state = read_cluster_state(args, group).await?;
        let mut findings = cluster::findings(&state);
        let client = access::admin_client(&args.master.data_dir)?;
        findings.extend(upgrade::findings(&client, &state.nodes).await?);
        anyhow::Ok((Some(state), findings))
    };
    let why = match timeout(CLUSTER_TIMEOUT, check).await {
        Ok(Ok(checked)) => return checked,
        Ok(Err(error)) => format!("{error:#}"),
        Err(_) => "this machine's master does not answer in time".to_owned(),
    };
    let dir = &args.master.data_dir;
    let fix = match super::install::master_dir().is_some_and(|installed| installed == *dir) {
        true => "start its master with `systemctl start skiff` (or skiff-server)".to_owned(),
        false => format!("start its master {}", crate::advice::how_to_start_cluster(dir)),
    };
    (None, vec![Finding::error("cluster", why, fix)])
}

/// Collects this machine's addresses, ports and peers for the firewall check.
fn describe_machine_network(
    address: Option<Ips>,
    flags: &ProcessFlags,
    pods: Cidrs,
    masters: &[SocketAddr],
    nodes: &[Node],
) -> MachineNetwork {
    let local = local::addresses().unwrap_or_default();
    let interface = |ip| {
        let (name, _) = local.iter().find(|(_, local_ip)| *local_ip == ip)?;
        Some(name.as_str())
    };
    let bound = flags.get::<Ips>("bind-address").filter(|ips| !ips.primary().is_unspecified());
    let known = flags.get::<Ips>("node-ip").or(bound).or(address);
    let node_ips = known.and_then(|known| address::of_node(known, pods).ok());
    let addresses = pods.families().map(|family| {
        let ip = node_ips.and_then(|ips| ips.get(family)).unwrap_or(family.unspecified());
        // The interface name of an address may be a label such as `eth0:1`. Use only the part
        // before the colon.
        let name = interface(ip).and_then(|label| label.split(':').next());
        (name.unwrap_or("?").to_owned(), ip)
    });
    let nodes =
        nodes.iter().filter(|node| !skiff_api::node::is_hollow(node)).filter_map(internal_ips);
    let nodes: Vec<_> = nodes.flat_map(Ips::iter).collect();
    let is_node = nodes.iter().any(|ip| interface(*ip).is_some());
    // If no Node is known, then any master may also be a node.
    let has_no_node = |master: &IpAddr| !nodes.is_empty() && !nodes.contains(master);
    let masters_without_node = masters.iter().map(SocketAddr::ip).filter(has_no_node).collect();
    let peers = masters.iter().map(SocketAddr::ip).chain(nodes);
    MachineNetwork {
        cluster: pods,
        addresses: addresses.collect(),
        peers: peers.filter(|ip| interface(*ip).is_none()).collect(),
        masters_without_node,
        api_port: flags.get("api-port").or(masters.first().map(SocketAddr::port)).unwrap_or(6443),
        agent_port: flags.get("agent-port").unwrap_or(10250),
        may_be_master: masters.is_empty(),
        may_be_node: is_node || !flags.is_server(),
        has_gateway: gather::is_tcp_port_taken(skiff_api::gateway::ADMIN_PORT),
        has_mesh: gather::is_tcp_port_taken(skiff_api::mesh::ADMIN_PORT),
        exports_volumes: !gather::read_or_empty(skiff_api::shared_volume::EXPORTS_FILE).is_empty(),
    }
}

/// Checks whether the machine's networks overlap the IP ranges of its cluster, or the ranges that a
/// new cluster would get. Returns the pod IP ranges and the findings.
async fn check_ip_ranges(
    args: &CheckArgs,
    family: Family,
) -> anyhow::Result<(Cidrs, Vec<Finding>)> {
    let used = overlaps::ranges_used_by_machine().await?;
    let dir = &args.master.data_dir;
    let published = async { cluster_settings::read(&access::admin_client(dir).ok()?).await.ok() };
    let published = timeout(REQUEST_TIMEOUT, published).await.ok().flatten();
    let (origin, ranges) = match published.or_else(|| cluster_settings::remembered(dir)) {
        Some(info) => ("in this cluster", Ranges::of(&info)),
        None if args.server.is_some() || access::is_master_dir(dir) => {
            ("if the cluster has the defaults", Ranges::of_new_cluster(family, &[]))
        }
        None => {
            let taken: Vec<_> = used.iter().map(Used::net).collect();
            ("for a new cluster", Ranges::of_new_cluster(Family::V4, &taken))
        }
    };
    let conflicts = overlaps::overlaps_with_networks(ranges, &used);
    if conflicts.is_empty() {
        let Ranges { cluster, service } = ranges;
        return Ok((
            cluster,
            vec![Finding::ok("ranges", format!("{cluster} and {service} {origin}"))],
        ));
    }
    let warnings = conflicts.iter().map(|overlap| {
        let fix = format!(
            "give that network another address range, or create the cluster with another {}",
            overlap.flag
        );
        Finding::warning("ranges", format!("{overlap} {origin}"), fix)
    });
    Ok((ranges.cluster, warnings.collect()))
}

/// Checks that the join token matches the master's certificate, and that the master accepts the
/// token. Also checks that the master's clock agrees with this machine's clock.
async fn check_token_and_clock(url: &str, token: &str) -> Vec<Finding> {
    let client = match skiff_agent::token_client(url, token).await {
        Ok(client) => client,
        Err(error) => {
            let fix = match error {
                JoinError::Server { why: ServerError::WrongName(_), .. } => {
                    "use a name that is in the master's certificate, or add this name to the \
                     certificate with --tls-san"
                }
                _ => NEW_TOKEN_FIX,
            };
            return vec![Finding::error("token", error.to_string(), fix)];
        }
    };
    let mut findings =
        vec![match timeout(REQUEST_TIMEOUT, client.list_core_api_versions()).await {
            Ok(Ok(_)) => Finding::ok("token", "is for this master's cluster"),
            Ok(Err(kube::Error::Api(status))) if status.code == 401 => {
                Finding::error("token", "has expired, was deleted or is mistyped", NEW_TOKEN_FIX)
            }
            _ => Finding::warning(
                "token",
                "the master did not confirm that the token is valid",
                "run `skiff check` on the master",
            ),
        }];
    if let Some(ahead) = reachability::seconds_ahead_of_server(&client).await {
        findings.push(match ahead.abs() {
            ..=MAX_CLOCK_SKEW_SECONDS => Finding::ok("time", "agrees with the master's clock"),
            seconds => Finding::warning(
                "time",
                format!(
                    "{seconds}s {} the master's clock",
                    if ahead > 0 { "ahead of" } else { "behind" }
                ),
                "timedatectl set-ntp true, on both machines",
            ),
        });
    }
    findings
}

/// Reads the members of the Raft group. Only the leader knows whether the other members respond, so
/// on a follower this function probes their ports.
async fn read_raft_group(args: &CheckArgs) -> anyhow::Result<Group> {
    let mut group = member::fetch_raft_group(&args.master.data_dir).await?;
    for other in group.members.iter_mut().filter(|member| member.id != group.member) {
        if other.active.is_none()
            && let Ok(address) = other.address.parse()
        {
            other.active =
                Some(reachability::probe_port(address).await == reachability::PortState::Open);
        }
    }
    Ok(group)
}

/// Reads the state of the cluster from the master of this machine.
async fn read_cluster_state(args: &CheckArgs, group: Group) -> anyhow::Result<ClusterState> {
    let client = access::admin_client(&args.master.data_dir)?;
    let nodes = list_all_objects(&client).await?;
    let agents = nodes.iter().filter_map(|node: &Node| {
        let name = node.metadata.name.clone()?;
        let client = client.clone();
        Some(async move { (agent_health_error(&client, &name).await, name) })
    });
    let silent_agents: BTreeMap<_, _> = (join_all(agents).await.into_iter())
        .filter_map(|(error, name)| Some((name, error?)))
        .collect();
    Ok(ClusterState {
        now: Timestamp::now(),
        group: Some(group),
        certificates: certificates::read_certificates(&args.master.data_dir),
        nodes,
        unreachable_agents: silent_agents,
        leases: list_all_objects(&client).await?,
        pods: list_all_objects(&client).await?,
        services: list_all_objects(&client).await?,
        slices: list_all_objects(&client).await?,
        claims: list_all_objects(&client).await?,
        volumes: list_all_objects(&client).await?,
    })
}

async fn list_all_objects<K>(client: &Client) -> anyhow::Result<Vec<K>>
where
    K: kube::Resource<DynamicType = ()> + Clone + DeserializeOwned + std::fmt::Debug,
{
    Ok(Api::<K>::all(client.clone()).list(&ListParams::default()).await?)
}

/// Requests the health of a node's agent through the master. Returns the error message if the
/// request fails.
async fn agent_health_error(client: &Client, node: &str) -> Option<String> {
    let path = format!("/api/v1/nodes/{node}/proxy/healthz");
    let request = http::Request::get(path).body(Vec::new()).ok()?;
    match timeout(REQUEST_TIMEOUT, client.request_text(request)).await {
        Ok(Ok(_)) => None,
        Ok(Err(kube::Error::Api(status))) => Some(status.message.clone()),
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some("the node's agent did not respond in time".to_owned()),
    }
}
