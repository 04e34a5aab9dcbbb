//! Flags for a master's scheduled backups.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail, ensure};
use clap::{Args, value_parser};
use skiff_api::validation::cron::Schedule;
use skiff_apiserver::scheduled_backups::{Settings, next};
use skiff_util::files::data_dir::BACKUPS_DIR;

/// The environment variable of the flag `--backups`.
pub(crate) const SWITCH_VARIABLE: &str = "SKIFF_BACKUPS";
/// The default of `--backup-volumes`.
pub(crate) const DEFAULT_VOLUME_BACKUPS: u16 = 3;
/// The default of `--backup-keep`.
const DEFAULT_OBJECT_BACKUPS: u16 = 14;

/// The default of `--backup-schedule`.
const NIGHTLY: &str = "0 3 * * *";
/// The default of `--backup-schedule` for a master with `--backup-dir`. Its administrator relies on
/// a backup that is at most 12 hours old.
const TWICE_A_DAY: &str = "0 3,15 * * *";

/// The flags that configure a master's scheduled backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(crate) struct ScheduledBackupArgs {
    /// Make backups on a schedule [default: true, but a lab needs one of the backup flags]
    ///
    /// --backups=false turns all scheduled backups off, whatever the other backup flags say.
    #[arg(long, value_name = "BOOL", env = SWITCH_VARIABLE, num_args = 0..=1,
          default_missing_value = "true", hide_possible_values = true)]
    pub(crate) backups: Option<bool>,
    /// Directory for the scheduled backups [default: `backups` in the data directory]
    #[arg(long, value_name = "DIR", env = "SKIFF_BACKUP_DIR")]
    pub(crate) backup_dir: Option<PathBuf>,
    /// Schedule of the backups, written as in a CronJob [default: at 03:00, and with --backup-dir
    /// also at 15:00]
    #[arg(long, value_name = "CRON", env = "SKIFF_BACKUP_SCHEDULE", value_parser = parse_schedule)]
    pub(crate) backup_schedule: Option<Schedule>,
    /// Number of backups without volumes that each master keeps [default: 14]
    #[arg(long, value_name = "N", env = "SKIFF_BACKUP_KEEP",
          value_parser = value_parser!(u16).range(1..))]
    pub(crate) backup_keep: Option<u16>,
    /// Number of backups with volumes that each master keeps; 0 leaves the volumes out [default: 3]
    #[arg(long, value_name = "N", env = "SKIFF_BACKUP_VOLUMES")]
    pub(crate) backup_volumes: Option<u16>,
}

/// The scheduled backups that a master makes.
#[derive(Clone)]
pub(crate) struct BackupPlan {
    pub(crate) settings: Settings,
    /// The number of backups with volumes to keep.
    pub(crate) volume_backups: u16,
    /// Whether the user has given a backup flag. The first backup is then made at once, so that the
    /// user sees whether the flags work.
    pub(crate) is_requested: bool,
}

impl ScheduledBackupArgs {
    /// Fills in the defaults. Returns `None` if the master makes no scheduled backups. The master
    /// of a test cluster makes them only on request.
    pub(crate) fn plan(
        &self,
        data_dir: &Path,
        is_test_cluster: bool,
    ) -> anyhow::Result<Option<BackupPlan>> {
        let is_requested = *self != Self::default();
        let is_on = self.backups.unwrap_or(is_requested || !is_test_cluster);
        if !is_on {
            return Ok(None);
        }
        let schedule = match (&self.backup_schedule, &self.backup_dir) {
            (Some(schedule), _) => schedule.clone(),
            (None, Some(_)) => Schedule::parse(TWICE_A_DAY)?,
            (None, None) => Schedule::parse(NIGHTLY)?,
        };
        let dir = self.backup_dir.clone().unwrap_or_else(|| data_dir.join(BACKUPS_DIR));
        let settings = Settings {
            // Commands in other working directories use the paths that the master reports.
            dir: std::path::absolute(dir)?,
            schedule,
            keep: self.backup_keep.unwrap_or(DEFAULT_OBJECT_BACKUPS),
            first_after: None,
        };
        let volume_backups = self.backup_volumes.unwrap_or(DEFAULT_VOLUME_BACKUPS);
        Ok(Some(BackupPlan { settings, volume_backups, is_requested }))
    }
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
        "the period must be positive; to turn scheduled backups off, use --backups=false"
    );
    match next(&schedule, skiff_util::clock::now()) {
        _ if text.contains("TZ=") => bail!(
            "a backup schedule cannot set a time zone, because it always uses this machine's \
             time zone"
        ),
        None => bail!("the date in this schedule never comes"),
        Some(_) => Ok(schedule),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::skiff::args::{Cli, Command};

    fn plan_of(flags: &str, is_test_cluster: bool) -> Option<BackupPlan> {
        let words = ["skiff", "server"].into_iter().chain(flags.split_whitespace());
        let command = Cli::try_parse_from(words).unwrap().command;
        let Command::Server(args) = command else { panic!("{flags}") };
        args.cluster.backups.plan(Path::new("/data"), is_test_cluster).unwrap()
    }

    #[test]
    fn only_a_test_cluster_needs_a_flag_for_backups() {
        for (flags, in_real_cluster, in_test_cluster) in [
            ("", true, false),
            ("--backups", true, true),
            ("--backup-keep 3", true, true),
            ("--backups=false", false, false),
            ("--backups=false --backup-dir /usb", false, false),
        ] {
            assert_eq!(plan_of(flags, false).is_some(), in_real_cluster, "{flags}");
            assert_eq!(plan_of(flags, true).is_some(), in_test_cluster, "{flags}");
        }
    }

    #[test]
    fn the_defaults_save_the_volumes_every_night() {
        for (flags, dir, schedule, volume_backups) in [
            ("", "/data/backups", NIGHTLY, 3),
            ("--backup-volumes 0", "/data/backups", NIGHTLY, 0),
            ("--backup-dir /usb", "/usb", TWICE_A_DAY, 3),
            ("--backup-dir /usb --backup-schedule @weekly", "/usb", "@weekly", 3),
        ] {
            let plan = plan_of(flags, false).unwrap();
            assert_eq!(plan.settings.dir, Path::new(dir), "{flags}");
            assert_eq!(plan.settings.schedule, Schedule::parse(schedule).unwrap(), "{flags}");
            assert_eq!(plan.volume_backups, volume_backups, "{flags}");
            assert_eq!(plan.is_requested, !flags.is_empty(), "{flags}");
        }
    }

    #[test]
    fn a_relative_directory_becomes_absolute() {
        let current_dir = std::env::current_dir().unwrap();
        for (backup_dir, expected) in [(None, "data/backups"), (Some("usb"), "usb")] {
            let backup_dir = backup_dir.map(PathBuf::from);
            let flags = ScheduledBackupArgs { backup_dir, ..ScheduledBackupArgs::default() };
            let plan = flags.plan(Path::new("data"), false).unwrap().unwrap();
            assert_eq!(plan.settings.dir, current_dir.join(expected));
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
