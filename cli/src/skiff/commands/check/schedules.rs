//! Judges each master's scheduled backups: whether they succeed, and whether they have all claims.

use std::collections::HashSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use skiff_api::volume::{BACKUP, home, is_excluded_from_backups};
use skiff_apiserver::master_reports::{Backups, Report};
use skiff_lifecycle::backup::volumes;

use super::finding::Finding;
use crate::skiff::certificates::format_time_between;

/// The subject of all findings about scheduled backups.
pub(super) const SUBJECT: &str = "backups";

/// The maximum number of claims that one finding names.
const MAX_NAMED_CLAIMS: usize = 3;

/// A claim that has a volume.
pub(super) struct BoundClaim {
    /// The claim as `NAMESPACE/CLAIM`.
    name: String,
    /// The name of the PersistentVolume.
    volume: String,
    /// The time when the PersistentVolume was created.
    created: Option<Timestamp>,
    /// Whether backups should have the claim's files. This is false if Skiff does not store the
    /// files, or if the user has excluded them.
    needs_backup: bool,
}

pub(super) fn bound_claims(
    all_volumes: &[PersistentVolume],
    claims: &[PersistentVolumeClaim],
) -> Vec<BoundClaim> {
    let excluded = claims.iter().filter(|claim| is_excluded_from_backups(&claim.metadata));
    let excluded_volumes: HashSet<&String> =
        excluded.filter_map(|claim| claim.spec.as_ref()?.volume_name.as_ref()).collect();
    let claimed = all_volumes.iter().filter(|volume| volumes::claim(volume).is_some());
    let bound = claimed.map(|volume| {
        let is_excluded = is_excluded_from_backups(&volume.metadata)
            || excluded_volumes.contains(&volume.name_any());
        BoundClaim {
            name: volumes::argument(volume),
            volume: volume.name_any(),
            created: volume.creation_timestamp().map(|time| time.0),
            needs_backup: home(volume).is_some() && !is_excluded,
        }
    });
    bound.collect()
}

/// Returns one finding for each series of backups that a master makes.
pub(super) fn findings(reports: &[Report], claims: &[BoundClaim], now: Timestamp) -> Vec<Finding> {
    let saves_volumes = reports.iter().any(|report| report.volume_backups.is_some());
    let unsaved = list_claims(claims.iter().filter(|claim| claim.needs_backup && !saves_volumes));
    let mut findings = Vec::new();
    for Report { name, backups, volume_backups, .. } in reports {
        if let Some(backups) = backups {
            let finding = check_last_attempt(name, "objects", backups, now);
            findings.push(match &unsaved {
                Some(unsaved) if backups.error.is_none() => Finding::warning(
                    SUBJECT,
                    format!("{}, but no scheduled backup has {unsaved}", finding.message),
                    format!(
                        "give a master --backup-volumes N with an N above 0, or annotate each \
                         claim that needs no backup with {BACKUP}=false"
                    ),
                ),
                _ => finding,
            });
        }
        if let Some(backups) = volume_backups {
            let finding = check_last_attempt(name, "volumes", backups, now);
            findings.push(check_claims_are_saved(finding, backups, claims));
        }
    }
    findings
}

fn check_last_attempt(master: &str, kind: &str, backups: &Backups, now: Timestamp) -> Finding {
    let state = match (backups.time, &backups.error) {
        (Some(time), _) => {
            format!("{master} saved the {kind} {} ago", format_time_between(time, now))
        }
        (None, Some(_)) => format!("{master} has no complete backup of the {kind}"),
        (None, None) => format!("{master} waits for its first scheduled backup of the {kind}"),
    };
    match &backups.error {
        Some(error) => Finding::error(
            SUBJECT,
            format!("{state}, and its last attempt has failed: {error}"),
            "remove the cause of this error; the master tries again at the next scheduled time",
        ),
        None => Finding::ok(SUBJECT, state),
    }
}

/// Adds the claims that a successful backup lacks to the `finding` about that backup.
fn check_claims_are_saved(finding: Finding, backups: &Backups, claims: &[BoundClaim]) -> Finding {
    let Some(time) = backups.time.filter(|_| backups.error.is_none()) else { return finding };
    let lacking = claims
        .iter()
        .filter(|claim| claim.needs_backup && !backups.volumes.contains_key(&claim.volume));
    let (new, overdue): (Vec<&BoundClaim>, Vec<&BoundClaim>) =
        lacking.partition(|claim| claim.created >= Some(time));

    let mut message = finding.message;
    if let Some(overdue) = list_claims(overdue) {
        return Finding::warning(
            SUBJECT,
            format!("{message}, but none of its backups has {overdue}"),
            "save the files now with `skiff backup FILE`, where FILE is a new file on another \
             disk, and repeat this check after the next scheduled backup",
        );
    }
    if let Some(new) = list_claims(new) {
        message += &format!("; new since then, and not saved until the next backup: {new}");
    }
    if let Some(left_out) = list_claims(claims.iter().filter(|claim| !claim.needs_backup)) {
        message += &format!("; excluded, or not stored by Skiff: {left_out}");
    }
    Finding::ok(SUBJECT, message)
}

/// Names the first few claims. Returns `None` if there are no claims.
fn list_claims<'a>(claims: impl IntoIterator<Item = &'a BoundClaim>) -> Option<String> {
    let mut claims = claims.into_iter();
    let named = claims.by_ref().take(MAX_NAMED_CLAIMS);
    let names = Vec::from_iter(named.map(|claim| format!("claim {}", claim.name))).join(", ");
    match claims.count() {
        _ if names.is_empty() => None,
        0 => Some(names),
        more => Some(format!("{names} and {more} more")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};
    use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};

    use super::super::finding::Level;
    use super::*;

    const NIGHT: &str = "2026-01-01T03:00:00Z";

    fn claims(year: u16, backup_annotation: &str) -> Vec<BoundClaim> {
        let annotations = json!({PROVISIONED_BY: SHARED_PROVISIONER, HOME: "a"});
        let created = format!("{year}-01-01T00:00:00Z");
        let volume = json!({
            "metadata": {"name": "v", "annotations": annotations, "creationTimestamp": created},
            "spec": {"claimRef": {"namespace": "shop", "name": "data"}},
        });
        let claim = json!({
            "metadata": {"annotations": {BACKUP: backup_annotation}},
            "spec": {"volumeName": "v"},
        });
        bound_claims(&[from_value(volume).unwrap()], &[from_value(claim).unwrap()])
    }

    #[test]
    fn a_backup_that_lacks_a_claim_says_so() {
        let saved = json!({"file": "/b", "time": NIGHT, "isOnOtherDisk": false});
        let complete = json!({"time": NIGHT, "volumes": {"v": saved}});
        let lacking = json!({"time": NIGHT});
        let cases = [
            ("volumeBackups", &complete, claims(2025, "true"), Level::Ok, "ago"),
            (
                "volumeBackups",
                &lacking,
                claims(2025, "true"),
                Level::Warning,
                "has claim shop/data",
            ),
            ("volumeBackups", &lacking, claims(2027, "true"), Level::Ok, "backup: claim shop/data"),
            ("volumeBackups", &lacking, claims(2025, "false"), Level::Ok, "Skiff: claim shop/data"),
            ("volumeBackups", &json!({}), claims(2025, "true"), Level::Ok, "of the volumes"),
            ("backups", &lacking, claims(2025, "true"), Level::Warning, "has claim shop/data"),
            ("backups", &lacking, claims(2025, "false"), Level::Ok, "ago"),
        ];
        for (series, backups, claims, level, end) in cases {
            let reports = [from_value(json!({"name": "a", series: backups})).unwrap()];
            let found = findings(&reports, &claims, Timestamp::now());
            let [finding] = found.as_slice() else { panic!("{found:?}") };
            assert!(finding.level == level && finding.message.ends_with(end), "{finding:?}");
        }
    }
}
