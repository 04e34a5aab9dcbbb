//! Finds the newest good backup of a volume, and builds the command that restores it.
//!
//! The candidates are the scheduled backups that the masters report, and this master's manual
//! backups. A file on this machine is verified first. For a file on another machine, the report of
//! that master counts.
//!
//! The claims of one pod must show the same instant. So a backup that lacks one of them is chosen
//! only if no older backup has them all.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use skiff_advice::{DATA_DIR, quote};
use skiff_apiserver::master_reports::Report;
use skiff_backup::copies::{self, FoundCopy};
use tokio::sync::oneshot;

use crate::skiff::access;

/// A copy that is too large to be verified in this time counts as good. The restore verifies it
/// before it changes anything.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// A backup file that may have the files of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BackupFile {
    pub(crate) path: PathBuf,
    pub(crate) time: Timestamp,
    /// The name of the master that has the file, or `None` if the file is on this machine.
    pub(crate) other_master: Option<String>,
    /// The data directory of the master that has the file, if it is known.
    pub(crate) data_dir: Option<PathBuf>,
    /// A sentence for the user, if this backup or a newer one lacks another claim of the same pods.
    pub(crate) caveat: Option<String>,
}

impl BackupFile {
    /// Returns the command that restores `volume`, which is `NAMESPACE/CLAIM` or `pv/NAME`.
    pub(crate) fn restore_command(&self, volume: &str, node: Option<&str>) -> String {
        let node_flag = node.map(|node| format!(" --node {}", quote(node))).unwrap_or_default();
        let dir_flag = self.data_dir.as_deref().map(|dir| DATA_DIR.with(dir)).unwrap_or_default();
        let file = quote(&self.path);
        format!("skiff restore {file} --volume {}{node_flag}{dir_flag}", quote(volume))
    }
}

/// Returns the newest backup that has good files of `name`, which is `NAMESPACE/CLAIM` or
/// `pv/NAME`. `dir` is the directory of this machine's cluster, and the first of the `reports` is
/// from its master.
pub(crate) async fn find(dir: &Path, reports: &[Report], name: &str) -> Option<BackupFile> {
    let mut candidates = scheduled_backups(dir, reports, name);
    candidates.extend(manual_backups(dir));
    candidates.sort_by_key(|backup| (Reverse(backup.time), backup.other_master.is_some()));
    // The newest backup that has the volume, but lacks another claim of its pods.
    let mut partial: Option<BackupFile> = None;
    for backup in candidates {
        if backup.other_master.is_some() {
            // The masters share their copies, so the other master probably lacks the same claims.
            if partial.is_none() {
                return Some(backup);
            }
            continue;
        }
        let Some(copy) = find_good_copy(&backup.path, name).await else { continue };
        if copy.lacking_claims.is_empty() {
            return Some(BackupFile { caveat: partial.and_then(|newer| newer.caveat), ..backup });
        }
        let caveat = format!(
            "the backup {} has the volume, but lacks {}, to which the same pods write",
            backup.path.display(),
            copy.lacking_claims.join(", ")
        );
        partial = partial.or(Some(BackupFile { caveat: Some(caveat), ..backup }));
    }
    partial
}

/// Lists the reported backups on this machine, and the other masters' newest copies of `name`. The
/// reports know only the names of PersistentVolumes, so the latter are found only for `pv/NAME`.
fn scheduled_backups(dir: &Path, reports: &[Report], name: &str) -> Vec<BackupFile> {
    // All masters of a lab are on this machine.
    let is_lab = matches!(access::find_lab(dir), Ok(Some(_)));
    let mut backups = Vec::new();
    for (index, report) in reports.iter().enumerate() {
        let Some(series) = &report.volume_backups else { continue };
        let is_here = index == 0 || is_lab;
        let reported_dir = report.data_dir.as_ref().map(PathBuf::from);
        for (volume, saved) in &series.volumes {
            let backup = BackupFile {
                path: PathBuf::from(&saved.file),
                time: saved.time,
                other_master: (!is_here).then(|| report.name.clone()),
                data_dir: if is_here { Some(dir.to_owned()) } else { reported_dir.clone() },
                caveat: None,
            };
            let may_have_files = is_here || name.strip_prefix("pv/") == Some(volume.as_str());
            if may_have_files && !backups.contains(&backup) {
                backups.push(backup);
            }
        }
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
        caveat: None,
    });
    backups.collect()
}

async fn find_good_copy(file: &Path, name: &str) -> Option<FoundCopy> {
    let path = file.to_owned();
    let name = name.to_owned();
    let copy = read_in_time(move || copies::find_copy(&path, &name)).await.flatten()?;
    let path = file.to_owned();
    let volume = copy.volume.clone();
    let is_good = read_in_time(move || copies::has_good_copy(&path, &volume)).await;
    is_good.unwrap_or(true).then_some(copy)
}

/// Runs `read` on another thread. Returns `None` if it takes longer than [`VERIFY_TIMEOUT`].
async fn read_in_time<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (result_tx, result_rx) = oneshot::channel();
    // Use a plain thread, because the process would wait at its exit for a blocking task of Tokio.
    std::thread::spawn(move || result_tx.send(read()));
    tokio::time::timeout(VERIFY_TIMEOUT, result_rx).await.ok()?.ok()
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
        let backup = find(&dir, &reports, "pv/v").await.unwrap();
        assert_eq!(backup.other_master.as_deref(), Some("new"));
        assert_eq!(
            backup.restore_command("shop/data", Some("node-2")),
            "skiff restore '/no such disk/new.tar' --volume shop/data --node node-2 --data-dir \
             /srv/skiff"
        );
        assert_eq!(find(&dir, &reports, "pv/unsaved").await, None);
    }
}
