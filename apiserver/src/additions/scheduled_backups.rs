//! Backups on a schedule: a master writes them to a directory, and deletes its oldest ones.
//!
//! A file's name has the cluster's id, the master's name and the time. So masters can share a
//! directory, and a new cluster deletes no backup of an earlier one. The files are the only
//! state: a backup that fell due while the machine was off is made at the next start.
//!
//! Backups with volumes are a second series at the same times, so they delay no other.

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

/// Reason of the Event about a failure. Its object is the Node with the master's name.
pub const FAILED: &str = "BackupFailed";

/// Addition to the name of a backup that lacks a volume.
pub const INCOMPLETE: &str = ".incomplete";

/// Ends of the files' names.
const OBJECTS_SUFFIX: &str = "%Y%m%dT%H%M%SZ.backup";
const VOLUMES_SUFFIX: &str = "%Y%m%dT%H%M%SZ.volumes.tar";

/// Room that a backup leaves on the disk of the data directory, for the store and the pods.
pub const RESERVE: u64 = 256 << 20;

/// The kind of error with which [`Nodes::save`] fails if it has not copied any volume yet. Only
/// such a backup is tried again before the next scheduled time.
pub const NOT_STARTED: io::ErrorKind = io::ErrorKind::ResourceBusy;

/// The pause before a failed backup is tried again. It doubles with each further failure.
const FIRST_RETRY: Duration = Duration::from_secs(300);

/// The pause stops growing at this length.
const LONGEST_RETRY: Duration = Duration::from_secs(24 * 3600);

/// Least time after which a backup that outlasts the next scheduled one counts as hanging.
const MIN_HANG_TIME: Duration = Duration::from_secs(1800);

/// The directory, the times and the number of the backups.
#[derive(Clone)]
pub struct Settings {
    /// The directory of the files.
    pub dir: PathBuf,
    /// Their times, in this machine's time zone.
    pub schedule: Schedule,
    /// The number of files that this master keeps.
    pub keep: u16,
}

/// The part of scheduled backups that needs the nodes.
pub trait Nodes: Sync {
    /// The eviction thresholds of this machine.
    fn thresholds(&self) -> BoxFuture<'_, Thresholds>;
    /// Whether backups with volumes are wanted.
    fn saves_volumes(&self) -> bool;
    /// Writes one, and prunes the `older` ones, of which the newest is first.
    fn save(&self, file: PathBuf, older: Vec<PathBuf>) -> BoxFuture<'_, io::Result<()>>;
    /// A sentence about each old backup that stays because it has the last copy of a volume.
    fn last_copies(&self) -> Vec<String> {
        Vec::new()
    }
}

/// The first time of a schedule after `since`.
pub fn next(schedule: &Schedule, since: Timestamp) -> Option<Timestamp> {
    Times { schedule, zone: &TimeZone::system(), since }.after(since).next()
}

/// Makes the backups of the master `name`, with its data and its store in `master_dirs`.
/// A failure is reported and tried again.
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
            // An attempt in the future means that the clock has gone back.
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
                needs = "a copy of the pki directory, until `skiff key recovery KEY`",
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
    // Copying all volumes again would most likely end the same way. It would also wear the disk
    // out, and push out the older generations.
    if has_volumes && failure.kind() != NOT_STARTED {
        return None;
    }
    Some(previous.map_or(FIRST_RETRY, |pause| pause.saturating_mul(2).min(LONGEST_RETRY)))
}

/// One series of backups of one master in one cluster.
#[derive(Clone)]
struct BackupSeries {
    dir: PathBuf,
    prefix: String,
    suffix: &'static str,
    keep: u16,
    /// The directories of data and store, whose disks must not fill up.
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

    /// The files in the order of their creation. Those after `now` are from before a step back of
    /// the clock.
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

    /// The state that the files show, and the time of the newest one.
    fn report_from_files(&self) -> io::Result<(Backups, Option<Timestamp>)> {
        let now = skiff_clock::now();
        let mut files = self.list_files(now);
        files.retain(|(time, _)| *time <= now);
        let complete = files.iter().rfind(|(time, path)| *path == self.path_for_time(*time));
        let incomplete = files.last().filter(|newest| Some(*newest) != complete);
        let report = Backups {
            file: complete.map(|(_, path)| path.display().to_string()),
            time: complete.map(|(time, _)| *time),
            error: incomplete.map(|(_, path)| format!("{} lacks a volume", path.display())),
            recovery_key: complete.and_then(|(_, path)| skiff_store::recovery_key_id(path).ok()?),
            last_copies: Vec::new(),
        };
        Ok((report, files.last().map(|(time, _)| *time)))
    }

    /// Creates the directory without its parents, which may be on a disk that is not mounted.
    fn ensure_dir(&self) -> io::Result<()> {
        let created = std::fs::DirBuilder::new().mode(0o700).create(&self.dir);
        if self.dir.is_dir() { Ok(()) } else { created }
    }

    /// Writes and verifies a backup of about this size. Until then, `keep` older ones stay.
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
        // A full disk would end the master.
        let device = |dir: &Path| dir.metadata().ok().map(|metadata| metadata.dev());
        if self.master_dirs.iter().any(|master_dir| device(master_dir) == device(&self.dir)) {
            let disk = rustix::fs::statvfs(&self.dir)?;
            let free = disk.f_bavail * disk.f_frsize;
            let needed = bytes + RESERVE;
            if free < needed {
                return Err(io::Error::other(format!(
                    "the disk of the data directory has {} MiB free and needs {}; make room, or \
                     choose another --backup-dir",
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

        // A backup that costs little is repeated, but ever more rarely.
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
        // The clock goes back after the third one.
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
