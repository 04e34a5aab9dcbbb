//! Manages the instance ID, which tells the containers of one data directory apart from other
//! containers in the same Docker.
//!
//! The file `DATA/agent/instance.json` records the ID, the directory's path and Docker's socket. A
//! directory keeps its ID however its path is spelled, and also when it is moved. A copy of the
//! directory does not keep the ID. A copy is recognized because the original still exists at the
//! recorded path, or because containers use the original's files.
//!
//! The record also contains the directory's inode. Running containers keep using the files that
//! they started with. So a copy must not start while they run, even if the copy has replaced the
//! original at the same path.
//!
//! A directory may have no record, or may have been deleted. It is then recognized by the pod files
//! that containers mount. If there are no such containers, the ID is a hash of the path. If these
//! containers have several different IDs, one ID is kept. The containers with the other IDs are
//! deleted as duplicates.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use skiff_util::files::{Access, is_same_place};

use crate::boot::boot_id;
use crate::runtime::docker::{ContainerWithPodFiles, Docker};
use crate::runtime::{Runtime as _, RuntimeError};

const RECORD_FILE: &str = "agent/instance.json";

/// Returns the instance ID of a data directory. If no ID is recorded, returns the first 8 hex
/// digits of the SHA-256 of the directory's absolute path.
pub fn instance_of(data_dir: &Path) -> String {
    saved_instance_id(data_dir).unwrap_or_else(|| id_from_path_hash(data_dir))
}

/// Determines the data directory's instance ID, and saves the ID in that directory. The instance ID
/// is a label that tells this directory's containers apart from other containers in the same
/// Docker. Call this before an agent starts.
pub async fn keep(data_dir: &Path, docker_socket: &Path) -> anyhow::Result<()> {
    let docker = Docker::new(docker_socket);
    if is_copy_of_other_data_dir(data_dir) {
        let pod_files = docker
            .containers_with_pod_files()
            .await
            .context("cannot look for this node's containers")?;
        check_original_has_no_running_pods(data_dir, &pod_files)?;
    }
    let known = confirmed_instance_id(data_dir, &docker).await;
    let id = match known.context("cannot look for this node's containers")? {
        Some(id) => id,
        None => choose_id_and_remove_duplicates(data_dir, &docker).await?,
    };
    match write_instance_file(data_dir, &id, docker_socket) {
        // `instance.json` cannot be written, but the directory's instance ID is correct without
        // that write. Only warn, because a node must be able to start on a full disk.
        Err(error) if instance_of(data_dir) == id => {
            tracing::warn!(%error, "cannot update the file that records the instance ID");
            Ok(())
        }
        saved => {
            saved.with_context(|| format!("cannot write {}", data_dir.join(RECORD_FILE).display()))
        }
    }
}

/// Returns whether `data_dir` is a copy of another data directory. In a copy, `instance.json` still
/// contains the device and inode numbers of the original. Device numbers can change at a reboot, so
/// they are compared only if the file was written since the last boot.
fn is_copy_of_other_data_dir(data_dir: &Path) -> bool {
    read_instance_file_field(data_dir, "boot_id") == Some(boot_id())
        && read_instance_file_field(data_dir, "inode") != device_and_inode(data_dir)
}

/// Returns an error if `data_dir` is a copy of a directory whose pods are still running.
fn check_original_has_no_running_pods(
    data_dir: &Path,
    pod_files: &[ContainerWithPodFiles],
) -> anyhow::Result<()> {
    let id = read_instance_file_field(data_dir, "id");
    match pod_files.iter().find(|pod| pod.is_running && Some(&pod.instance) == id.as_ref()) {
        Some(pod) if is_in_other_data_dir(data_dir, pod) => {
            Err(original_data_dir_in_use_error(data_dir, pod))
        }
        Some(_) => bail!(
            "{dir} was copied or moved to another disk while its pods were running, and the \
             pods still use the old files; first, stop the pods with \
             `skiff down --data-dir {quoted}`, and then copy again the files that they have \
             written since the first copy",
            dir = data_dir.display(),
            quoted = skiff_util::advice::quote(data_dir)
        ),
        None => Ok(()),
    }
}

fn original_data_dir_in_use_error(data_dir: &Path, pod: &ContainerWithPodFiles) -> anyhow::Error {
    anyhow::anyhow!(
        "{} is a copy of {original}, whose pods still run; stop these pods with \
         `skiff down --data-dir {}`",
        data_dir.display(),
        skiff_util::advice::quote(&pod.data_dir),
        original = pod.data_dir.display()
    )
}

/// Returns the Docker socket that the node last used. If none is recorded or it no longer exists,
/// returns `given`.
pub(crate) fn docker_socket(data_dir: &Path, given: &Path) -> PathBuf {
    last_used_docker_socket(data_dir).unwrap_or_else(|| given.to_owned())
}

/// Returns the Docker socket that the node last used, if that socket still exists.
pub(crate) fn last_used_docker_socket(data_dir: &Path) -> Option<PathBuf> {
    read_instance_file_field(data_dir, "docker_socket")
        .map(PathBuf::from)
        .filter(|socket| socket.exists())
}

/// Returns the ID that labels the containers of `data_dir`, as saved in `instance.json`. Returns
/// `None` if that file is missing or invalid. Also returns `None` if `data_dir` was moved and
/// another directory uses the ID.
async fn confirmed_instance_id(
    data_dir: &Path,
    docker: &Docker,
) -> Result<Option<String>, RuntimeError> {
    let Some(id) = saved_instance_id(data_dir) else { return Ok(None) };
    let is_at_recorded_path = read_instance_file_field(data_dir, "path")
        .is_some_and(|path| is_same_place(Path::new(&path), data_dir));
    let is_confirmed = is_at_recorded_path
        || !is_id_used_by_other_dir(data_dir, &id, &docker.containers_with_pod_files().await?);
    Ok(is_confirmed.then_some(id))
}

/// Returns whether containers of another data directory have the instance ID `id`.
fn is_id_used_by_other_dir(data_dir: &Path, id: &str, pod_files: &[ContainerWithPodFiles]) -> bool {
    pod_files.iter().any(|pod| pod.instance == id && is_in_other_data_dir(data_dir, pod))
}

/// Each container has a label with the ID of its data directory (the instance ID). Returns all IDs
/// that the containers of `data_dir` may have.
pub(crate) async fn all_ids(data_dir: &Path, docker: &Docker) -> Result<Vec<String>, RuntimeError> {
    match confirmed_instance_id(data_dir, docker).await? {
        Some(id) => Ok(vec![id]),
        None => Ok(possible_instance_ids(data_dir, &docker.containers_with_pod_files().await?)),
    }
}

/// Chooses the ID that labels the containers of a data directory, if the directory has no valid
/// `instance.json`. Removes the directory's containers that have other IDs, so that no pod runs
/// twice.
async fn choose_id_and_remove_duplicates(
    data_dir: &Path,
    docker: &Docker,
) -> anyhow::Result<String> {
    let pod_files = docker
        .containers_with_pod_files()
        .await
        .context("cannot look for this node's containers")?;
    // This data directory is a copy if it has files of a pod that runs from another directory.
    // Check only pods whose UID the API server assigned. Such UIDs contain dashes. Other pod UIDs
    // can be equal on unrelated nodes.
    let mut running = pod_files.iter().filter(|pod| pod.is_running && pod.uid.contains('-'));
    if let Some(pod) =
        running.find(|pod| has_pod_dir(data_dir, pod) && is_in_other_data_dir(data_dir, pod))
    {
        return Err(original_data_dir_in_use_error(data_dir, pod));
    }
    let mut ids = possible_instance_ids(data_dir, &pod_files).into_iter();
    let chosen_id =
        ids.next().context("cannot find an unused instance ID for the data directory")?;
    for duplicate_id in ids {
        let selector = [(crate::runtime::labels::INSTANCE.to_owned(), duplicate_id)].into();
        for container in docker.ids(&selector).await? {
            tracing::warn!(
                container,
                "removing a duplicate container that was started with another spelling of the \
                 --data-dir path"
            );
            docker.remove(&container).await?;
        }
    }
    Ok(chosen_id)
}

/// Returns the possible IDs for the containers of a data directory without a valid `instance.json`.
/// The IDs of the directory's existing containers come first, in the order of `pod_files`. The last
/// ID is the one that a new directory would get.
fn possible_instance_ids(data_dir: &Path, pod_files: &[ContainerWithPodFiles]) -> Vec<String> {
    let is_free = |id: &String| !is_id_used_by_other_dir(data_dir, id, pod_files);
    let is_ours = |pod: &&ContainerWithPodFiles| {
        is_same_place(&pod.data_dir, data_dir) || has_pod_dir(data_dir, pod)
    };
    let used = pod_files.iter().filter(is_ours).map(|pod| pod.instance.clone()).filter(is_free);
    // A new data directory gets the hash of its path as its instance ID. But a directory that was
    // moved away from this path may still use that ID. In that case, hash again until the ID is
    // unused.
    let next_hash = |id: &String| Some(id_from_path_hash(&data_dir.join(id)));
    let new = std::iter::successors(Some(id_from_path_hash(data_dir)), next_hash).find(is_free);
    let mut seen = std::collections::BTreeSet::new();
    used.chain(new).filter(|id| seen.insert(id.clone())).collect()
}

fn has_pod_dir(data_dir: &Path, pod: &ContainerWithPodFiles) -> bool {
    data_dir.join("pods").join(&pod.uid).exists()
}

/// Returns whether the pod's files are in a data directory other than `data_dir`.
fn is_in_other_data_dir(data_dir: &Path, pod: &ContainerWithPodFiles) -> bool {
    has_pod_dir(&pod.data_dir, pod) && !is_same_place(&pod.data_dir, data_dir)
}

fn read_instance_file_field(data_dir: &Path, name: &str) -> Option<String> {
    let record: Value =
        serde_json::from_slice(&std::fs::read(data_dir.join(RECORD_FILE)).ok()?).ok()?;
    record[name].as_str().map(str::to_owned)
}

/// Reads from `instance.json` the ID that labels the containers of this data directory. Returns
/// `None` if the file is missing, is damaged or was copied from another directory.
fn saved_instance_id(data_dir: &Path) -> Option<String> {
    let id = read_instance_file_field(data_dir, "id")?;
    let recorded_path = PathBuf::from(read_instance_file_field(data_dir, "path")?);
    let is_copy =
        recorded_path.join(RECORD_FILE).exists() && !is_same_place(&recorded_path, data_dir);
    (!is_copy && !id.is_empty()).then_some(id)
}

fn write_instance_file(data_dir: &Path, id: &str, docker_socket: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(data_dir.join("agent"))?;
    let text = json!({
        "id": id,
        "path": data_dir.canonicalize()?.to_string_lossy(),
        "inode": device_and_inode(data_dir),
        "boot_id": boot_id(),
        "docker_socket": std::path::absolute(docker_socket)?.to_string_lossy(),
    })
    .to_string();
    skiff_util::files::ensure(&data_dir.join(RECORD_FILE), text.as_bytes(), Access::Public)
}

fn device_and_inode(dir: &Path) -> Option<String> {
    dir.metadata().ok().map(|metadata| format!("{}:{}", metadata.dev(), metadata.ino()))
}

fn id_from_path_hash(data_dir: &Path) -> String {
    let path = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_path_buf());
    let digest = Sha256::digest(path.as_os_str().as_encoded_bytes());
    digest.iter().take(4).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_id_follows_the_directory_but_not_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name| dir.path().join(name);
        write_instance_file(&path_of("data"), "own", &path_of("socket")).unwrap();
        std::os::unix::fs::symlink("data", path_of("link")).unwrap();
        for spelling in ["data", "data/", "data/../data", "link"] {
            assert_eq!(instance_of(&path_of(spelling)), "own", "{spelling}");
        }
        fs::create_dir_all(path_of("copy/agent")).unwrap();
        fs::copy(path_of("data").join(RECORD_FILE), path_of("copy").join(RECORD_FILE)).unwrap();
        assert_eq!(instance_of(&path_of("copy")), id_from_path_hash(&path_of("copy")));
        fs::rename(path_of("data"), path_of("moved")).unwrap();
        assert_eq!(instance_of(&path_of("moved")), "own");
    }

    #[test]
    fn a_directory_without_a_record_is_known_by_its_containers() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name);
        for pod in ["data/pods/a", "copy/pods/a", "moved/pods/b", "other/pods/d"] {
            fs::create_dir_all(path_of(pod)).unwrap();
        }
        let pod = |instance: &str, uid: &str, home| ContainerWithPodFiles {
            instance: instance.into(),
            uid: uid.into(),
            data_dir: path_of(home),
            is_running: true,
        };
        let taken = id_from_path_hash(&path_of("new"));
        let found = [
            pod("2", "a", "copy/../data"),
            pod("1", "a", "data"),
            pod("3", "b", "before"),
            pod("4", "c", "gone"),
            pod(&taken, "d", "other"),
        ];
        let cases =
            [("data/", &["2", "1"][..]), ("copy", &[]), ("moved", &["3"]), ("gone/", &["4"])];
        for (name, expected) in cases {
            let mut ids = possible_instance_ids(&path_of(name), &found);
            assert_eq!(ids.pop(), Some(id_from_path_hash(&path_of(name))), "{name}");
            assert_eq!(ids, expected, "{name}");
        }
        assert!(!possible_instance_ids(&path_of("new"), &found).contains(&taken));
        assert!(
            is_id_used_by_other_dir(&path_of("copy"), "1", &found)
                && !is_id_used_by_other_dir(&path_of("moved"), "3", &found)
        );
    }

    #[test]
    fn a_copy_does_not_start_beside_running_pods() {
        let dir = tempfile::tempdir().unwrap();
        let [data, copy] = ["data", "copy"].map(|name| dir.path().join(name));
        for (place, pod) in [(&data, "pods/a"), (&copy, "pods/older")] {
            write_instance_file(place, "own", Path::new("socket")).unwrap();
            fs::create_dir_all(place.join(pod)).unwrap();
        }
        let refusal = |dir: &Path, instance: &str, is_running| {
            let instance = instance.into();
            let uid = "a".into();
            let pod = ContainerWithPodFiles { instance, uid, data_dir: data.clone(), is_running };
            check_original_has_no_running_pods(dir, &[pod]).err().map(|error| error.to_string())
        };
        assert!(refusal(&copy, "own", true).unwrap().contains("is a copy of"));
        assert!(refusal(&data, "own", true).unwrap().contains("still use the old files"));
        assert_eq!(refusal(&copy, "own", false), None);
        assert_eq!(refusal(&copy, "other", true), None);

        let written = fs::read_to_string(data.join(RECORD_FILE)).unwrap();
        for (record, differs) in [(written.replace(&boot_id(), "earlier"), false), (written, true)]
        {
            fs::write(copy.join(RECORD_FILE), record).unwrap();
            assert_eq!(
                (is_copy_of_other_data_dir(&data), is_copy_of_other_data_dir(&copy)),
                (false, differs)
            );
        }
    }

    #[test]
    fn the_recorded_socket_counts_while_it_exists() {
        let dir = tempfile::tempdir().unwrap();
        let [data, used, given] = ["data", "used", "given"].map(|name| dir.path().join(name));
        write_instance_file(&data, "own", &used).unwrap();
        assert_eq!(docker_socket(&data, &given), given);
        fs::write(&used, "").unwrap();
        assert_eq!(docker_socket(&data, &given), used);
    }
}
