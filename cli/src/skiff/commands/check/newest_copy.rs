//! Finds the newest good backup of a volume, and builds the command that restores it.
//!
//! The candidates are the scheduled backups that the masters report, and this master's manual
//! backups. A file on this machine is verified first. For a file on another machine, the report of
//! that master counts.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use skiff_advice::{DATA_DIR, quote};
use skiff_apiserver::master_reports::Report;
use skiff_backup::copies;
use tokio::sync::oneshot;

use crate::skiff::access;

/// A copy that is too large to be verified in this time counts as good. The restore verifies it
/// before it changes anything.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// A backup file that may have the files of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BackupFile {
    pub(super) path: PathBuf,
    pub(super) time: Timestamp,
    /// The name of the master that has the file, or `None` if the file is on this machine.
    pub(super) other_master: Option<String>,
    /// The data directory of the master that has the file, if it is known.
    pub(super) data_dir: Option<PathBuf>,
}

impl BackupFile {
    /// Returns the command that restores `volume`, which is `NAMESPACE/CLAIM` or `pv/NAME`.
    pub(super) fn restore_command(&self, volume: &str, node: Option<&str>) -> String {
        let node_flag = node.map(|node| format!(" --node {}", quote(node))).unwrap_or_default();
        let dir_flag = self.data_dir.as_deref().map(|dir| DATA_DIR.with(dir)).unwrap_or_default();
        let file = quote(&self.path);
        format!("skiff restore {file} --volume {}{node_flag}{dir_flag}", quote(volume))
    }
}

/// Returns the newest backup that has good files of the PersistentVolume `volume`. `dir` is the
/// directory of this machine's cluster, and the first of the `reports` is from its master.
pub(super) async fn find(dir: &Path, reports: &[Report], volume: &str) -> Option<BackupFile> {
    let mut candidates = scheduled_backups(dir, reports, volume);
    candidates.extend(manual_backups(dir));
    candidates.sort_by_key(|backup| Reverse(backup.time));
    for backup in candidates {
        if backup.other_master.is_some() || has_good_copy(&backup.path, volume).await {
            return Some(backup);
        }
    }
    None
}

fn scheduled_backups(dir: &Path, reports: &[Report], volume: &str) -> Vec<BackupFile> {
    // All masters of a lab are on this machine.
    let is_lab = matches!(access::find_lab(dir), Ok(Some(_)));
    let mut backups = Vec::new();
    for (index, report) in reports.iter().enumerate() {
        let series = report.volume_backups.as_ref();
        let Some(saved) = series.and_then(|series| series.volumes.get(volume)) else { continue };
        let is_here = index == 0 || is_lab;
        let reported_dir = report.data_dir.as_ref().map(PathBuf::from);
        backups.push(BackupFile {
            path: PathBuf::from(&saved.file),
            time: saved.time,
            other_master: (!is_here).then(|| report.name.clone()),
            data_dir: if is_here { Some(dir.to_owned()) } else { reported_dir },
        });
    }
    backups
}

fn manual_backups(dir: &Path) -> Vec<BackupFile> {
    let Some(master_dir) = access::find_master_dir(dir) else { return Vec::new() };
    let files = copies::list_manual_backups(&master_dir).into_iter();
    let backups = files.map(|(time, path)| BackupFile {
        path,
        time,
        other_master: None,
        data_dir: Some(dir.to_owned()),
    });
    backups.collect()
}

async fn has_good_copy(file: &Path, volume: &str) -> bool {
    let file = file.to_owned();
    let volume = volume.to_owned();
    let (result_tx, result_rx) = oneshot::channel();
    // Use a plain thread, because the process would wait at its exit for a blocking task of Tokio.
    std::thread::spawn(move || result_tx.send(copies::has_good_copy(&file, &volume)));
    match tokio::time::timeout(VERIFY_TIMEOUT, result_rx).await {
        Ok(result) => result.unwrap_or(false),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn report(master: &str, year: u16) -> Report {
        let saved = json!({
            "file": format!("/no such disk/{master}.tar"),
            "time": format!("{year}-01-01T00:00:00Z"),
            "isOnOtherDisk": false,
        });
        let backups = json!({"volumes": {"v": saved}});
        from_value(json!({"name": master, "dataDir": "/srv/skiff", "volumeBackups": backups}))
            .unwrap()
    }

    #[tokio::test]
    async fn the_newest_backup_that_still_exists_is_chosen() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("master");
        let reports = [report("here", 2026), report("old", 2024), report("new", 2025)];
        let backup = find(&dir, &reports, "v").await.unwrap();
        assert_eq!(backup.other_master.as_deref(), Some("new"));
        assert_eq!(
            backup.restore_command("shop/data", Some("node-2")),
            "skiff restore '/no such disk/new.tar' --volume shop/data --node node-2 --data-dir \
             /srv/skiff"
        );
        assert_eq!(find(&dir, &reports, "unsaved").await, None);
    }
}
