//! Lets a node delete old scheduled backups before it evicts a pod for lack of disk space.
//!
//! Only the master knows which of its backups are *spare*, which means that newer backups have
//! everything that they contain. The master publishes a list of these files in a directory that all
//! processes of the machine share. So the node can act at once, even if the master is another
//! process, or if the full disk has stopped the API.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::files::Access;
use crate::files::output::is_part;
use crate::files::room::is_same_disk;

/// The directory in which the masters of this machine list their spare backups. It is in memory, so
/// a master can write there while its disk is full.
pub const LISTS_DIR: &str = "/run/skiff-backups";

/// The published list of the spare backups of one series. Dropping this value withdraws the list.
pub struct SpareList {
    file: PathBuf,
    cluster: String,
    data_dir: PathBuf,
}

impl SpareList {
    /// Prepares a list at the path `file`. `ca_pem` identifies the cluster, because both masters
    /// and nodes know it. `data_dir` is the master's data directory.
    pub fn new(file: PathBuf, ca_pem: &str, data_dir: &Path) -> Self {
        Self { file, cluster: cluster_of(ca_pem), data_dir: data_dir.to_owned() }
    }

    /// Declares that the `spare` files may be deleted, as long as all `needed` files exist.
    pub fn publish(&self, spare: &[PathBuf], needed: &[PathBuf]) -> io::Result<()> {
        self.withdraw();
        let Some(backup) = spare.first() else { return Ok(()) };
        let data_dir = std::path::absolute(&self.data_dir)?;
        let mut text = format!("cluster {}\ndata-dir {}\n", self.cluster, data_dir.display());
        // A node compares these numbers, so that it never touches a network disk that may hang.
        // Subvolumes and datasets share their free space, but have separate device numbers.
        for place in [backup, &data_dir].into_iter().filter(|place| is_same_disk(place, backup)) {
            text += &format!("device {}\n", place.metadata()?.dev());
        }
        for (key, files) in [("needed", needed), ("spare", spare)] {
            for file in files {
                text += &format!("{key} {}\n", std::path::absolute(file)?.display());
            }
        }
        self.file.parent().map_or(Ok(()), fs::create_dir_all)?;
        crate::files::replace(&self.file, text.as_bytes(), Access::Private)
    }

    fn withdraw(&self) {
        // The list may not exist.
        let _ = fs::remove_file(&self.file);
    }
}

impl Drop for SpareList {
    fn drop(&mut self) {
        self.withdraw();
        // This fails while the directory contains other lists.
        let _ = self.file.parent().map(fs::remove_dir);
    }
}

/// Deletes spare backups of the cluster from the disk that contains `dir`, oldest first, until
/// `wanted_bytes` are freed. Returns each deleted file with the bytes that it took.
pub fn delete_spare_backups(
    lists_dir: &Path,
    ca_pem: &str,
    dir: &Path,
    wanted_bytes: u64,
) -> Vec<(PathBuf, u64)> {
    let Ok(disk) = dir.metadata() else { return Vec::new() };
    let cluster = cluster_of(ca_pem);
    let mut candidates = Vec::new();
    for entry in fs::read_dir(lists_dir).into_iter().flatten().flatten() {
        let list = fs::read_to_string(entry.path()).unwrap_or_default();
        for file in deletable_files(&list, &cluster, disk.dev()) {
            // Deleting a file that has a second name frees no space.
            let metadata = file.metadata().ok().filter(|metadata| metadata.nlink() == 1);
            candidates.extend(metadata.map(|metadata| (file, metadata)));
        }
    }
    candidates.sort_by_key(|(_, metadata)| metadata.modified().ok());

    let mut deleted = Vec::new();
    let mut freed_bytes = 0;
    for (file, metadata) in candidates {
        if freed_bytes < wanted_bytes && fs::remove_file(&file).is_ok() {
            let bytes = metadata.blocks() * 512;
            freed_bytes += bytes;
            deleted.push((file, bytes));
        }
    }
    deleted
}

/// Returns the disk space of the files in `dir` whose names begin with `prefix`, and of the
/// unfinished files there.
pub fn bytes_taken(dir: &Path, prefix: &str) -> u64 {
    let is_counted = |name: &str| name.starts_with(prefix) || is_part(name);
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let backups = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_counted));
    backups.map(|entry| bytes_on_disk(&entry.path())).sum()
}

/// Returns the disk space that a file takes, which is less than its length if the file is sparse.
pub fn bytes_on_disk(file: &Path) -> u64 {
    file.metadata().map_or(0, |metadata| metadata.blocks() * 512)
}

/// Protects a backup from being deleted or trimmed, for as long as the returned file is open.
/// Returns `None` if the file cannot be locked.
pub fn protect(file: &Path) -> Option<File> {
    File::open(file).ok().filter(|opened| opened.try_lock_shared().is_ok())
}

/// Whether a restore still reads the backup `file`.
///
/// A running command [protects](protect) its backup. A restore of the whole cluster puts symbolic
/// links to its backup into `data_dir`, if the disk has no room for copies of the volumes.
pub fn is_read_by_restore(file: &Path, data_dir: &Path) -> bool {
    let mut staged = fs::read_dir(data_dir.join("store/volumes")).into_iter().flatten().flatten();
    let is_linked = staged.any(|entry| crate::files::is_same_place(&entry.path(), file));
    // NFS grants an exclusive lock only on a file that is open for writing.
    let Ok(opened) = File::options().read(true).write(true).open(file) else { return is_linked };
    let is_protected = matches!(opened.try_lock(), Err(TryLockError::WouldBlock));
    let _ = opened.unlock();
    is_linked || is_protected
}

/// Returns the files of a published `list` that a node of `cluster` may delete from `device` now.
fn deletable_files(list: &str, cluster: &str, device: u64) -> Vec<PathBuf> {
    let values = |key: &str| -> Vec<String> {
        let values = list.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
        values.map(str::to_owned).collect()
    };
    let is_valid = values("cluster") == [cluster]
        && values("device").contains(&device.to_string())
        && values("needed").iter().all(|file| Path::new(file).exists());
    if !is_valid {
        return Vec::new();
    }
    let data_dir = PathBuf::from(values("data-dir").concat());
    let spare = values("spare").into_iter().map(PathBuf::from);
    spare.filter(|file| !is_read_by_restore(file, &data_dir)).collect()
}

fn cluster_of(ca_pem: &str) -> String {
    ca_pem.split_whitespace().collect()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn only_spare_backups_are_deleted_and_the_oldest_first() {
        let dir = tempfile::tempdir().unwrap();
        let lists = dir.path().join("lists");
        let names = ["linked", "open", "oldest", "older", "newest", "manual"];
        let files = names.map(|name| dir.path().join(name));
        for (day, file) in (1..).zip(&files) {
            fs::write(file, [7; 8192]).unwrap();
            let written = SystemTime::UNIX_EPOCH + Duration::from_secs(day * 86_400);
            File::open(file).unwrap().set_modified(written).unwrap();
        }
        let [linked, open, oldest, older, newest, _] = &files;
        fs::create_dir_all(dir.path().join("store/volumes")).unwrap();
        std::os::unix::fs::symlink(linked, dir.path().join("store/volumes/db")).unwrap();
        let _restore = protect(open).unwrap();
        let list = SpareList::new(lists.join("master"), "our\nCA\n", dir.path());
        list.publish(&files[..4], &files[4..5]).unwrap();
        let delete = |ca_pem: &str, bytes: u64| -> Vec<PathBuf> {
            let deleted = delete_spare_backups(&lists, ca_pem, dir.path(), bytes);
            deleted.into_iter().map(|(file, _)| file).collect()
        };

        assert!(delete("another CA", u64::MAX).is_empty());
        assert!(delete_spare_backups(&lists, "our\nCA", Path::new("/proc"), 1).is_empty());
        assert_eq!(delete("our\nCA", 1), [oldest.as_path()]);

        // Without the newest backup, an older backup may have the last copy of a volume.
        fs::remove_file(newest).unwrap();
        assert!(delete("our\nCA", u64::MAX).is_empty());
        fs::write(newest, "").unwrap();
        assert_eq!(delete("our\nCA", u64::MAX), [older.as_path()]);

        drop(list);
        assert!(!lists.exists());
    }
}
