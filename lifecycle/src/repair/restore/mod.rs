//! `skiff restore`: creates a group of one from a backup, or from a state that was set aside.

mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use skiff_advice::quote;
use skiff_api::cluster_settings::{self, ClusterSettings};
use skiff_apiserver::recovery::{self, RecoveryKey};
use skiff_apiserver::{object_keys, pki};
use skiff_backup::Verified;
use skiff_files::room::Thresholds;
use skiff_ip::Family;
use skiff_store::{BackupError, Revision, StoreConfig};

use super::{Master, Outcome, REJOIN_OTHERS, told_aside};
use crate::decision::{Intent, Recorded, Store};
use crate::disk::keys::{self, Keys};
use crate::disk::membership::{self, FIRST, Membership};
use crate::disk::record::{Backend, Record};
use crate::disk::{self, former, store_dir};
use crate::peers;
use crate::survey::Survey;
pub use settings::ETCD_FLAGS;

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
pub struct Restore {
    /// Whether it may set a store or other keys aside.
    pub replaces: bool,
    /// Whether the master starts at once. Only then are the other masters asked.
    pub starts: bool,
    /// The free space that the disks keep.
    pub thresholds: Thresholds,
    /// The settings of the master that has made the backup, if a recovery key has opened them.
    settings: Option<recovery::Settings>,
    backup: Verified,
    keys: Keys,
    recovery_key: Option<RecoveryKey>,
    cluster: Option<ClusterSettings>,
    /// The command's arguments, for advice.
    pub arguments: String,
    _scratch: Option<tempfile::TempDir>,
}

impl Restore {
    /// Verifies a backup, or a directory of [`former`], with its keys. Changes nothing.
    pub async fn open(file: &Path, source: KeySource<'_>, data_dir: &Path) -> anyhow::Result<Self> {
        let aside = data_dir.join(file);
        let file = if !file.exists() && file.starts_with("former") { &aside } else { file };
        let scratch = if file.is_dir() { Some(back_up(file, data_dir).await?) } else { None };
        let backup =
            Verified::open(&scratch.as_ref().map_or(file.into(), |dir| dir.path().join(OBJECTS)))?;
        let objects = backup.objects();

        let own_dir = pki::dir(if file.is_dir() { file } else { data_dir });
        let (dir, recovery_key, flag) = match source {
            KeySource::Pki(dir) => (dir, None, format!(" --pki {}", quote(dir))),
            KeySource::RecoveryKey(key) => (
                &*own_dir,
                Some(RecoveryKey::read(key)?),
                format!(" --recovery-key {}", quote(key)),
            ),
            KeySource::Own => (&*own_dir, None, String::new()),
        };
        let (keys, settings) = match &recovery_key {
            Some(key) => {
                let bundle = key.open(objects)?;
                let others = bundle.sealing_keys()?;
                let current = *others.first().context("the backup has no sealing key")?;
                (Some(Keys { files: bundle.pki, current, others }), Some(bundle.settings))
            }
            None => (Keys::read(dir)?, None),
        };
        let needed = match skiff_store::recovery_key_id(objects)? {
            Some(id) => format!("give the recovery key {id} with --recovery-key KEY, or a copy of that cluster's pki with --pki"),
            None => "name a copy of that cluster's pki directory with --pki, from after the last key rotation before the backup".into(),
        };
        let Some(keys) = keys else {
            bail!(
                "{} holds no sealing.key, and a backup opens only with that of its cluster; {needed}",
                dir.display()
            );
        };
        let keys = newest(keys, Keys::read(&pki::dir(data_dir)).ok().flatten());
        match skiff_store::verify(objects, &keys.sealing()) {
            Err(BackupError::Key) => bail!(
                "it was made under another sealing key than {}/sealing.key; {needed}",
                dir.display()
            ),
            verified => verified?,
        };
        Ok(Self {
            replaces: false,
            starts: false,
            thresholds: Thresholds::around(data_dir),
            settings,
            cluster: cluster_of(objects)?,
            backup,
            keys,
            recovery_key,
            arguments: quote(file) + &flag,
            _scratch: scratch,
        })
    }

    /// Checks, and with a stopped master restores.
    pub async fn run(&self, master: Master<'_>) -> anyhow::Result<Outcome> {
        let data_dir = master.data_dir;
        let own_keys = pki::dir(data_dir);
        let replaces_keys = keys::would_replace(&own_keys, &self.keys.files);
        let survey = self.survey(master).await;
        survey.decide_about(Intent::Restore { replaces: self.replaces }, &self.arguments)?;
        ensure!(
            self.replaces || !replaces_keys || survey.facts.store == Store::Unfinished,
            "{} exists already, with other keys. To set them aside, run `skiff restore {} --replace`",
            own_keys.display(),
            self.arguments
        );
        self.backup.check_room(data_dir, &self.thresholds)?;
        if master.is_running {
            return Ok(Outcome::NeedsStop);
        }

        // No master starts from here until the store is complete.
        let former = former::set_aside(data_dir, replaces_keys)?;
        let used = Record::read(data_dir).unwrap_or_default().revision.max(survey.own.revision);
        let (address, members) = (survey.own.address(), [(FIRST, String::new())].into());
        Record {
            backend: Some(Backend::BuiltIn),
            revision: used,
            member: FIRST,
            address,
            members,
            ..Record::default()
        }
        .save(data_dir)?;
        if replaces_keys || !survey.facts.has_keys || !own_keys.join("ca.crt").exists() {
            keys::install(&own_keys, &self.keys.files)?;
        }
        let mut notes = Vec::from_iter(self.restore_role(data_dir)?);
        notes.extend(self.backup.stage(data_dir, &self.thresholds)?);
        let config = StoreConfig::new(store_dir(data_dir), self.keys.current);
        let contents = skiff_store::restore_with_keys(
            &config,
            &self.keys.others,
            self.backup.objects(),
            Revision(used),
        )?;

        let (count, revision, dir) = (contents.keys, contents.revision, data_dir.display());
        let mut lines = vec![format!("restored {count} objects of revision {revision} into {dir}")];
        lines.extend(told_aside(former).into_iter().chain(notes));
        if !survey.places.is_empty() || self.masters().len() > 1 {
            lines.extend(
                (!self.starts)
                    .then(|| "stop the cluster's other masters before you start this one".into()),
            );
            lines.push(REJOIN_OTHERS.into());
        }
        Ok(Outcome::Done(lines))
    }

    async fn survey<'a>(&self, Master { data_dir, is_running }: Master<'a>) -> Survey<'a> {
        let mut survey = Survey::of_files(data_dir, false);
        // Masters on etcd have no id that tells this one from the others.
        if !self.starts || is_running && survey.facts.recorded == Recorded::Etcd {
            return survey;
        }
        // A restored store that has never started is that of an interrupted command.
        if survey.own.member == FIRST && survey.own.group.is_empty() && !is_running {
            survey.facts.store = Store::Unfinished;
        } else if let Some(examined) = Survey::of_master(data_dir, is_running).await {
            survey = examined;
        } else if disk::has_cluster(data_dir) {
            // Its own late answer could not be told from that of another master.
            return survey;
        }
        // The masters of the backup's cluster count, too.
        survey.own.cluster = None;
        survey.recall_former_masters();
        let masters = self.masters();
        let ((), answers) =
            tokio::join!(survey.ask_peers(true), peers::ask_all(&self.keys, &masters, true));
        survey.add(answers);
        survey
    }

    /// The addresses of the masters at the time of the backup.
    fn masters(&self) -> BTreeSet<String> {
        self.cluster.iter().flat_map(|it| &it.masters).map(ToString::to_string).collect()
    }

    /// Writes the files beside the store. Returns a note if the node cannot have its old name.
    fn restore_role(&self, data_dir: &Path) -> anyhow::Result<Option<String>> {
        // The file of a master that once joined stays, because its flags may still have `--join`.
        match Membership::read(data_dir) {
            Ok(Some(mut saved)) => {
                if let Some(cluster) = &self.cluster {
                    (saved.cluster_cidr, saved.service_cidr) =
                        (cluster.cluster_cidr, cluster.service_cidr);
                }
                Membership { id: FIRST, url: None, ..saved }.save(data_dir)?;
            }
            _ => disk::remove(&data_dir.join(membership::FILE))?,
        }
        disk::set_family(
            data_dir,
            self.cluster.as_ref().map_or(Family::V4, |it| it.service_cidr.family()),
        )?;
        // A key that has replaced the backup's stays in force.
        if let Some(key) = self
            .recovery_key
            .as_ref()
            .filter(|_| !matches!(RecoveryKey::of_master(data_dir), Ok(Some(_))))
        {
            key.save(data_dir)?;
        }
        let Some(old) = self.settings.as_ref().and_then(|it| it.node_name.as_ref()) else {
            return Ok(None);
        };
        let Some(own) = disk::node_name(data_dir)? else {
            skiff_agent::name::keep(data_dir, old).context("cannot keep the node's name")?;
            return Ok(None);
        };
        Ok((own != *old).then(|| {
            format!("this machine stays the node {own}; if {old} is gone, `skiffctl volume move --from {old} --to {own}` brings its volumes here")
        }))
    }
}

/// Of two sets of one cluster's keys, takes the later one, so that a restore undoes no rotation.
/// The result decrypts what either does.
fn newest(given: Keys, own: Option<Keys>) -> Keys {
    let is_same = |own: &Keys| own.files.get("ca.key") == given.files.get("ca.key");
    let Some(own) = own.filter(is_same) else { return given };
    let others = [own.sealing(), given.sealing()].concat();
    let is_own_older = own.current != given.current
        && !own.others.contains(&given.current)
        && given.others.contains(&own.current);
    Keys { others, ..if is_own_older { given } else { own } }
}

/// The cluster's settings in a backup.
fn cluster_of(objects: &Path) -> Result<Option<ClusterSettings>, BackupError> {
    let wanted =
        object_keys::object("", "configmaps", cluster_settings::NAMESPACE, cluster_settings::NAME);
    let mut found = None;
    skiff_store::plain_entries(objects, &mut |key, value| {
        if key == &*wanted {
            let map = serde_json::from_slice(value).and_then(|map| skiff_codec::decode(&map));
            found = map.and_then(|map| ClusterSettings::parse(&map)).ok();
        }
    })?;
    Ok(found)
}

/// The backup in the temporary directory, below one that only its owner can enter.
const OBJECTS: &str = "store/objects";

/// Makes a backup of a state that was set aside, from a copy, in a temporary directory.
async fn back_up(aside: &Path, data_dir: &Path) -> anyhow::Result<tempfile::TempDir> {
    former::finish(data_dir)?;
    let keys = Keys::read(&pki::dir(aside))?.filter(|_| disk::has_store(aside));
    let keys = keys.context("it is a directory without a store and its keys; name a backup file, or a state that `skiff status` lists")?;
    let scratch = tempfile::tempdir()?;
    let dir = store_dir(scratch.path());
    former::copy_store(&store_dir(aside), &dir).context("cannot copy its store to $TMPDIR")?;
    let store = keys.open(&dir, true).await?;
    let mut file = std::fs::File::create(scratch.path().join(OBJECTS))?;
    for piece in store.backup().await? {
        file.write_all(&piece?)?;
    }
    store.close().await?;
    Ok(scratch)
}
