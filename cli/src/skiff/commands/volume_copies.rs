//! The part of `skiff status` that tells for each claim whether the scheduled backups have a copy
//! of its files, and whether that copy would survive the loss of the volume's disk.
//!
//! Reads the PersistentVolumes, the claims and the masters' reports.
//!
//! Left out: backups from `skiff backup`, because no master knows where their files are.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use serde::Serialize;
use skiff_api::volume::{BACKUP, home, is_excluded_from_backups};
use skiff_apiserver::master_reports::{Backups, Report, SavedVolume};
use skiff_client::Api;
use skiff_lifecycle::backup::volumes;
use skiff_util::advice::{DATA_DIR, LAB_DIR};

use super::install::InstalledService;
use crate::advice::command_to_run_skiff_as_root;
use crate::skiff::args::backups::DEFAULT_VOLUME_BACKUPS;
use crate::skiff::certificates::format_time_between;

/// A line names at most this many claims, and counts the others.
const MAX_NAMES: usize = 8;

/// A PersistentVolume that has a claim.
pub(super) struct ClaimedVolume {
    name: String,
    /// The names under which backups may have the volume's files.
    saved_names: Vec<String>,
    /// The claim, as `NAMESPACE/NAME`.
    claim: String,
    created: Option<Timestamp>,
    /// The reason why backups never include the volume.
    exemption: Option<Protection>,
}

/// How well the scheduled backups protect the files of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
enum Protection {
    OtherDisk,
    OwnDisk,
    NoCopy,
    /// An annotation excludes the volume from backups.
    Excluded,
    /// The volume is a static, NAS or CSI volume.
    NotStoredBySkiff,
}

/// One entry of the list `volumes` in `skiff status -o json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClaimStatus {
    claim: String,
    volume: String,
    protection: Protection,
    /// The newest copy on another disk, or else the newest copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    copy: Option<VolumeCopy>,
    /// Whether the last backup lacks the volume, although it should have saved the volume.
    left_out: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct VolumeCopy {
    master: String,
    file: String,
    time: Timestamp,
    is_on_other_disk: bool,
}

/// Lists the PersistentVolumes that have a claim, in the order of the claims' names.
pub(super) async fn list_volumes(client: &Client) -> anyhow::Result<Vec<ClaimedVolume>> {
    let everything = ListParams::default();
    let claims = Api::<PersistentVolumeClaim>::all(client.clone()).list(&everything).await?;
    let mut excluded_claims = HashSet::new();
    for claim in claims.iter().filter(|claim| is_excluded_from_backups(&claim.metadata)) {
        let namespace = claim.namespace().unwrap_or_default();
        excluded_claims.insert(format!("{namespace}/{}", claim.name_any()));
    }

    let all_volumes = Api::<PersistentVolume>::all(client.clone()).list(&everything).await?;
    let mut claimed = Vec::new();
    for volume in all_volumes.iter().filter(|volume| volumes::claim(volume).is_some()) {
        let claim = volumes::argument(volume);
        let is_excluded =
            is_excluded_from_backups(&volume.metadata) || excluded_claims.contains(&claim);
        let exemption = match home(volume) {
            _ if is_excluded => Some(Protection::Excluded),
            None => Some(Protection::NotStoredBySkiff),
            Some(_) => None,
        };
        let created = volume.metadata.creation_timestamp.as_ref().map(|created| created.0);
        let name = volume.name_any();
        let saved_names = volumes::saved_names(volume);
        claimed.push(ClaimedVolume { name, saved_names, claim, created, exemption });
    }
    claimed.sort_by(|first, second| first.claim.cmp(&second.claim));
    Ok(claimed)
}

/// Looks up the copies of each volume in the masters' reports. Without any report, nothing is
/// known about the copies, and the result is empty.
pub(super) fn find_copies(volumes: &[ClaimedVolume], masters: &[Report]) -> Vec<ClaimStatus> {
    if masters.is_empty() {
        return Vec::new();
    }
    let series = Vec::from_iter(masters.iter().filter_map(|master| master.volume_backups.as_ref()));
    let all_saved = series.iter().flat_map(|backups| backups.volumes.values());
    let last_backup = all_saved.map(time_of_last_save).max();
    let mut claims = Vec::new();
    for volume in volumes {
        let saved = series.iter().filter_map(|backups| find_saved(backups, volume));
        let last_save = saved.map(time_of_last_save).max();
        let is_missing_from_last_backup = last_backup.is_some_and(|time| {
            let existed = volume.created.is_none_or(|created| created < time);
            existed && last_save != Some(time)
        });
        let copies = masters.iter().filter_map(|master| copy_on(master, volume));
        let copy = copies.max_by_key(|copy| (copy.is_on_other_disk, copy.time));
        let protection = volume.exemption.unwrap_or(match &copy {
            Some(copy) if copy.is_on_other_disk => Protection::OtherDisk,
            Some(_) => Protection::OwnDisk,
            None => Protection::NoCopy,
        });
        claims.push(ClaimStatus {
            claim: volume.claim.clone(),
            volume: volume.name.clone(),
            protection,
            copy,
            left_out: is_missing_from_last_backup && volume.exemption.is_none(),
        });
    }
    claims
}

fn find_saved<'a>(backups: &'a Backups, volume: &ClaimedVolume) -> Option<&'a SavedVolume> {
    volume.saved_names.iter().find_map(|name| backups.volumes.get(name))
}

fn copy_on(master: &Report, volume: &ClaimedVolume) -> Option<VolumeCopy> {
    let saved = find_saved(master.volume_backups.as_ref()?, volume)?;
    Some(VolumeCopy {
        master: master.name.clone(),
        file: saved.file.clone(),
        time: saved.time,
        is_on_other_disk: saved.is_on_other_disk,
    })
}

/// Returns the time of the newest backup that has saved a volume, even if the volume was empty.
fn time_of_last_save(saved: &SavedVolume) -> Timestamp {
    saved.empty_at.unwrap_or(saved.time)
}

/// Formats one line for each group of claims that are equally well protected, and one line for the
/// claims that the last backup has left out. `dir` is the directory of the master or of the lab.
pub(super) fn format_lines(
    claims: &[ClaimStatus],
    masters: &[Report],
    dir: &Path,
    now: Timestamp,
) -> String {
    let mut groups = BTreeMap::<Protection, Vec<&ClaimStatus>>::new();
    for claim in claims {
        groups.entry(claim.protection).or_default().push(claim);
    }
    let mut text = String::new();
    for (protection, group) in groups {
        let oldest = group.iter().filter_map(|claim| Some(claim.copy.as_ref()?.time)).min();
        let age = format_time_between(oldest.unwrap_or(now), now);
        let state = match protection {
            Protection::OtherDisk => format!("copy on another disk, up to {age} old"),
            Protection::OwnDisk => format!("copy only on the volume's own disk, up to {age} old"),
            Protection::NoCopy => "no copy in the backups of the running masters".to_owned(),
            Protection::Excluded => format!("excluded by {BACKUP}=false"),
            Protection::NotStoredBySkiff => "not stored or backed up by Skiff".to_owned(),
        };
        text += &format!("volumes   {state}: {}\n", join_claim_names(&group));
        if let Some(advice) = advise(protection, masters, dir) {
            text += &format!("          {advice}\n");
        }
    }
    if claims.iter().any(|claim| claim.copy.is_some()) {
        let command = format!("`skiff restore --volume NAMESPACE/CLAIM{}`", DATA_DIR.with(dir));
        text +=
            &format!("restore   {} brings a claim back\n", skiff_util::advice::complete(&command));
    }
    let left_out = Vec::from_iter(claims.iter().filter(|claim| claim.left_out));
    if !left_out.is_empty() {
        text += &format!("warning   the last backup left out {}\n", join_claim_names(&left_out));
    }
    text
}

fn join_claim_names(claims: &[&ClaimStatus]) -> String {
    let names = Vec::from_iter(claims.iter().take(MAX_NAMES).map(|claim| claim.claim.as_str()));
    let names = names.join(", ");
    match claims.len().saturating_sub(MAX_NAMES) {
        0 => names,
        others => format!("{names} and {others} more, which -o json lists"),
    }
}

/// Returns the step that gives the claims of a group a better protection.
fn advise(protection: Protection, masters: &[Report], dir: &Path) -> Option<String> {
    let saves_objects = masters.iter().any(|master| master.backups.is_some());
    let saves_volumes = masters.iter().any(|master| master.volume_backups.is_some());
    match protection {
        Protection::OwnDisk => {
            let step = how_to_set_flag("--backup-dir DIR", dir);
            Some(format!("to survive the loss of that disk, {step} with a DIR on another disk"))
        }
        Protection::NoCopy if saves_volumes => Some(skiff_util::advice::complete(
            "the next scheduled backup tries to save them; `skiff backup FILE` makes a copy now",
        )),
        Protection::NoCopy if saves_objects => {
            let step = how_to_set_flag(&format!("--backup-volumes {DEFAULT_VOLUME_BACKUPS}"), dir);
            Some(format!("to include the volumes in the scheduled backups, {step}"))
        }
        Protection::NoCopy => {
            Some(format!("to turn scheduled backups on, {}", how_to_set_flag("--backups", dir)))
        }
        Protection::OtherDisk | Protection::Excluded | Protection::NotStoredBySkiff => None,
    }
}

/// Says how to give `flag` to the master or to the lab in `dir`.
fn how_to_set_flag(flag: &str, dir: &Path) -> String {
    let skiff = command_to_run_skiff_as_root();
    let dir = &std::path::absolute(dir).unwrap_or_default();
    // The directory of a lab's master is inside the lab's directory.
    if let Some(lab) = dir.ancestors().take(2).find(|dir| dir.join("lab.json").exists()) {
        return format!("run `{skiff} lab up{} {flag}`", LAB_DIR.with(lab));
    }
    match InstalledService::all_services_with_data_dir(dir).find(|service| service.is_master()) {
        Some(service) => format!("run `{skiff} install {} {flag}`", service.command()),
        None => format!("give the master the flag {flag}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn day(number: i64) -> Timestamp {
        Timestamp::from_second(number * 24 * 3600).unwrap()
    }

    fn volume(name: &str, created_day: i64) -> ClaimedVolume {
        let claim = format!("shop/{name}");
        let saved_names = vec![name.to_owned()];
        let created = Some(day(created_day));
        ClaimedVolume { name: name.into(), saved_names, claim, created, exemption: None }
    }

    /// Each copy is the volume's name, the day of the backup, and whether it is on another disk.
    fn report(name: &str, copies: &[(&str, i64, bool)]) -> Report {
        let mut volumes = serde_json::Map::new();
        for (volume, number, is_on_other_disk) in copies {
            let file = format!("{name}-{number}");
            let copy =
                json!({"file": file, "time": day(*number), "isOnOtherDisk": is_on_other_disk});
            volumes.insert((*volume).to_owned(), copy);
        }
        from_value(json!({"name": name, "backups": {}, "volumeBackups": {"volumes": volumes}}))
            .unwrap()
    }

    #[test]
    fn each_claim_gets_its_safest_copy() {
        let masters = [
            report("a", &[("db", 5, false), ("mail", 5, false), ("films", 3, false)]),
            report("b", &[("db", 4, true)]),
        ];
        let excluded = ClaimedVolume { exemption: Some(Protection::Excluded), ..volume("tmp", 1) };
        let volumes = [
            volume("db", 1),
            volume("mail", 1),
            volume("films", 1),
            volume("large", 1),
            volume("new", 6),
            excluded,
        ];
        let claims = find_copies(&volumes, &masters);
        let found = Vec::from_iter(claims.iter().map(|claim| (claim.protection, claim.left_out)));
        let expected = [
            (Protection::OtherDisk, false),
            (Protection::OwnDisk, false),
            (Protection::OwnDisk, true),
            (Protection::NoCopy, true),
            (Protection::NoCopy, false),
            (Protection::Excluded, false),
        ];
        assert_eq!(found, expected);

        let text = format_lines(&claims, &masters, Path::new("/nonexistent"), day(7));
        for part in [
            "copy on another disk, up to 3d old: shop/db\n",
            "own disk, up to 4d old: shop/mail, shop/films\n",
            "--backup-dir DIR",
            "skiff restore --volume NAMESPACE/CLAIM --data-dir /nonexistent`",
            "the last backup left out shop/films, shop/large\n",
        ] {
            assert!(text.contains(part), "{part}:\n{text}");
        }
        assert!(find_copies(&volumes, &[]).is_empty(), "without reports, nothing is known");
    }

    #[test]
    fn a_restored_volume_has_the_copies_of_its_former_name() {
        let mut restored = volume("new", 6);
        restored.saved_names.push("db".into());
        let claims = find_copies(&[restored], &[report("a", &[("db", 5, false)])]);
        assert_eq!(claims[0].protection, Protection::OwnDisk);
        assert!(!claims[0].left_out);
    }

    #[test]
    fn a_volume_that_was_saved_without_files_is_not_left_out() {
        let mut master = report("a", &[("db", 5, false), ("inbox", 2, false)]);
        let saved = &mut master.volume_backups.as_mut().unwrap().volumes;
        saved.get_mut("inbox").unwrap().empty_at = Some(day(5));
        let claims = find_copies(&[volume("db", 1), volume("inbox", 1)], &[master]);
        assert!(claims.iter().all(|claim| !claim.left_out));
    }

    #[test]
    fn many_claims_without_backups_get_one_line_and_the_missing_flag() {
        let lab = tempfile::tempdir().unwrap();
        std::fs::write(lab.path().join("lab.json"), "").unwrap();
        let volumes = Vec::from_iter((0..100).map(|number| volume(&number.to_string(), 1)));
        for (report, flag) in [
            (json!({"name": "a"}), " --backups`"),
            (json!({"name": "a", "backups": {}}), " --backup-volumes 3`"),
        ] {
            let masters: [Report; 1] = [from_value(report).unwrap()];
            let claims = find_copies(&volumes, &masters);
            let text = format_lines(&claims, &masters, &lab.path().join("master-1"), day(2));
            assert_eq!(text.lines().count(), 2, "{text}");
            for part in ["and 92 more", " lab up --dir ", flag] {
                assert!(text.contains(part), "{part}:\n{text}");
            }
        }
    }
}
