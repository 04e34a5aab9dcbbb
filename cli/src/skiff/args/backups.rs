//! Flags for a master's scheduled backups.

use std::path::PathBuf;

use anyhow::{anyhow, bail, ensure};
use clap::{Arg, ArgMatches, value_parser};
use skiff_api::validation::cron::Schedule;
use skiff_apiserver::scheduled_backups::{Settings, next};

const DIR_FLAG: &str = "backup-dir";
const SCHEDULE_FLAG: &str = "backup-schedule";
const KEEP_FLAG: &str = "backup-keep";
const VOLUMES_FLAG: &str = "backup-volumes";

/// Defines the `--backup-…` flags for scheduled backups. The flags are not fields of `ClusterArgs`,
/// because a new field would break other crates that construct `ClusterArgs` with a struct literal.
pub(crate) fn flags() -> [Arg; 4] {
    let flag = |name, value, variable| Arg::new(name).long(name).value_name(value).env(variable);
    [
        flag(DIR_FLAG, "DIR", "SKIFF_BACKUP_DIR")
            .value_parser(value_parser!(PathBuf))
            .help("Write backups of the cluster's objects to this directory, on a schedule"),
        flag(SCHEDULE_FLAG, "CRON", "SKIFF_BACKUP_SCHEDULE").value_parser(parse_schedule).help(
            "Schedule of the backups in --backup-dir, written as in a CronJob [default: \
             @every 12h]",
        ),
        flag(KEEP_FLAG, "N", "SKIFF_BACKUP_KEEP")
            .value_parser(value_parser!(u16).range(1..))
            .help("Number of scheduled backups that this master keeps [default: 14]"),
        flag(VOLUMES_FLAG, "N", "SKIFF_BACKUP_VOLUMES").value_parser(value_parser!(u16)).help(
            "Also write backups that include the files of volumes, and keep N of those \
             backups [default: 0]",
        ),
    ]
}

/// Fails if one of the other backup flags is given without `--backup-dir`. For `skiff install`, the
/// directory may also come from the config file or from the installed service, whose flags
/// `installed` looks up.
pub(crate) fn require_backup_dir(
    skiff: &ArgMatches,
    installed: fn(&str) -> Option<String>,
) -> anyhow::Result<()> {
    let levels = std::iter::successors(Some(skiff), |level| Some(level.subcommand()?.1));
    let given = levels.last().unwrap_or(skiff);
    let has = |flag: &str| given.try_contains_id(flag).unwrap_or(false);
    let Some(flag) = [SCHEDULE_FLAG, KEEP_FLAG, VOLUMES_FLAG].into_iter().find(|flag| has(flag))
    else {
        return Ok(());
    };
    let in_config = || {
        super::config_file::read_flag_value(given.get_one::<PathBuf>("config")?, DIR_FLAG).ok()?
    };
    let is_install = skiff.subcommand_name() == Some("install");
    let has_dir =
        has(DIR_FLAG) || (is_install && in_config().or_else(|| installed(DIR_FLAG)).is_some());
    ensure!(has_dir, "--{flag} needs --{DIR_FLAG} DIR");
    Ok(())
}

fn parse_schedule(text: &str) -> anyhow::Result<Schedule> {
    let schedule = Schedule::parse(text)
        .map_err(|error| anyhow!("{error}; expected a schedule such as \"0 3 * * *\" or @daily"))?;
    // Reject a period of zero or less. The schedule is parsed as in a CronJob, where such a period
    // means one second. A backup every second would soon replace all older backups, because only a
    // limited number is kept.
    let means_never = text.ends_with("@every 0") || text.contains("@every -");
    ensure!(
        !means_never,
        "the period must be positive; to turn scheduled backups off, leave out --{DIR_FLAG}"
    );
    match next(&schedule, skiff_clock::now()) {
        _ if text.contains("TZ=") => bail!(
            "a backup schedule cannot set a time zone, because it always uses this machine's \
             time zone"
        ),
        None => bail!("the date in this schedule never comes"),
        Some(_) => Ok(schedule),
    }
}

/// Returns the settings for scheduled backups, and the number of backups with volumes to keep.
/// Returns `None` if `--backup-dir` is not given.
pub(crate) fn read_backup_settings(given: &ArgMatches) -> Option<(Settings, u16)> {
    let settings = Settings {
        dir: given.get_one::<PathBuf>(DIR_FLAG)?.clone(),
        schedule: given.get_one(SCHEDULE_FLAG).cloned().unwrap_or(Schedule::Every(12 * 3600)),
        keep: given.get_one(KEEP_FLAG).copied().unwrap_or(14),
    };
    Some((settings, given.get_one(VOLUMES_FLAG).copied().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_installation_may_leave_out_the_directory() {
        for (line, expected) in [
            ("skiff up --backup-keep 3", [false, false]),
            ("skiff server --backup-volumes 3 --backup-dir b", [true, true]),
            ("skiff install up --backup-volumes 3", [false, true]),
            ("skiff status", [true, true]),
        ] {
            let skiff = <crate::skiff::args::Cli as clap::CommandFactory>::command();
            let given = skiff.try_get_matches_from(line.split(' ')).unwrap();
            let results = [
                require_backup_dir(&given, |_| None),
                require_backup_dir(&given, |_| Some("b".into())),
            ];
            assert_eq!(results.map(|result| result.is_ok()), expected, "{line}");
        }
    }

    #[test]
    fn a_schedule_must_have_a_next_time() {
        assert!(parse_schedule("0 3 * * *").is_ok() && parse_schedule("@every 90s").is_ok());
        for refused in ["12h", "0 0 30 2 *", "TZ=UTC 0 3 * * *", "", "@every 0", "@every -1h"] {
            assert!(parse_schedule(refused).is_err(), "{refused}");
        }
    }
}
