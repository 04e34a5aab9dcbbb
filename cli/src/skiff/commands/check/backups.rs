//! Checks the scheduled backups, and reports missing and failed backups. All masters should share
//! one recovery key, so backups that do not use this key are reported too.

use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use kube::Client;
use kube::api::ListParams;
use skiff_apiserver::master_reports::{self, Report};
use skiff_apiserver::recovery::RecoveryKey;
use skiff_apiserver::scheduled_backups::FAILED;
use skiff_client::Api;
use tokio::time::timeout;

use super::REQUEST_TIMEOUT;
use super::cluster::ClusterState;
use super::finding::Finding;
use super::schedules::{self, BoundClaim, SUBJECT};
use crate::skiff::access;
use crate::skiff::certificates::format_time_between;
use crate::skiff::commands::install;

/// Checks the backups of all masters. Their reports are requested through the master whose data
/// directory is `dir`. `cluster` is `None` if the cluster's objects cannot be read.
pub(super) async fn check_scheduled_backups(
    dir: &Path,
    cluster: Option<&ClusterState>,
) -> Vec<Finding> {
    let fetch_reports_and_events = async {
        let client = access::admin_client(dir)?;
        let reports = fetch_reports(&client).await?;
        let failed =
            ListParams::default().fields(&format!("reason={FAILED},involvedObject.kind=Node"));
        // Ignore an error from listing the Events about failed backups. Listing Events needs a
        // quorum, but the masters' backup status above can be read and checked without one.
        let events =
            timeout(REQUEST_TIMEOUT, Api::<Event>::namespaced(client, "default").list(&failed))
                .await;
        anyhow::Ok((reports, events.ok().and_then(Result::ok).unwrap_or_default()))
    };
    let Ok((reports, events)) = fetch_reports_and_events.await else {
        return Vec::from_iter(stopped_master_finding(dir));
    };
    if is_in_lab(dir) && reports.iter().all(|report| report.backups.is_none()) {
        return vec![Finding::ok(SUBJECT, "a lab makes scheduled backups only on request")];
    }
    let claims = cluster.map(|cluster| schedules::bound_claims(&cluster.volumes, &cluster.claims));
    let claims = claims.unwrap_or_default();
    let masters = crate::skiff::commands::key::master_dirs(dir).unwrap_or_default();
    let key = masters.iter().find_map(|master| RecoveryKey::of_master(master).ok().flatten());
    let key = key.map(|key| key.id());
    findings_from_reports(&reports, &events, &claims, key.as_deref(), Timestamp::now())
}

/// Fetches the reports of all masters that answer. The first report is from the client's master.
pub(crate) async fn fetch_reports(client: &Client) -> anyhow::Result<Vec<Report>> {
    let request = http::Request::get(master_reports::PATH).body(Vec::new())?;
    let json = timeout(REQUEST_TIMEOUT, client.request_text(request)).await??;
    Ok(serde_json::from_str(&json)?)
}

/// Returns whether `dir` is the directory of a lab, or of one of a lab's machines.
fn is_in_lab(dir: &Path) -> bool {
    ["lab.json", "../lab.json"].iter().any(|file| dir.join(file).exists())
}

/// Turns the masters' backup reports into findings. The first report is from this machine, and
/// `key` is the fingerprint of this machine's recovery key.
fn findings_from_reports(
    reports: &[Report],
    failures: &[Event],
    claims: &[BoundClaim],
    key: Option<&str>,
    now: Timestamp,
) -> Vec<Finding> {
    let mut findings = schedules::findings(reports, claims, now);
    let mut masters_without_key = Vec::new();
    for (index, Report { name, backups, .. }) in reports.iter().enumerate() {
        let lacks_key = |backups: &master_reports::Backups| match index {
            0 => key.is_none(),
            _ => backups.time.is_some() && backups.recovery_key.is_none(),
        };
        masters_without_key
            .extend(backups.as_ref().is_some_and(lacks_key).then_some(name.as_str()));
    }
    let local_backups = reports.first().and_then(|report| report.backups.as_ref());
    let last_local_backup = local_backups.filter(|backups| backups.time.is_some());
    if key.is_some() && last_local_backup.is_some_and(|last| last.recovery_key.as_deref() != key) {
        let fix =
            "keep the former key, or a copy of the pki directory, until the next backup is made";
        findings.push(Finding::warning(
            SUBJECT,
            "the last scheduled backup predates the recovery key, so this key cannot open that \
             backup",
            fix,
        ));
    }
    findings.extend(check_recovery_keys_match(reports, key));
    if findings.is_empty() {
        let fix = "give a master the flag --backups";
        findings.push(Finding::warning(
            SUBJECT,
            "no running master has a schedule for backups",
            fix,
        ));
    }
    for name in masters_without_key {
        let problem = format!(
            "the backups of {name} have no recovery key, so a restore needs a copy of that \
             master's pki directory"
        );
        findings.push(Finding::warning(
            SUBJECT,
            problem,
            format!(
                "run `skiff key recovery KEY` on {name}, where KEY is the file in which to save \
                 the recovery key"
            ),
        ));
    }
    let has_no_report = |name: &&str| reports.iter().all(|report| report.name != *name);
    let describe_unreported_failure = |event: &Event| {
        let name = event.involved_object.name.as_deref().filter(has_no_report)?;
        Some(format!(
            "{name} does not answer, and one of its backups had failed: {}",
            event.message.as_ref()?
        ))
    };
    let last = failures.iter().rev().find_map(describe_unreported_failure);
    findings.extend(
        last.map(|problem| Finding::error(SUBJECT, problem, "run `skiff check` on that master")),
    );
    findings
}

/// Warns if the masters' backups need different recovery keys. The user may have saved only one.
fn check_recovery_keys_match(reports: &[Report], local_key: Option<&str>) -> Option<Finding> {
    let mut keys = Vec::new();
    for (index, report) in reports.iter().enumerate() {
        let of_last_backup = report.backups.as_ref().and_then(|last| last.recovery_key.as_deref());
        let key = if index == 0 { local_key } else { of_last_backup };
        keys.extend(key.map(|key| (&report.name, key)));
    }
    let (_, first_key) = keys.first()?;
    if keys.iter().all(|(_, key)| key == first_key) {
        return None;
    }
    let uses = Vec::from_iter(keys.iter().map(|(name, key)| format!("{name} uses {key}")));
    let problem = format!("the masters have different recovery keys: {}", uses.join(", "));
    let fix = "copy one key file to every master, and run `skiff key recovery KEY` with it there; \
         this warning disappears after their next backups";
    Some(Finding::warning(SUBJECT, problem, fix))
}

/// Creates the error that `skiff check` shows if this machine's installed master is not running.
/// Such a master makes no backups. The error names the newest backup. A stopped master cannot
/// answer requests, so that backup is looked up in the backup directory.
fn stopped_master_finding(dir: &Path) -> Option<Finding> {
    install::master_dir().filter(|installed| installed == dir)?;
    if install::master_setting("backups").is_some_and(|value| value == "false") {
        return None;
    }
    let default_dir = dir.join(skiff_util::files::data_dir::BACKUPS_DIR).display().to_string();
    let backups = install::master_setting("backup-dir").unwrap_or(default_dir);
    let files = std::fs::read_dir(&backups).into_iter().flatten().flatten().map(|file| file.path());
    let newest = files
        .filter(|file| file.extension().is_some_and(|end| end == "backup" || end == "tar"))
        .filter_map(|file| Some((file.metadata().ok()?.modified().ok()?.try_into().ok()?, file)))
        .max();
    let newest = newest.map_or(format!("{backups} contains no backup"), |(time, file)| {
        format!(
            "the newest backup is {} old, {}",
            format_time_between(time, Timestamp::now()),
            file.display()
        )
    });
    Some(Finding::error(
        SUBJECT,
        format!("no backups are being made; {newest}"),
        "start this master",
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::super::finding::Level::{Error, Ok, Warning};
    use super::*;

    #[test]
    fn masters_with_different_recovery_keys_are_named() {
        let made = json!({"time": "2020-01-01T00:00:00Z", "recoveryKey": "1"});
        let reports = [json!({"name": "a"}), json!({"name": "b", "backups": made})];
        let reports = reports.map(|report| from_value(report).unwrap());
        assert!(check_recovery_keys_match(&reports, Some("1")).is_none());
        assert!(check_recovery_keys_match(&reports, None).is_none());
        let found =
            format!("{:?}", findings_from_reports(&reports, &[], &[], Some("2"), Timestamp::now()));
        assert!(found.contains("a uses 2, b uses 1"), "{found}");
    }

    #[test]
    fn only_a_failure_is_an_error() {
        let made = json!({"time": "2020-01-01T00:00:00Z", "recoveryKey": "1"});
        let failure = json!({"metadata": {}, "involvedObject": {"name": "a"}, "message": "full"});
        for (report, key, expected) in [
            (json!({"name": "a"}), None, &[Warning][..]),
            (json!({"name": "a", "backups": made}), None, &[Ok, Warning]),
            (json!({"name": "a", "backups": made}), Some("1"), &[Ok]),
            (json!({"name": "a", "backups": made}), Some("2"), &[Ok, Warning]),
            (json!({"name": "a", "backups": {}}), Some("1"), &[Ok]),
            (json!({"name": "a", "volumeBackups": {"error": "full"}}), Some("1"), &[Error]),
            (json!({"name": "b", "backups": made}), Some("1"), &[Ok, Error]),
        ] {
            let reports = [from_value(report).unwrap()];
            let events = [from_value(failure.clone()).unwrap()];
            let found = findings_from_reports(&reports, &events, &[], key, Timestamp::now());
            assert_eq!(
                Vec::from_iter(found.iter().map(|finding| finding.level)),
                expected,
                "{found:?}"
            );
        }
    }
}
