//! Finds the backups from which a lost volume can be restored.
//!
//! A master reports its scheduled backups itself. A manual backup can be anywhere, so
//! `skiff backup` records its path in the data directory. The record is only a list of places to
//! look at: each file is verified before it is recommended.

use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use skiff_files::Access;

use crate::archive::has_volumes;
use crate::catalog::{Catalog, namespaced_claim_name, volume_name_of_claim};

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
    skiff_files::replace(&data_dir.join(RECORD_FILE), &json, Access::Private)
}

/// Lists the recorded manual backups that still exist, each with the time when it was written.
///
/// If a new backup lacks a volume, the backup that it replaces is kept as `FILE.TIME`. Such files
/// are listed too.
pub fn list_manual_backups(data_dir: &Path) -> Vec<(Timestamp, PathBuf)> {
    let with_time = |path: PathBuf| {
        let modified = path.metadata().ok()?.modified().ok()?;
        Some((Timestamp::try_from(modified).ok()?, path))
    };
    let recorded = recorded_paths(data_dir);
    let files = recorded.iter().flat_map(|path| with_replaced_backups(path));
    let mut backups: Vec<_> =
        files.filter(|path| has_volumes(path)).filter_map(with_time).collect();
    backups.sort();
    backups.dedup();
    backups
}

/// The files of one volume in a backup.
pub struct FoundCopy {
    /// The name of the PersistentVolume in the backup.
    pub volume: String,
    /// The other claims of the volume's pods that the backup lacks, each as `NAMESPACE/CLAIM`.
    pub lacking_claims: Vec<String>,
}

/// Looks for the files of `name`, which is `NAMESPACE/CLAIM` or `pv/NAME`, in the backup `file`.
/// This does not verify the files.
pub fn find_copy(file: &Path, name: &str) -> Option<FoundCopy> {
    let catalog = Catalog::open(file).ok()?;
    let volume = match catalog.rows().into_iter().find(|row| row.name == name) {
        Some(row) => row.volume?,
        None => name.strip_prefix("pv/")?.to_owned(),
    };
    catalog.archive.non_empty_archive_of(&volume)?;
    let mut lacking = catalog.claims_of_same_pods(&volume);
    lacking.retain(|claim| {
        volume_name_of_claim(claim).is_some_and(|name| !catalog.archive.volumes.contains_key(name))
    });
    let lacking_claims = lacking.into_iter().map(namespaced_claim_name).collect();
    Some(FoundCopy { volume, lacking_claims })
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

/// Returns `file`, and the files beside it whose names consist of its name, a dot and a suffix.
fn with_replaced_backups(file: &Path) -> Vec<PathBuf> {
    let prefix = format!("{}.", file.display());
    let entries = file.with_file_name("").read_dir().into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    let replaced = paths.filter(|path| path.to_string_lossy().starts_with(&prefix));
    replaced.chain([file.to_owned()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestBackup;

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

        let mut listed =
            Vec::from_iter(list_manual_backups(&dir).into_iter().map(|(_, path)| path));
        listed.sort();
        assert_eq!(listed, [dir.join("first"), dir.join("first.20260101T000000Z")]);
    }

    #[tokio::test]
    async fn a_copy_names_the_claims_of_its_pod_that_the_backup_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup");
        let backup = TestBackup::default().with_pod(&["data", "wal", "spool"]);
        let backup = backup.with_volume("wal", 10).with_raw_volume("spool", b"");
        backup.with_volume("mail", 10).write(&file).await;
        for name in ["shop/wal", "pv/wal"] {
            let copy = find_copy(&file, name).unwrap();
            assert_eq!(copy.volume, "wal");
            assert_eq!(copy.lacking_claims, ["shop/data"]);
        }
        assert!(find_copy(&file, "pv/mail").unwrap().lacking_claims.is_empty());
        for name in ["shop/data", "shop/spool", "shop/absent", "wal"] {
            assert!(find_copy(&file, name).is_none(), "{name}");
        }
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
