//! `skiff restore --volume` without a file: restores a claim from its newest good backup on this
//! machine.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::ArgMatches;
use jiff::Timestamp;
use skiff_backup::Catalog;

use super::backup::terminal_messages;
use super::check::fetch_reports;
use super::check::newest_copy::{self, BackupFile};
use crate::skiff::certificates::format_time_between;
use crate::skiff::{access, cluster_dir};

/// A user who names no file expects last night's backup. So an older backup replaces files only if
/// the user names it.
const MAX_AGE_FOR_OVERWRITING: Duration = Duration::from_secs(48 * 3600);

pub(crate) async fn restore_claim(flags: &ArgMatches) -> anyhow::Result<()> {
    let name = flags.get_one::<String>("volume").context("give a backup file, or --volume")?;
    let node = flags.get_one::<String>("node").map(String::as_str);
    let overwrite = flags.get_flag("overwrite");
    let dir = match flags.get_one::<PathBuf>("data_dir") {
        Some(dir) if !cluster_dir::is_data_dir_default(flags) => dir.clone(),
        _ => cluster_dir::find_cluster_dir(),
    };
    let client = access::admin_client(&dir)?;

    let reports = fetch_reports(&client).await.context("cannot ask the master for its backups")?;
    let backup = newest_copy::find(&dir, &reports, name).await.with_context(|| {
        format!(
            "this master knows no backup with files of {name}; check that the name has the form \
             NAMESPACE/CLAIM, try another master, or name a backup file"
        )
    })?;
    let now = skiff_clock::now();
    let messages = terminal_messages();
    if let Some(caveat) = &backup.caveat {
        (messages.warn)(caveat);
    }
    check_choice(&backup, name, node, overwrite, now)?;

    let file = backup.path.display();
    let age = format_time_between(backup.time, now);
    (messages.say)(&format!("using the backup {file}, which is {age} old"));
    let catalog = Catalog::open(&backup.path).with_context(|| format!("cannot read {file}"))?;
    let restored = skiff_backup::claim::restore(&client, &catalog, name, node, overwrite, messages);
    restored.await.with_context(|| format!("cannot restore {name} from {file}"))
}

/// Fails if the user must name the `backup` in order to restore from it.
fn check_choice(
    backup: &BackupFile,
    name: &str,
    node: Option<&str>,
    overwrite: bool,
    now: Timestamp,
) -> anyhow::Result<()> {
    let command = backup.restore_command(name, node);
    if let Some(master) = &backup.other_master {
        bail!("the newest backup of {name} is on {master}; run there: `{command}`");
    }
    let is_recent = skiff_clock::elapsed(backup.time, now) <= MAX_AGE_FOR_OVERWRITING;
    ensure!(
        is_recent || !overwrite,
        "the newest good backup of {name} is {} old, so nothing was changed; to replace the \
         present files anyway, add --overwrite to `{command}`",
        format_time_between(backup.time, now)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_backup_replaces_files_only_if_the_user_names_it() {
        let day = |number: i64| Timestamp::from_second(number * 24 * 3600).unwrap();
        let backup = BackupFile {
            path: "/b/x.tar".into(),
            time: day(1),
            other_master: None,
            data_dir: None,
            caveat: None,
        };
        let check = |overwrite, now| check_choice(&backup, "shop/data", None, overwrite, now);
        assert!(check(true, day(2)).is_ok());
        assert!(check(false, day(30)).is_ok());
        let error = check(true, day(30)).unwrap_err().to_string();
        assert!(error.ends_with("`skiff restore /b/x.tar --volume shop/data`"), "{error}");
    }
}
