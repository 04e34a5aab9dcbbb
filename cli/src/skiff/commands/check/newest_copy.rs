//! Finds the newest good backup of some volumes, and builds the command that restores them.
//!
//! The candidates are the scheduled backups that the masters report, and this master's manual
//! backups. A file on this machine is verified first. For a file on another machine, the report of
//! that master counts.
//!
//! The claims of one pod must show the same instant. So a backup that has no files of one of them
//! is chosen only if no older backup is more complete.
//!
//! If a volume has recently become much smaller, only the user knows which copy is right. The user
//! then gets two commands, and chooses.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use skiff_apiserver::master_reports::{Backups, Report, SavedVolume};
use skiff_lifecycle::backup::copies::{self, FoundCopy};
use skiff_util::advice::{DATA_DIR, quote};
use skiff_util::files::progress::size;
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
    /// A sentence for the user, if this backup or a newer one has no files of a related claim.
    pub(crate) caveat: Option<String>,
    /// An older backup in which one of the volumes is much larger.
    pub(crate) larger: Option<LargerCopy>,
}

/// A backup on this machine from before a volume became much smaller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LargerCopy {
    pub(crate) path: PathBuf,
    pub(crate) time: Timestamp,
    /// The compressed size of the wanted volumes in this backup.
    pub(crate) bytes: u64,
    /// The compressed size of the same volumes in the newer backup.
    pub(crate) newer_bytes: u64,
}

impl BackupFile {
    /// Returns the command that restores `names` from this backup, in backticks. If there is a
    /// larger copy, the text offers a command for each copy. `flags` is appended to the commands.
    pub(crate) fn offer_commands(
        &self,
        names: &[String],
        node: Option<&str>,
        flags: &str,
    ) -> String {
        let data_dir = self.data_dir.as_deref();
        if self.other_master.is_some() {
            // Name no file, because only that master can compare the file with its older backups.
            return format!("`skiff restore {}{flags}`", restore_flags(names, node, data_dir));
        }
        let command =
            |file: &Path| format!("`{}{flags}`", restore_command(file, names, node, data_dir));
        let Some(larger) = &self.larger else { return command(&self.path) };
        let describe = |time: Timestamp, bytes: u64| {
            format!("{}, {}", time.strftime("%Y-%m-%d %H:%M UTC"), size(bytes))
        };
        format!(
            "{} for the larger copy ({}), or {} for the newer copy ({})",
            command(&larger.path),
            describe(larger.time, larger.bytes),
            command(&self.path),
            describe(self.time, larger.newer_bytes)
        )
    }
}

/// Returns the command that restores `names`, each of which is `NAMESPACE/CLAIM` or `pv/NAME`.
pub(crate) fn restore_command(
    file: &Path,
    names: &[String],
    node: Option<&str>,
    data_dir: Option<&Path>,
) -> String {
    format!("skiff restore {} {}", quote(file), restore_flags(names, node, data_dir))
}

fn restore_flags(names: &[String], node: Option<&str>, data_dir: Option<&Path>) -> String {
    let volume_flags = names.iter().map(quote).collect::<Vec<_>>().join(" --volume ");
    let node_flag = node.map(|node| format!(" --node {}", quote(node))).unwrap_or_default();
    let dir_flag = data_dir.map(|dir| DATA_DIR.with(dir)).unwrap_or_default();
    format!("--volume {volume_flags}{node_flag}{dir_flag}")
}

/// Returns the newest backup that has good copies of all `wanted` volumes. Each entry lists the
/// names that one volume may have, as `NAMESPACE/CLAIM` or `pv/NAME`. `dir` is the directory of
/// this machine's cluster, and the first of the `reports` is from its master.
pub(crate) async fn find(
    dir: &Path,
    reports: &[Report],
    wanted: &[Vec<String>],
) -> Option<BackupFile> {
    let mut candidates = manual_backups(dir);
    candidates.extend(scheduled_backups(dir, reports, wanted));
    candidates.sort_by_key(|backup| (Reverse(backup.time), backup.other_master.is_some()));
    // The best backup so far, and the number of related claims of which it has no files.
    let mut best: Option<(BackupFile, FoundCopy)> = None;
    let mut fewest_gaps = usize::MAX;
    for backup in &candidates {
        if backup.other_master.is_some() {
            // The masters share their copies, so the other master probably lacks the same claims.
            if best.is_none() {
                return Some(backup.clone());
            }
            continue;
        }
        // This has no time limit, because skipping a slow file would choose older data.
        let Some(copy) = copies::find_copy(&backup.path, wanted) else { continue };
        let gaps = copy.lacking_claims.len() + copy.empty.len();
        if gaps >= fewest_gaps || !is_undamaged(&backup.path, &copy).await {
            continue;
        }
        let caveat = match gaps {
            0 => best.and_then(|(newer, _)| newer.caveat),
            _ => Some(describe_gaps(&backup.path, &copy)),
        };
        best = Some((BackupFile { caveat, ..backup.clone() }, copy));
        fewest_gaps = gaps;
        if gaps == 0 {
            break;
        }
    }
    let (backup, copy) = best?;
    let larger = find_larger_copy(&candidates, backup.time, &copy).await;
    Some(BackupFile { larger, ..backup })
}

/// Returns the first of the `candidates` that has a much larger copy from before `time`, at which
/// `copy` was made.
async fn find_larger_copy(
    candidates: &[BackupFile],
    time: Timestamp,
    copy: &FoundCopy,
) -> Option<LargerCopy> {
    for older in candidates {
        if older.other_master.is_none()
            && older.time <= time
            && let Some(larger) =
                copy.find_larger_copy(&older.path, skiff_util::clock::elapsed(older.time, time))
            && is_undamaged(&older.path, &larger).await
        {
            return Some(LargerCopy {
                path: older.path.clone(),
                time: older.time,
                bytes: larger.bytes(),
                newer_bytes: copy.bytes(),
            });
        }
    }
    None
}

fn describe_gaps(file: &Path, copy: &FoundCopy) -> String {
    let file = file.display();
    if copy.lacking_claims.is_empty() {
        return format!("the backup {file} has an empty copy of {}", copy.empty.join(", "));
    }
    let lacking = copy.lacking_claims.join(", ");
    format!("the backup {file} has the volume, but lacks {lacking}, to which the same pods write")
}

/// Lists the scheduled backups on this machine, and each other master's backup with the newest
/// copies of all `wanted` volumes. The reports know only the names of PersistentVolumes, so the
/// latter are found only for `pv/NAME`.
fn scheduled_backups(dir: &Path, reports: &[Report], wanted: &[Vec<String>]) -> Vec<BackupFile> {
    // All masters of a lab are on this machine.
    let is_lab = matches!(access::find_lab(dir), Ok(Some(_)));
    let mut backups = Vec::new();
    for (index, report) in reports.iter().enumerate() {
        let Some(series) = &report.volume_backups else { continue };
        if index == 0 || is_lab {
            let files = list_files_on_this_machine(series).into_iter();
            backups.extend(files.map(|(path, time)| file_on_this_machine(dir, path, time)));
        } else if let Some(saved) = find_reported_copy(series, wanted) {
            backups.push(BackupFile {
                path: PathBuf::from(&saved.file),
                time: saved.time,
                other_master: Some(report.name.clone()),
                data_dir: report.data_dir.as_ref().map(PathBuf::from),
                caveat: None,
                larger: None,
            });
        }
    }
    backups
}

fn list_files_on_this_machine(series: &Backups) -> BTreeMap<PathBuf, Timestamp> {
    let mut files = BTreeMap::new();
    for saved in series.volumes.values() {
        files.insert(PathBuf::from(&saved.file), saved.time);
    }
    let generations = files.keys().next().map(|file| copies::list_generations_beside(file));
    files.extend(generations.into_iter().flatten().map(|(time, path)| (path, time)));
    files
}

/// Returns a master's newest copy of the `wanted` volumes, if all of them are in the same file.
fn find_reported_copy<'a>(series: &'a Backups, wanted: &[Vec<String>]) -> Option<&'a SavedVolume> {
    let mut saved = Vec::new();
    for names in wanted {
        saved.push(names.iter().find_map(|name| series.volumes.get(name.strip_prefix("pv/")?))?);
    }
    let first = *saved.first()?;
    saved.iter().all(|copy| copy.file == first.file).then_some(first)
}

fn manual_backups(dir: &Path) -> Vec<BackupFile> {
    let Some(master_dir) = access::find_master_dir(dir) else { return Vec::new() };
    let files = copies::list_manual_backups(&master_dir).into_iter();
    files.map(|(time, path)| file_on_this_machine(dir, path, time)).collect()
}

fn file_on_this_machine(dir: &Path, path: PathBuf, time: Timestamp) -> BackupFile {
    BackupFile {
        path,
        time,
        other_master: None,
        data_dir: Some(dir.to_owned()),
        caveat: None,
        larger: None,
    }
}

async fn is_undamaged(file: &Path, copy: &FoundCopy) -> bool {
    let path = file.to_owned();
    let volumes = copy.volumes.clone();
    let verify = move || volumes.iter().all(|volume| copies::has_good_copy(&path, volume));
    let (result_tx, result_rx) = oneshot::channel();
    // Use a plain thread, because the process would wait at its exit for a blocking task of Tokio.
    std::thread::spawn(move || result_tx.send(verify()));
    !matches!(tokio::time::timeout(VERIFY_TIMEOUT, result_rx).await, Ok(Ok(false)))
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
        let renamed = vec!["pv/restored".to_owned(), "pv/v".to_owned()];
        let backup = find(&dir, &reports, std::slice::from_ref(&renamed)).await.unwrap();
        assert_eq!(backup.other_master.as_deref(), Some("new"));
        assert_eq!(
            backup.offer_commands(&["shop/data".into(), "shop/log".into()], Some("node-2"), ""),
            "`skiff restore --volume shop/data --volume shop/log --node node-2 --data-dir \
             /srv/skiff`"
        );
        assert_eq!(find(&dir, &reports, &[renamed, vec!["pv/unsaved".into()]]).await, None);
    }
}
