//! Verifies the data that a restore reads, and finds the keys that decrypt it. The data is a backup
//! file, or an old store that an earlier repair has kept. This changes nothing in the data
//! directory, with one exception: before an old store is read, an interrupted move of a store into
//! the directory `former` is finished.

use std::io::Write as _;
use std::path::Path;

use anyhow::{Context, ensure};
use serde_json::Value;
use skiff_api::cluster_settings::{self, ClusterSettings};
use skiff_api::untyped::items;
use skiff_apiserver::recovery::{self, RecoveryKey};
use skiff_apiserver::{object_keys, pki};
use skiff_store::BackupError;
use tempfile::TempDir;

use super::old_keys::{OldKeys, can_decrypt, merge_keys, missing_key_advice};
use crate::backup::Verified;
use crate::disk::keys::{ClusterKeys, RaftGroup};
use crate::disk::{self, former, store_dir};
use crate::join::DEFAULT_PORT;

/// To restore an old store that a repair has kept, Skiff first writes a backup of that store into a
/// temporary directory. This is the backup's path inside that directory. The backup stays private,
/// because only the owner can enter the subdirectory `store`.
const TEMPORARY_BACKUP_PATH: &str = "store/objects";

/// The location of the keys that decrypt a backup.
#[derive(Debug, Clone, Copy)]
pub enum KeySource<'a> {
    /// The keys that decrypt the backup are in this master's own data directory.
    Own,
    /// The keys are in this copy of the cluster's `pki` directory.
    Pki(&'a Path),
    /// The keys that decrypt the backup's data are in the backup file itself. They are encrypted
    /// with the recovery key, which is in the file at this path.
    RecoveryKey(&'a Path),
}

/// A verified backup with its keys.
pub(super) struct RestoreSource {
    pub(super) backup: Verified,
    /// The keys that decrypt the backup. They can be missing only if the restore makes new keys.
    pub(super) keys: Option<ClusterKeys>,
    pub(super) recovery_key: Option<RecoveryKey>,
    /// The settings of the master that has made the backup. `None` unless the backup was opened
    /// with a recovery key, or the restore makes new keys.
    pub(super) settings: Option<recovery::Settings>,
    pub(super) cluster_id: Option<String>,
    pub(super) cluster: Option<ClusterSettings>,
    /// A temporary directory with a backup of an old store. It is used when the user restores a
    /// store that a repair has kept. `None` if the user has given a backup file.
    pub(super) scratch: Option<TempDir>,
}

impl RestoreSource {
    /// Opens and verifies `file`. It is either a backup file, or a directory with an old store from
    /// an earlier repair (see [`former`]).
    pub(super) async fn open(
        file: &Path,
        source: KeySource<'_>,
        data_dir: &Path,
        makes_new_keys: bool,
    ) -> anyhow::Result<Self> {
        let dir = match source {
            KeySource::Pki(dir) => dir.to_owned(),
            // If `file` is a directory with an old store, use the keys that were kept with that
            // store. There may be none, because the keys may already have been lost when the store
            // was replaced.
            _ if matches!(ClusterKeys::read(&pki::dir(file)), Ok(Some(_))) => pki::dir(file),
            _ => pki::dir(data_dir),
        };
        let scratch = if file.is_dir() {
            Some(make_backup_from_old_store(file, &dir, data_dir).await?)
        } else {
            None
        };
        let backup = Verified::open(
            &scratch.as_ref().map_or(file.into(), |dir| dir.path().join(TEMPORARY_BACKUP_PATH)),
        )?;
        let objects = backup.objects();

        let old_keys = match source {
            KeySource::Own if makes_new_keys && scratch.is_none() => {
                OldKeys::search(objects, data_dir)?
            }
            KeySource::RecoveryKey(key) if scratch.is_none() => {
                Some(read_given_keys(objects, Some(key), &dir, data_dir)?)
            }
            _ => Some(read_given_keys(objects, None, &dir, data_dir)?),
        };
        let (keys, recovery_key, mut settings) = match old_keys {
            Some(OldKeys { keys, recovery_key, settings }) => (Some(keys), recovery_key, settings),
            None => (None, None, None),
        };
        let recovery_key = recovery_key.or_else(|| RecoveryKey::of_master(file).ok().flatten());
        let (cluster_id, cluster) = read_cluster_id_and_settings(objects)?;
        if makes_new_keys && settings.is_none() {
            settings = infer_settings(objects, cluster.as_ref())?;
        }
        Ok(Self { backup, keys, recovery_key, settings, cluster_id, cluster, scratch })
    }

    /// Whether the backup contains a Node object with this name.
    pub(super) fn has_node(&self, name: &str) -> Result<bool, BackupError> {
        let node = object_keys::object("", "nodes", "", name);
        let mut is_found = false;
        skiff_store::plain_entries(self.backup.objects(), &mut |key, _| is_found |= key == node)?;
        Ok(is_found)
    }
}

/// Reads the keys that the user has chosen, and checks that they decrypt the backup `objects`. Without
/// a recovery key, the keys are in the directory `dir`.
fn read_given_keys(
    objects: &Path,
    recovery_key_file: Option<&Path>,
    dir: &Path,
    data_dir: &Path,
) -> anyhow::Result<OldKeys> {
    let advice = missing_key_advice(objects, data_dir)?;
    let shown = dir.display();
    let mut given = match recovery_key_file {
        Some(file) => OldKeys::from_backup(objects, RecoveryKey::read(file)?)?,
        None => {
            let keys = ClusterKeys::read(dir)?.with_context(|| {
                format!(
                    "{shown} holds no sealing.key, and a backup opens only with the sealing key of \
                     its cluster; {advice}"
                )
            })?;
            OldKeys { keys, recovery_key: None, settings: None }
        }
    };
    given.keys = merge_keys(given.keys, ClusterKeys::read(&pki::dir(data_dir)).ok().flatten());
    ensure!(
        can_decrypt(objects, &given.keys)?,
        "the backup was made with another sealing key than {shown}/sealing.key; {advice}"
    );
    Ok(given)
}

/// Concludes the settings of a cluster's only master from the unencrypted objects. The restored
/// master needs the name of the old master's node, because that node's volumes belong to the name.
fn infer_settings(
    objects: &Path,
    cluster: Option<&ClusterSettings>,
) -> Result<Option<recovery::Settings>, BackupError> {
    let Some([master]) = cluster.map(|cluster| cluster.masters.as_slice()) else { return Ok(None) };
    let mut settings = recovery::Settings::default();
    if master.port() != DEFAULT_PORT {
        settings.variables.push(("SKIFF_API_PORT".to_owned(), master.port().to_string()));
    }
    let master_ip = Value::from(master.ip().to_string());
    skiff_store::plain_entries(objects, &mut |key, value| {
        let Some(("", "nodes", _, name)) = object_keys::split(key) else { return };
        let node = serde_json::from_slice::<Value>(value).unwrap_or_default();
        let addresses = node.pointer("/status/addresses").map_or(&[][..], items);
        if addresses.iter().any(|address| address.get("address") == Some(&master_ip)) {
            settings.node_name = Some(name.to_owned());
        }
    })?;
    Ok(Some(settings))
}

/// Reads the cluster's id and the cluster's settings from a plain backup.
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

/// Makes a backup of the old store that an earlier repair has kept in the directory `aside`. This
/// works on a copy of the store, and returns the temporary directory that contains the backup.
async fn make_backup_from_old_store(
    aside: &Path,
    keys: &Path,
    data_dir: &Path,
) -> anyhow::Result<TempDir> {
    former::finish_store_move(data_dir)?;
    ensure!(
        disk::has_store(aside),
        "the path is a directory without a store; give a backup file, or a former state that \
         `skiff status` lists (an old store that an earlier repair has kept)"
    );
    let keys = ClusterKeys::read(keys)?.context(
        "cannot decrypt the old store in this directory: the keys of this former state are \
         missing; give their directory with --pki",
    )?;
    let scratch = tempfile::tempdir()?;
    let dir = store_dir(scratch.path());
    former::copy_essential_store_files(&store_dir(aside), &dir)
        .context("cannot copy the former store to $TMPDIR, where the restore reads it")?;
    let store = keys.open_store(&dir, RaftGroup::ForceNew).await?;
    let mut file = std::fs::File::create(scratch.path().join(TEMPORARY_BACKUP_PATH))?;
    for piece in store.backup().await? {
        file.write_all(&piece?)?;
    }
    store.close().await?;
    Ok(scratch)
}
