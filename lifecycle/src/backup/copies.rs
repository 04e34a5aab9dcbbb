//! Finds the backups from which a lost volume can be restored.
//!
//! A master reports its scheduled backups itself. A manual backup can be anywhere, so
//! `skiff backup` records its path in the data directory. The record is only a list of places to
//! look at: each file is verified before it is recommended.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use skiff_apiserver::scheduled_backups::INCOMPLETE;
use skiff_util::files::Access;

use crate::backup::archive::{Archive, has_volumes};
use crate::backup::catalog::{Catalog, namespaced_claim_name, volume_name_of_claim};
use crate::backup::retention::{LARGER_COPY_LIFETIME, has_shrunk};
use crate::backup::take::list_kept_backups;

/// The file in the data directory that lists the paths of manual backups as JSON, newest first.
const RECORD_FILE: &str = "backup.paths";
/// The number of paths that are recorded.
const MAX_RECORDED_PATHS: usize = 20;

/// Records the path of a manual backup. Does nothing if the backup contains no volumes.
pub fn record_manual_backup(data_dir: &Path, file: &Path) -> io::Result<()> {
    if !has_volumes(file) {
        return Ok(());
    }
    let file = file.canonicalize()?;
    let mut paths = recorded_paths(data_dir);
    paths.retain(|path| *path != file);
    paths.insert(0, file);
    paths.truncate(MAX_RECORDED_PATHS);
    let json = serde_json::to_vec(&paths)?;
    skiff_util::files::replace(&data_dir.join(RECORD_FILE), &json, Access::Private)
}

/// Lists the recorded manual backups that still exist, each with the time that it records. Of
/// two backups from the same second, the later backup comes first.
///
/// If a new backup lacks a volume, the backup that it replaces is kept as `FILE.TIME`. Such files
/// are listed too.
pub fn list_manual_backups(data_dir: &Path) -> Vec<(Timestamp, PathBuf)> {
    let mut backups = Vec::new();
    for file in recorded_paths(data_dir).iter().flat_map(|path| with_replaced_backups(path)) {
        // Check the type of the file first, because opening a named pipe would block.
        if has_volumes(&file)
            && let Some(time) = Archive::open(&file).ok().and_then(|archive| archive.time)
        {
            backups.push((time, file));
        }
    }
    backups
}

/// Lists the scheduled backups with volumes that belong to the same master as `reported`, each with
/// its time. A master reports only the newest copy of each volume. But that backup may be damaged,
/// or may be newer than the deletion of the volume's claim.
pub fn list_generations_beside(reported: &Path) -> Vec<(Timestamp, PathBuf)> {
    let Some((series, _)) = split_generation_name(reported) else { return Vec::new() };
    let mut generations = Vec::new();
    for entry in reported.with_file_name("").read_dir().into_iter().flatten().flatten() {
        let path = entry.path();
        if let Some((other_series, time)) = split_generation_name(&path)
            && other_series == series
        {
            generations.push((time, path.clone()));
        }
    }
    generations
}

/// Splits the name `skiff-CLUSTER-MASTER-TIME.volumes.tar` into the part before `TIME`, and `TIME`.
fn split_generation_name(file: &Path) -> Option<(&str, Timestamp)> {
    let name = file.file_name()?.to_str()?.trim_end_matches(INCOMPLETE);
    let (series, time) = name.strip_suffix(".volumes.tar")?.rsplit_once('-')?;
    let time = DateTime::strptime("%Y%m%dT%H%M%SZ", time).ok()?;
    Some((series, TimeZone::UTC.to_timestamp(time).ok()?))
}

/// The files of the wanted volumes in a backup.
pub struct FoundCopy {
    /// The names of the PersistentVolumes in the backup that have files.
    pub volumes: Vec<String>,
    /// The wanted volumes that were saved without files, each as `NAMESPACE/CLAIM` or `pv/NAME`.
    pub empty: Vec<String>,
    /// The other claims of the volumes' pods that the backup lacks, each as `NAMESPACE/CLAIM`.
    pub lacking_claims: Vec<String>,
    /// Each wanted volume as `NAMESPACE/CLAIM` or `pv/NAME`, with the size of its archive.
    sizes: Vec<(String, u64)>,
    cluster_id: Option<String>,
}

impl FoundCopy {
    /// Returns the compressed size of all wanted volumes.
    pub fn bytes(&self) -> u64 {
        self.sizes.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the copy of the same claims in the backup `file`, if a claim was much larger there.
    /// A database may then have lost its files, and have started again without them.
    ///
    /// `earlier_by` is the time between that backup and this copy. Larger copies count only for as
    /// long as the master keeps them.
    pub fn find_larger_copy(&self, file: &Path, earlier_by: Duration) -> Option<Self> {
        if earlier_by > LARGER_COPY_LIFETIME {
            return None;
        }
        // Search by the claims' names, because a claim that is created again gets another volume.
        let wanted = Vec::from_iter(self.sizes.iter().map(|(name, _)| vec![name.clone()]));
        let older = find_copy(file, &wanted)?;
        let mut pairs = older.sizes.iter().zip(&self.sizes);
        let is_larger = pairs.any(|((_, before), (_, after))| has_shrunk(*before, *after));
        (is_larger && older.cluster_id == self.cluster_id).then_some(older)
    }
}

/// Looks for the `wanted` volumes in the backup `file`. Each entry lists the names that one volume
/// may have, as `NAMESPACE/CLAIM` or `pv/NAME`. Returns `None` if the backup lacks one of the
/// volumes, or if all of them are empty. This does not verify the files.
pub fn find_copy(file: &Path, wanted: &[Vec<String>]) -> Option<FoundCopy> {
    let catalog = Catalog::open(file).ok()?;
    let is_saved = |volume: &str| catalog.archive.volumes.contains_key(volume);
    let mut volumes = Vec::new();
    let mut empty = Vec::new();
    let mut sizes = Vec::new();
    let mut lacking_claims = BTreeSet::new();
    for names in wanted {
        let mut candidates = names.iter().filter_map(|name| catalog.volume_name_for(name));
        let volume = candidates.find(|volume| is_saved(volume))?;
        for claim in catalog.claims_of_same_pods(&volume) {
            if !volume_name_of_claim(claim).is_some_and(is_saved) {
                lacking_claims.insert(namespaced_claim_name(claim));
            }
        }
        let row = catalog.rows().into_iter().find(|row| row.volume.as_ref() == Some(&volume))?;
        sizes.push((row.name.clone(), row.bytes?));
        if catalog.archive.non_empty_archive_of(&volume).is_some() {
            volumes.push(volume);
        } else {
            empty.push(row.name);
        }
    }
    if volumes.is_empty() {
        return None;
    }
    let lacking_claims = lacking_claims.into_iter().collect();
    Some(FoundCopy { volumes, empty, lacking_claims, sizes, cluster_id: catalog.cluster_id() })
}

/// Returns whether the backup `file` has undamaged files of the PersistentVolume `volume`. This
/// reads the volume's whole archive.
pub fn has_good_copy(file: &Path, volume: &str) -> bool {
    let Ok(catalog) = Catalog::open(file) else { return false };
    let archive = catalog.archive.non_empty_archive_of(volume);
    catalog.volume_named(volume).is_some()
        && archive.is_some_and(|archive| archive.verify_checksum(&|_| {}).is_ok())
}

fn recorded_paths(data_dir: &Path) -> Vec<PathBuf> {
    let json = std::fs::read(data_dir.join(RECORD_FILE)).unwrap_or_default();
    serde_json::from_slice(&json).unwrap_or_default()
}

/// Returns `file` and its earlier versions, newest first. Any other file with a similar name may be
/// the backup of another cluster.
fn with_replaced_backups(file: &Path) -> Vec<PathBuf> {
    let replaced = list_kept_backups(file).unwrap_or_default();
    replaced.into_iter().chain([file.to_owned()]).rev().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::testing::{SAVED_AT_SECOND, TestBackup};

    /// Spaces separate the volumes, and commas separate the names of one volume.
    fn wanted(text: &str) -> Vec<Vec<String>> {
        text.split(' ').map(|names| names.split(',').map(str::to_owned).collect()).collect()
    }

    #[tokio::test]
    async fn recorded_backups_are_listed_while_they_exist() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        let backup = TestBackup::default().with_volume("a", 10);
        for name in ["first", "first", "deleted"] {
            backup.write(&dir.join(name)).await;
            record_manual_backup(&dir, &dir.join(name)).unwrap();
        }
        std::fs::remove_file(dir.join("deleted")).unwrap();
        backup.write(&dir.join("first.20260101T000000Z")).await;
        backup.write(&dir.join("unrecorded")).await;
        backup.write(&dir.join("first.copy")).await;

        // The files were written just now, like copies of older backups.
        let saved_at = Timestamp::from_second(SAVED_AT_SECOND.cast_signed()).unwrap();
        let expected = ["first", "first.20260101T000000Z"].map(|name| (saved_at, dir.join(name)));
        assert_eq!(list_manual_backups(&dir), expected);
    }

    #[tokio::test]
    async fn a_copy_names_the_claims_of_its_pod_that_the_backup_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup");
        let backup = TestBackup::default().with_pod(&["data", "wal", "spool"]);
        let backup = backup.with_volume("wal", 10).with_raw_volume("spool", b"");
        backup.with_volume("mail", 10).write(&file).await;
        for name in ["shop/wal", "pv/wal"] {
            let copy = find_copy(&file, &wanted(name)).unwrap();
            assert_eq!(copy.volumes, ["wal"]);
            assert_eq!(copy.lacking_claims, ["shop/data"]);
        }
        assert!(find_copy(&file, &wanted("pv/mail")).unwrap().lacking_claims.is_empty());
        for name in ["shop/data", "shop/spool", "shop/absent", "wal"] {
            assert!(find_copy(&file, &wanted(name)).is_none(), "{name}");
        }

        let copy = find_copy(&file, &wanted("shop/spool shop/wal")).unwrap();
        assert_eq!(copy.volumes, ["wal"]);
        assert_eq!(copy.empty, ["shop/spool"]);
        assert!(find_copy(&file, &wanted("shop/wal shop/data")).is_none());
        let renamed = find_copy(&file, &wanted("pv/new,pv/wal")).unwrap();
        assert_eq!(renamed.volumes, ["wal"]);
    }

    #[tokio::test]
    async fn the_copy_from_before_a_database_started_afresh_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let [before, after] = ["before", "after"].map(|name| dir.path().join(name));
        for (file, bytes) in [(&before, 3 << 20), (&after, 10)] {
            let backup = TestBackup::default().with_pod(&["data", "wal"]);
            backup.with_volume("data", bytes).with_volume("wal", 4 << 20).write(file).await;
        }
        let day = Duration::from_secs(24 * 3600);
        let cases = [
            ("shop/data", day, true),
            ("pv/data", day, true),
            ("shop/wal shop/data", day, true),
            ("shop/wal", day, false),
            ("shop/data", day * 15, false),
        ];
        for (names, earlier_by, is_found) in cases {
            let newest = find_copy(&after, &wanted(names)).unwrap();
            let larger = newest.find_larger_copy(&before, earlier_by);
            assert_eq!(larger.is_some(), is_found, "{names}, {earlier_by:?}");
        }
    }

    #[test]
    fn the_older_generations_of_the_same_master_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        let names = [
            "skiff-a-master-1-20270101T030000Z.volumes.tar.incomplete",
            "skiff-a-master-1-20270102T030000Z.volumes.tar",
            "skiff-a-master-1-20270102T030000Z.backup",
            "skiff-b-master-1-20270103T030000Z.volumes.tar",
        ];
        let files = names.map(|name| dir.path().join(name));
        for file in &files {
            std::fs::write(file, "").unwrap();
        }
        let mut listed = list_generations_beside(&files[1]);
        listed.sort();
        assert_eq!(listed[0].0.to_string(), "2027-01-01T03:00:00Z");
        assert_eq!(Vec::from_iter(listed.into_iter().map(|(_, file)| file)), files[..2]);
    }

    #[tokio::test]
    async fn a_good_copy_has_undamaged_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup");
        let backup = TestBackup::default().with_volume("good", 10);
        let backup = backup.with_raw_volume("empty", &[]).with_raw_volume("damaged", &[7; 100]);
        backup.write(&file).await;
        for volume in ["good", "empty", "damaged", "absent"] {
            assert_eq!(has_good_copy(&file, volume), volume == "good", "{volume}");
        }
        assert!(!has_good_copy(&dir.path().join("missing"), "good"));
    }
}
