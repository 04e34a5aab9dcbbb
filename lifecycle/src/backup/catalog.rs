//! Lists the claims and volumes in a backup.
//!
//! This needs no key, because a backup does not encrypt the API objects of claims and volumes.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use skiff_api::pod::{is_terminal, mounts_writable, spec};
use skiff_api::volume::{home, is_excluded_from_backups};
use skiff_apiserver::object_keys;

use crate::backup::archive::{Archive, proc_fd_path};

/// The namespaces, claims and volumes that a backup lists. A catalog can only be opened if the
/// backup's API objects are undamaged. The backup may or may not contain the files of the volumes.
pub struct Catalog {
    pub(crate) archive: Archive,
    pub(crate) objects: File,
    /// The revision of the store at which the backup was made.
    pub(crate) revision: u64,
    pub(crate) namespaces: Vec<Namespace>,
    pub(crate) claims: Vec<PersistentVolumeClaim>,
    pub(crate) volumes: Vec<PersistentVolume>,
    /// For each pod that writes to claims, these claims as `NAMESPACE/CLAIM`.
    claims_of_pods: Vec<BTreeSet<String>>,
    /// Keeps masters and nodes from deleting the backup while a restore reads it.
    _protection: Option<File>,
}

/// One entry in the list of a backup's content: a claim, or a volume that has no claim.
pub struct Row {
    /// The claim as `NAMESPACE/CLAIM`, or `pv/NAME` for a volume that has no claim.
    pub name: String,
    /// The name of the PersistentVolume.
    pub volume: Option<String>,
    /// The node that stored the volume's files when the backup was made.
    pub node: Option<String>,
    /// The compressed size of the volume's files, or `None` if the backup has no archive of the
    /// volume.
    pub bytes: Option<u64>,
}

impl Catalog {
    /// Reads and verifies the API objects in a backup file. The archives of the volumes are not
    /// verified.
    pub fn open(file: &Path) -> anyhow::Result<Self> {
        let protection = skiff_util::files::backups::protect(file);
        let archive = Archive::open(file)?;
        let objects = archive.open_plain_backup(file)?;
        let mut namespaces = Vec::new();
        let mut claims = Vec::new();
        let mut volumes = Vec::new();
        let mut claims_of_pods = Vec::new();
        let objects_path = proc_fd_path(&objects);
        let contents =
            skiff_store::plain_entries(&objects_path, &mut |key, value| match object_keys::split(
                key,
            ) {
                Some(("", "namespaces", ..)) => namespaces.extend(decode_stored_object(value)),
                Some(("", "persistentvolumeclaims", ..)) => {
                    claims.extend(decode_stored_object(value))
                }
                Some(("", "persistentvolumes", ..)) => volumes.extend(decode_stored_object(value)),
                Some(("", "pods", ..)) => claims_of_pods.extend(list_written_claims(value)),
                _ => {}
            })?;
        Ok(Self {
            archive,
            objects,
            revision: contents.revision.0,
            namespaces,
            claims,
            volumes,
            claims_of_pods,
            _protection: protection,
        })
    }

    /// Returns one row for each claim, followed by one row for each volume that has no claim.
    pub fn rows(&self) -> Vec<Row> {
        let row = |name, volume: Option<&str>| Row {
            name,
            volume: volume.map(str::to_owned),
            node: volume.and_then(|name| home(self.volume_named(name)?)).map(str::to_owned),
            bytes: volume.and_then(|name| Some(self.archive.volumes.get(name)?.length)),
        };
        let is_unclaimed = |name: &String| {
            self.claims.iter().all(|claim| volume_name_of_claim(claim) != Some(name))
        };
        let unclaimed = self.volumes.iter().map(ResourceExt::name_any).filter(is_unclaimed);
        let claims = self
            .claims
            .iter()
            .map(|claim| row(namespaced_claim_name(claim), volume_name_of_claim(claim)));
        claims.chain(unclaimed.map(|name| row(format!("pv/{name}"), Some(&name)))).collect()
    }

    /// Lists the saved claims that are missing from `names`, although a pod writes both to them and
    /// to a claim in `names`. Each name is `NAMESPACE/CLAIM` or `pv/NAME`.
    pub fn other_saved_claims_of_pods(&self, names: &[String]) -> Vec<String> {
        let named = Vec::from_iter(names.iter().filter_map(|name| self.volume_name_for(name)));
        let mut others = BTreeSet::new();
        for claim in named.iter().flat_map(|volume| self.claims_of_same_pods(volume)) {
            let Some(volume) = volume_name_of_claim(claim).map(str::to_owned) else { continue };
            if self.archive.volumes.contains_key(&volume) && !named.contains(&volume) {
                others.insert(namespaced_claim_name(claim));
            }
        }
        others.into_iter().collect()
    }

    /// Returns the name of the PersistentVolume to which `NAMESPACE/CLAIM` or `pv/NAME` refers.
    pub(crate) fn volume_name_for(&self, name: &str) -> Option<String> {
        match self.claims.iter().find(|claim| namespaced_claim_name(claim) == name) {
            Some(claim) => volume_name_of_claim(claim).map(str::to_owned),
            None => name.strip_prefix("pv/").map(str::to_owned),
        }
    }

    /// Returns the UID of the namespace `kube-system`. This UID identifies the cluster, because it
    /// differs between clusters and a restore does not change it.
    pub fn cluster_id(&self) -> Option<String> {
        self.namespaces.iter().find(|namespace| namespace.name_any() == "kube-system")?.uid()
    }

    /// Lists the claims whose files must come from the same backup as the files of `volume`,
    /// because one pod writes to both. Leaves out the claims that backups do not save.
    pub(crate) fn claims_of_same_pods(&self, volume: &str) -> Vec<&PersistentVolumeClaim> {
        let claim = self.claims.iter().find(|claim| volume_name_of_claim(claim) == Some(volume));
        let Some(name) = claim.map(namespaced_claim_name) else { return Vec::new() };
        let pods = self.claims_of_pods.iter().filter(|claims| claims.contains(&name));
        let names: BTreeSet<String> = pods.flatten().cloned().collect();
        let claims = self.claims.iter();
        let related = claims.filter(|claim| names.contains(&namespaced_claim_name(claim)));
        related.filter(|claim| self.needs_backup(claim)).collect()
    }

    fn needs_backup(&self, claim: &PersistentVolumeClaim) -> bool {
        let volume = volume_name_of_claim(claim).and_then(|name| self.volume_named(name));
        let Some(volume) = volume else { return false };
        home(volume).is_some()
            && !is_excluded_from_backups(&volume.metadata)
            && !is_excluded_from_backups(&claim.metadata)
    }

    pub(crate) fn volume_named(&self, name: &str) -> Option<&PersistentVolume> {
        self.volumes.iter().find(|volume| volume.metadata.name.as_deref() == Some(name))
    }
}

/// Returns the name of the claim in the form `NAMESPACE/CLAIM`.
pub(crate) fn namespaced_claim_name(claim: &PersistentVolumeClaim) -> String {
    format!("{}/{}", claim.namespace().unwrap_or_default(), claim.name_any())
}

pub(crate) fn volume_name_of_claim(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Lists the claims that a stored pod writes to, each as `NAMESPACE/CLAIM`.
fn list_written_claims(stored_pod: &[u8]) -> Option<BTreeSet<String>> {
    // Most pods have no claim, and searching the text is much faster than decoding it.
    if !String::from_utf8_lossy(stored_pod).contains("persistentVolumeClaim") {
        return None;
    }
    let pod = decode_stored_object::<Pod>(stored_pod).filter(|pod| !is_terminal(pod))?;
    let namespace = pod.namespace()?;
    let mut claims = BTreeSet::new();
    for volume in spec(&pod).volumes.iter().flatten() {
        let Some(source) = &volume.persistent_volume_claim else { continue };
        if source.read_only != Some(true) && mounts_writable(&pod, &volume.name) {
            claims.insert(format!("{namespace}/{}", source.claim_name));
        }
    }
    Some(claims)
}

fn decode_stored_object<K: serde::de::DeserializeOwned>(stored: &[u8]) -> Option<K> {
    skiff_codec::decode(&serde_json::from_slice(stored).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::testing::TestBackup;

    #[tokio::test]
    async fn the_other_saved_claims_of_a_pod_are_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let backup = TestBackup::default().with_pod(&["data", "wal", "unsaved"]);
        let backup = backup.with_volume("data", 10).with_volume("wal", 10).with_volume("mail", 10);
        backup.write(file.path()).await;
        let catalog = Catalog::open(file.path()).unwrap();
        let others = |names: &str| {
            let names = Vec::from_iter(names.split(' ').map(str::to_owned));
            catalog.other_saved_claims_of_pods(&names).join(" ")
        };
        assert_eq!(others("shop/data"), "shop/wal");
        assert_eq!(others("pv/wal"), "shop/data");
        assert_eq!(others("shop/data pv/wal"), "");
        assert_eq!(others("pv/mail"), "");
    }
}
