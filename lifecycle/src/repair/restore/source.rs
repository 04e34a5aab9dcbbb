//! Verifies the input of a restore, and finds its keys. Changes nothing.

use std::io::Write as _;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use serde_json::Value;
use skiff_api::cluster_settings::{self, ClusterSettings};
use skiff_apiserver::recovery::{self, RecoveryKey};
use skiff_apiserver::{object_keys, pki};
use skiff_backup::Verified;
use skiff_store::BackupError;
use tempfile::TempDir;

use crate::disk::keys::ClusterKeys;
use crate::disk::{self, former, store_dir};

/// The backup in the temporary directory, below one that only its owner can enter.
const TEMPORARY_BACKUP_PATH: &str = "store/objects";

/// The place of the keys that open a backup.
#[derive(Debug, Clone, Copy)]
pub enum KeySource<'a> {
    /// The data directory.
    Own,
    /// A copy of `pki`.
    Pki(&'a Path),
    /// The backup itself, under the recovery key in this file.
    RecoveryKey(&'a Path),
}

/// A verified backup with its keys.
pub(super) struct RestoreSource {
    pub(super) backup: Verified,
    pub(super) keys: ClusterKeys,
    pub(super) recovery_key: Option<RecoveryKey>,
    /// The settings of the master that has made the backup, if a recovery key has opened them.
    pub(super) settings: Option<recovery::Settings>,
    pub(super) cluster_id: Option<String>,
    pub(super) cluster: Option<ClusterSettings>,
    /// Holds the backup of a state that was set aside.
    pub(super) scratch: Option<TempDir>,
}

impl RestoreSource {
    /// Opens a backup, or a directory of [`former`].
    pub(super) async fn open(
        file: &Path,
        source: KeySource<'_>,
        data_dir: &Path,
    ) -> anyhow::Result<Self> {
        let dir = match source {
            KeySource::Pki(dir) => dir.to_owned(),
            // A store may have been set aside after the loss of its keys.
            _ if matches!(ClusterKeys::read(&pki::dir(file)), Ok(Some(_))) => pki::dir(file),
            _ => pki::dir(data_dir),
        };
        let scratch = if file.is_dir() {
            Some(back_up_former_state(file, &dir, data_dir).await?)
        } else {
            None
        };
        let backup = Verified::open(
            &scratch.as_ref().map_or(file.into(), |dir| dir.path().join(TEMPORARY_BACKUP_PATH)),
        )?;
        let objects = backup.objects();

        let key_advice = match skiff_store::recovery_key_id(objects)? {
            Some(id) => format!("give the recovery key {id} with --recovery-key KEY, or a copy of that cluster's pki with --pki"),
            None => "name a copy of that cluster's pki directory with --pki, from after the last key rotation before the backup".into(),
        };
        let (keys, settings, recovery_key) = match source {
            KeySource::RecoveryKey(key) if scratch.is_none() => {
                let key = RecoveryKey::read(key)?;
                let bundle = key.open(objects)?;
                let others = bundle.sealing_keys()?;
                let current = *others.first().context("the backup has no sealing key")?;
                (
                    Some(ClusterKeys { files: bundle.pki, current, others }),
                    Some(bundle.settings),
                    Some(key),
                )
            }
            _ => (ClusterKeys::read(&dir)?, None, RecoveryKey::of_master(file).ok().flatten()),
        };
        let dir = dir.display();
        let keys = keys.with_context(|| {
            format!("{dir} holds no sealing.key, and a backup opens only with that of its cluster; {key_advice}")
        })?;
        let keys = merge_keys(keys, ClusterKeys::read(&pki::dir(data_dir)).ok().flatten());
        match skiff_store::verify(objects, &keys.all_sealing_keys()) {
            Err(BackupError::Key) => {
                bail!("it was made under another sealing key than {dir}/sealing.key; {key_advice}")
            }
            verified => verified?,
        };
        let (cluster_id, cluster) = read_cluster_id_and_settings(objects)?;
        Ok(Self { backup, keys, recovery_key, settings, cluster_id, cluster, scratch })
    }

    /// Whether the backup has a Node of this name.
    pub(super) fn has_node(&self, name: &str) -> Result<bool, BackupError> {
        let node = object_keys::object("", "nodes", "", name);
        let mut is_found = false;
        skiff_store::plain_entries(self.backup.objects(), &mut |key, _| is_found |= key == node)?;
        Ok(is_found)
    }
}

/// Of two sets of one cluster's keys, takes the later one, so that a restore undoes no rotation.
/// The other set supplies files that are missing or cut off. The result decrypts what either does.
fn merge_keys(given: ClusterKeys, local: Option<ClusterKeys>) -> ClusterKeys {
    let is_same_cluster =
        |local: &ClusterKeys| local.files.get("ca.key") == given.files.get("ca.key");
    let Some(local) = local.filter(is_same_cluster) else { return given };
    let others = [local.all_sealing_keys(), given.all_sealing_keys()].concat();
    let is_local_older =
        !local.all_sealing_keys().contains(&given.current) && given.others.contains(&local.current);
    let (mut later, mut earlier) = if is_local_older { (given, local) } else { (local, given) };
    for name in ["ca.crt", "sa.key"] {
        if !later.files.get(name).is_some_and(|pem| pem.trim_ascii_end().ends_with(b"-----")) {
            later.files.extend(earlier.files.remove_entry(name));
        }
    }
    ClusterKeys { others, ..later }
}

/// The id and the settings of the cluster in a backup.
fn read_cluster_id_and_settings(
    objects: &Path,
) -> Result<(Option<String>, Option<ClusterSettings>), BackupError> {
    let namespace_key = object_keys::object("", "namespaces", "", "kube-system");
    let config_map_key =
        object_keys::object("", "configmaps", cluster_settings::NAMESPACE, cluster_settings::NAME);
    let mut id = None;
    let mut settings = None;
    skiff_store::plain_entries(objects, &mut |key, value| {
        let object = || serde_json::from_slice::<Value>(value).unwrap_or_default();
        if key == &*namespace_key {
            id = object()["metadata"]["uid"].as_str().map(str::to_owned);
        } else if key == &*config_map_key {
            settings =
                skiff_codec::decode(&object()).and_then(|map| ClusterSettings::parse(&map)).ok();
        }
    })?;
    Ok((id, settings))
}

/// Makes a backup of a state that was set aside, from a copy, in a temporary directory.
async fn back_up_former_state(
    aside: &Path,
    keys: &Path,
    data_dir: &Path,
) -> anyhow::Result<TempDir> {
    former::finish_store_move(data_dir)?;
    ensure!(
        disk::has_store(aside),
        "it is a directory without a store; name a backup file, or a state that `skiff status` lists"
    );
    let keys = ClusterKeys::read(keys)?.context("its keys are missing; name them with --pki")?;
    let scratch = tempfile::tempdir()?;
    let dir = store_dir(scratch.path());
    former::copy_store(&store_dir(aside), &dir).context("cannot copy its store to $TMPDIR")?;
    let store = keys.open_store(&dir, true).await?;
    let mut file = std::fs::File::create(scratch.path().join(TEMPORARY_BACKUP_PATH))?;
    for piece in store.backup().await? {
        file.write_all(&piece?)?;
    }
    store.close().await?;
    Ok(scratch)
}
