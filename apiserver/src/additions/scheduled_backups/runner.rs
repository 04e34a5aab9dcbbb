//! Starts each backup when it is due, and reports its result in the master's report, in the log and
//! in Events.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::core::v1::ObjectReference;
use skiff_api::validation::cron::{Schedule, Times};
use skiff_client::{Recorder, Severity, chain};
use skiff_store::Store;
use skiff_util::clock::WallTimer;
use skiff_util::files::backups::{LISTS_DIR, SpareList};
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::nodes::{Job, NOT_STARTED, Nodes, Saved, Source};
use super::offers::{Offer, VolumeOffers};
use super::series::BackupSeries;
use super::turn::{Freshness, Turn, wait_for_turn};
use crate::additions::master_reports::{Backups, MasterReports};

/// The reason of the Event that reports a failed backup. The Event refers to the Node that has the
/// master's name. Each claim that was not saved gets such an Event too.
pub const FAILED: &str = "BackupFailed";

/// The component that reports these Events.
const COMPONENT: &str = "skiff-backup";

/// The delay before the first retry of a failed scheduled backup. The delay doubles with each
/// further failure.
const FIRST_RETRY: Duration = Duration::from_secs(300);

/// The maximum pause before a failed backup is tried again.
const LONGEST_RETRY: Duration = Duration::from_secs(24 * 3600);

/// A backup counts as hanging if it has run for at least this long, and the next backup is already
/// due.
const MIN_HANG_TIME: Duration = Duration::from_secs(1800);

/// Returns the first time after `since` at which the schedule is due.
pub fn next(schedule: &Schedule, since: Timestamp) -> Option<Timestamp> {
    Times { schedule, zone: &TimeZone::system(), since }.after(since).next()
}

/// The parts of a master that its scheduled backups use.
pub(crate) struct Master<'a> {
    pub(crate) name: &'a str,
    pub(crate) store: &'a Store,
    pub(crate) client: kube::Client,
    pub(crate) reports: &'a MasterReports,
    pub(crate) offers: &'a VolumeOffers,
    pub(crate) ca_pem: String,
}

pub(super) struct BackupRunner<'a> {
    pub(super) master: Master<'a>,
    /// The start of the file names of this cluster's backups.
    pub(super) cluster_prefix: String,
    pub(super) schedule: Schedule,
    pub(super) first_after: Option<Timestamp>,
    pub(super) events: Recorder,
    pub(super) nodes: &'a dyn Nodes,
}

/// The result of trying to write one backup.
struct Attempt {
    /// The time in the name of the backup file.
    time: Timestamp,
    /// The next backup is due at the first scheduled time after this time.
    counts_from: Timestamp,
    failure: Option<io::Error>,
}

impl BackupRunner<'_> {
    pub(super) async fn write_backups_forever(&self, series: BackupSeries) {
        let has_volumes = series.has_volumes();
        let reports = self.master.reports;
        let kind = if has_volumes { "volumes" } else { "objects" };
        let list_file = Path::new(LISTS_DIR).join(format!("{}{kind}", series.prefix));
        let spare_list = SpareList::new(list_file, &self.master.ca_pem, &series.master_dirs[0]);
        let spare_list = Arc::new(spare_list);

        reports.set_backups(has_volumes, Backups::default());
        let (mut report, mut last_attempt) = self.examine_files(&series, &spare_list).await;
        reports.set_backups(has_volumes, report.clone());
        // The pause after which a failed backup is repeated, unless the schedule comes first.
        let mut retry_pause = None;
        loop {
            let timer = WallTimer::start();
            let now = skiff_util::clock::now();
            let due = plan_start(&self.schedule, self.first_after, last_attempt, retry_pause, now);
            if due > now {
                timer.wait_until(due).await;
                continue;
            }
            let mut work = std::pin::pin!(async {
                let attempt = self.write_backup(&series, now).await;
                let (report, _) = self.examine_files(&series, &spare_list).await;
                (attempt, report)
            });
            let hang_time = self.period(now).max(MIN_HANG_TIME);
            let attempt;
            (attempt, report) = loop {
                if let Ok(done) = tokio::time::timeout(hang_time, &mut work).await {
                    break done;
                }
                let file = series.path_for_time(now).display().to_string();
                report.error = Some(format!("{file} is still unfinished; its disk may hang"));
                self.log_and_record_result(&file, &report, has_volumes);
                reports.set_backups(has_volumes, report.clone());
            };
            let Attempt { time, counts_from, failure } = attempt;
            let file = series.path_for_time(time).display().to_string();
            retry_pause = plan_retry(failure.as_ref(), has_volumes, retry_pause);
            last_attempt = Some(counts_from);
            report.error = failure.map(|error| format!("cannot write {file}: {}", chain(&error)));
            self.log_and_record_result(&file, &report, has_volumes);
            reports.set_backups(has_volumes, report.clone());
        }
    }

    /// Returns the time between the next two scheduled backups.
    fn period(&self, now: Timestamp) -> Duration {
        let first = next(&self.schedule, now).unwrap_or(now);
        let second = next(&self.schedule, first).unwrap_or(first);
        skiff_util::clock::elapsed(first, second)
    }

    /// Derives the report from the files of the series, and tells the nodes of this machine which
    /// files they may delete from a full disk. Also returns the time of the newest file.
    async fn examine_files(
        &self,
        series: &BackupSeries,
        spare_list: &Arc<SpareList>,
    ) -> (Backups, Option<Timestamp>) {
        let (mut report, newest_time) =
            series.run_blocking(BackupSeries::report_from_files).await.unwrap_or_default();
        let files = list_newest_first(series).await;
        let mut needed: Vec<PathBuf> = files.iter().map(|(_, file)| file.clone()).collect();
        let mut spare = needed.clone();
        if series.has_volumes() {
            let survey = self.nodes.survey(files).await;
            report.volumes = survey.volumes;
            report.last_copies = survey.last_copies;
            spare = survey.spare;
        }
        // The newest backup stays, and so does the complete backup that the report names.
        let reported = report.file.as_ref().map(PathBuf::from);
        spare.retain(|file| Some(file) != needed.first() && Some(file) != reported.as_ref());
        needed.retain(|file| !spare.contains(file));

        let spare_list = Arc::clone(spare_list);
        if let Err(error) = series.run_blocking(move |_| spare_list.publish(&spare, &needed)).await
        {
            // This is normal for a master that does not run as root.
            debug!(%error, "cannot list the spare backups in {LISTS_DIR}");
        }
        (report, newest_time)
    }

    async fn write_backup(&self, series: &BackupSeries, now: Timestamp) -> Attempt {
        let written = match series.run_blocking(BackupSeries::ensure_dir).await {
            Err(error) => Err(io::Error::new(NOT_STARTED, chain(&error))),
            Ok(()) if series.has_volumes() => return self.fetch_or_copy_volumes(series, now).await,
            Ok(()) => self.write_objects(series, now).await,
        };
        Attempt { time: now, counts_from: now, failure: written.err() }
    }

    async fn write_objects(&self, series: &BackupSeries, now: Timestamp) -> io::Result<()> {
        let thresholds = self.nodes.thresholds().await;
        let backup = self.master.store.backup().await.map_err(io::Error::other)?;
        let bytes = self.master.store.bytes();
        series.run_blocking(move |series| series.add_backup(backup, bytes, &thresholds, now)).await
    }

    /// Writes a backup with the volumes that another master has copied for this scheduled time. If
    /// there is no such copy, or if it cannot be used, this master copies the volumes itself.
    async fn fetch_or_copy_volumes(&self, series: &BackupSeries, now: Timestamp) -> Attempt {
        let mut freshness = Freshness::at(&self.schedule, now);
        let files = list_newest_first(series).await;
        if let Some((newest_time, _)) = files.first().filter(|(time, _)| *time <= now) {
            freshness = freshness.after(*newest_time);
        }
        let patience = (self.period(now) / 2).max(MIN_HANG_TIME);
        let deadline = skiff_util::clock::after(Instant::now(), patience);
        let Master { name, client, offers, .. } = &self.master;
        let copying = loop {
            let (peer, offer) = match wait_for_turn(offers, client, name, freshness, deadline).await
            {
                Turn::CopyFromNodes(copying) => break copying,
                Turn::Fetch(peer, offer) => (peer, *offer),
            };
            freshness = freshness.after(offer.began);
            match self.fetch_volumes(series, peer, offer).await {
                Ok(attempt) => return attempt,
                Err(error) => {
                    info!(error = chain(&error), "cannot use another master's copy of the volumes");
                }
            }
        };

        let began = skiff_util::clock::now();
        let saved = self.save_volumes(series, began, None).await;
        let finished = skiff_util::clock::now();
        let failure = match saved {
            Ok(saved) => {
                let failure = self.report_unsaved_claims(&saved);
                copying.finish(Offer { began, finished, saved });
                failure
            }
            Err(error) => Some(error),
        };
        Attempt { time: began, counts_from: finished, failure }
    }

    async fn fetch_volumes(
        &self,
        series: &BackupSeries,
        peer: kube::Client,
        offer: Offer,
    ) -> io::Result<Attempt> {
        // The other master's clock may be a little ahead.
        let time = offer.began.min(skiff_util::clock::now());
        let copied_at = offer.finished;
        let saved = self.save_volumes(series, time, Some(offer.into_source(peer))).await?;
        let counts_from = match self.schedule {
            // Count the period from the copy, so that all masters are due at the same time.
            Schedule::Every(_) => copied_at.min(skiff_util::clock::now()),
            Schedule::Calendar(_) => skiff_util::clock::now(),
        };
        Ok(Attempt { time, counts_from, failure: self.report_unsaved_claims(&saved) })
    }

    async fn save_volumes(
        &self,
        series: &BackupSeries,
        time: Timestamp,
        source: Option<Source>,
    ) -> io::Result<Saved> {
        let older = list_newest_first(series).await;
        let job = Job {
            file: series.path_for_time(time),
            older: older.into_iter().map(|(_, file)| file).collect(),
            cluster_prefix: self.cluster_prefix.clone(),
            period: self.period(time),
            source,
        };
        self.nodes.save(job).await
    }

    /// Records an Event for each claim that the backup lacks. Returns the error of the backup, or
    /// `None` if the backup is complete.
    fn report_unsaved_claims(&self, saved: &Saved) -> Option<io::Error> {
        let mut reasons = Vec::new();
        for failure in &saved.failures {
            reasons.push(failure.reason.as_str());
            for claim in failure.claims.values() {
                let message = format!(
                    "The scheduled backup of {} lacks this claim: {}",
                    self.master.name, failure.reason
                );
                self.events.record(COMPONENT, claim, Severity::Warning, FAILED, message);
            }
        }
        if reasons.is_empty() {
            return None;
        }
        let reasons = reasons.join("; ");
        let message = format!("the backup is incomplete, but has all other volumes: {reasons}");
        Some(io::Error::other(message))
    }

    /// Logs the result of a backup. A failure is also recorded as an Event.
    fn log_and_record_result(&self, file: &str, report: &Backups, has_volumes: bool) {
        match (&report.error, &report.recovery_key) {
            (Some(error), _) => {
                warn!(error, "a scheduled backup has failed, will try again");
                let [api_version, kind, name] =
                    ["v1", "Node", self.master.name].map(|text| Some(text.into()));
                let master = ObjectReference {
                    api_version,
                    kind,
                    uid: name.clone(),
                    name,
                    ..Default::default()
                };
                self.events.record(COMPONENT, &master, Severity::Warning, FAILED, error.clone());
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

async fn list_newest_first(series: &BackupSeries) -> Vec<(Timestamp, PathBuf)> {
    let now = skiff_util::clock::now();
    let files = series.run_blocking(move |series| Ok(series.list_files(now))).await;
    files.unwrap_or_default().into_iter().rev().collect()
}

/// Returns the time at which the next backup is due. Before the first attempt, the schedule counts
/// from `first_after`.
fn plan_start(
    schedule: &Schedule,
    first_after: Option<Timestamp>,
    last_attempt: Option<Timestamp>,
    retry_pause: Option<Duration>,
    now: Timestamp,
) -> Timestamp {
    // If the last attempt is in the future, the clock has been set back. The backup is then made at
    // once.
    let Some(last) = last_attempt.or(first_after).filter(|last| *last <= now) else { return now };
    let retry = retry_pause.map(|pause| skiff_util::clock::later(last, pause));
    next(schedule, last).into_iter().chain(retry).min().unwrap_or(Timestamp::MAX)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_waits_for_its_first_night_and_makes_up_for_a_missed_night() {
        let nightly = Schedule::parse("0 3 * * *").unwrap();
        let at = |day: i8, hour: i8| {
            let time = jiff::civil::date(2027, 1, day).at(hour, 0, 0, 0);
            TimeZone::system().to_timestamp(time).unwrap()
        };
        let created = Some(at(10, 12));
        for (case, first_after, last_attempt, now, expected) in [
            ("a new cluster", created, None, at(10, 12), at(11, 3)),
            ("a restart on the first day", created, None, at(10, 20), at(11, 3)),
            ("off during the first night", created, None, at(11, 9), at(11, 3)),
            ("after the first backup", created, Some(at(11, 9)), at(11, 9), at(12, 3)),
            ("the user has given a flag", None, None, at(10, 12), at(10, 12)),
            ("the clock was set back", created, Some(at(20, 3)), at(11, 9), at(11, 9)),
        ] {
            let due = plan_start(&nightly, first_after, last_attempt, None, now);
            assert_eq!(due, expected, "{case}");
        }
    }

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
}
