//! Writes one generation, and prunes the older generations before and afterwards.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume};
use kube::{Client, ResourceExt};
use parking_lot::Mutex;
use skiff_api::volume::is_excluded_from_backups;
use skiff_apiserver::scheduled_backups::{Failure, Job, Saved};
use skiff_util::files::backups::bytes_taken;
use skiff_util::files::room::Thresholds;
use tempfile::NamedTempFile;
use tracing::{debug, warn};

use super::fetch;
use super::space::{self, Need};
use crate::backup::archive::Archive;
use crate::backup::prune::OldBackupPruner;
use crate::backup::selection::list_claims_excluded_from_backups;
use crate::backup::take::Backup;
use crate::backup::{Messages, volumes};

const LOG_MESSAGES: Messages =
    Messages { say: |line| debug!("{line}"), warn: |line| warn!("{line}"), shows_progress: false };

/// An error context. It shows that the backup failed before it copied any volume.
#[derive(Debug)]
pub(super) struct BackupNotStarted;

impl fmt::Display for BackupNotStarted {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("the backup could not start")
    }
}

/// What the latest job has learned about the generations.
#[derive(Clone, Default)]
pub(super) struct Findings {
    /// One sentence for each old backup that is still needed, to tell the user why it is not
    /// deleted. For example, the backup may have the last copy of a volume.
    pub(super) last_copies: Vec<String>,
    /// The newest generation that this process has written and verified.
    pub(super) verified: Option<PathBuf>,
}

/// Writes one generation. This blocks the thread during file operations.
pub(super) struct GenerationWriter {
    pub(super) client: Client,
    pub(super) data_dir: PathBuf,
    pub(super) keep: u16,
    pub(super) thresholds: Thresholds,
    pub(super) findings: Arc<Mutex<Findings>>,
}

/// A backup for which room has been made.
struct Prepared {
    backup: Backup,
    /// The volumes that the user has not excluded from backups.
    wanted: Vec<PersistentVolume>,
    exhausted_budget: Option<u64>,
}

impl GenerationWriter {
    pub(super) async fn write(mut self, mut job: Job) -> anyhow::Result<Saved> {
        let prepared = self.prepare(&mut job).await.context(BackupNotStarted)?;
        let Prepared { backup, wanted, exhausted_budget } = prepared;
        let thresholds = &self.thresholds;
        let written = match &job.source {
            Some(source) => {
                let fill = async |part: &NamedTempFile, objects: File| {
                    fetch::write_tar(source, &wanted, thresholds, part, objects).await
                };
                backup.write_with(thresholds, fill).await?
            }
            None => backup.write(thresholds).await?,
        };
        let file = written.file.context("the backup's path is not a regular file")?;
        self.findings.lock().verified = Some(file.clone());

        let volumes = volumes::list(&self.client).await?;
        job.older.insert(0, file.clone());
        let existing = names_of_volumes_and_claims(&volumes);
        let last_copies = self.pruner(&existing, Some(&file)).prune_backups(&mut job.older);
        self.findings.lock().last_copies = last_copies;

        let mut archives = BTreeMap::new();
        for (volume, member) in Archive::open(&file)?.volumes {
            archives.insert(volume, member.start..member.start + member.length);
        }
        let mut unsaved = volumes;
        unsaved.retain(|volume| !archives.contains_key(&volume.name_any()));
        let failures: Vec<Failure> =
            written.failures.iter().map(|error| describe_failure(error, &unsaved)).collect();
        let exhausted_budget = exhausted_budget.filter(|_| !failures.is_empty());
        Ok(Saved { file, archives, failures, exhausted_budget })
    }

    /// Limits the disk space, prunes the old backups, and opens the file for the new backup.
    async fn prepare(&mut self, job: &mut Job) -> anyhow::Result<Prepared> {
        // Opening the backup removes the temporary files that a killed master has left.
        let backup = Backup::open(self.client.clone(), &job.file, LOG_MESSAGES)?;
        let backup = backup.with_volumes(Vec::new())?;
        let dir = job.file.parent().unwrap_or(&job.file);
        self.thresholds.limit_to_half(dir, bytes_taken(dir, &job.cluster_prefix))?;

        let volumes = volumes::list(&self.client).await?;
        let existing = names_of_volumes_and_claims(&volumes);
        let pruner = self.pruner(&existing, None);
        let last_copies = pruner.prune_backups(&mut job.older);
        self.findings.lock().last_copies = last_copies;

        let wanted = self.without_excluded(volumes).await?;
        let needs = self.list_needs(job, &wanted).await?;
        let exhausted_budget =
            space::make_room(&pruner, &job.file, &mut job.older, needs, job.period)?;
        // Each later backup can give up old generations, but never the newest. So only the first
        // backup must leave room for its successor.
        let missing_generations = u64::from(job.older.is_empty());
        let backup = backup.into_scheduled_backup(missing_generations);
        Ok(Prepared { backup, wanted, exhausted_budget })
    }

    async fn without_excluded(
        &self,
        mut volumes: Vec<PersistentVolume>,
    ) -> anyhow::Result<Vec<PersistentVolume>> {
        let excluded_claims = list_claims_excluded_from_backups(&self.client).await?;
        volumes.retain(|volume| {
            !is_excluded_from_backups(&volume.metadata)
                && !excluded_claims.contains(&volumes::argument(volume))
        });
        Ok(volumes)
    }

    /// Returns the disk space that the `wanted` volumes need. Fails if the job should fetch them
    /// from a master whose backup is not good enough.
    async fn list_needs(
        &self,
        job: &Job,
        wanted: &[PersistentVolume],
    ) -> anyhow::Result<Vec<Need>> {
        let Some(source) = &job.source else {
            let nodes = volumes::nodes(&self.client).await?;
            return Ok(space::measure_needs(&self.client, wanted, &nodes, &job.file).await);
        };
        let budget = space::budget(self.thresholds.room(&job.file)?.left()?, &job.older);
        fetch::check_worth_fetching(&source.saved, wanted, budget)?;
        let archives = fetch::list_archives(&source.saved, wanted).into_iter();
        Ok(archives.map(|(volume, bytes)| Need::of_archive(volume.name_any(), bytes)).collect())
    }

    fn pruner<'a>(
        &'a self,
        existing: &'a HashSet<String>,
        verified: Option<&'a Path>,
    ) -> OldBackupPruner<'a> {
        let Self { keep, thresholds, data_dir, .. } = self;
        OldBackupPruner { keep: *keep, existing, verified, thresholds, data_dir }
    }
}

fn names_of_volumes_and_claims(volumes: &[PersistentVolume]) -> HashSet<String> {
    volumes.iter().flat_map(|volume| [volume.name_any(), volumes::argument(volume)]).collect()
}

/// Finds the claims that an error is about. These are the claims of the `unsaved` volumes that its
/// message names as `NAMESPACE/CLAIM`.
fn describe_failure(error: &anyhow::Error, unsaved: &[PersistentVolume]) -> Failure {
    let reason = format!("{error:#}");
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !"-./".contains(letter);
    let mut claims = BTreeMap::new();
    for volume in unsaved {
        let Some((namespace, name)) = volumes::claim(volume) else { continue };
        let argument = volumes::argument(volume);
        if !reason.split(is_separator).any(|word| word.trim_end_matches('.') == argument) {
            continue;
        }
        let claim = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("PersistentVolumeClaim".to_owned()),
            namespace: Some(namespace.to_owned()),
            name: Some(name.to_owned()),
            uid: volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.clone()),
            ..ObjectReference::default()
        };
        claims.insert(volume.name_any(), claim);
    }
    Failure { reason, claims }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failure_belongs_only_to_the_claims_that_it_names() {
        let unsaved = ["db", "db-wal"].map(|name| -> PersistentVolume {
            let claim = json!({"namespace": "shop", "name": name, "uid": "7"});
            let volume = json!({"metadata": {"name": name}, "spec": {"claimRef": claim}});
            serde_json::from_value(volume).unwrap()
        });
        let error = anyhow::anyhow!("node a is not ready").context("cannot save claim shop/db-wal");
        let failure = describe_failure(&error, &unsaved);
        assert_eq!(Vec::from_iter(failure.claims.keys()), ["db-wal"]);
        assert_eq!(failure.claims["db-wal"].uid.as_deref(), Some("7"));
    }
}
