//! Measures how quickly a cluster of three masters recovers after its leader is killed.
//!
//! A client measures two durations, which both start when the leader is killed:
//!
//! - The time until the next acknowledged write. The client creates a ReplicaSet every few
//!   milliseconds, and alternates between the two surviving masters. It does not wait for earlier
//!   responses. The first successful response ends the measurement.
//! - The time until the controllers act again. The client opens a watch before the leader is
//!   killed. The measurement ends when this watch reports the first pod that the ReplicaSet
//!   controller creates for the new ReplicaSets.
//!
//! The lab has no worker nodes, so these pods stay `Pending`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Parser;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, DeleteParams, ListParams, PostParams, WatchEvent, WatchParams};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use skiff_lab::{Plan, netns, process};
use skiff_tests::{Lab, client_of, eventually};

/// The interval between two attempts to write after the leader was killed.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout for one round of the benchmark.
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);
/// The port of the API servers in a lab.
const PORT: u16 = 6443;

#[derive(Parser)]
struct Args {
    /// Number of times that the leader is killed
    #[arg(long, default_value_t = 30)]
    rounds: usize,
}

/// The times from killing the leader until a write succeeded, and until the controllers acted
/// again.
struct FailoverTimes {
    write: Duration,
    controllers: Duration,
}

/// The data that the client needs to kill the leader once and to measure the recovery.
struct FailoverRound {
    number: usize,
    kubeconfig: PathBuf,
    leader: Pid,
    /// The URLs of the masters that are not killed in this round.
    survivor_urls: Vec<String>,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let lab = Lab::up_with(3, 0);
    let plan: Plan = serde_json::from_slice(&std::fs::read(lab.path().join("lab.json"))?)?;
    let mut writes = Vec::new();
    let mut controllers = Vec::new();
    for number in 0..args.rounds {
        let leader = wait_for_leader(&lab);
        let survivors = plan.masters().filter(|master| master.name != leader);
        let pid = process::running(&lab.path().join(format!("{leader}.pid")));
        let round = FailoverRound {
            number,
            kubeconfig: lab.kubeconfig(),
            leader: Pid::from_raw(
                pid.context("the process of the leader is not running")?.cast_signed(),
            ),
            survivor_urls: survivors
                .map(|master| format!("https://{}:{PORT}", master.address))
                .collect(),
        };
        let run = move || async move { Ok(round.measure_with_timeout().await) };
        let failover = netns::run_in(&plan.switch, run)??;
        writes.push(failover.write);
        controllers.push(failover.controllers);
        eprintln!(
            "round {number}: killed the leader {leader}; a write succeeded after {:.0?}, and \
             the controllers acted after {:.0?}",
            failover.write, failover.controllers
        );
        lab.lab(&["start", &leader]).ok();
    }
    println!("| after the leader's SIGKILL | median | p99 | budget |");
    println!("|---|---|---|---|");
    print_percentile_row("next acknowledged write", &mut writes, "1 s, 2 s");
    print_percentile_row("controllers active", &mut controllers, "2 s");
    Ok(())
}

fn print_percentile_row(what: &str, times: &mut [Duration], budget: &str) {
    times.sort_unstable();
    // With fewer than 100 rounds, the 99th percentile is the time of the slowest round.
    let index_of = |percent: usize| (times.len() * percent / 100).min(times.len() - 1);
    let [median, p99] = [50, 99].map(|percent| times[index_of(percent)].as_secs_f64());
    println!("| {what} | {median:.2} s | {p99:.2} s | {budget} |");
}

/// Waits until all masters are ready and a leader is elected. Returns the name of the leader.
fn wait_for_leader(lab: &Lab) -> String {
    eventually("three masters are ready and have a leader", ROUND_TIMEOUT, || {
        let machines = lab.machines();
        let ready = machines.iter().all(|machine| machine["ready"] == true);
        let leader = machines.iter().find(|machine| machine["leader"] == true);
        let name = leader.and_then(|leader| leader["name"].as_str()).filter(|_| ready);
        name.map(str::to_owned).ok_or_else(|| format!("{machines:?}"))
    })
}

impl FailoverRound {
    async fn measure_with_timeout(&self) -> anyhow::Result<FailoverTimes> {
        tokio::time::timeout(ROUND_TIMEOUT, self.kill_leader_and_measure())
            .await
            .context("the surviving masters did not take over from the killed leader in time")?
    }

    async fn kill_leader_and_measure(&self) -> anyhow::Result<FailoverTimes> {
        let mut clients = Vec::new();
        for server in &self.survivor_urls {
            let client = client_of(&self.kubeconfig, server).await;
            // Open the connection before the leader is killed, because a real client would already
            // be connected.
            client.apiserver_version().await?;
            clients.push(client);
        }
        let replica_set_apis = clients.iter().cloned().map(Api::<ReplicaSet>::default_namespaced);
        let replica_set_apis: Vec<_> = replica_set_apis.collect();
        let pods: Api<Pod> = Api::default_namespaced(clients[0].clone());
        let round_selector = format!("round={}", self.number);
        let list_params = ListParams::default().labels(&round_selector);
        let watch_params = WatchParams::default().labels(&round_selector);
        let resource_version =
            pods.list(&list_params).await?.metadata.resource_version.unwrap_or_default();
        let events = pods.watch(&watch_params, &resource_version).await?;

        kill(self.leader, Signal::SIGKILL)?;
        let killed = Instant::now();
        let write = async {
            self.write_until_acknowledged(&replica_set_apis).await?;
            anyhow::Ok(killed.elapsed())
        };
        let controllers = async {
            let mut events = std::pin::pin!(events);
            match events
                .try_next()
                .await?
                .context("the watch of pods ended before the controllers created a pod")?
            {
                WatchEvent::Added(_) => Ok(killed.elapsed()),
                other => {
                    bail!("the first event of the watch should add a pod, but it is {other:?}")
                }
            }
        };
        let (write, controllers) = tokio::try_join!(write, controllers)?;
        replica_set_apis[0].delete_collection(&DeleteParams::background(), &list_params).await?;
        Ok(FailoverTimes { write, controllers })
    }

    /// Sends create requests to the surviving masters alternately, until one request succeeds.
    async fn write_until_acknowledged(
        &self,
        replica_set_apis: &[Api<ReplicaSet>],
    ) -> anyhow::Result<()> {
        let mut ticks = tokio::time::interval(WRITE_INTERVAL);
        let mut attempts = FuturesUnordered::new();
        let mut targets = replica_set_apis.iter().cycle().zip(0..);
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    let (api, attempt) = targets.next().context("there is no surviving master to write to")?;
                    attempts.push(self.create_replica_set(api, attempt));
                }
                // Failed attempts are ignored, because they mean that no new leader is elected yet.
                Some(Ok(_)) = attempts.next() => return Ok(()),
            }
        }
    }

    async fn create_replica_set(
        &self,
        api: &Api<ReplicaSet>,
        attempt: usize,
    ) -> kube::Result<ReplicaSet> {
        let labels = json!({"round": self.number.to_string()});
        let manifest = json!({
            "metadata": {"name": format!("round-{}-{attempt}", self.number), "labels": labels},
            "spec": {
                "replicas": 1,
                "selector": {"matchLabels": {"round": self.number.to_string(), "attempt": attempt.to_string()}},
                "template": {
                    "metadata": {"labels": {"round": self.number.to_string(), "attempt": attempt.to_string()}},
                    "spec": {"containers": [{"name": "none", "image": "none"}]},
                },
            },
        });
        let body = serde_json::from_value(manifest).map_err(kube::Error::SerdeError)?;
        api.create(&PostParams::default(), &body).await
    }
}
