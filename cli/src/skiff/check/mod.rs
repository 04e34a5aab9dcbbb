//! `skiff check`: finds out why a machine cannot join, or a cluster misbehaves.
//!
//! [`gather`] reads this machine, and [`machine`] judges it. With a master on this
//! machine, [`cluster`] judges the state of its API. Each problem has its cure.

mod cluster;
mod finding;
mod gather;
mod machine;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use kube::Client;
use kube::api::ListParams;
use serde::de::DeserializeOwned;
use skiff_client::Api;
use skiff_hostnet::survey::Used;
use skiff_ip::Family;
use tokio::time::timeout;

use super::args::CheckArgs;
use super::ranges::Ranges;
use super::{agent, certificates, cluster_info, member, overlaps, reach, token};
use cluster::Cluster;
use finding::{Finding, Level};

/// Time-out for a node's answer through a master.
const PATIENCE: Duration = Duration::from_secs(5);

/// Seconds by which a clock may differ from a master's.
const CLOCK_SECONDS: i64 = 10;

/// Checks this machine, the way to a master if one is given, and the cluster of a
/// master that runs here. The exit code is 1 if something does not work.
pub(super) async fn run(args: CheckArgs) -> anyhow::Result<ExitCode> {
    let masters = args.server.as_deref().map(agent::server_addresses).transpose()?;
    let masters = masters.unwrap_or_default();
    let mut findings = machine::findings(&gather::machine(&args, masters.first().copied()));
    findings.extend(ranges(&args).await?);
    for master in &masters {
        findings.push(match reach::port(*master).await.problem(*master) {
            None => Finding::ok("master", format!("{master} answers")),
            Some((problem, cure)) => Finding::error("master", problem, cure),
        });
    }
    if let (Some(urls), Some(token)) = (&args.server, &args.token) {
        for url in urls.split(',') {
            findings.extend(trust(url.trim(), token).await);
        }
    }
    if args.master.kubeconfig().exists() {
        match state(&args).await {
            Ok(state) => findings.extend(cluster::findings(&state)),
            Err(error) => findings.push(Finding::error(
                "cluster",
                format!("{error:#}"),
                "start its master on this machine: `systemctl start skiff`, or `skiff up`",
            )),
        }
    }
    match args.output {
        Some(_) => {
            println!(
                "{}",
                serde_json::to_string_pretty(&serde_json::json!({"findings": findings}))?
            )
        }
        None => print!("{}", finding::table(&findings)),
    }
    let failed = findings.iter().any(|finding| finding.level == Level::Error);
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Compares the machine's networks with the ranges of its cluster, or of a new one.
async fn ranges(args: &CheckArgs) -> anyhow::Result<Vec<Finding>> {
    let used = overlaps::used().await?;
    let kubeconfig = args.master.kubeconfig();
    let published = async { cluster_info::read(&token::client(&kubeconfig).ok()?).await.ok() };
    let published = timeout(PATIENCE, published).await.ok().flatten();
    let (whose, ranges) =
        match published.or_else(|| cluster_info::remembered(&args.master.data_dir)) {
            Some(info) => ("in this cluster", info.ranges()),
            None if args.server.is_some() || kubeconfig.exists() => {
                ("if the cluster has the defaults", Ranges::of_new_cluster(Family::V4, &[]))
            }
            None => {
                let taken: Vec<_> = used.iter().map(Used::net).collect();
                ("for a new cluster", Ranges::of_new_cluster(Family::V4, &taken))
            }
        };
    let found = overlaps::with_networks(ranges, &used);
    if found.is_empty() {
        let Ranges { cluster, service } = ranges;
        return Ok(vec![Finding::ok("ranges", format!("{cluster} and {service} {whose}"))]);
    }
    let warnings = found.iter().map(|one| {
        let cure =
            format!("renumber that network, or create the cluster with another {}", one.flag);
        Finding::warning("ranges", format!("{one} {whose}"), cure)
    });
    Ok(warnings.collect())
}

/// Checks the master's certificate by the token, and its clock.
async fn trust(url: &str, token: &str) -> Vec<Finding> {
    let client = match skiff_agent::token_client(url, token).await {
        Ok(client) => client,
        Err(error) => {
            let cure = "copy the line that `skiff token create` prints on that master";
            return vec![Finding::error("token", error.to_string(), cure)];
        }
    };
    let mut findings = vec![Finding::ok("token", "is for this master's cluster")];
    if let Some(ahead) = reach::clock_ahead(&client).await {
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

/// Reads the state of the cluster from the master of this machine.
async fn state(args: &CheckArgs) -> anyhow::Result<Cluster> {
    let kubeconfig = args.master.kubeconfig();
    let client = token::client(&kubeconfig)?;
    let group = member::group(&kubeconfig).await?;
    let nodes = list(&client).await?;
    let agents = nodes.iter().filter_map(|node: &k8s_openapi::api::core::v1::Node| {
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
    match timeout(PATIENCE, client.request_text(request)).await {
        Ok(Ok(_)) => None,
        Ok(Err(kube::Error::Api(status))) => Some(status.message.clone()),
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some("no answer in time".to_owned()),
    }
}
