//! Cuts the power of a lab's machines, or freezes them while their data is copied. Both actions
//! include the machines' containers.
//!
//! A frozen lab has a marker file, and the next command that takes the lab's lock thaws the lab.
//! Before freezing, Skiff starts a helper process that waits for this lock. So the lab is thawed
//! even if the freezing command is killed.

use std::fs::{File, TryLockError};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context;
use futures::future::join_all;
use skiff_agent::runtime::docker::Docker;
use skiff_agent::runtime::{Container, Runtime, RuntimeError, labels};
use skiff_lab::{Lab, Machine};

use super::guests;

const FROZEN_MARKER_FILE: &str = "frozen";

/// Takes the lab's lock, and waits if another command is changing the lab. The lock is held while
/// the returned file is open. Also thaws the lab if it was left frozen.
pub(super) fn lock_lab(dir: &Path, program: &Path) -> anyhow::Result<File> {
    let file = File::open(dir).with_context(|| format!("cannot open {}", dir.display()))?;
    if let Err(TryLockError::WouldBlock) = file.try_lock() {
        eprintln!("skiff: waiting for another command that changes this lab");
    }
    file.lock().with_context(|| format!("cannot lock {}", dir.display()))?;
    if let Ok(lab) = Lab::open(dir, program)
        && dir.join(FROZEN_MARKER_FILE).exists()
        && let Err(error) = crate::skiff::block_on(resume_machines_and_containers(&lab))
    {
        eprintln!("warning: an interrupted save may have left containers paused: {error:#}");
    }
    Ok(file)
}

/// Simulates a power cut for `lab kill --power`. The network is disconnected first, so that no
/// other machine sees a connection close.
///
/// Volumes in memory are lost. Commands that `lab exec` has started are killed only on a vacant
/// machine, where they take Skiff's place. On other machines, they may be observing the power cut.
pub(super) async fn cut_power(lab: &Lab, machines: &[Machine]) -> anyhow::Result<()> {
    machines.iter().try_for_each(|machine| lab.set_power(machine, false))?;
    machines.iter().try_for_each(|machine| lab.kill(machine))?;
    for machine in machines.iter().filter(|machine| lab.is_vacant(machine)) {
        lab.kill_guest_processes(machine)?;
    }
    for machine in machines {
        guests::kill_containers(lab, machine).await?;
    }
    for node in machines.iter().filter(|machine| lab.is_node(machine)) {
        // Just before it was killed, the agent may have asked Docker to start a container. Docker
        // still starts that container. So keep killing containers until none is running.
        loop {
            let killed = for_each_running_container(lab, node, async |docker, container| {
                docker.kill(&container.id, "SIGKILL").await
            })
            .await?;
            if killed == 0 {
                break;
            }
        }
        lab.clear_memory(node)?;
    }
    Ok(())
}

/// Pauses the processes of all machines of the lab, runs `work`, and resumes them. If the lab has
/// volumes, its containers are paused too. So nothing writes to the machines' data during `work`.
/// The caller must hold the lab's lock.
pub(super) async fn run_while_machines_are_paused<T>(
    lab: &Lab,
    work: impl FnOnce() -> T,
) -> anyhow::Result<T> {
    let mut rescuer = Command::new(std::env::current_exe()?);
    rescuer.args(["lab", "thaw", "--dir"]).arg(&lab.plan.dir).process_group(0);
    let mut rescuer =
        rescuer.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let done = pause_machines_and_containers(lab).await.map(|()| work());
    let thawed = resume_machines_and_containers(lab).await;
    rescuer.kill().and_then(|()| rescuer.wait())?;
    thawed.and(done)
}

async fn pause_machines_and_containers(lab: &Lab) -> anyhow::Result<()> {
    File::create(lab.plan.dir.join(FROZEN_MARKER_FILE))
        .context("cannot write in the lab's directory")?;
    // Pause the machines' Skiff processes first, and their containers afterwards. An agent that was
    // still running would see the probes of the paused containers fail. Resuming uses the opposite
    // order.
    lab.plan.machines.iter().try_for_each(|machine| lab.set_frozen(machine, true))?;
    set_containers_paused(lab, true).await
}

async fn resume_machines_and_containers(lab: &Lab) -> anyhow::Result<()> {
    let unpaused = set_containers_paused(lab, false).await;
    lab.plan.machines.iter().rev().try_for_each(|machine| lab.set_frozen(machine, false))?;
    unpaused?;
    Ok(skiff_util::files::remove_tree(&lab.plan.dir.join(FROZEN_MARKER_FILE))?)
}

/// Pauses or unpauses the containers on all nodes. This is needed only if the lab has volumes. All
/// nodes are included, because pods on any node may write to a shared volume.
async fn set_containers_paused(lab: &Lab, paused: bool) -> anyhow::Result<()> {
    if lab.nodes().all(|node| volume_names_on_node(lab, node).is_empty()) {
        return Ok(());
    }
    let change =
        async |docker: &Docker, container: &Container| match container.label(labels::CONTAINER) {
            labels::SANDBOX => Ok(()),
            _ => docker.set_paused(&container.id, paused).await,
        };
    let results =
        join_all(lab.nodes().map(|node| for_each_running_container(lab, node, &change))).await;
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// Returns the names of the volumes whose files are stored on `node`.
pub(super) fn volume_names_on_node(
    lab: &Lab,
    node: &Machine,
) -> std::collections::BTreeSet<String> {
    let files = std::fs::read_dir(lab.plan.data_dir(node).join("volumes")).into_iter().flatten();
    let names =
        files.flatten().filter_map(|entry| Some(entry.path().file_prefix()?.to_str()?.to_owned()));
    names.filter(|name| !name.starts_with('.')).collect()
}

/// Runs `act` on all running containers of a node concurrently. Returns the number of these
/// containers.
async fn for_each_running_container(
    lab: &Lab,
    node: &Machine,
    act: impl AsyncFn(&Docker, &Container) -> Result<(), RuntimeError>,
) -> anyhow::Result<usize> {
    let docker = Docker::new(lab.plan.docker_socket(node));
    let node_labels =
        labels::of_node(&skiff_agent::instance::instance_of(&lab.plan.data_dir(node)), &node.name);
    let error_context = || format!("a Docker request for the containers of {} failed", node.name);
    let running = docker.running(&node_labels).await.with_context(error_context)?;
    let results = join_all(running.iter().map(|container| act(&docker, container))).await;
    results.into_iter().collect::<Result<(), _>>().with_context(error_context)?;
    Ok(running.len())
}
