//! Flags for a master's scheduled backups.

use std::path::PathBuf;

use anyhow::{anyhow, bail, ensure};
use clap::{Arg, ArgMatches, value_parser};
use skiff_api::validation::cron::Schedule;
use skiff_apiserver::scheduled_backups::{Settings, next};

const DIR: &str = "backup-dir";
const SCHEDULE: &str = "backup-schedule";
const KEEP: &str = "backup-keep";
const VOLUMES: &str = "backup-volumes";

/// The flags. They are no fields of `ClusterArgs`, which other crates build by literal.
pub(crate) fn flags() -> [Arg; 4] {
    let flag = |name, value, variable| Arg::new(name).long(name).value_name(value).env(variable);
    [
        flag(DIR, "DIR", "SKIFF_BACKUP_DIR")
            .value_parser(value_parser!(PathBuf))
            .help("Write backups of the cluster's objects to this directory, on a schedule"),
        flag(SCHEDULE, "CRON", "SKIFF_BACKUP_SCHEDULE")
            .value_parser(schedule)
            .help("Times of these backups, as in a CronJob [default: @every 12h]"),
        flag(KEEP, "N", "SKIFF_BACKUP_KEEP")
            .value_parser(value_parser!(u16).range(1..))
            .help("Number of these backups that this master keeps [default: 14]"),
        flag(VOLUMES, "N", "SKIFF_BACKUP_VOLUMES")
            .value_parser(value_parser!(u16))
            .help("Also write backups with the files of volumes, and keep N of them [default: 0]"),
    ]
}

/// Requires a directory for the other flags. `skiff install` may have it among the `installed` ones.
pub(crate) fn check(
    skiff: &ArgMatches,
    installed: fn(&str) -> Option<String>,
) -> anyhow::Result<()> {
    let levels = std::iter::successors(Some(skiff), |level| Some(level.subcommand()?.1));
    let given = levels.last().unwrap_or(skiff);
    let has = |flag: &str| given.try_contains_id(flag).unwrap_or(false);
    let Some(flag) = [SCHEDULE, KEEP, VOLUMES].into_iter().find(|flag| has(flag)) else {
        return Ok(());
    };
    let in_config =
        || super::config_file::value_of(given.get_one::<PathBuf>("config")?, DIR).ok()?;
    let is_install = skiff.subcommand_name() == Some("install");
    let has_dir = has(DIR) || (is_install && in_config().or_else(|| installed(DIR)).is_some());
    ensure!(has_dir, "--{flag} needs --{DIR} DIR");
    Ok(())
}

fn schedule(text: &str) -> anyhow::Result<Schedule> {
    let schedule = Schedule::parse(text)
        .map_err(|error| anyhow!("{error}; expected a schedule such as \"0 3 * * *\" or @daily"))?;
    // A CronJob reads these as one second. Such backups would soon replace all older ones.
    let means_never = text.ends_with("@every 0") || text.contains("@every -");
    ensure!(!means_never, "the period must be positive; for no backups, leave out --{DIR}");
    match next(&schedule, skiff_clock::now()) {
        _ if text.contains("TZ=") => bail!("a schedule has this machine's time zone"),
        None => bail!("this date never comes"),
        Some(_) => Ok(schedule),
    }
}

/// The settings and the generations of volumes; `None` if no backups are asked for.
pub(crate) fn read(given: &ArgMatches) -> Option<(Settings, u16)> {
    let settings = Settings {
        dir: given.get_one::<PathBuf>(DIR)?.clone(),
        schedule: given.get_one(SCHEDULE).cloned().unwrap_or(Schedule::Every(12 * 3600)),
        keep: given.get_one(KEEP).copied().unwrap_or(14),
    };
    Some((settings, given.get_one(VOLUMES).copied().unwrap_or(0)))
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
            let found = [check(&given, |_| None), check(&given, |_| Some("b".into()))];
            assert_eq!(found.map(|it| it.is_ok()), expected, "{line}");
        }
    }

    #[test]
    fn a_schedule_must_have_a_next_time() {
        assert!(schedule("0 3 * * *").is_ok() && schedule("@every 90s").is_ok());
        for refused in ["12h", "0 0 30 2 *", "TZ=UTC 0 3 * * *", "", "@every 0", "@every -1h"] {
            assert!(schedule(refused).is_err(), "{refused}");
        }
    }
}
