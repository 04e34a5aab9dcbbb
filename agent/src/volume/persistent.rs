//! Finds and creates the persistent volumes on this machine: directories that Skiff has
//! provisioned, `local` volumes and `hostPath` volumes.
//!
//! A provisioned volume (module `local`) is created when a pod first mounts it. It is removed at
//! the request of the API server. Skiff creates and removes such a volume only inside
//! `DATA/volumes`, whatever path its PersistentVolume specifies.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skiff_api::messages::{DOES_NOT_EXIST, UNSUPPORTED_VOLUME};
use skiff_api::placement::NodeView;
use skiff_api::volume::{CLAIM_PROTECTION, LOCAL_PROVISIONER, PROVISIONED_BY, size_limit};

use super::local::StoredVolume;
use super::mounts::{RESPONSE_TIMEOUT, run_with_hang_timeout};
use super::{host_path, run_blocking};
use crate::layout::Layout;
use crate::layout::lab_disk::LabDisk;

/// The directory or file on this node that stores a persistent volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NodeVolumeSource {
    /// A directory that Skiff provisions, and its size limit in bytes. The directory may not exist
    /// yet.
    Provisioned(StoredVolume, Option<u64>),
    /// A directory that a user created.
    Local(UserPath),
    /// The path of a `hostPath` volume, and the `type` that the path must have.
    HostPath(UserPath, Option<String>),
}

/// A path that a user has written in a PersistentVolume. A lab's node has the files elsewhere.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UserPath {
    path: PathBuf,
    volumes_dir: PathBuf,
}

impl UserPath {
    fn new(path: impl Into<PathBuf>, volumes_dir: &Path) -> Self {
        Self { path: path.into(), volumes_dir: volumes_dir.to_owned() }
    }

    /// Calls `check` with the real path and the `hostPath` type `kind`, and returns the real path.
    /// Fails if the path's file system does not respond.
    async fn resolve(
        self,
        kind: Option<String>,
        check: fn(&Path, Option<&str>) -> io::Result<()>,
    ) -> io::Result<PathBuf> {
        let Self { path, volumes_dir } = self;
        let locate_and_check = move |path: &Path| {
            let disk = volumes_dir.parent().and_then(|data_dir| LabDisk::of(&Layout::of(data_dir)));
            let real_path = match disk {
                Some(disk) => disk.prepare(path, kind.as_deref())?,
                None => path.to_owned(),
            };
            check(&real_path, kind.as_deref()).map(|()| real_path)
        };
        run_with_hang_timeout(&path, RESPONSE_TIMEOUT, locate_and_check).await
    }
}

/// Returns the directory that contains all provisioned volumes of the node.
pub(crate) fn volumes_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("volumes")
}

/// Returns why the pod must not use the claim, or `None` if the pod may use it. The reason has the
/// kubelet's wording. If `owned` is true, the pod must be the owner of the claim.
pub(crate) fn refused_claim(
    claim: &PersistentVolumeClaim,
    pod: &Pod,
    owned: bool,
) -> Option<String> {
    let owners = claim.metadata.owner_references.iter().flatten();
    let mut controllers = owners.filter(|owner| owner.controller == Some(true));
    let is_owned_by_pod = controllers.any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref());
    let name = |meta: &ObjectMeta| {
        let part = |part: &Option<String>| part.clone().unwrap_or_default();
        format!("{}/{}", part(&meta.namespace), part(&meta.name))
    };
    let is_protected =
        claim.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == CLAIM_PROTECTION);
    if claim.metadata.deletion_timestamp.is_some() && !is_protected {
        return Some(format!("PVC {} is being deleted", name(&claim.metadata)));
    }
    (owned && !is_owned_by_pod).then(|| {
        let claim = name(&claim.metadata);
        let pod = name(&pod.metadata);
        format!("PVC {claim} was not created for pod {pod} (pod is not owner)")
    })
}

/// Checks that the volume is bound to the claim. The volume's `claimRef` must have the claim's UID.
/// Returns an error message if it does not, and `None` otherwise.
pub(crate) fn refused_volume(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Option<String> {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let bound = reference.and_then(|reference| reference.uid.as_deref()).unwrap_or_default();
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    (claim.metadata.uid.as_deref() != Some(bound)).then(|| {
        format!(
            "found PV object {name} with its pv.Spec.ClaimRef.UID \"{bound}\" not point to the \
             expected PVC UID"
        )
    })
}

/// Returns an error message if the volume's node affinity does not match this node. The volume's
/// path would then contain other data, or no data. The agent must check this because a pod with a
/// `nodeName` bypasses the scheduler.
pub(crate) fn node_affinity_error(volume: &PersistentVolume, node: NodeView<'_>) -> Option<String> {
    let required = volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?;
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    (!node.matches(required)).then(|| {
        format!(
            "NodeAffinity check failed: PersistentVolume {name} is not on node {}; \
             create the pod without nodeName",
            node.name
        )
    })
}

/// Explains a refused volume if this node has a directory for it nevertheless. Such a directory has
/// the files of a pod that once ran here, because its `nodeName` was not the volume's node.
pub(crate) fn stranded_files_error(
    volume: &PersistentVolume,
    node: NodeView<'_>,
    volumes_dir: &Path,
) -> Option<String> {
    let refusal = node_affinity_error(volume, node)?;
    let stored = StoredVolume::from_object(volume, volumes_dir).ok()?;
    fs::read_dir(stored.path()).ok()?.next()?.ok()?;
    let dir = stored.path().display();
    Some(format!(
        "{refusal}; that pod will not see the files that this node has for the volume in {dir}, so \
         copy the files that you need from there"
    ))
}

/// Returns where `volume` is stored on this node. Fails if the volume is not a directory of this
/// node.
pub(super) fn locate_on_node(
    volume: &PersistentVolume,
    volumes_dir: &Path,
) -> anyhow::Result<NodeVolumeSource> {
    let spec = volume.spec.as_ref().context("the volume has no spec")?;
    if spec.volume_mode.as_deref() == Some("Block") {
        bail!("block devices are {UNSUPPORTED_VOLUME}");
    }
    let provisioner = volume
        .metadata
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(PROVISIONED_BY));
    if let Some(host) = &spec.host_path {
        let path = UserPath::new(&host.path, volumes_dir);
        return Ok(NodeVolumeSource::HostPath(path, host.type_.clone()));
    }
    let local = spec.local.as_ref().context("the claim's volume is not a local directory")?;
    if provisioner.map(String::as_str) != Some(LOCAL_PROVISIONER) {
        return Ok(NodeVolumeSource::Local(UserPath::new(&local.path, volumes_dir)));
    }
    let stored = StoredVolume::from_object(volume, volumes_dir)?;
    if skiff_util::files::is_same_place(Path::new(&local.path), stored.path()) {
        Ok(NodeVolumeSource::Provisioned(stored, size_limit(volume)))
    } else {
        let path = &local.path;
        let expected_dir = volumes_dir.display();
        Err(anyhow!(
            "the volume's path is {path}, but this node keeps its volumes in {expected_dir}"
        ))
    }
}

/// Makes sure that the volume exists. Returns its path.
pub(super) async fn ensure_volume_exists(source: NodeVolumeSource) -> io::Result<PathBuf> {
    match source {
        NodeVolumeSource::Provisioned(volume, limit) => {
            run_blocking(move || volume.open_or_create(limit)).await
        }
        NodeVolumeSource::Local(path) => {
            path.resolve(Some("Directory".into()), |path, _| require_directory(path)).await
        }
        NodeVolumeSource::HostPath(path, kind) => {
            path.resolve(kind, host_path::ensure_host_path).await
        }
    }
}

fn require_directory(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => Ok(()),
        Ok(_) => Err(io::Error::other(format!("path \"{}\" is not a directory", path.display()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(io::Error::other(format!("path \"{}\" {DOES_NOT_EXIST}", path.display())))
        }
        Err(error) => Err(error),
    }
}

/// Removes the directory of the volume `name` with its content. Succeeds if the volume does not
/// exist. Fails with `InvalidInput` for an invalid name, and with `ResourceBusy` while something is
/// mounted in the directory.
pub(crate) async fn remove(name: &str, volumes_dir: &Path) -> io::Result<()> {
    let volume = StoredVolume::from_name(name, volumes_dir)?;
    run_blocking(move || volume.remove()).await
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use serde_json::{Value, json};

    use super::*;
    use crate::pod::testing::from_json;

    fn persistent_volume(name: &str, provisioner: Option<&str>, spec: Value) -> PersistentVolume {
        let annotations = provisioner.map(|maker| json!({PROVISIONED_BY: maker}));
        let volume = json!({"metadata": {"name": name, "annotations": annotations}, "spec": spec});
        from_json(volume)
    }

    fn provisioned_source(volumes_dir: &Path) -> NodeVolumeSource {
        NodeVolumeSource::Provisioned(StoredVolume::from_name("v", volumes_dir).unwrap(), None)
    }

    #[test]
    fn volumes_are_located_on_this_machine() {
        let ours = Some(LOCAL_PROVISIONER);
        let local = |path: &str| json!({"local": {"path": path}});
        let path_buf = |path: &str| PathBuf::from(path);
        let user_path = |path: &str| UserPath::new(path, Path::new("/data/volumes"));
        let cases = [
            (
                persistent_volume("v", ours, local("/data/volumes/v")),
                Some(provisioned_source(&path_buf("/data/volumes"))),
            ),
            (
                persistent_volume("v", None, local("/mnt/disk")),
                Some(NodeVolumeSource::Local(user_path("/mnt/disk"))),
            ),
            (
                persistent_volume(
                    "v",
                    None,
                    json!({"hostPath": {"path": "/x", "type": "Directory"}}),
                ),
                Some(NodeVolumeSource::HostPath(user_path("/x"), Some("Directory".into()))),
            ),
            (
                persistent_volume("v", ours, local("/etc/../data/volumes/v")),
                Some(provisioned_source(&path_buf("/data/volumes"))),
            ),
            (persistent_volume("v", ours, local("/etc")), None),
            (persistent_volume("..", ours, local("/data/volumes/..")), None),
            (persistent_volume("v", None, json!({"nfs": {"server": "a", "path": "/"}})), None),
            (
                persistent_volume(
                    "v",
                    None,
                    json!({"local": {"path": "/dev/sdb"}, "volumeMode": "Block"}),
                ),
                None,
            ),
        ];
        for (volume, expected) in cases {
            assert_eq!(
                locate_on_node(&volume, Path::new("/data/volumes")).ok(),
                expected,
                "{volume:?}"
            );
        }
    }

    #[test]
    fn claims_and_volumes_must_refer_to_each_other() {
        let pod: Pod = from_json(json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}}));
        let claim = |owner: &str| -> PersistentVolumeClaim {
            let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true});
            let meta =
                json!({"name": "p-v", "namespace": "ns", "uid": "c", "ownerReferences": [owner]});
            from_json(json!({"metadata": meta}))
        };
        assert_eq!(refused_claim(&claim("u"), &pod, true), None);
        assert_eq!(
            refused_claim(&claim("other"), &pod, false),
            None,
            "a pod need not own a claim that it refers to by name"
        );
        assert_eq!(
            refused_claim(&claim("other"), &pod, true).as_deref(),
            Some("PVC ns/p-v was not created for pod ns/p (pod is not owner)")
        );
        for (finalizer, is_refused) in [(CLAIM_PROTECTION, false), ("other", true)] {
            let meta =
                json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [finalizer]});
            let deleted = serde_json::from_value(json!({"metadata": meta})).unwrap();
            assert_eq!(refused_claim(&deleted, &pod, false).is_some(), is_refused, "{finalizer}");
        }
        let bound = |uid: &str| {
            persistent_volume("v", None, json!({"claimRef": {"name": "p-v", "uid": uid}}))
        };
        assert_eq!(refused_volume(&bound("c"), &claim("u")), None);
        assert!(refused_volume(&bound("before"), &claim("u")).is_some());
        assert!(refused_volume(&persistent_volume("v", None, json!({})), &claim("u")).is_some());
    }

    #[tokio::test]
    async fn provisioned_directories_are_created_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = volumes_dir(dir.path());
        let path = ensure_volume_exists(provisioned_source(&volumes)).await.unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o777);
        fs::write(path.join("file"), "kept").unwrap();
        ensure_volume_exists(provisioned_source(&volumes)).await.unwrap();
        assert_eq!(fs::read_to_string(path.join("file")).unwrap(), "kept");
        fs::create_dir(dir.path().join("pods")).unwrap();
        for name in ["", ".", "..", "../pods", "/etc", "v.img", "v/../../pods"] {
            let refused = remove(name, &volumes).await.unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::InvalidInput, "{name:?}");
        }
        remove("v", &volumes).await.unwrap();
        remove("v", &volumes).await.unwrap();
        assert!(!path.exists() && dir.path().join("pods").exists());
    }

    #[tokio::test]
    async fn other_directories_must_exist() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        for (name, is_accepted) in [("", true), ("file", false), ("none", false)] {
            let path = UserPath::new(dir.path().join(name), &volumes_dir(dir.path()));
            let result = ensure_volume_exists(NodeVolumeSource::Local(path)).await;
            assert_eq!(result.is_ok(), is_accepted, "{name:?}: {result:?}");
        }
    }

    #[test]
    fn a_refusal_names_the_files_that_the_wrong_node_has() {
        let dir = tempfile::tempdir().unwrap();
        let term = json!({"matchExpressions": [{"key": "home", "operator": "Exists"}]});
        let spec = json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        let volume = persistent_volume("v", Some(LOCAL_PROVISIONER), spec);
        let labels = std::collections::BTreeMap::new();
        let explain = || {
            stranded_files_error(&volume, NodeView { name: "other", labels: &labels }, dir.path())
        };
        assert_eq!(explain(), None);

        let files = dir.path().join("v");
        fs::create_dir(&files).unwrap();
        fs::write(files.join("table"), "rows").unwrap();
        assert!(explain().unwrap().contains(files.to_str().unwrap()));
    }
}
