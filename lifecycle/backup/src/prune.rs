//! Deletes old generations of backups, but no volume's last copy.
//!
//! A volume can be missing from the recent generations for a long time: it may be empty, too large,
//! excluded, or on a node that is switched off. Its last copy is then in an older generation. That
//! generation is [trimmed](crate::trim), so that it does not also keep all the other volumes.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kube::ResourceExt;
use skiff_api::restore::is_leap;
use skiff_files::room::Thresholds;
use tracing::{info, warn};

use crate::archive::{Archive, proc_fd_path};
use crate::catalog::Catalog;
use crate::trim::trim_backup;
use crate::volumes;

/// The settings of one round of pruning.
pub(crate) struct PruningRound<'a> {
    /// The number of recent generations, which stay as they are.
    pub(crate) keep: u16,
    /// The names of the cluster's volumes, and of their claims as `NAMESPACE/CLAIM`.
    pub(crate) existing: &'a HashSet<String>,
    /// The generation that has just been written and verified, if there is one.
    pub(crate) verified: Option<&'a Path>,
    pub(crate) thresholds: &'a Thresholds,
}

impl PruningRound<'_> {
    /// Prunes `files`, of which the newest is first, and leaves those that remain in the list.
    ///
    /// It keeps the newest intact copy of each volume that exists or was dropped by a restore.
    /// Returns a sentence for each old file that stays for that reason.
    pub(crate) fn prune_backups(&self, files: &mut Vec<PathBuf>) -> Vec<String> {
        let keep = usize::from(self.keep);
        if files.len() <= keep {
            return Vec::new();
        }

        // The volumes and claims for which none of the newer generations has a copy.
        let mut unsaved = self.existing.clone();
        let mut restores = RestoreFinder::new(self.verified.is_some());
        let mut notes = Vec::new();
        for (position, mut path) in std::mem::take(files).into_iter().enumerate() {
            let catalog = Catalog::open(&path).ok();

            let known = catalog.iter().flat_map(|catalog| &catalog.volumes);
            let mut vanished_volumes: Vec<String> = known.map(ResourceExt::name_any).collect();
            vanished_volumes.retain(|volume| !self.existing.contains(volume));

            // A deleted volume keeps its last copy while a recent generation knows the volume, so
            // that the user has time to notice a mistake. A volume that a restore has dropped keeps
            // it for good. In that case this generation's objects stay too, because only they tell
            // that the volume was dropped.
            let precedes_restore = restores.is_followed_by_restore(&path, catalog.as_ref());
            let records_dropped_volumes = precedes_restore && !vanished_volumes.is_empty();
            if position < keep || precedes_restore {
                unsaved.extend(vanished_volumes);
            }

            let last_copies = match self.find_last_copies(&path, catalog.as_ref(), &mut unsaved) {
                Ok(last_copies) => last_copies,
                Err(error) => {
                    warn!(%error, file = %path.display(), "cannot read an old backup, so it stays");
                    files.push(path);
                    continue;
                }
            };
            if position < keep {
                files.push(path);
            } else if last_copies.is_empty() && !records_dropped_volumes {
                if let Err(error) = std::fs::remove_file(&path) {
                    warn!(%error, file = %path.display(), "cannot delete an old backup");
                }
            } else {
                if let Err(error) = trim_backup(&mut path, &last_copies, self.thresholds) {
                    warn!(%error, file = %path.display(), "cannot make an old backup smaller");
                }
                let note = explain_kept_backup(&path, catalog.as_ref(), &last_copies);
                info!("an old backup stays: {note}");
                notes.push(note);
                files.push(path);
            }
        }
        notes
    }

    /// Returns the `unsaved` volumes of which this generation has an intact copy that is not empty,
    /// and takes them out of `unsaved`.
    fn find_last_copies(
        &self,
        path: &Path,
        catalog: Option<&Catalog>,
        unsaved: &mut HashSet<String>,
    ) -> io::Result<BTreeSet<String>> {
        let archive = Archive::open(path)?;
        let mut last_copies = BTreeSet::new();
        for volume in archive.volumes.keys() {
            // A claim that was restored has a new volume, so a copy counts for both names.
            let claim = restore_argument_for(volume, catalog);
            if !unsaved.contains(volume) && !unsaved.contains(&claim) {
                continue;
            }
            let Some(member) = archive.non_empty_archive_of(volume) else { continue };
            let is_intact = self.verified == Some(path) || member.verify_checksum(&|_| {}).is_ok();
            if !is_intact {
                continue;
            }
            last_copies.insert(volume.clone());
            // No command restores from a file with damaged objects, so an older copy stays too.
            if catalog.is_some() {
                unsaved.remove(volume);
                unsaved.remove(&claim);
            }
        }
        Ok(last_copies)
    }
}

/// Visits the generations from the newest to the oldest, and finds the restores between them.
/// A restore shows as a leap of the store's revision.
struct RestoreFinder {
    later_revision: u64,
    later_time: SystemTime,
}

impl RestoreFinder {
    fn new(is_newest_just_written: bool) -> Self {
        // Without a new file, a restore may have followed the newest one.
        let later_revision = if is_newest_just_written { 0 } else { u64::MAX };
        Self { later_revision, later_time: SystemTime::now() }
    }

    /// Whether a restore lies between this generation and the one that was visited before it.
    fn is_followed_by_restore(&mut self, path: &Path, catalog: Option<&Catalog>) -> bool {
        let objects = catalog.map(|catalog| proc_fd_path(&catalog.objects));
        let contents = objects.and_then(|objects| skiff_store::inspect(&objects).ok());
        let revision = contents.map_or(self.later_revision, |contents| contents.revision.0);
        let time = path.metadata().and_then(|file| file.modified()).unwrap_or(self.later_time);

        let revisions_between = self.later_revision.saturating_sub(revision);
        let time_between = self.later_time.duration_since(time).unwrap_or_default();
        self.later_revision = revision;
        self.later_time = time;
        is_leap(revisions_between, time_between)
    }
}

/// The name that `skiff restore --volume` takes for a volume of this generation.
fn restore_argument_for(volume: &str, catalog: Option<&Catalog>) -> String {
    let object = catalog.and_then(|catalog| catalog.volume_named(volume));
    object.map_or_else(|| format!("pv/{volume}"), volumes::argument)
}

/// Says why an old generation stays.
fn explain_kept_backup(
    path: &Path,
    catalog: Option<&Catalog>,
    last_copies: &BTreeSet<String>,
) -> String {
    let file = path.display();
    if last_copies.is_empty() {
        return format!("{file} records the volumes that a restore has dropped");
    }
    let claims: Vec<String> =
        last_copies.iter().map(|volume| restore_argument_for(volume, catalog)).collect();
    format!("{file} has the last copy of {}", claims.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestBackup, volume_names};

    fn prune_after_new_backup(
        files: &mut Vec<PathBuf>,
        keep: u16,
        existing: &[&str],
    ) -> Vec<String> {
        let existing = existing.iter().map(|name| (*name).to_owned()).collect();
        let thresholds = Thresholds::default();
        let verified = files[0].clone();
        PruningRound {
            keep,
            existing: &existing,
            verified: Some(&verified),
            thresholds: &thresholds,
        }
        .prune_backups(files)
    }

    #[tokio::test]
    async fn pruning_spares_the_last_intact_copy_of_an_existing_volume() {
        let dir = tempfile::tempdir().unwrap();
        let with_files = |volume| TestBackup::default().with_volume(volume, 10);
        let with_archive = |archive| TestBackup::default().with_raw_volume("lost", archive);
        // The file's name, its content, whether its objects are intact, and whether it stays.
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
        // The day, its backup, the existing volumes, and whether Monday's copy stays.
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

        // A new copy makes the old one unnecessary.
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
