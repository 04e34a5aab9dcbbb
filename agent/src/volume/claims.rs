//! Stores on disk which claim belongs to each volume of this node. A purge of the data directory
//! shows the claim names to the user. The purge cannot ask the API server for them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use k8s_openapi::api::core::v1::PersistentVolume;
use skiff_client::Api;
use tokio::sync::Notify;

use super::{local, mounts, persistent, run_blocking};

/// The directory of the file that maps volume names to claims. It was chosen because every release
/// of Skiff knows this directory, and erases it when the user purges the node's data.
const CLAIMS_DIR: &str = "agent/shared";
const CLAIMS_FILE: &str = "claims.json";

/// Lists the volumes that are stored in `data_dir`. A purge of that directory would delete their
/// files. Each volume is shown as `NAMESPACE/CLAIM`, or as `pv/NAME` if its claim is unknown.
pub fn on_disk(data_dir: &Path) -> Vec<String> {
    let dir = persistent::volumes_dir(data_dir);
    let claims = read_claims_file(data_dir);
    let mut erased = skiff_util::files::data_dir::entries(data_dir).unwrap_or_default();
    erased.retain(|path| !path.is_symlink());
    let names = local::list_volume_names(&dir).unwrap_or_default().into_iter().filter(|name| {
        erased.contains(&dir.join(name)) || erased.contains(&dir.join(format!("{name}.img")))
    });
    let display_name = |name| claims.get(&name).cloned().unwrap_or_else(|| format!("pv/{name}"));
    Vec::from_iter(names.map(display_name).collect::<BTreeSet<_>>())
}

/// Records the claims of all volumes on disk. Then, whenever `changed` is notified, records the
/// claims of new volumes. Never returns.
pub(super) async fn keep_saving_claim_names(
    client: &kube::Client,
    data_dir: &Path,
    changed: &Notify,
) {
    let api = Api::all(client.clone());
    let mut requested_volumes = BTreeSet::new();
    loop {
        if let Err(error) = ensure_claim_names_saved(&api, data_dir, &mut requested_volumes).await {
            tracing::warn!(%error, "cannot record which claims belong to the volumes on this node");
        }
        changed.notified().await;
    }
}

/// Returns the volume's claim as `NAMESPACE/CLAIM`, or `None` if the volume has no claim.
pub(super) fn claim_name_of(volume: &PersistentVolume) -> Option<String> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?))
}

/// Updates the file that maps volume names to the names of their PersistentVolumeClaims.
/// `requested_volumes` lists the PersistentVolumes that were already read from the API server. If
/// the file has the claim of such a volume, the volume is not read again.
async fn ensure_claim_names_saved(
    api: &Api<PersistentVolume>,
    data_dir: &Path,
    requested_volumes: &mut BTreeSet<String>,
) -> io::Result<()> {
    let volumes = persistent::volumes_dir(data_dir);
    let stored_claims = read_claims_file(data_dir);
    let names = run_blocking(move || local::list_volume_names(&volumes)).await?;
    requested_volumes.retain(|name| names.contains(name) && stored_claims.contains_key(name));
    let mut claims = BTreeMap::new();
    for name in names {
        let volume =
            if requested_volumes.insert(name.clone()) { api.get(&name).await.ok() } else { None };
        let claim =
            volume.as_ref().and_then(claim_name_of).or_else(|| stored_claims.get(&name).cloned());
        claims.extend(claim.map(|claim| (name, claim)));
    }
    if claims == stored_claims {
        return Ok(());
    }
    let dir = data_dir.join(CLAIMS_DIR);
    let text = serde_json::to_vec(&claims)?;
    run_blocking(move || {
        mounts::ensure_dir(&dir, 0o700)?;
        skiff_util::files::replace(
            &dir.join(CLAIMS_FILE),
            &text,
            skiff_util::files::Access::Private,
        )
    })
    .await
}

fn read_claims_file(data_dir: &Path) -> BTreeMap<String, String> {
    let text = std::fs::read(data_dir.join(CLAIMS_DIR).join(CLAIMS_FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::fake_api::FakeApi;

    #[tokio::test]
    async fn a_claim_is_remembered_without_its_object() {
        let dir = tempfile::tempdir().unwrap();
        let fake = FakeApi::new();
        let [bound, orphan] = [1, 2].map(|end| format!("pvc-00000000-0000-0000-0000-{end:012}"));
        for name in [&bound, &orphan, "photos"] {
            std::fs::create_dir_all(dir.path().join("volumes").join(name)).unwrap();
        }
        let path = format!("/api/v1/persistentvolumes/{bound}");
        fake.put(&path, json!({"spec": {"claimRef": {"namespace": "db", "name": "data"}}}));
        for _start in 0..2 {
            ensure_claim_names_saved(&Api::all(fake.client()), dir.path(), &mut BTreeSet::new())
                .await
                .unwrap();
            assert_eq!(on_disk(dir.path()), ["db/data".to_owned(), format!("pv/{orphan}")]);
            fake.remove(&path);
        }
    }
}
