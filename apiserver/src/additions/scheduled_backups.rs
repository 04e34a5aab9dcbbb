//! Makes backups on a schedule. A master writes its backups to a directory, and deletes its oldest
//! backups.
//!
//! The name of a backup file contains the cluster's id, the master's name and the time. So several
//! masters can share a directory, and a new cluster never deletes a backup of an earlier cluster.
//! The files are the only state. If a backup became due while the machine was off, it is made at
//! the next start.
//!
//! Backups with volumes form a second series with the same schedule, so that they do not delay the
//! backups of objects.

use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture, join3};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use k8s_openapi::api::core::v1::ObjectReference;
use skiff_api::validation::cron::{Schedule, Times};
use skiff_client::{Recorder, RecorderOptions, Severity, chain};
use skiff_clock::WallTimer;
use skiff_files::output::{Output, readable};
use skiff_files::room::Thresholds;
use skiff_store::{Backup, Store};
use tracing::{info, warn};

use super::master_reports::{Backups, MasterReports};
use crate::masters::cluster_id::Stamp;

/// The reason of the Event that reports a failed backup. The Event refers to the Node that has the
/// master's name.
pub const FAILED: &str = "BackupFailed";

/// This suffix is appended to a backup's file name if a volume is missing from the backup.
pub const INCOMPLETE: &str = ".incomplete";

/// The last part of the file name of a backup of objects, as a `strftime` format.
const OBJECTS_SUFFIX: &str = "%Y%m%dT%H%M%SZ.backup";
/// The last part of the file name of a backup with volumes, as a `strftime` format.
const VOLUMES_SUFFIX: &str = "%Y%m%dT%H%M%SZ.volumes.tar";

/// A backup must leave this many bytes free on the disk of the data directory. The store and the
/// pods need this space.
pub const RESERVE: u64 = 256 << 20;

/// The error kind that [`Nodes::save`] returns if a backup with volumes fails before any volume was
/// copied. After this error, the backup is retried early. After any other error, the master waits
/// for the next scheduled time.
pub const NOT_STARTED: io::ErrorKind = io::ErrorKind::ResourceBusy;

/// The delay before the first retry of a failed scheduled backup. The delay doubles with each
/// further failure.
const FIRST_RETRY: Duration = Duration::from_secs(300);

/// The maximum pause before a failed backup is tried again.
const LONGEST_RETRY: Duration = Duration::from_secs(24 * 3600);

/// A backup counts as hanging if it has run for at least this long, and the next backup is already
/// due.
const MIN_HANG_TIME: Duration = Duration::from_secs(1800);

/// The settings of scheduled backups: where and when to write them, and how many to keep.
#[derive(Clone)]
pub struct Settings {
    /// The directory in which the backup files are written.
    pub dir: PathBuf,
    /// The cron schedule of the backups, in this machine's time zone.
    pub schedule: Schedule,
    /// The number of backup files that this master keeps.
    pub keep: u16,
}

/// The operations for scheduled backups that need access to the nodes, such as copying volumes.
pub trait Nodes: Sync {
    /// The eviction thresholds of this machine.
    fn thresholds(&self) -> BoxFuture<'_, Thresholds>;
    /// Whether the master should also make backups that include volumes.
    fn saves_volumes(&self) -> bool;
    /// Writes a backup with volumes to `file`, and deletes the `older` backups that are no longer
    /// needed. `older` is sorted with the newest backup first.
    fn save(&self, file: PathBuf, older: Vec<PathBuf>) -> BoxFuture<'_, io::Result<()>>;
    /// An old backup is kept if it contains the last copy of a volume. Returns one sentence about
    /// each such backup.
    fn last_copies(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Returns the first time after `since` at which the schedule is due.
pub fn next(schedule: &Schedule, since: Timestamp) -> Option<Timestamp> {
    Times { schedule, zone: &TimeZone::system(), since }.after(since).next()
}

/// Makes the scheduled backups of the master `name`. `master_dirs` contains the master's data
/// directory and the directory of its store. A failed backup is reported and tried again.
pub(crate) async fn run(
    settings: Settings,
    master_dirs: [PathBuf; 2],
    name: &str,
    store: &Store,
    reports: &MasterReports,
    client: kube::Client,
    nodes: Option<&dyn Nodes>,
) {
    let cluster = Stamp::of(store).map(|stamp| stamp.cluster).unwrap_or_default();
    let prefix = format!("skiff-{cluster:.8}-{}-", name.replace('/', "-"));
    let series = BackupSeries {
        dir: settings.dir,
        prefix,
        suffix: OBJECTS_SUFFIX,
        keep: settings.keep,
        master_dirs,
    };
    let (events, write_events) = Recorder::new(client, RecorderOptions::default());
    let runner = BackupRunner { name, schedule: settings.schedule, store, reports, events, nodes };
    let saves_volumes = nodes.is_some_and(|nodes| nodes.saves_volumes());
    let volume_backups = saves_volumes.then(|| {
        runner.write_backups_forever(BackupSeries { suffix: VOLUMES_SUFFIX, ..series.clone() })
    });
    let object_backups = runner.write_backups_forever(series);
    join3(object_backups, OptionFuture::from(volume_backups), write_events).await;
}

struct BackupRunner<'a> {
    name: &'a str,
    schedule: Schedule,
    store: &'a Store,
    reports: &'a MasterReports,
    events: Recorder,
    nodes: Option<&'a dyn Nodes>,
}

impl BackupRunner<'_> {
    async fn write_backups_forever(&self, series: BackupSeries) {
        let has_volumes = series.suffix == VOLUMES_SUFFIX;
        self.reports.set_backups(has_volumes, Backups::default());
        let (mut report, mut last_attempt) =
            series.run_blocking(BackupSeries::report_from_files).await.unwrap_or_default();
        self.reports.set_backups(has_volumes, report.clone());
        // The pause after which a failed backup is repeated, unless the schedule comes first.
        let mut retry_pause = None;
        loop {
            let timer = WallTimer::start();
            let now = skiff_clock::now();
            // If the last attempt is in the future, the clock has been set back. The backup is then
            // made at once.
            if let Some(last) = last_attempt.filter(|last| *last <= now) {
                let retry = retry_pause.map(|pause| skiff_clock::later(last, pause));
                let due = next(&self.schedule, last).into_iter().chain(retry).min();
                if due.is_none_or(|due| due > now) {
                    timer.wait_until(due.unwrap_or(Timestamp::MAX)).await;
                    continue;
                }
            }
            let file = series.path_for_time(now).display().to_string();
            let mut work = std::pin::pin!(async {
                let failure = self.write_backup(&series, now).await.err();
                (
                    failure,
                    series.run_blocking(BackupSeries::report_from_files).await.unwrap_or_default(),
                )
            });
            let period =
                next(&self.schedule, now).unwrap_or(now).duration_since(now).unsigned_abs();
            let failure;
            (failure, (report, _)) = loop {
                if let Ok(done) = tokio::time::timeout(period.max(MIN_HANG_TIME), &mut work).await {
                    break done;
                }
                report.error = Some(format!("{file} is still unfinished; its disk may hang"));
                self.log_and_record_result(&file, &report, has_volumes);
                self.reports.set_backups(has_volumes, report.clone());
            };
            retry_pause = plan_retry(failure.as_ref(), has_volumes, retry_pause);
            if let Some(nodes) = self.nodes.filter(|_| has_volumes) {
                report.last_copies = nodes.last_copies();
            }
            last_attempt = Some(if has_volumes { skiff_clock::now() } else { now });
            report.error = failure.map(|error| format!("cannot write {file}: {}", chain(&error)));
            self.log_and_record_result(&file, &report, has_volumes);
            self.reports.set_backups(has_volumes, report.clone());
        }
    }

    async fn write_backup(&self, series: &BackupSeries, now: Timestamp) -> io::Result<()> {
        let not_started = |error| io::Error::new(NOT_STARTED, chain(&error));
        series.run_blocking(BackupSeries::ensure_dir).await.map_err(not_started)?;
        let thresholds = match self.nodes {
            Some(nodes) if series.suffix == VOLUMES_SUFFIX => {
                let existing =
                    series.run_blocking(move |series| Ok(series.list_files(now))).await?;
                let newest_first = existing.into_iter().rev().map(|(_, path)| path).collect();
                return nodes.save(series.path_for_time(now), newest_first).await;
            }
            Some(nodes) => nodes.thresholds().await,
            None => Thresholds::around(&series.master_dirs[0]),
        };
        let backup = self.store.backup().await.map_err(io::Error::other)?;
        let bytes = self.store.bytes();
        series.run_blocking(move |series| series.add_backup(backup, bytes, &thresholds, now)).await
    }

    /// Logs the result of a backup. A failure is also recorded as an Event.
    fn log_and_record_result(&self, file: &str, report: &Backups, has_volumes: bool) {
        match (&report.error, &report.recovery_key) {
            (Some(error), _) => {
                warn!(error, "a scheduled backup has failed, will try again");
                let [api_version, kind, name] =
                    ["v1", "Node", self.name].map(|text| Some(text.into()));
                let master = ObjectReference {
                    api_version,
                    kind,
                    uid: name.clone(),
                    name,
                    ..Default::default()
                };
                self.events.record(
                    "skiff-backup",
                    &master,
                    Severity::Warning,
                    FAILED,
                    error.clone(),
                );
            }
            _ if has_volumes => info!(file, "wrote a scheduled backup with volumes"),
            (_, Some(recovery_key)) => info!(file, recovery_key, "wrote a scheduled backup"),
            (_, None) => info!(
                file,
                needs = "a copy of the pki directory, until you run `skiff key recovery KEY`",
                "wrote a scheduled backup"
            ),
        }
    }
}

/// The pause after which a backup is repeated, or `None` to wait for the next scheduled time.
/// `previous` is the pause that preceded this attempt.
fn plan_retry(
    failure: Option<&io::Error>,
    has_volumes: bool,
    previous: Option<Duration>,
) -> Option<Duration> {
    let failure = failure?;
    // Do not retry a backup that failed while it copied volumes. The retry would most likely fail
    // in the same way. It would also wear out the disk, and cause older backups to be deleted.
    if has_volumes && failure.kind() != NOT_STARTED {
        return None;
    }
    Some(previous.map_or(FIRST_RETRY, |pause| pause.saturating_mul(2).min(LONGEST_RETRY)))
}

/// One series of backup files, which one master of one cluster writes to a directory.
#[derive(Clone)]
struct BackupSeries {
    dir: PathBuf,
    prefix: String,
    suffix: &'static str,
    keep: u16,
    /// The master's data directory and the directory of its store. A backup must not fill their
    /// disks.
    master_dirs: [PathBuf; 2],
}

impl BackupSeries {
    fn path_for_time(&self, time: Timestamp) -> PathBuf {
        self.dir.join(format!("{}{}", self.prefix, time.strftime(self.suffix)))
    }

    /// Runs `work` on another thread, because the directory may be on a disk that hangs.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let series = self.clone();
        tokio::task::spawn_blocking(move || work(&series)).await?
    }

    /// Lists the backup files with their times, in the order of their creation. A file whose time
    /// is after `now` comes first, because it was written before the clock was set back.
    fn list_files(&self, now: Timestamp) -> Vec<(Timestamp, PathBuf)> {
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
    fn report_from_files(&self) -> io::Result<(Backups, Option<Timestamp>)> {
        let now = skiff_clock::now();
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
            last_copies: Vec::new(),
        };
        Ok((report, files.last().map(|(time, _)| *time)))
    }

    /// Creates the backup directory, but not its parent directories. A missing parent may mean that
    /// a disk is not mounted.
    fn ensure_dir(&self) -> io::Result<()> {
        let created = std::fs::DirBuilder::new().mode(0o700).create(&self.dir);
        if self.dir.is_dir() { Ok(()) } else { created }
    }

    /// Writes and verifies a new backup, whose size is about `bytes`. The newest `keep` of the
    /// older backups are kept until the new backup is complete.
    fn add_backup(
        &self,
        backup: Backup,
        bytes: u64,
        thresholds: &Thresholds,
        now: Timestamp,
    ) -> io::Result<()> {
        self.delete_oldest_backups(now);
        self.write_and_verify(backup, bytes, thresholds, &self.path_for_time(now))?;
        self.delete_oldest_backups(now);
        Ok(())
    }

    fn delete_oldest_backups(&self, now: Timestamp) {
        for (_, file) in self.list_files(now).into_iter().rev().skip(self.keep.into()) {
            if let Err(error) = std::fs::remove_file(&file) {
                warn!(%error, file = %file.display(), "cannot delete an old backup");
            }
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
    use super::*;

    #[test]
    fn a_failed_backup_is_not_repeated_all_day() {
        use io::ErrorKind::{FileTooLarge, Other, QuotaExceeded, StorageFull};
        for kind in [StorageFull, QuotaExceeded, FileTooLarge, Other] {
            assert_eq!(plan_retry(Some(&kind.into()), true, None), None, "{kind}");
        }
        assert_eq!(plan_retry(None, false, Some(FIRST_RETRY)), None, "it has succeeded");

        // A backup that is cheap to repeat is retried, with a pause that doubles each time.
        for (kind, has_volumes) in [(NOT_STARTED, true), (StorageFull, false)] {
            let failure = io::Error::from(kind);
            let mut pause = None;
            let mut minutes = Vec::new();
            for _ in 0..11 {
                pause = plan_retry(Some(&failure), has_volumes, pause);
                minutes.push(pause.unwrap().as_secs() / 60);
            }
            assert_eq!(minutes, [5, 10, 20, 40, 80, 160, 320, 640, 1280, 1440, 1440]);
        }
    }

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
    }
}
