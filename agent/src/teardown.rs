//! Removes everything that an agent creates on the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use skiff_client::chain;
use skiff_network_host::packet_counts;
use skiff_network_pods as network;
use skiff_util::files::is_same_place;

use crate::cgroup::{HostCgroups, PodCgroups as _};
use crate::config::Config;
use crate::namespace_lock::{NamespaceLock, NamespaceLockError};
use crate::runtime::docker::Docker;
use crate::runtime::{Container, Runtime, RuntimeError, labels, sandbox_image};
use crate::volume::rescue::Rescuer;
use crate::{instance, name, shutdown, volume};

/// The numbers of containers, directories and images that a teardown removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Removed {
    /// The number of removed containers, including sandboxes.
    pub containers: usize,
    /// The number of removed pod directories.
    pub pod_dirs: usize,
    /// The number of removed sandbox and gateway images. Only unused images are removed.
    pub images: usize,
}

/// Says whether a teardown also removes what all installations in a network namespace share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TeardownScope {
    /// Only the node's own pods are removed, because another installation uses the pod network.
    Pods,
    /// The pod network is removed too. Skiff's images are kept, so that the node does not have to
    /// build them again at its next start.
    PodsAndNetwork,
    /// The pod network and Skiff's unused images are removed too.
    Everything,
}

/// A machine can have several Skiff installations, each with its own data directory. This type says
/// how another installation uses the pod network of this network namespace. It does so either
/// through a running node agent, or only through pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetworkUser {
    /// The node agent of another Skiff data directory is running in this network namespace.
    Node,
    /// Pods of another Skiff data directory are still running, although their node agent is
    /// stopped.
    Pods,
}

/// Detects whether another installation uses the pod network of this network namespace. Call this
/// only after the node of `data_dir` has stopped.
pub async fn network_user(data_dir: &Path, docker_socket: &Path) -> Option<NetworkUser> {
    if let Err(NamespaceLockError::Held) = NamespaceLock::take() {
        return Some(NetworkUser::Node);
    }
    let socket = instance::docker_socket(data_dir, docker_socket);
    let runtime = Docker::new(socket.as_path());
    let sandboxes = BTreeMap::from([(labels::CONTAINER.to_owned(), labels::SANDBOX.to_owned())]);
    // If Docker does not respond, assume that no pods are running.
    let containers = runtime.list(&sandboxes).await.unwrap_or_default();
    let our_instance_ids = instance::all_ids(data_dir, &runtime).await.unwrap_or_default();
    for uid in foreign_pods(&containers, &our_instance_ids) {
        // Check that the pod is connected to the pod network of this network namespace. The same
        // Docker also runs the pods of simulated machines (`skiff lab`), which are in other network
        // namespaces.
        if network::is_plugged_in(uid).await.unwrap_or(false) {
            return Some(NetworkUser::Pods);
        }
    }
    None
}

/// Returns the UIDs of the running pods that belong to other installations.
fn foreign_pods<'a>(sandboxes: &'a [Container], our_instance_ids: &[String]) -> Vec<&'a str> {
    let is_foreign = |sandbox: &&Container| {
        sandbox.is_running()
            && !our_instance_ids.iter().any(|id| id == sandbox.label(labels::INSTANCE))
    };
    sandboxes.iter().filter(is_foreign).map(|sandbox| sandbox.label(labels::POD_UID)).collect()
}

/// Removes the pods of the node whose data directory is `data_dir`: their containers, cgroups,
/// files and mounts. Persistent volumes are kept, because they contain the user's data. Afterwards,
/// the user may start the node under a new node name.
///
/// `scope` says what else is removed.
///
/// The Docker socket that the node last used takes precedence over `docker_socket`. The function is
/// safe to repeat. It continues after a failure, and returns all failures.
pub async fn teardown(
    data_dir: &Path,
    docker_socket: &Path,
    scope: TeardownScope,
) -> Result<Removed, Vec<String>> {
    need_own_docker(data_dir, docker_socket).await.map_err(|error| vec![error.to_string()])?;
    let socket = instance::docker_socket(data_dir, docker_socket);
    let docker_socket = socket.as_path();
    let mut removed = Removed::default();
    let mut failures = Vec::new();
    let runtime = Arc::new(Docker::new(docker_socket));
    let config = Config::new("", data_dir);
    let mut instances = vec![config.instance.clone()];
    let containers = async {
        instances = instance::all_ids(data_dir, &runtime).await?;
        let mut container_ids: Vec<String> = Vec::new();
        for id in &instances {
            Box::pin(save_stranded_files(&runtime, &config, id)).await?;
            container_ids
                .extend(runtime.ids(&[(labels::INSTANCE.to_owned(), id.clone())].into()).await?);
        }
        Ok(container_ids)
    };
    match containers.await {
        Ok(container_ids) => {
            for result in Box::pin(remove_containers_and_unmount_csi_volumes(
                &runtime,
                container_ids,
                data_dir,
            ))
            .await
            {
                match result {
                    Ok(()) => removed.containers += 1,
                    Err(error) => failures.push(error.to_string()),
                }
            }
        }
        Err(RuntimeError::Unavailable(reason)) if !docker_socket.exists() => {
            tracing::info!(reason, "Docker's socket does not exist, so no containers are removed")
        }
        Err(error) => failures.push(format!("cannot remove the containers: {error}")),
    }
    // Decide which pods' files to remove. Keep the files if any container could not be removed,
    // because that container may still use them. Also keep the files that containers of another
    // data directory use. This can happen if `data_dir` is a copy of that directory, and `pods` is
    // a symbolic link.
    let mut ended_pods = if failures.is_empty() { config.pods_with_files() } else { Vec::new() };
    for pod in runtime.containers_with_pod_files().await.unwrap_or_default() {
        if is_same_place(&pod.data_dir.join("pods"), &data_dir.join("pods")) {
            ended_pods.retain(|uid| *uid != pod.uid);
        }
    }
    for instance in &instances {
        let cgroups = HostCgroups::new(runtime.clone(), docker_socket, instance);
        cgroups.find().await;
        for uid in cgroups.pods() {
            failures.extend(cgroups.remove(&uid).await.err().map(|error| format!("{error:#}")));
        }
        if let Err(error) = shutdown::teardown(config.logind_conf_dir.clone(), instance).await {
            failures.push(format!("cannot remove Skiff's setting for logind: {error}"));
        }
    }
    if scope == TeardownScope::Everything {
        match sandbox_image::remove_unused(runtime.as_ref()).await {
            Ok(count) => removed.images = count,
            Err(RuntimeError::Unavailable(_)) => {}
            Err(error) => failures.push(format!("cannot remove the sandbox image: {error}")),
        }
    }
    if scope != TeardownScope::Pods {
        failures.extend(packet_counts::remove().await.err().map(|error| chain(&error)));
        failures.extend(network::teardown(data_dir).await.err().map(|error| chain(&error)));
        failures.extend(skiff_network_policy::teardown().await.err().map(|error| chain(&error)));
    }
    // Remove the pod directories concurrently, because each removal may wait for a volume's server
    // that no longer exists.
    let dirs: Vec<_> = ended_pods.iter().map(|uid| config.pod_dir(uid)).collect();
    let results = futures::future::join_all(dirs.iter().map(|dir| volume::remove(dir))).await;
    for (uid, result) in ended_pods.iter().zip(results) {
        match result {
            Ok(()) => removed.pod_dirs += 1,
            Err(error) => failures.push(format!("cannot remove the files of pod {uid}: {error}")),
        }
    }
    if failures.is_empty()
        && let Err(error) = crate::mesh::remove_mesh_socket_dir(data_dir)
    {
        failures.push(format!("cannot remove the mesh's socket: {error}"));
    }
    if let Err(error) = volume::shared::teardown(data_dir).await {
        failures.push(format!("cannot remove the exports of shared volumes: {error:#}"));
    }
    if failures.is_empty()
        && let Err(error) = volume::for_add_ons::KubeletDir::remove(data_dir).await
    {
        failures.push(format!("cannot remove the directories for add-ons: {error}"));
    }
    if failures.is_empty() {
        failures = volume::local::unmount_all(&volume::persistent::volumes_dir(data_dir));
    }
    if failures.is_empty()
        && let Err(error) = name::allow_new_node_name(data_dir)
    {
        failures.push(format!("cannot release the node's name: {error}"));
    }
    if failures.is_empty() { Ok(removed) } else { Err(failures) }
}

/// Saves the files that the user expects on the pods' volumes, but that Docker would delete with
/// the containers of `instance`.
async fn save_stranded_files(
    runtime: &Docker,
    config: &Config,
    instance: &str,
) -> Result<(), RuntimeError> {
    for uid in config.pods_with_files() {
        let Some(rescuer) = Rescuer::new(runtime, config.pod_dir(&uid), None) else { continue };
        let selector = BTreeMap::from([
            (labels::INSTANCE.to_owned(), instance.to_owned()),
            (labels::POD_UID.to_owned(), uid),
        ]);
        let containers = runtime.list(&selector).await?;
        for container in &containers {
            rescuer.save_files(container, &containers).await?;
        }
    }
    Ok(())
}

/// Removes the containers `ids`. Pods with CSI volumes are removed first, because unmounting their
/// volumes needs the pods of the CSI drivers.
async fn remove_containers_and_unmount_csi_volumes(
    runtime: &Docker,
    mut ids: Vec<String>,
    data_dir: &Path,
) -> Vec<Result<(), RuntimeError>> {
    let mut csi_user_ids = Vec::<String>::new();
    let mut pods = BTreeSet::new();
    for uid in volume::csi::down::pods_with_csi_volumes(data_dir) {
        let selector = BTreeMap::from([(labels::POD_UID.to_owned(), uid.clone())]);
        if let Ok(pod_container_ids) = runtime.ids(&selector).await
            && !pod_container_ids.is_empty()
            && pod_container_ids.iter().all(|id| ids.contains(id))
        {
            csi_user_ids.extend(pod_container_ids);
            pods.insert(uid);
        }
    }
    ids.retain(|id| !csi_user_ids.contains(id));
    let mut results = remove_containers_concurrently(runtime, &csi_user_ids, data_dir).await;
    if results.iter().all(Result::is_ok) {
        volume::csi::down::flush_and_unmount(data_dir, &pods).await;
    }
    results.extend(remove_containers_concurrently(runtime, &ids, data_dir).await);
    results
}

async fn remove_containers_concurrently(
    runtime: &Docker,
    ids: &[String],
    data_dir: &Path,
) -> Vec<Result<(), RuntimeError>> {
    let removals = futures::future::join_all(ids.iter().map(|id| runtime.remove(id)));
    let mounts = crate::layout::Layout::of(data_dir).pods();
    volume::mounts::run_while_aborting_hung_mounts(&mounts, removals).await
}

/// Checks that a teardown would talk to the Docker that runs this node's pods.
///
/// The check fails if two things are true. First, the node has no recorded Docker socket. Second, a
/// pod is still attached to the network, but the Docker at `docker_socket` does not know that pod.
/// A teardown would otherwise remove the files of that pod while it runs.
pub async fn need_own_docker(data_dir: &Path, docker_socket: &Path) -> anyhow::Result<()> {
    if instance::last_used_docker_socket(data_dir).is_some() {
        return Ok(());
    }
    let runtime = Docker::new(docker_socket);
    for uid in Config::new("", data_dir).pods_with_files() {
        let containers = runtime.list(&[(labels::POD_UID.to_owned(), uid.clone())].into()).await;
        if containers.unwrap_or_default().is_empty()
            && network::is_plugged_in(&uid).await.unwrap_or(false)
        {
            anyhow::bail!(
                "pod {uid} still runs, but the Docker at {} is not running or does not have the \
                 pod; start Docker, or specify its socket with --docker-socket",
                docker_socket.display()
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::ContainerSpec;
    use crate::runtime::fake::FakeRuntime;

    #[tokio::test]
    async fn only_running_foreign_pods_use_the_network() {
        let runtime = FakeRuntime::new();
        runtime.add_image("img:1");
        for (instance, uid, runs) in
            [("ours", "a", true), ("theirs", "b", false), ("theirs", "c", true)]
        {
            let labels = [(labels::INSTANCE, instance), (labels::POD_UID, uid)];
            let spec = ContainerSpec {
                name: uid.into(),
                image: "img:1".into(),
                labels: labels.map(|(key, value)| (key.into(), value.into())).into(),
                ..ContainerSpec::default()
            };
            let id = runtime.create(&spec).await.unwrap();
            if runs {
                runtime.start(&id).await.unwrap();
            }
        }
        let found = runtime.list(&BTreeMap::new()).await.unwrap();
        assert_eq!(foreign_pods(&found, &["ours".into()]), ["c"]);
    }
}
