//! `skiff lab save` and `reset`: save the state of a lab, and later return the lab to that state.

use std::collections::BTreeSet;
use std::fs::File;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use futures::StreamExt;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::json;
use skiff_api::pod::{is_ready, is_terminal, node_name};
use skiff_apiserver::pki;
use skiff_client::{Api, Change, Reflector};
use skiff_lab::saved::{States, need_whole};
use skiff_lab::{Lab, Machine};
use skiff_lifecycle::access::{Later, Plan};
use skiff_lifecycle::disk::{has_store, store_dir};
use skiff_store::StoreConfig;
use tokio::time::timeout;

use super::{front, power, slow, up};
use crate::skiff::args::lab::SaveArgs;
use crate::skiff::certificates::format_time_between;
use crate::skiff::revocations;
use crate::skiffctl::shared::output::align_columns;

/// `skiff lab reset` waits this long for nodes and pods. The restarted nodes must send a heartbeat,
/// and the pods that were ready in the saved state must become ready again.
const PODS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn save(lab: &Lab, lock: &File, args: &SaveArgs) -> anyhow::Result<()> {
    let states = States::of(lab, lock);
    let name = &args.state.name;
    let began = Instant::now();
    let dir = &lab.plan.dir;
    if args.list {
        let mut rows = vec![vec!["NAME".to_owned(), "AGE".to_owned()]];
        for (name, saved) in states.list() {
            rows.push(vec![name, format_time_between(saved.try_into()?, Timestamp::now())]);
        }
        print!("{}", align_columns(&rows));
    } else if args.delete {
        states.delete(name)?;
        println!("skiff: the state {name} is deleted");
        eprintln!("skiff: deleted a saved state of the lab in {}", dir.display());
    } else {
        need_whole(lab)?;
        power::run_while_machines_are_paused(lab, || states.stage()).await??;
        states.commit(name)?;
        let seconds = began.elapsed().as_secs_f64();
        skiff_util::console::print_advice(&format!(
            "skiff: saved in {seconds:.2}s; `skiff lab reset {name}` returns to this state, and \
             erases newer data in volumes"
        ));
        let advice = format!("to return to it, run `skiff lab reset {name}`");
        skiff_util::console::report_if_piped(&format!(
            "saved a state of the lab in {}; {advice}",
            dir.display()
        ));
        let is_down = |machine: &&Machine| lab.pid(machine).is_none() && !lab.is_vacant(machine);
        for machine in lab.plan.machines.iter().filter(is_down) {
            eprintln!(
                "skiff: {} is down now, but it will run after a reset to this state, because a \
                 saved state does not record which machines are stopped",
                machine.name
            );
        }
    }
    Ok(())
}

pub(super) async fn reset(lab: &Lab, lock: &File, name: &str) -> anyhow::Result<()> {
    let states = States::of(lab, lock);
    let began = Instant::now();
    up::require_docker_on_all_nodes(lab)?;
    // Start the lab's router first, so that a failure stops the reset before anything is changed.
    lab.connect(&[])?;
    let later = Later::of_record(revocations::read_lab_revocations(&lab.plan.dir)?);
    revocations::share_within_lab(lab)?;
    let lab = &mut states.restore(name)?;
    revocations::share_within_lab(lab)?;
    front::ensure_api_port(lab, None)?;
    let access = prepare_restored_stores(lab, &later)
        .context("cannot prepare the saved stores of the masters for the restart")?;
    for line in access.report_revoked(&lab.plan.dir) {
        eprintln!("skiff: {}", skiff_util::advice::complete(&line));
    }
    lab.ensure_network()?;
    lab.heal()?;
    let mut client = up::start_masters(lab, &lab.plan.machines).await?;
    let mut missing = reset_pods_to_pending(lab, &client).await.context("cannot list the pods")?;
    states.finish_reset()?;
    let restarted = Timestamp::now();
    if lab.plan.masters().any(|master| lab.is_node(master)) {
        // During a reset, the masters first start without their node agents. This keeps the agents
        // from seeing the pods before the pods are Pending again. The pods are Pending now, so
        // restart the masters with their agents.
        lab.plan.masters().try_for_each(|master| lab.stop(master))?;
        client = up::start_masters(lab, &lab.plan.machines).await?;
    }
    up::start_nodes(lab, &client, &lab.plan.machines).await?;
    up::report_vacant_machines(lab);
    let started_nodes = lab.nodes().filter(|node| !lab.is_vacant(node));
    let mut nodes_without_heartbeat =
        BTreeSet::from_iter(started_nodes.map(|node| node.name.clone()));
    let agents_run =
        !slow::fetch_slow_motion_mode(lab).await.paused.iter().any(|part| part == "agents");
    let recovered = async {
        if !agents_run {
            return;
        }
        wait_for_heartbeats(client.clone(), &mut nodes_without_heartbeat, restarted).await;
        wait_for_pods(client.clone(), &mut missing).await;
    };
    let is_late = timeout(PODS_TIMEOUT, recovered).await.is_err();
    if is_late {
        if let Some(node) = nodes_without_heartbeat.first() {
            bail!(
                "{node} does not come back after the reset; its log is {}",
                lab.log(lab.machine(node)?).display()
            );
        }
        eprintln!(
            "warning: these pods are not ready again yet: {}",
            Vec::from_iter(missing).join(", ")
        );
    }
    println!("skiff: lab reset to {name} in {:.2}s", began.elapsed().as_secs_f64());
    Ok(())
}

/// Updates the masters' stores after `skiff lab reset` has restored them from a saved copy. It
/// makes the same two changes as `skiff restore`:
///
/// - Credentials that were revoked after the copy was saved are revoked again. `later_revocations` lists them.
/// - The revisions are advanced, so that clients that have seen the discarded changes must list
///   their objects again.
fn prepare_restored_stores(lab: &Lab, later_revocations: &Later) -> anyhow::Result<Plan> {
    let mut stores = Vec::new();
    for dir in
        lab.plan.masters().map(|master| lab.plan.data_dir(master)).filter(|dir| has_store(dir))
    {
        let config = StoreConfig::new(store_dir(&dir), pki::encryption_key(&dir)?);
        let decryption_keys = pki::read_key_history(&pki::dir(&dir))?;
        stores.push(StoreConfig { decryption_keys, ..config });
    }
    let mut access = Plan::default();
    skiff_store::advance_revisions(&stores, &mut |saved| {
        access = Plan::new(saved, later_revocations);
        access.writes()
    })?;
    Ok(access)
}

/// Sets the pods on the lab's nodes back to `Pending`. Returns the keys of the pods that were
/// ready, except for the pods on vacant machines, which no agent will start.
///
/// After a reset, the pods' containers no longer exist. Without this step, the agents would count
/// that as a crash, and pods that may not restart would fail.
async fn reset_pods_to_pending(lab: &Lab, client: &Client) -> kube::Result<BTreeSet<String>> {
    let mut pods = Api::<Pod>::all(client.clone()).list(&ListParams::default()).await?;
    pods.retain(|pod| {
        let node = pod.spec.as_ref().and_then(|spec| lab.plan.machine(spec.node_name.as_ref()?));
        node.is_some() && !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none()
    });
    let renew = async |pod: &Pod| {
        let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let agent_conditions =
            ["PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready"];
        let other_conditions = Vec::from_iter(
            conditions.filter(|condition| !agent_conditions.contains(&&*condition.type_)),
        );
        let status = Patch::Merge(json!({"status": {
            "phase": "Pending", "conditions": other_conditions, "startTime": null, "podIP": null, "podIPs": null,
            "initContainerStatuses": null, "containerStatuses": null,
        }}));
        let api = Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
        if let Err(error) =
            api.patch_status(&pod.name_any(), &PatchParams::default(), &status).await
        {
            eprintln!(
                "warning: cannot reset the status of pod {}, so it counts as restarted: \
                 {error}. Its containers no longer exist, and the node's agent will treat that \
                 as a crash",
                pod_key(pod)
            );
        }
    };
    futures::stream::iter(&pods).for_each_concurrent(16, renew).await;
    pods.retain(|pod| !lab.vacant_machines().any(|machine| machine.name == node_name(pod)));
    Ok(pods.iter().filter(|pod| is_ready(pod)).map(pod_key).collect())
}

/// Waits until every node in `silent` has renewed its Lease at or after `since`. Removes each such
/// node from the set. The nodes' Ready conditions cannot be used instead, because `skiff lab reset`
/// has just restored their old values.
async fn wait_for_heartbeats(client: Client, silent: &mut BTreeSet<String>, since: Timestamp) {
    let mut leases =
        Reflector::new(Api::<Lease>::namespaced(client, "kube-node-lease"), Default::default());
    while !silent.is_empty() {
        if let Change::Put(lease) = leases.next().await
            && lease.spec.iter().flat_map(|spec| &spec.renew_time).any(|time| time.0 >= since)
        {
            silent.remove(&lease.name_any());
        }
    }
}

/// Waits until `missing` is empty. A pod is removed from the set when it becomes ready, finishes or
/// is deleted.
async fn wait_for_pods(client: Client, missing: &mut BTreeSet<String>) {
    let mut pods = Reflector::new(Api::<Pod>::all(client), Default::default()).keyed(pod_key);
    while !missing.is_empty() {
        match pods.next().await {
            Change::Put(pod) if !is_ready(&pod) && !is_terminal(&pod) => {}
            Change::Put(pod) | Change::Delete(pod) => drop(missing.remove(&pod_key(&pod))),
            Change::Listed(all) => missing.retain(|pod| all.contains(pod)),
            Change::Listing => {}
        }
    }
}

pub(super) fn pod_key(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any())
}
