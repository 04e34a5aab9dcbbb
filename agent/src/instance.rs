//! Instance id: tells one data directory's containers from others on a shared Docker.
//!
//! `DATA/agent/instance.json` holds the id, the directory's path and Docker's socket. A
//! directory keeps the id under every spelling of that path, and when it is moved. A copy
//! does not: the original is still at the recorded path, or containers use its files.
//!
//! The record also has the directory's inode. Running containers hold the files that they
//! were started with, so no copy may start beside them, not even in the original's place.
//!
//! A directory without a record, or one that is gone, is recognized by the pod files
//! that containers mount. Without such containers the id is a hash of the path.
//!
//! If those containers have several ids, one is kept, and the others' containers are deleted as
//! duplicates.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use skiff_files::{Access, is_same_place};

use crate::boot::boot_id;
use crate::runtime::docker::{Docker, PodFiles};
use crate::runtime::{Runtime as _, RuntimeError};

const FILE: &str = "agent/instance.json";

/// The installation's id: the recorded one, or the first 8 hex digits of the SHA-256 of
/// the data directory's absolute path.
pub fn instance_of(data_dir: &Path) -> String {
    recorded(data_dir).unwrap_or_else(|| hash_of(data_dir))
}

/// Finds the id and records it, before an agent starts.
pub async fn keep(data_dir: &Path, docker_socket: &Path) -> anyhow::Result<()> {
    let docker = Docker::new(docker_socket);
    if has_other_inode(data_dir) {
        let found = docker.pod_files().await.context("cannot look for this node's containers")?;
        refuse_copy(data_dir, &found)?;
    }
    let known = confirmed(data_dir, &docker).await;
    let id = match known.context("cannot look for this node's containers")? {
        Some(id) => id,
        None => adopt(data_dir, &docker).await?,
    };
    match record(data_dir, &id, docker_socket) {
        // A node must start on a full disk.
        Err(error) if instance_of(data_dir) == id => {
            tracing::warn!(%error, "the record of the instance is outdated");
            Ok(())
        }
        saved => saved.with_context(|| format!("cannot write {}", data_dir.join(FILE).display())),
    }
}

/// Whether another directory wrote the record. Device numbers hold only until a reboot.
fn has_other_inode(data_dir: &Path) -> bool {
    field(data_dir, "boot_id") == Some(boot_id()) && field(data_dir, "inode") != inode_of(data_dir)
}

/// Fails if pods of the directory that this one was copied from still run.
fn refuse_copy(data_dir: &Path, found: &[PodFiles]) -> anyhow::Result<()> {
    let id = field(data_dir, "id");
    match found.iter().find(|pod| pod.is_running && Some(&pod.instance) == id.as_ref()) {
        Some(pod) if is_elsewhere(data_dir, pod) => Err(original_runs(data_dir, pod)),
        Some(_) => bail!(
            "{dir} was copied or moved to another disk while its pods ran, and they still use \
             the old files; end them with `skiff down --data-dir {quoted}`, and copy again what \
             they have written since",
            dir = data_dir.display(),
            quoted = skiff_advice::quote(data_dir)
        ),
        None => Ok(()),
    }
}

fn original_runs(data_dir: &Path, pod: &PodFiles) -> anyhow::Error {
    anyhow::anyhow!(
        "{} is a copy of {original}, whose pods still run; end them with `skiff down \
         --data-dir {}`",
        data_dir.display(),
        skiff_advice::quote(&pod.data_dir),
        original = pod.data_dir.display()
    )
}

/// The recorded socket, or else `given`.
pub(crate) fn docker_socket(data_dir: &Path, given: &Path) -> PathBuf {
    recorded_socket(data_dir).unwrap_or_else(|| given.to_owned())
}

/// The socket that the node last ran with, if that still exists.
pub(crate) fn recorded_socket(data_dir: &Path) -> Option<PathBuf> {
    field(data_dir, "docker_socket").map(PathBuf::from).filter(|socket| socket.exists())
}

/// The recorded id, unless this directory was moved and another one uses the id.
async fn confirmed(data_dir: &Path, docker: &Docker) -> Result<Option<String>, RuntimeError> {
    let Some(id) = recorded(data_dir) else { return Ok(None) };
    let at_home =
        field(data_dir, "path").is_some_and(|home| is_same_place(Path::new(&home), data_dir));
    let is_own = at_home || !is_taken(data_dir, &id, &docker.pod_files().await?);
    Ok(is_own.then_some(id))
}

/// Whether containers of another directory have this id.
fn is_taken(data_dir: &Path, id: &str, found: &[PodFiles]) -> bool {
    found.iter().any(|pod| pod.instance == id && is_elsewhere(data_dir, pod))
}

/// All ids that containers of this data directory have.
pub(crate) async fn all(data_dir: &Path, docker: &Docker) -> Result<Vec<String>, RuntimeError> {
    match confirmed(data_dir, docker).await? {
        Some(id) => Ok(vec![id]),
        None => Ok(ids_among(data_dir, &docker.pod_files().await?)),
    }
}

/// Chooses the id of a directory without a record, so that no pod runs twice.
async fn adopt(data_dir: &Path, docker: &Docker) -> anyhow::Result<String> {
    let found = docker.pod_files().await.context("cannot look for this node's containers")?;
    // Only UIDs of the API, which have dashes, differ between unrelated nodes.
    let mut running = found.iter().filter(|pod| pod.is_running && pod.uid.contains('-'));
    if let Some(pod) = running.find(|pod| has_pod(data_dir, pod) && is_elsewhere(data_dir, pod)) {
        return Err(original_runs(data_dir, pod));
    }
    let mut ids = ids_among(data_dir, &found).into_iter();
    let own = ids.next().context("no instance id is free")?;
    for older in ids {
        let wanted = [(crate::runtime::labels::INSTANCE.to_owned(), older)].into();
        for container in docker.ids(&wanted).await? {
            tracing::warn!(container, "removing a container of another spelling of --data-dir");
            docker.remove(&container).await?;
        }
    }
    Ok(own)
}

/// The ids of a directory without a record: those of its containers in the order of
/// `found`, and last the one for a new directory.
fn ids_among(data_dir: &Path, found: &[PodFiles]) -> Vec<String> {
    let is_free = |id: &String| !is_taken(data_dir, id, found);
    let is_ours =
        |pod: &&PodFiles| is_same_place(&pod.data_dir, data_dir) || has_pod(data_dir, pod);
    let used = found.iter().filter(is_ours).map(|pod| pod.instance.clone()).filter(is_free);
    // A directory that was moved away from here has taken the first hash along.
    let hashes = |id: &String| Some(hash_of(&data_dir.join(id)));
    let new = std::iter::successors(Some(hash_of(data_dir)), hashes).find(is_free);
    let mut seen = std::collections::BTreeSet::new();
    used.chain(new).filter(|id| seen.insert(id.clone())).collect()
}

fn has_pod(data_dir: &Path, pod: &PodFiles) -> bool {
    data_dir.join("pods").join(&pod.uid).exists()
}

/// Whether the container's files are in another directory.
fn is_elsewhere(data_dir: &Path, pod: &PodFiles) -> bool {
    has_pod(&pod.data_dir, pod) && !is_same_place(&pod.data_dir, data_dir)
}

fn field(data_dir: &Path, name: &str) -> Option<String> {
    let record: Value = serde_json::from_slice(&std::fs::read(data_dir.join(FILE)).ok()?).ok()?;
    record[name].as_str().map(str::to_owned)
}

/// The recorded id, unless the record is damaged or a copy.
fn recorded(data_dir: &Path) -> Option<String> {
    let id = field(data_dir, "id")?;
    let home = PathBuf::from(field(data_dir, "path")?);
    let is_copy = home.join(FILE).exists() && !is_same_place(&home, data_dir);
    (!is_copy && !id.is_empty()).then_some(id)
}

fn record(data_dir: &Path, id: &str, docker_socket: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(data_dir.join("agent"))?;
    let text = json!({
        "id": id,
        "path": data_dir.canonicalize()?.to_string_lossy(),
        "inode": inode_of(data_dir),
        "boot_id": boot_id(),
        "docker_socket": std::path::absolute(docker_socket)?.to_string_lossy(),
    })
    .to_string();
    skiff_files::ensure(&data_dir.join(FILE), text.as_bytes(), Access::Public)
}

fn inode_of(dir: &Path) -> Option<String> {
    dir.metadata().ok().map(|found| format!("{}:{}", found.dev(), found.ino()))
}

fn hash_of(data_dir: &Path) -> String {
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
        let at = |name| dir.path().join(name);
        record(&at("data"), "own", &at("socket")).unwrap();
        std::os::unix::fs::symlink("data", at("link")).unwrap();
        for spelling in ["data", "data/", "data/../data", "link"] {
            assert_eq!(instance_of(&at(spelling)), "own", "{spelling}");
        }
        fs::create_dir_all(at("copy/agent")).unwrap();
        fs::copy(at("data").join(FILE), at("copy").join(FILE)).unwrap();
        assert_eq!(instance_of(&at("copy")), hash_of(&at("copy")));
        fs::rename(at("data"), at("moved")).unwrap();
        assert_eq!(instance_of(&at("moved")), "own");
    }

    #[test]
    fn a_directory_without_a_record_is_known_by_its_containers() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for pod in ["data/pods/a", "copy/pods/a", "moved/pods/b", "other/pods/d"] {
            fs::create_dir_all(at(pod)).unwrap();
        }
        let pod = |instance: &str, uid: &str, home| PodFiles {
            instance: instance.into(),
            uid: uid.into(),
            data_dir: at(home),
            is_running: true,
        };
        let taken = hash_of(&at("new"));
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
            let mut ids = ids_among(&at(name), &found);
            assert_eq!(ids.pop(), Some(hash_of(&at(name))), "{name}");
            assert_eq!(ids, expected, "{name}");
        }
        assert!(!ids_among(&at("new"), &found).contains(&taken));
        assert!(is_taken(&at("copy"), "1", &found) && !is_taken(&at("moved"), "3", &found));
    }

    #[test]
    fn a_copy_does_not_start_beside_running_pods() {
        let dir = tempfile::tempdir().unwrap();
        let [data, copy] = ["data", "copy"].map(|name| dir.path().join(name));
        for (place, pod) in [(&data, "pods/a"), (&copy, "pods/older")] {
            record(place, "own", Path::new("socket")).unwrap();
            fs::create_dir_all(place.join(pod)).unwrap();
        }
        let refusal = |at: &Path, instance: &str, is_running| {
            let instance = instance.into();
            let uid = "a".into();
            let pod = PodFiles { instance, uid, data_dir: data.clone(), is_running };
            refuse_copy(at, &[pod]).err().map(|error| error.to_string())
        };
        assert!(refusal(&copy, "own", true).unwrap().contains("is a copy of"));
        assert!(refusal(&data, "own", true).unwrap().contains("still use the old files"));
        assert_eq!(refusal(&copy, "own", false), None);
        assert_eq!(refusal(&copy, "other", true), None);

        let written = fs::read_to_string(data.join(FILE)).unwrap();
        for (record, differs) in [(written.replace(&boot_id(), "earlier"), false), (written, true)]
        {
            fs::write(copy.join(FILE), record).unwrap();
            assert_eq!((has_other_inode(&data), has_other_inode(&copy)), (false, differs));
        }
    }

    #[test]
    fn the_recorded_socket_counts_while_it_exists() {
        let dir = tempfile::tempdir().unwrap();
        let [data, used, given] = ["data", "used", "given"].map(|name| dir.path().join(name));
        record(&data, "own", &used).unwrap();
        assert_eq!(docker_socket(&data, &given), given);
        fs::write(&used, "").unwrap();
        assert_eq!(docker_socket(&data, &given), used);
    }
}
