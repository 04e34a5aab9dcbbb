//! Names and lists the files of scheduled backups, and writes the backups of objects.

use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use skiff_store::Backup;
use skiff_util::files::backups::{bytes_on_disk, is_read_by_restore};
use skiff_util::files::output::{Output, readable};
use skiff_util::files::room::Thresholds;
use tracing::warn;

use crate::additions::master_reports::Backups;

/// This suffix is appended to a backup's file name if a volume is missing from the backup.
pub const INCOMPLETE: &str = ".incomplete";

/// The last part of the file name of a backup of objects, as a `strftime` format.
pub(super) const OBJECTS_SUFFIX: &str = "%Y%m%dT%H%M%SZ.backup";
/// The last part of the file name of a backup with volumes, as a `strftime` format.
pub(super) const VOLUMES_SUFFIX: &str = "%Y%m%dT%H%M%SZ.volumes.tar";

/// A backup must leave this many bytes free on the disk of the data directory. The store and the
/// pods need this space.
pub const RESERVE: u64 = 256 << 20;

/// One series of backup files, which one master of one cluster writes to a directory.
#[derive(Clone)]
pub(super) struct BackupSeries {
    pub(super) dir: PathBuf,
    pub(super) prefix: String,
    pub(super) suffix: &'static str,
    pub(super) keep: u16,
    /// The master's data directory and the directory of its store. A backup must not fill their
    /// disks.
    pub(super) master_dirs: [PathBuf; 2],
}

impl BackupSeries {
    pub(super) fn has_volumes(&self) -> bool {
        self.suffix == VOLUMES_SUFFIX
    }

    pub(super) fn path_for_time(&self, time: Timestamp) -> PathBuf {
        self.dir.join(format!("{}{}", self.prefix, time.strftime(self.suffix)))
    }

    /// Runs `work` on another thread, because the directory may be on a disk that hangs.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let series = self.clone();
        tokio::task::spawn_blocking(move || work(&series)).await?
    }

    /// Lists the backup files with their times, in the order of their creation. A file whose time
    /// is after `now` comes first, because it was written before the clock was set back.
    pub(super) fn list_files(&self, now: Timestamp) -> Vec<(Timestamp, PathBuf)> {
        let with_time = |file: std::fs::DirEntry| {
            let name = file.file_name().into_string().ok()?;
            let suffix = name.strip_prefix(&self.prefix)?.trim_end_matches(INCOMPLETE);
            let time = DateTime::strptime(self.suffix, suffix).ok()?;
            Some((TimeZone::UTC.to_timestamp(time).ok()?, file.path()))
        };
        let files = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let mut files = Vec::from_iter(files.filter_map(with_time));
        files.sort_by_key(|(time, _)| (*time <= now, *time));
        files
    }

    /// Derives the state of the backups from the files in the directory. Also returns the time of
    /// the newest file, even if that backup is incomplete.
    pub(super) fn report_from_files(&self) -> io::Result<(Backups, Option<Timestamp>)> {
        let now = skiff_util::clock::now();
        let mut files = self.list_files(now);
        files.retain(|(time, _)| *time <= now);
        let complete = files.iter().rfind(|(time, path)| *path == self.path_for_time(*time));
        let incomplete = files.last().filter(|newest| Some(*newest) != complete);
        let report = Backups {
            file: complete.map(|(_, path)| path.display().to_string()),
            time: complete.map(|(time, _)| *time),
            error: incomplete.map(|(_, path)| {
                format!("the backup {} is incomplete: it lacks a volume", path.display())
            }),
            recovery_key: complete.and_then(|(_, path)| skiff_store::recovery_key_id(path).ok()?),
            ..Backups::default()
        };
        Ok((report, files.last().map(|(time, _)| *time)))
    }

    /// Creates the backup directory, but not its parent directories. A missing parent may mean that
    /// a disk is not mounted.
    pub(super) fn ensure_dir(&self) -> io::Result<()> {
        let created = std::fs::DirBuilder::new().mode(0o700).create(&self.dir);
        if self.dir.is_dir() { Ok(()) } else { created }
    }

    /// Writes and verifies a new backup, whose size is about `bytes`. The newest `keep` of the
    /// older backups are kept until the new backup is complete.
    pub(super) fn add_backup(
        &self,
        backup: Backup,
        bytes: u64,
        thresholds: &Thresholds,
        now: Timestamp,
    ) -> io::Result<()> {
        self.delete_oldest_backups(now);
        self.make_room(bytes, thresholds, now)?;
        self.write_and_verify(backup, bytes, thresholds, &self.path_for_time(now))?;
        self.delete_oldest_backups(now);
        Ok(())
    }

    fn delete_oldest_backups(&self, now: Timestamp) {
        for (_, file) in self.list_files(now).into_iter().rev().skip(self.keep.into()) {
            self.delete_backup(&file);
        }
    }

    /// Deletes the oldest backups until the series, with a new backup of `bytes`, takes at most
    /// half of the free space. The newest backup always stays. The backups with volumes do not
    /// count here, because they adapt to the space that this series leaves.
    fn make_room(&self, bytes: u64, thresholds: &Thresholds, now: Timestamp) -> io::Result<()> {
        let mut files = self.list_files(now);
        let mut taken: u64 = files.iter().map(|(_, file)| bytes_on_disk(file)).sum();
        let Some(budget) = thresholds.half_of_free_space(&self.dir, taken)? else { return Ok(()) };
        files.pop();
        for (_, file) in files {
            if taken.saturating_add(bytes) <= budget {
                break;
            }
            taken = taken.saturating_sub(bytes_on_disk(&file));
            self.delete_backup(&file);
        }
        Ok(())
    }

    fn delete_backup(&self, file: &Path) {
        if !is_read_by_restore(file, &self.master_dirs[0])
            && let Err(error) = std::fs::remove_file(file)
        {
            warn!(%error, file = %file.display(), "cannot delete an old backup");
        }
    }

    fn write_and_verify(
        &self,
        backup: Backup,
        bytes: u64,
        thresholds: &Thresholds,
        file: &Path,
    ) -> io::Result<()> {
        let output = Output::open(file)?;
        let part = output.part()?;
        // If the backup shares a disk with the master's data, check the free space first. A full
        // disk would stop the master.
        let device = |dir: &Path| dir.metadata().ok().map(|metadata| metadata.dev());
        if self.master_dirs.iter().any(|master_dir| device(master_dir) == device(&self.dir)) {
            let disk = rustix::fs::statvfs(&self.dir)?;
            let free = disk.f_bavail * disk.f_frsize;
            let needed = bytes + RESERVE;
            if free < needed {
                return Err(io::Error::other(format!(
                    "the disk of the data directory has {} MiB free, but the backup needs {} \
                     MiB; make room, or choose another --backup-dir",
                    free >> 20,
                    needed >> 20
                )));
            }
        }
        let mut out = thresholds.room_for_objects(&self.dir)?.guard(part.as_file());
        for piece in backup {
            out.write_all(&piece.map_err(io::Error::other)?)?;
        }
        skiff_store::inspect(readable(&part)).map_err(io::Error::other)?;
        output.publish(part)
    }
}

#[cfg(test)]
mod tests {
    use skiff_store::Store;

    use super::*;

    #[tokio::test]
    async fn only_the_oldest_own_backups_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::memory().await.unwrap();
        let series_with_prefix = |prefix: &str| BackupSeries {
            dir: dir.path().join("b"),
            prefix: prefix.into(),
            suffix: OBJECTS_SUFFIX,
            keep: 2,
            master_dirs: [dir.path().into(), dir.path().join("store")],
        };
        let series = series_with_prefix("skiff-1-a-");
        let other = series_with_prefix("skiff-1-a-b-");
        let at = |hour: i64| Timestamp::from_second(1_800_000_000 + hour * 3600).unwrap();
        let times = |files: &BackupSeries, now| {
            Vec::from_iter(files.list_files(now).into_iter().map(|file| file.0))
        };
        let no_thresholds = &Thresholds::default();
        series.ensure_dir().unwrap();
        let volumes = BackupSeries { suffix: VOLUMES_SUFFIX, ..series.clone() };
        let past = Timestamp::UNIX_EPOCH;
        std::fs::write(volumes.path_for_time(past).with_added_extension("incomplete"), "").unwrap();
        other.add_backup(store.backup().await.unwrap(), 0, no_thresholds, at(0)).unwrap();
        // The clock is set back after the third backup.
        for (hour, kept) in
            [(10, [10, 10]), (11, [10, 11]), (12, [11, 12]), (1, [12, 1]), (2, [1, 2])]
        {
            series.add_backup(store.backup().await.unwrap(), 0, no_thresholds, at(hour)).unwrap();
            let times = times(&series, at(hour));
            assert_eq!([times[0], times[times.len() - 1]], kept.map(at));
            assert!(times.len() <= 2);
        }
        let too_large = series
            .add_backup(store.backup().await.unwrap(), 1 << 60, no_thresholds, at(3))
            .unwrap_err();
        assert!(format!("{too_large:#}").contains("make room"), "{too_large:#}");
        assert_eq!(times(&series, at(3)), [at(1), at(2)]);
        assert_eq!(times(&other, at(2)), [at(0)]);
        let (report, attempt) = volumes.report_from_files().unwrap();
        assert_eq!((report.time, report.error.is_some(), attempt), (None, true, Some(past)));
        skiff_store::inspect(&series.path_for_time(at(2))).unwrap();

        // On a disk that a node uses, the older backups make room, but the newest stays.
        series.make_room(1 << 60, &Thresholds::around(dir.path()), at(3)).unwrap();
        assert_eq!(times(&series, at(3)), [at(2)]);
    }
}
