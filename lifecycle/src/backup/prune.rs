//! Deletes old scheduled backups (generations), but never the last copy of a volume.
//!
//! A volume can be missing from the recent generations for a long time: it may be empty, too large,
//! excluded, or on a node that is switched off. Its last copy is then in an older generation. That
//! generation is [trimmed](crate::backup::trim), so that it does not also keep all the other volumes.
//! The module `retention` adds the few volumes that stay although they have newer copies.
//!
//! A backup that cannot be read stays unchanged, because the error may be temporary.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use kube::ResourceExt;
use skiff_api::restore::is_leap;
use skiff_util::files::backups::is_read_by_restore;
use skiff_util::files::room::Thresholds;
use tracing::{info, warn};

use crate::backup::catalog::Catalog;
use crate::backup::retention::{LARGER_COPY_LIFETIME, NewerCopies, name_of_claim};
use crate::backup::trim::trim_backup;

/// The settings for one round of deleting old backups.
pub(crate) struct OldBackupPruner<'a> {
    /// The number of newest backups that are neither deleted nor made smaller.
    pub(crate) keep: u16,
    /// The names of the cluster's volumes, and of their claims as `NAMESPACE/CLAIM`.
    pub(crate) existing: &'a HashSet<String>,
    /// The path of the backup file that has just been written and verified, if there is one.
    pub(crate) verified: Option<&'a Path>,
    pub(crate) thresholds: &'a Thresholds,
    /// The master's data directory, in which a restore records the backup that it still reads.
    pub(crate) data_dir: &'a Path,
}

impl OldBackupPruner<'_> {
    /// Deletes the old backups in `files`, which is sorted newest first. Afterwards, `files` lists
    /// the backups that remain.
    ///
    /// An old backup is not deleted if it has the newest intact copy of a needed volume. Instead,
    /// the other volumes are removed from that backup. A volume is needed if it exists. It is also
    /// needed if it vanished because the cluster was restored to a state without it.
    ///
    /// Returns one sentence for each old backup that is kept for this reason.
    pub(crate) fn prune_backups(&self, files: &mut Vec<PathBuf>) -> Vec<String> {
        self.prune_to_fewer_backups(files, self.keep.into(), Duration::ZERO)
    }

    /// Like [`Self::prune_backups`], but leaves only the newest `whole` backups unchanged, in order
    /// to free disk space. The last copy of a deleted volume stays for as long as it would with
    /// enough space. `period` is the time between two backups.
    pub(crate) fn prune_to_fewer_backups(
        &self,
        files: &mut Vec<PathBuf>,
        whole: usize,
        period: Duration,
    ) -> Vec<String> {
        self.prune(files, whole, period, LARGER_COPY_LIFETIME)
    }

    /// Frees as much disk space as possible. Unlike [`Self::prune_to_fewer_backups`], this also
    /// gives up the copies from before a volume has shrunk.
    pub(crate) fn prune_to_last_copies(&self, files: &mut Vec<PathBuf>, period: Duration) {
        self.prune(files, 1, period, Duration::ZERO);
    }

    fn prune(
        &self,
        files: &mut Vec<PathBuf>,
        whole: usize,
        period: Duration,
        larger_copy_lifetime: Duration,
    ) -> Vec<String> {
        if files.len() <= whole {
            return Vec::new();
        }
        let normal_lifetime = period.saturating_mul(self.keep.into());

        // The volumes and claims that still need a copy. The loop has found none in the newer
        // backups so far.
        let mut unsaved = self.existing.clone();
        let mut restores = ClusterRestoreDetector::new(self.verified.is_some());
        let mut newer_copies = NewerCopies::default();
        let mut notes = Vec::new();
        for (position, mut path) in std::mem::take(files).into_iter().enumerate() {
            // Ask before opening the catalog, because an open catalog counts as a restore.
            let stays_whole = position < whole || is_read_by_restore(&path, self.data_dir);
            let is_recent = position < whole || age(&path) < normal_lifetime;
            let read = open_whole_catalog(&path).and_then(|catalog| {
                let records_dropped_volumes = self.add_vanished_volumes(
                    &path,
                    &catalog,
                    is_recent,
                    &mut restores,
                    &mut unsaved,
                );
                let last_copies =
                    self.find_last_copies_of_volumes(&path, &catalog, &mut unsaved)?;
                Ok((catalog, records_dropped_volumes, last_copies))
            });
            let (catalog, records_dropped_volumes, last_copies) = match read {
                Ok(read) => read,
                Err(error) => {
                    let note = format!("{} cannot be read: {error:#}", path.display());
                    warn!("an old backup is kept: {note}");
                    notes.push(note);
                    files.push(path);
                    // This backup may be the reason to keep the copies of vanished volumes.
                    restores.assume_restore();
                    continue;
                }
            };

            let mut larger_copies = BTreeSet::new();
            if age(&path) < larger_copy_lifetime {
                larger_copies = newer_copies.find_larger_copies(&catalog);
            }
            let mut kept = &last_copies | &larger_copies;
            kept.extend(newer_copies.find_related_copies(&catalog, &last_copies, &larger_copies));
            newer_copies.record(&catalog, (!stays_whole).then_some(&kept));

            if stays_whole {
                files.push(path);
            } else if kept.is_empty() && !records_dropped_volumes {
                if let Err(error) = std::fs::remove_file(&path) {
                    warn!(%error, file = %path.display(), "cannot delete an old backup");
                }
            } else {
                if let Err(error) = trim_backup(&mut path, &kept, self.thresholds) {
                    warn!(
                        %error,
                        file = %path.display(),
                        "cannot make an old backup smaller by removing the volumes that are no \
                         longer needed"
                    );
                }
                let note = explain_kept_backup(&path, &catalog, &last_copies, &larger_copies);
                info!("an old backup is kept: {note}");
                notes.push(note);
                files.push(path);
            }
        }
        notes
    }

    /// Adds the volumes to `unsaved` that no longer exist, but still need a copy. Returns whether
    /// the backup at `path` must stay, because its API objects are the only record of such volumes.
    ///
    /// If a recent backup lists a vanished volume, its last copy stays, so that the user has time
    /// to notice a deletion by mistake. If the volume vanished because the cluster was restored to
    /// an earlier state, its last copy stays forever. So does the last backup before that restore.
    fn add_vanished_volumes(
        &self,
        path: &Path,
        catalog: &Catalog,
        is_recent: bool,
        restores: &mut ClusterRestoreDetector,
        unsaved: &mut HashSet<String>,
    ) -> bool {
        let mut vanished = Vec::from_iter(catalog.volumes.iter().map(ResourceExt::name_any));
        vanished.retain(|volume| !self.existing.contains(volume));
        let precedes_restore = restores.was_cluster_restored_after_backup(path, catalog.revision);
        let records_dropped_volumes = precedes_restore && !vanished.is_empty();
        if is_recent || precedes_restore {
            unsaved.extend(vanished);
        }
        records_dropped_volumes
    }

    /// Finds the volumes whose newest copy is in the backup at `path`. `unsaved` lists the volumes
    /// that no newer backup contains. A copy counts only if it is intact and not empty. The volumes
    /// that are found are removed from `unsaved`.
    fn find_last_copies_of_volumes(
        &self,
        path: &Path,
        catalog: &Catalog,
        unsaved: &mut HashSet<String>,
    ) -> io::Result<BTreeSet<String>> {
        let archive = &catalog.archive;
        let mut last_copies = BTreeSet::new();
        for volume in archive.volumes.keys() {
            // Check whether the volume's name or its claim's name still needs a copy. A restored
            // claim gets a new volume with another name. The old volume's copy is still a backup of
            // that claim.
            let claim = name_of_claim(catalog, volume);
            if !unsaved.contains(volume) && !unsaved.contains(&claim) {
                continue;
            }
            let Some(member) = archive.non_empty_archive_of(volume) else { continue };
            if self.verified != Some(path)
                && let Err(error) = member.verify_checksum(&|_| {})
            {
                // An error of the disk does not show that the copy is damaged.
                if error.raw_os_error().is_some() {
                    return Err(error);
                }
                continue;
            }
            last_copies.insert(volume.clone());
            unsaved.remove(volume);
            unsaved.remove(&claim);
        }
        Ok(last_copies)
    }
}

/// Opens the backup at `path`. Fails if the catalog may lack one of the backup's volumes.
fn open_whole_catalog(path: &Path) -> anyhow::Result<Catalog> {
    let catalog = Catalog::open(path)?;
    ensure!(!catalog.archive.has_gap, "the header of a volume is unreadable");
    Ok(catalog)
}

/// Detects whether the cluster was restored between two consecutive backups. The backups must be
/// visited from the newest to the oldest. A restore shows as a large jump of the store's revision.
struct ClusterRestoreDetector {
    later_revision: u64,
    later_time: SystemTime,
}

impl ClusterRestoreDetector {
    fn new(is_newest_just_written: bool) -> Self {
        // A cluster restore shows as a large jump of the store's revision from one backup to the
        // next. If no backup was written just now, a restore may have happened after the newest
        // backup. To be safe, simulate such a jump with `u64::MAX`.
        let later_revision = if is_newest_just_written { 0 } else { u64::MAX };
        Self { later_revision, later_time: SystemTime::now() }
    }

    /// Makes the next backup count as the last backup before a restore.
    fn assume_restore(&mut self) {
        self.later_revision = u64::MAX;
    }

    /// Whether the cluster was restored between the backup at `path` and the next newer backup.
    /// Call this for each backup in turn, from the newest to the oldest.
    fn was_cluster_restored_after_backup(&mut self, path: &Path, revision: u64) -> bool {
        let time = path.metadata().and_then(|file| file.modified()).unwrap_or(self.later_time);

        let revisions_between = self.later_revision.saturating_sub(revision);
        let time_between = self.later_time.duration_since(time).unwrap_or_default();
        self.later_revision = revision;
        self.later_time = time;
        is_leap(revisions_between, time_between)
    }
}

/// Returns the time since the backup at `path` was written, or zero if that time is unknown.
fn age(path: &Path) -> Duration {
    let written = path.metadata().and_then(|file| file.modified());
    written.ok().and_then(|time| time.elapsed().ok()).unwrap_or_default()
}

/// Returns a sentence that tells the user why an old backup is kept.
fn explain_kept_backup(
    path: &Path,
    catalog: &Catalog,
    last_copies: &BTreeSet<String>,
    larger_copies: &BTreeSet<String>,
) -> String {
    let file = path.display();
    let name = |volume: &String| name_of_claim(catalog, volume);
    let last = Vec::from_iter(last_copies.iter().map(name)).join(", ");
    let larger = Vec::from_iter(larger_copies.difference(last_copies).map(name)).join(", ");
    match (last.is_empty(), larger.is_empty()) {
        (true, true) => format!("{file} records the volumes that a restore has dropped"),
        (false, true) => format!("{file} has the last copy of {last}"),
        (true, false) => format!("{file} has a much larger copy of {larger} than newer backups"),
        (false, false) => format!(
            "{file} has the last copy of {last}, and a much larger copy of {larger} than newer \
             backups"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::testing::{TestBackup, volume_names};

    fn prune_after_new_backup(
        files: &mut Vec<PathBuf>,
        keep: u16,
        existing: &[&str],
    ) -> Vec<String> {
        let existing = existing.iter().map(|name| (*name).to_owned()).collect();
        let thresholds = Thresholds::default();
        let verified = files[0].clone();
        OldBackupPruner {
            keep,
            existing: &existing,
            verified: Some(&verified),
            thresholds: &thresholds,
            data_dir: Path::new("/nonexistent"),
        }
        .prune_backups(files)
    }

    #[tokio::test]
    async fn making_room_spares_last_copies_and_the_backup_that_a_restore_reads() {
        let dir = tempfile::tempdir().unwrap();
        let with_db = || TestBackup::default().with_volume("db", 10);
        let days = ["friday", "thursday", "wednesday", "tuesday", "monday"];
        let mut files = days.map(|day| dir.path().join(day)).to_vec();
        for file in &files[..3] {
            with_db().write(file).await;
        }
        with_db().with_volume("deleted", 10).write(&files[3]).await;
        with_db().with_volume("unsaved", 10).write(&files[4]).await;
        let _restore = skiff_util::files::backups::protect(&files[2]).unwrap();
        let newest = files[0].clone();
        let pruner = OldBackupPruner {
            keep: 5,
            existing: &HashSet::from(["db", "unsaved"].map(str::to_owned)),
            verified: Some(&newest),
            thresholds: &Thresholds::default(),
            data_dir: dir.path(),
        };

        pruner.prune_to_fewer_backups(&mut files, 1, Duration::from_secs(3600));

        let remaining = ["friday", "wednesday", "tuesday.incomplete", "monday.incomplete"];
        assert_eq!(files, remaining.map(|name| dir.path().join(name)));
        assert_eq!(volume_names(&files[2]), ["deleted"]);
        assert_eq!(volume_names(&files[3]), ["unsaved"]);

        // The copy of a deleted volume does not take space for ever.
        pruner.prune_to_fewer_backups(&mut files, 1, Duration::ZERO);
        assert!(!dir.path().join("tuesday.incomplete").exists());
        assert!(dir.path().join("monday.incomplete").exists());
    }

    #[tokio::test]
    async fn a_database_that_starts_afresh_does_not_displace_its_old_files_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = Vec::new();
        let mut notes = Vec::new();
        let days = [("monday", 3 << 20), ("tuesday", 3 << 20), ("wednesday", 10), ("thursday", 10)];
        for (day, bytes) in days {
            let generation = TestBackup::default().with_volume("db", bytes).with_volume("mail", 10);
            generation.write(&dir.path().join(day)).await;
            files.insert(0, dir.path().join(day));
            notes = prune_after_new_backup(&mut files, 1, &["db", "mail"]);
        }
        assert_eq!(files, ["thursday", "tuesday.incomplete"].map(|name| dir.path().join(name)));
        assert_eq!(volume_names(&files[1]), ["db"]);
        assert!(notes[0].contains("a much larger copy of pv/db"), "{notes:?}");

        let long_ago = SystemTime::now() - LARGER_COPY_LIFETIME * 2;
        std::fs::File::open(&files[1]).unwrap().set_modified(long_ago).unwrap();
        prune_after_new_backup(&mut files, 1, &["db", "mail"]);
        assert_eq!(files, [dir.path().join("thursday")]);
    }

    #[tokio::test]
    async fn a_backup_that_cannot_be_read_for_a_while_loses_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = ["wednesday", "tuesday", "monday"].map(|day| dir.path().join(day)).to_vec();
        let with_db = |bytes| TestBackup::default().with_volume("db", bytes);
        with_db(10).write(&files[0]).await;
        with_db(3 << 20).write_with_objects(&files[1], Vec::new());
        with_db(10).with_volume("deleted", 10).write(&files[2]).await;

        let notes = prune_after_new_backup(&mut files, 1, &["db"]);
        assert!(notes[0].contains("tuesday cannot be read"), "{notes:?}");
        assert_eq!(volume_names(&files[1]), ["db"]);
        assert_eq!(volume_names(&files[2]), ["deleted"]);

        with_db(3 << 20).write(&files[1]).await;
        let notes = prune_after_new_backup(&mut files, 1, &["db"]);
        assert_eq!(files, ["wednesday", "tuesday"].map(|day| dir.path().join(day)));
        assert!(notes[0].contains("a much larger copy of pv/db"), "{notes:?}");
    }

    #[tokio::test]
    async fn the_last_copy_of_a_claim_keeps_the_other_claims_of_its_pod() {
        let dir = tempfile::tempdir().unwrap();
        let without_data = || {
            let backup = TestBackup::default().with_pod(&["data", "wal"]);
            backup.with_volume("wal", 10).with_volume("mail", 10)
        };
        let mut files = vec![dir.path().join("monday")];
        without_data().with_volume("data", 10).write(&files[0]).await;
        for day in ["tuesday.incomplete", "wednesday.incomplete"] {
            files.insert(0, dir.path().join(day));
            without_data().write(&files[0]).await;
            prune_after_new_backup(&mut files, 1, &["data", "wal", "mail"]);
            assert_eq!(files, [day, "monday.incomplete"].map(|name| dir.path().join(name)));
            assert_eq!(volume_names(&files[1]), ["data", "wal"]);
        }
    }

    #[tokio::test]
    async fn pruning_spares_the_last_intact_copy_of_an_existing_volume() {
        let dir = tempfile::tempdir().unwrap();
        let with_files = |volume| TestBackup::default().with_volume(volume, 10);
        let with_archive = |archive| TestBackup::default().with_raw_volume("lost", archive);
        // Each case has the file's name, its content, whether its objects are intact, and whether
        // the file is kept.
        let generations = [
            ("new.incomplete", with_files("healthy"), true, true),
            ("old.incomplete", with_files("healthy"), true, false),
            ("complete", with_files("healthy"), true, false),
            ("unwanted", with_files("deleted"), true, false),
            ("empty", with_archive(b""), true, false),
            ("decayed", with_archive(b"no gzip"), true, false),
            ("without objects", with_files("lost"), false, true),
            ("last", with_files("lost"), true, true),
            ("older", with_files("lost"), true, false),
        ];
        let mut files = Vec::new();
        for (name, generation, has_objects, _) in &generations {
            let objects = if *has_objects { generation.plain_backup().await } else { Vec::new() };
            generation.write_with_objects(&dir.path().join(name), objects);
            files.push(dir.path().join(name));
        }

        prune_after_new_backup(&mut files, 1, &["healthy", "lost"]);

        for (name, _, _, is_kept) in generations {
            assert_eq!(dir.path().join(name).exists(), is_kept, "{name}");
        }
    }

    #[tokio::test]
    async fn the_last_copy_of_a_deleted_volume_stays_as_long_as_any_other_copy_would() {
        let dir = tempfile::tempdir().unwrap();
        let saved = TestBackup::default().with_volume("db", 10);
        let emptied = TestBackup::default().with_raw_volume("db", b"");
        let deleted = TestBackup::default();
        let mut files = Vec::new();
        // Each case has the day, that day's backup, the existing volumes, and whether Monday's
        // backup is still kept.
        let days = [
            ("monday", &saved, &["db"][..], true),
            ("tuesday", &emptied, &["db"], true),
            ("wednesday", &emptied, &["db"], true),
            ("thursday", &deleted, &[], true),
            ("friday", &deleted, &[], false),
        ];
        for (day, generation, existing, has_copy) in days {
            generation.write(&dir.path().join(day)).await;
            files.insert(0, dir.path().join(day));
            prune_after_new_backup(&mut files, 2, existing);
            assert_eq!(dir.path().join("monday").exists(), has_copy, "{day}");
        }
    }

    #[tokio::test]
    async fn an_emptied_volume_keeps_its_last_copy_but_not_the_other_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = Vec::new();
        let mut notes = Vec::new();
        for day in ["monday", "tuesday", "wednesday", "thursday", "friday"] {
            let generation = TestBackup::default().with_volume("db", 1000);
            let generation = match day {
                "monday" | "tuesday" => generation.with_volume("inbox", 10),
                _ => generation.with_raw_volume("inbox", b""),
            };
            generation.write(&dir.path().join(day)).await;
            files.insert(0, dir.path().join(day));
            notes = prune_after_new_backup(&mut files, 2, &["db", "inbox"]);
        }

        let remaining = ["friday", "thursday", "tuesday.incomplete"];
        assert_eq!(files, remaining.map(|name| dir.path().join(name)));
        assert_eq!(dir.path().read_dir().unwrap().count(), 3);
        assert_eq!(volume_names(&files[1]), ["db", "inbox"]);
        assert_eq!(volume_names(&files[2]), ["inbox"]);
        assert_eq!(notes, [format!("{} has the last copy of pv/inbox", files[2].display())]);

        // A new copy of `inbox` makes Tuesday's backup unnecessary.
        let saturday = dir.path().join("saturday");
        TestBackup::default()
            .with_volume("db", 1000)
            .with_volume("inbox", 10)
            .write(&saturday)
            .await;
        files.insert(0, saturday);
        assert!(prune_after_new_backup(&mut files, 2, &["db", "inbox"]).is_empty());
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }
}
