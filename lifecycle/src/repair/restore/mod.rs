//! Implements `skiff restore`, which creates a Raft group with one member. The data comes from a
//! backup file, or from an old store that an earlier repair has kept in the directory `former`.

mod new_keys;
mod old_keys;
mod replaced;
mod settings;
mod source;
#[cfg(test)]
mod tests;

use std::path::Path;

use anyhow::{Context, ensure};
use skiff_apiserver::pki;
use skiff_apiserver::recovery::{RecoveryKey, TAKE_AWAY_FILE, retired};
use skiff_store::{Contents, Revision, Snapshot, StoreConfig, StoreError, Write};
use skiff_util::advice::quote;
use skiff_util::files::room::Thresholds;
use skiff_util::ip::Family;

use super::{Master, Outcome, REJOIN_OTHERS_ADVICE, leave, old_data_location_message};
use crate::access::Plan;
use crate::decision::{Intent, Recorded, Store};
use crate::disk::membership::{self, FIRST_MEMBER_ID, Membership};
use crate::disk::record::{Backend, Record};
use crate::disk::{self, former, keys, recovery_key, store_dir};
use crate::peers::Query;
use crate::survey::ObservedMasterState;
pub use new_keys::LabLayout;
use new_keys::{Findings, KeyReplacement};
use replaced::ReplacedState;
pub use settings::ETCD_FLAGS;
pub use source::KeySource;
use source::RestoreSource;

/// A restore whose backup and keys have been verified, and that is ready to run.
pub struct Restore {
    /// Whether `--replace` is given. It allows the restore to replace an existing store or
    /// different keys, which are then kept in the directory `former`.
    pub replaces: bool,
    /// Whether the master starts directly after the restore. The other masters are queried only in
    /// that case.
    pub starts: bool,
    /// The arguments that the user has given to `skiff restore`. Error messages use them when they
    /// suggest running the command again.
    pub arguments: String,
    /// The master's lab, if it has one. The machines of a lab rejoin with other commands.
    pub lab: Option<LabLayout>,
    source: RestoreSource,
    /// The cluster's new keys, if `--new-keys` is given.
    replacement: Option<KeyReplacement>,
}

/// The keys that a cluster has after a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoredKeys {
    /// The cluster keeps the keys that it had.
    Original,
    /// The restore replaces all keys (`--new-keys`). If the user has given no key, and the data
    /// directory has none that fits, the Secrets are left out.
    New,
}

impl Restore {
    /// Verifies the data to restore, and finds the keys that decrypt it. `file` is a backup file,
    /// or a directory with an old store from an earlier repair (see [`former`]). This changes
    /// nothing in the data directory, except that it may finish an interrupted move of an old
    /// store.
    pub async fn open(
        file: &Path,
        keys: KeySource<'_>,
        cluster_keys: RestoredKeys,
        data_dir: &Path,
    ) -> anyhow::Result<Self> {
        let makes_new_keys = cluster_keys == RestoredKeys::New;
        let aside = data_dir.join(file);
        let file = if !file.exists() && file.starts_with("former") { &aside } else { file };
        let flag = match keys {
            KeySource::Own => String::new(),
            KeySource::Pki(dir) => format!(" --pki {}", quote(dir)),
            KeySource::RecoveryKey(key) => format!(" --recovery-key {}", quote(key)),
        };
        let source = RestoreSource::open(file, keys, data_dir, makes_new_keys).await?;
        let mut arguments = quote(file) + &flag;
        let mut replacement = None;
        if makes_new_keys {
            arguments += " --new-keys";
            replacement = Some(KeyReplacement::generate(&source)?);
        }
        Ok(Self { replaces: false, starts: false, arguments, lab: None, source, replacement })
    }

    /// Checks whether the restore is allowed. If the master is stopped, this also performs the
    /// restore.
    pub async fn run(&self, master: Master<'_>) -> anyhow::Result<Outcome> {
        let data_dir = master.data_dir;
        let RestoreSource { backup, cluster_id, .. } = &self.source;
        let new_keys = self.replacement.as_ref().map(|replacement| &replacement.keys);
        let keys =
            new_keys.or(self.source.keys.as_ref()).context("the backup's keys are missing")?;
        let own_keys = pki::dir(data_dir);
        let thresholds = Thresholds::around(data_dir);
        let replaces_keys = keys::would_replace_secrets(&own_keys, &keys.files);
        let before = Record::read(data_dir).unwrap_or_default();
        let changes_cluster = before.cluster.is_some() && before.cluster != *cluster_id;
        let survey = self.inspect_masters_before_restore(master, changes_cluster).await;
        survey.decide_start_or_repair_with_backup_hint(
            Intent::Restore { replaces: self.replaces },
            &self.arguments,
        )?;
        ensure!(
            self.replaces || !replaces_keys || survey.facts.store == Store::Unfinished,
            "{} exists already, with other keys. To set these keys aside, run \
             `skiff restore {} --replace`, which keeps a copy of them and then replaces them",
            own_keys.display(),
            self.arguments
        );
        backup.check_room(data_dir, &thresholds)?;
        if master.is_running {
            return Ok(Outcome::NeedsStop);
        }
        let mut notes = Vec::new();
        if changes_cluster && self.starts {
            notes.push(
                "the backup belongs to another cluster than the one that this master had"
                    .to_owned(),
            );
            notes.extend(leave(master).await.err().map(|error| format!("{error:#}")));
        }

        // From here on, a marker file prevents any start of the master until the new store is
        // complete.
        let replaces_recovery_key = new_keys.is_some() && recovery_key::exists(data_dir);
        let former = former::move_store_to_former_dir(
            data_dir,
            replaces_keys || replaces_recovery_key || survey.facts.recorded == Recorded::Etcd,
        )?;
        let mut retired_ids = retired::Ids::new();
        if new_keys.is_some() {
            retired_ids = new_keys::retire_recovery_keys(&self.source, data_dir)?;
        } else {
            notes.extend(self.restore_recovery_key(data_dir, changes_cluster && former.is_some())?);
        }
        let highest_used_revision = before.revision.max(survey.own_record.revision);
        Record::for_restored_store(highest_used_revision, survey.own_record.address())
            .save(data_dir)?;
        if survey.keys.as_ref().is_none_or(|present_keys| present_keys.files != keys.files) {
            keys::install_keys(&own_keys, &keys.files)?;
        }
        notes.extend(self.restore_identity_files(data_dir)?);
        notes.extend(backup.stage(data_dir, &thresholds)?);
        let mut replaced = ReplacedState::find_newest_old_store(
            data_dir,
            &self.source,
            former.as_ref(),
            survey.facts.store,
        )
        .await;
        replaced.add_saved_revocations(data_dir, &self.source);
        let had_other_masters = before.members.len() > 1 && !changes_cluster;
        let has_other_masters = match &self.lab {
            Some(lab) => !lab.other_masters.is_empty(),
            None => had_other_masters || self.master_addresses_in_backup().count() > 1,
        };
        let own_node = disk::node_name(data_dir).ok().flatten();
        let mut access_plan = Plan::default();
        let mut findings = Findings::default();
        let config = StoreConfig::new(store_dir(data_dir), keys.current);
        let Contents { keys: count, revision } =
            self.write_store(config, Revision(highest_used_revision), &mut |saved| {
                access_plan = Plan::new(saved, &replaced.later);
                let Some(replacement) = &self.replacement else { return access_plan.writes() };
                let own_node = own_node.as_deref();
                let (mut writes, found) =
                    replacement.plan_writes(saved, &access_plan, own_node, has_other_masters)?;
                writes.push(retired::plan_write(saved, &retired_ids));
                findings = found;
                Ok(writes)
            })?;

        let may_have_lost_only_keys = !survey.facts.has_keys && new_keys.is_none();
        if let Some(former) =
            former.as_ref().filter(|dir| may_have_lost_only_keys && disk::has_store(dir))
        {
            notes.push(format!(
                "if only the keys were lost, `skiff restore {} --replace` now brings back the \
                 state that is newer than the backup",
                quote(former)
            ));
        }
        if has_other_masters && !self.starts {
            notes.push("stop the cluster's other masters before you start this one".to_owned());
        }
        let can_undo = former.as_ref().is_some_and(|dir| disk::has_store(dir));
        let undo = if can_undo {
            "; to undo this restore, restore that directory with --replace"
        } else {
            ""
        };
        let done =
            format!("restored {count} objects of revision {revision} into {}", data_dir.display());
        let mut lines = vec![done];
        lines.extend(old_data_location_message(former).map(|line| line + undo));
        if let Some(replacement) = &self.replacement {
            let last_address = survey.own_record.address();
            let server = new_keys::predict_address(&self.source, last_address, data_dir);
            lines.extend(access_plan.report_revoked(data_dir));
            lines.extend(notes);
            lines.extend(replacement.report_losses(&self.source, &findings, data_dir));
            lines.extend(match &self.lab {
                Some(lab) => replacement.report_how_to_restart_lab(lab),
                None => replacement.report_how_to_rejoin(&server, &findings, has_other_masters),
            });
        } else {
            lines.extend(replaced.report_who_can_access_cluster(&access_plan, data_dir));
            lines.extend(notes);
            lines.extend(has_other_masters.then(|| REJOIN_OTHERS_ADVICE.to_owned()));
        }
        Ok(Outcome::Done(lines))
    }

    /// Creates the new store from the backup's data and the writes that `plan` returns. `used` is
    /// the highest revision that clients may have seen.
    fn write_store(
        &self,
        config: StoreConfig,
        used: Revision,
        plan: &mut dyn FnMut(&Snapshot) -> Result<Vec<Write>, StoreError>,
    ) -> anyhow::Result<Contents> {
        let objects = self.source.backup.objects();
        let contents = match &self.source.keys {
            Some(old_keys) => {
                let decryption_keys = old_keys.all_encryption_keys();
                let config = StoreConfig { decryption_keys, ..config };
                skiff_store::restore(&config, objects, used, plan)?
            }
            None => skiff_store::restore_plain_entries(&config, objects, used, plan)?,
        };
        Ok(contents)
    }

    async fn inspect_masters_before_restore<'a>(
        &self,
        master: Master<'a>,
        changes_cluster: bool,
    ) -> ObservedMasterState<'a> {
        let Master { data_dir, is_running } = master;
        let mut survey = ObservedMasterState::from_files(data_dir, Backend::BuiltIn);
        if !self.starts {
            return survey;
        }
        if survey.facts.recorded == Recorded::Etcd {
            survey.facts.store = Store::Member;
        } else if survey.own_record.is_restored_but_never_started() && !is_running {
            // An earlier restore was interrupted before the master started.
            survey.facts.store = Store::Unfinished;
        } else {
            survey = ObservedMasterState::inspect_local_master_for_repair(data_dir, is_running)
                .await
                .unwrap_or(survey);
        }
        // If the local master is running but does not respond, its member id is unknown. Do not
        // query the other masters in that case. A response from the local master could be mistaken
        // for one from another master.
        if is_running && survey.own_response.is_none() && disk::has_cluster(data_dir) {
            return survey;
        }
        // This master may have joined another cluster, and may now be restoring its old store from
        // before that join. It then leaves its current cluster. That cluster continues to run
        // without it, so the masters of that cluster must not block the restore.
        let returns_to_former_cluster = changes_cluster && self.source.scratch.is_some();
        survey.own_record.cluster =
            self.source.cluster_id.clone().filter(|_| returns_to_former_cluster);
        survey.add_former_peer_addresses();
        survey.peer_addresses.extend(self.master_addresses_in_backup());
        let ca_key = |keys: &keys::ClusterKeys| keys.files.get("ca.key").cloned();
        let backup_keys = self.source.keys.as_ref();
        if !returns_to_former_cluster
            && survey.keys.as_ref().and_then(ca_key) != backup_keys.and_then(ca_key)
        {
            survey.query_peers(Query::Thorough).await;
        }
        if let Some(backup_keys) = backup_keys {
            survey.query_peers_using_cluster_keys(backup_keys, Query::Thorough).await;
        }
        survey
    }

    /// Returns the addresses that the cluster's masters had when the backup was made.
    fn master_addresses_in_backup(&self) -> impl Iterator<Item = String> {
        self.source.cluster.iter().flat_map(|cluster| &cluster.masters).map(ToString::to_string)
    }

    /// Saves the backup's recovery key as this master's recovery key. The master may have a
    /// different key by now. If `replaces` is false, the master then keeps its key, and the
    /// function returns a note for the user.
    fn restore_recovery_key(
        &self,
        data_dir: &Path,
        replaces: bool,
    ) -> anyhow::Result<Option<String>> {
        let Some(key) = &self.source.recovery_key else { return Ok(None) };
        if recovery_key::is_retired(data_dir, &key.id())? {
            return Ok(Some(
                "this restore brings back the keys that --new-keys had replaced; if these keys \
                 were stolen, repeat the restore with --new-keys"
                    .to_owned(),
            ));
        }
        // Stop offering the key of the replaced cluster, because that key opens no new backup. The
        // directory `former` has a copy of the file.
        let offered_file = data_dir.join(TAKE_AWAY_FILE);
        if replaces && RecoveryKey::read(&offered_file).is_ok_and(|offered| offered != *key) {
            disk::remove_durably(&offered_file)?;
        }
        match RecoveryKey::of_master(data_dir) {
            Ok(Some(present_key)) if present_key == *key => Ok(None),
            Ok(Some(present_key)) if !replaces => Ok(Some(format!(
                "new backups need this master's recovery key {}, not {}",
                present_key.id(),
                key.id()
            ))),
            // The user has only opened a backup with this key. So the master must still adopt a key
            // that the user later sets on another master.
            _ => Ok(key.save_as_automatic(data_dir).map(|()| None)?),
        }
    }

    /// Restores the files outside the store that describe this master: its membership, its IP
    /// family and its node's name. Returns a note for the user about the node's name, if one is
    /// needed.
    fn restore_identity_files(&self, data_dir: &Path) -> anyhow::Result<Option<String>> {
        let RestoreSource { cluster, settings, .. } = &self.source;
        // Keep `master.json` if this master has once joined a cluster, because the master's flags
        // may still include `--join`.
        match Membership::read(data_dir) {
            Ok(Some(mut saved)) => {
                if let Some(cluster) = cluster {
                    saved.cluster_cidr = cluster.cluster_cidr;
                    saved.service_cidr = cluster.service_cidr;
                }
                Membership { id: FIRST_MEMBER_ID, url: None, ..saved }.save(data_dir)?;
            }
            _ => disk::remove_durably(&data_dir.join(membership::FILE))?,
        }
        disk::set_family(
            data_dir,
            cluster.as_ref().map_or(Family::V4, |cluster| cluster.service_cidr.family()),
        )?;
        let Some(saved_name) = settings.as_ref().and_then(|settings| settings.node_name.as_ref())
        else {
            return Ok(None);
        };
        let Some(present_name) = self.existing_node_name_still_in_use(data_dir)? else {
            skiff_agent::name::keep(data_dir, saved_name)
                .context("cannot keep the node's name from the backup in the data directory")?;
            return Ok(Some(format!("this machine takes the place of the node {saved_name}")));
        };
        Ok((present_name != *saved_name).then(|| {
            format!(
                "this machine stays the node {present_name}; if the node {saved_name} is gone, \
                 `skiffctl volume move --from {saved_name} --to {present_name}` brings its \
                 volumes here"
            )
        }))
    }

    /// After a restore, this machine's node normally takes the node name that is saved in the
    /// backup. But if the machine already has a node name that is still in use, that name must not
    /// change. Returns that existing name, if there is one.
    fn existing_node_name_still_in_use(&self, data_dir: &Path) -> anyhow::Result<Option<String>> {
        if let Some(name) = disk::node_name(data_dir)? {
            return Ok(Some(name));
        }
        let last = skiff_agent::name::last(data_dir).context("cannot read the node's name")?;
        let Some(last) = last else { return Ok(None) };
        // `skiff down` has removed this machine's node. Reuse the node's name only if something
        // still refers to it: volumes on this machine, or a Node object in the backup.
        let has_volumes = !skiff_agent::volume::claims::on_disk(data_dir).is_empty();
        let is_needed = has_volumes || self.source.has_node(&last)?;
        Ok(is_needed.then_some(last))
    }
}
