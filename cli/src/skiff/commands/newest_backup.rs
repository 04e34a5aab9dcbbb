//! `skiff restore --volume` without a file: restores claims from the newest good backup on this
//! machine that has them all.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::ArgMatches;
use jiff::Timestamp;
use skiff_backup::Catalog;
use skiff_backup::claim::{self, Request};

use super::backup::terminal_messages;
use super::check::fetch_reports;
use super::check::newest_copy::{self, BackupFile};
use super::restore_volume;
use crate::skiff::certificates::format_time_between;
use crate::skiff::{access, cluster_dir};

/// A user who names no file expects last night's backup. So an older backup replaces files only if
/// the user names it.
const MAX_AGE_FOR_OVERWRITING: Duration = Duration::from_secs(48 * 3600);

pub(crate) async fn restore_claims(flags: &ArgMatches) -> anyhow::Result<()> {
    ensure!(flags.contains_id("volume"), "give a backup file, or --volume");
    let request = restore_volume::read_request(flags)?;
    let dir = match flags.get_one::<PathBuf>("data_dir") {
        Some(dir) if !cluster_dir::is_data_dir_default(flags) => dir.clone(),
        _ => cluster_dir::find_cluster_dir(),
    };
    let client = access::admin_client(&dir)?;
    // A claim that is being deleted needs this protection most if it has no backup.
    claim::rescue_deleted_claims(&client, &request).await?;

    let reports = fetch_reports(&client).await.context("cannot ask the master for its backups")?;
    let wanted = Vec::from_iter(request.names.iter().map(|name| vec![name.clone()]));
    let backup = newest_copy::find(&dir, &reports, &wanted).await.with_context(|| {
        format!(
            "this master knows no backup with files of {}; check that each name has the form \
             NAMESPACE/CLAIM, try another master, or name a backup file",
            request.names.join(" and ")
        )
    })?;
    let now = skiff_clock::now();
    let messages = terminal_messages();
    if let Some(caveat) = &backup.caveat {
        (messages.warn)(caveat);
    }
    check_choice(&backup, &request, now)?;

    let file = backup.path.display();
    let age = format_time_between(backup.time, now);
    (messages.say)(&format!("using the backup {file}, which is {age} old"));
    let catalog = Catalog::open(&backup.path).with_context(|| format!("cannot read {file}"))?;
    restore_volume::restore_claims(&client, &catalog, &backup.path, &dir, &request).await
}

/// Fails if the user must name the `backup` in order to restore from it.
fn check_choice(backup: &BackupFile, request: &Request, now: Timestamp) -> anyhow::Result<()> {
    let name = request.names.join(" and ");
    let command = backup.restore_command(&request.names, request.node.as_deref());
    if let Some(master) = &backup.other_master {
        bail!("the newest backup of {name} is on {master}; run there: `{command}`");
    }
    let is_recent = skiff_clock::elapsed(backup.time, now) <= MAX_AGE_FOR_OVERWRITING;
    ensure!(
        is_recent || !request.overwrite,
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
        let check = |overwrite, now| {
            let request = Request { names: vec!["shop/data".into()], node: None, overwrite };
            check_choice(&backup, &request, now)
        };
        assert!(check(true, day(2)).is_ok());
        assert!(check(false, day(30)).is_ok());
        let error = check(true, day(30)).unwrap_err().to_string();
        assert!(error.ends_with("`skiff restore /b/x.tar --volume shop/data`"), "{error}");
    }
}
