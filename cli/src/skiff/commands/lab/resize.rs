//! `skiff lab add` and `remove`: add machines to a running lab, and remove machines from it.
//!
//! A removal erases the machine's data, so it needs `--force` if the machine stores the files of a
//! volume. A master is removed only if the other masters keep a quorum.

use std::io::{IsTerminal, stderr, stdin};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{DeleteParams, ListParams};
use kube::{Client, ResourceExt};
use skiff_api::meta::controller_of;
use skiff_api::node::{is_hollow, is_ready};
use skiff_api::pod::{is_terminal, node_name};
use skiff_client::Api;
use skiff_lab::{Lab, Machine, Role};

use super::masters::{self, is_member_on_machine, serving_master_names, wait_for_healthy_api};
use super::{front, power, slow, up};
use crate::skiff::access::ignore_status_code;
use crate::skiff::commands::{member, user};

/// The flags for `skiffctl drain`. The grace period is short, so that students do not have to wait
/// for processes that ignore SIGTERM.
const DRAIN_FLAGS: &str =
    "--ignore-daemonsets --delete-emptydir-data --force --grace-period=5 --timeout=60s";
/// How long to retry the removal of a master from its Raft group.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn add_machines_to_lab(
    mut lab: Lab,
    role: Role,
    count: u32,
) -> anyhow::Result<()> {
    wait_for_healthy_api(&lab).await?;
    if role == Role::Master {
        let serving = serving_master_names(&lab)?;
        for Machine { name, .. } in lab.plan.masters() {
            ensure!(
                serving.contains(name),
                "{name} does not serve requests; first run `skiff lab start {name}`, or if it \
                 is lost for good, `skiff lab remove {name}`"
            );
        }
    }
    let added = lab.plan.add(role, count)?;
    up::require_docker_on_all_nodes(&lab)?;
    lab.save()?;
    let names = Vec::from_iter(added.iter().map(|machine| machine.name.as_str()));
    up::start(&lab, &added).await.with_context(|| {
        let names = names.join(" ");
        format!(
            "the new machines did not join (`skiff lab up` tries again, and \
             `skiff lab remove {names}` removes them)"
        )
    })?;
    added.iter().for_each(|machine| println!("skiff: {} joined the lab", machine.name));
    eprintln!("skiff: added {} to the lab in {}", names.join(", "), lab.plan.dir.display());
    if role == Role::Master {
        propagate_master_list(&lab).await?;
        warn_if_even_master_count(&lab);
    }
    Ok(())
}

pub(super) async fn remove(mut lab: Lab, machines: &[Machine], force: bool) -> anyhow::Result<()> {
    let keeps_a_master = lab.plan.masters().any(|master| !machines.contains(master));
    ensure!(
        keeps_a_master,
        "a lab needs a master; `skiff lab down` removes the whole lab, and erases its volumes"
    );
    for machine in machines.iter().filter(|_| !force) {
        fail_if_machine_stores_volumes(&lab, machine)?;
    }
    if !force && stdin().is_terminal() && stderr().is_terminal() {
        confirm_loss_of_pods(&wait_for_healthy_api(&lab).await?, machines).await?;
    }
    for machine in machines {
        let client = wait_for_healthy_api(&lab).await?;
        eprintln!("skiff: removing {} from the lab in {}", machine.name, lab.plan.dir.display());
        if machine.role == Role::Master && lab.is_node(machine) {
            // Check the quorum before the drain, so that a refused removal evicts no pods.
            removable_member_id(&lab, machine).await?;
        }
        if !force {
            drain(&lab, &client, machine).await?;
        }
        // Stop the containers before deleting their pods, so that no container runs at the same
        // time as its replacement.
        if machine.role == Role::Master {
            leave_group(&lab, machine).await?;
        } else {
            power::cut_power(&lab, std::slice::from_ref(machine)).await?;
            delete_nodes(&client, machine).await?;
        }
        crate::skiff::commands::down::announce_erasure_of_backups(&lab.plan.data_dir(machine));
        lab.remove_machine(machine)?;
        println!("skiff: {} is removed", machine.name);
        if machine.role == Role::Master {
            propagate_master_list(&lab).await?;
            if lab.is_node(machine) {
                delete_nodes(&wait_for_healthy_api(&lab).await?, machine).await?;
            }
        }
    }
    if machines.iter().any(|machine| machine.role == Role::Master) {
        warn_if_even_master_count(&lab);
    }
    Ok(())
}

/// Asks the user to confirm if the removal would permanently delete users' pods that have no
/// controller. Scripts are not asked, and get only the warning of the drain.
async fn confirm_loss_of_pods(client: &Client, machines: &[Machine]) -> anyhow::Result<()> {
    let users = user::user_namespaces(client).await?;
    let pods = Api::<Pod>::all(client.clone()).list(&ListParams::default()).await?;
    let lost = pods.iter().filter(|pod| {
        machines.iter().any(|machine| machine.name == node_name(pod))
            && pod.namespace().is_some_and(|namespace| users.contains(&namespace))
            && controller_of(pod.owner_references()).is_none()
            && !is_terminal(pod)
    });
    let lost = Vec::from_iter(lost.map(super::states::pod_key)).join(", ");
    if lost.is_empty() {
        return Ok(());
    }
    eprint!("These pods of users have no controller, and do not come back: {lost}\nGo on? [y/N] ");
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    ensure!(matches!(&*answer.trim().to_lowercase(), "y" | "yes"), "no machine was removed");
    Ok(())
}

fn fail_if_machine_stores_volumes(lab: &Lab, machine: &Machine) -> anyhow::Result<()> {
    let name = &machine.name;
    let volumes = Vec::from_iter(power::volume_names_on_node(lab, machine));
    ensure!(
        volumes.is_empty(),
        "{name} has the files of the volumes {}; move them with \
         `skiffctl volume move --from {name}`, or erase them with --force",
        volumes.join(", ")
    );
    Ok(())
}

/// Removes a master from the Raft group. Retries after errors, because the response may be lost
/// when a master removes itself.
async fn leave_group(lab: &Lab, master: &Machine) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let is_last = began.elapsed() > LEAVE_TIMEOUT;
        match request_member_removal(lab, master).await {
            Err(_) if !is_last => tokio::time::sleep(Duration::from_millis(150)).await,
            result => return result,
        }
    }
}

async fn request_member_removal(lab: &Lab, master: &Machine) -> anyhow::Result<()> {
    let Some(id) = removable_member_id(lab, master).await? else { return Ok(()) };
    member::remove_master_from_raft_group(&lab.plan.dir, id)
        .await
        .with_context(|| format!("cannot remove {}", master.name))
}

/// Returns the Raft member id of `master`, or `None` if it is no longer a member. Fails if the
/// other masters would have no quorum without it.
async fn removable_member_id(lab: &Lab, master: &Machine) -> anyhow::Result<Option<u64>> {
    let name = &master.name;
    let members = member::fetch_raft_group(&lab.plan.dir).await?.members;
    let Some(member) = members.iter().find(|member| is_member_on_machine(member, master)) else {
        return Ok(None);
    };
    let voters = members.iter().filter(|other| other.voter && other.id != member.id).count();
    ensure!(
        serving_master_names(lab)?.iter().filter(|other| *other != name).count() > voters / 2,
        "without {name} the masters would have no quorum; first start or remove those that are down"
    );
    Ok(Some(member.id))
}

/// Makes two of the lab's helper processes use the current list of masters. One is the proxy that
/// forwards API connections from the host, and the other simulates nodes without containers.
/// Neither notices a change of `lab.json` by itself. Afterwards, this function waits until the
/// masters have a leader.
async fn propagate_master_list(lab: &Lab) -> anyhow::Result<()> {
    front::ensure_running(lab).await?;
    if let Some(hollow) = lab.plan.machine("hollow").filter(|hollow| lab.pid(hollow).is_some()) {
        lab.kill(hollow)?;
        lab.start(hollow, None)?;
    }
    wait_for_healthy_api(lab).await.map(drop)
}

/// Drains a machine if it is running and is a ready node. Does nothing for other machines.
async fn drain(lab: &Lab, client: &Client, machine: &Machine) -> anyhow::Result<()> {
    let api = Api::<Node>::all(client.clone());
    let name = &machine.name;
    let runs_pods = lab.is_node(machine) && lab.pid(machine).is_some();
    if runs_pods && api.get_opt(name).await?.as_ref().is_some_and(is_ready) {
        let is_unpaused = slow::fetch_slow_motion_mode(lab).await.paused.is_empty();
        ensure!(
            is_unpaused,
            "a paused lab cannot drain {name}; run `skiff lab resume`, or use --force, which also \
             erases any volumes on it"
        );
        let drained = masters::admin_skiffctl_command(lab)?
            .args(["drain", name])
            .args(DRAIN_FLAGS.split(' '))
            .status()?;
        ensure!(
            drained.success(),
            "{name} is not drained, and stays cordoned; --force removes it anyway, and erases \
             any volumes on it"
        );
        // Check again that this node stores no volumes. Pods that were evicted from other machines
        // may have moved here, and created a volume on this node.
        fail_if_machine_stores_volumes(lab, machine)
            .with_context(|| format!("{name} stays cordoned"))?;
    }
    Ok(())
}

/// Deletes the Node objects of a machine, and the pods on those nodes.
async fn delete_nodes(client: &Client, machine: &Machine) -> anyhow::Result<()> {
    let api = Api::<Node>::all(client.clone());
    let name = &machine.name;
    let all = ListParams::default();
    let mut nodes = api.list(&all).await?;
    nodes.retain(|node| match machine.role {
        Role::Hollow => is_hollow(node),
        _ => node.name_any() == *name,
    });
    let at_once = DeleteParams::default().grace_period(0);
    let names = std::collections::BTreeSet::from_iter(nodes.iter().map(Node::name_any));
    for name in &names {
        ignore_status_code(404, api.delete(name, &at_once).await)?;
    }
    // Delete the pods here, because the garbage collector would first wait 40 seconds for the node
    // to return.
    for pod in Api::<Pod>::all(client.clone()).list(&all).await? {
        if pod.spec.iter().flat_map(|spec| &spec.node_name).any(|node| names.contains(node)) {
            let pods = Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
            ignore_status_code(404, pods.delete(&pod.name_any(), &at_once).await)?;
        }
    }
    Ok(())
}

fn warn_if_even_master_count(lab: &Lab) {
    let masters = lab.plan.size().masters;
    if masters.is_multiple_of(2) {
        let quorum = masters / 2 + 1;
        let fewer = masters - 1;
        eprintln!(
            "skiff: {masters} masters need {quorum} for a quorum, so they are no safer than \
             {fewer}; use an odd number"
        );
    }
}
