//! `skiff restore --volume` without a file: restores claims from the newest good backup on this
//! machine that has them all.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use skiff_client::Api;
use skiff_lifecycle::backup::Catalog;
use skiff_lifecycle::backup::claim::{self, Request};

use super::backup::terminal_messages;
use super::check::fetch_reports;
use super::check::newest_copy::{self, BackupFile};
use super::restore_volume;
use crate::skiff::access;
use crate::skiff::args::restore::RestoreArgs;
use crate::skiff::certificates::format_time_between;

/// A user who names no file expects last night's backup. So an older backup replaces files only if
/// the user names it.
const MAX_AGE_FOR_OVERWRITING: Duration = Duration::from_secs(48 * 3600);

pub(crate) async fn restore_claims(args: &RestoreArgs) -> anyhow::Result<()> {
    ensure!(!args.claims.volume.is_empty(), "give a backup file, or --volume");
    let request = restore_volume::read_request(&args.claims)?;
    let dir = &args.data_dir;
    let client = access::admin_client(dir)?;
    // A claim that is being deleted needs this protection most if it has no backup.
    claim::rescue_deleted_claims(&client, &request).await?;

    let reports = fetch_reports(&client).await.context("cannot ask the master for its backups")?;
    let wanted = Vec::from_iter(request.names.iter().map(|name| vec![name.clone()]));
    let backup = newest_copy::find(dir, &reports, &wanted).await.with_context(|| {
        format!(
            "this master knows no backup with files of {}; check that each name has the form \
             NAMESPACE/CLAIM, try another master, or name a backup file",
            request.names.join(" and ")
        )
    })?;
    let now = skiff_util::clock::now();
    let messages = terminal_messages();
    if let Some(caveat) = &backup.caveat {
        (messages.warn)(caveat);
    }
    check_choice(&backup, &request, now)?;

    let file = backup.path.display();
    let catalog = Catalog::open(&backup.path).with_context(|| format!("cannot read {file}"))?;
    let system_namespace = Api::<Namespace>::all(client.clone()).get("kube-system").await?;
    let cluster_id = system_namespace.metadata.uid;
    check_same_cluster(&backup.path, catalog.cluster_id().as_deref(), cluster_id.as_deref())?;

    let age = format_time_between(backup.time, now);
    (messages.say)(&format!("using the backup {file}, which is {age} old"));
    restore_volume::restore_claims(&client, &catalog, &backup.path, dir, &request).await
}

/// Fails if the user must name the `backup` in order to restore from it.
fn check_choice(backup: &BackupFile, request: &Request, now: Timestamp) -> anyhow::Result<()> {
    let name = request.names.join(" and ");
    let commands =
        |flags: &str| backup.offer_commands(&request.names, request.node.as_deref(), flags);
    let given_flags = if request.overwrite { " --overwrite" } else { "" };
    if let Some(master) = &backup.other_master {
        bail!(
            "the newest backup of {name} is {} on {master}; run there: {}",
            backup.path.display(),
            commands("")
        );
    }
    ensure!(
        backup.larger.is_none(),
        "the newest copy of {name} is much smaller than an earlier copy, so nothing was changed. \
         The application may have lost its files, and started again without them. Run {}",
        commands(given_flags)
    );
    let is_recent = skiff_util::clock::elapsed(backup.time, now) <= MAX_AGE_FOR_OVERWRITING;
    ensure!(
        is_recent || !request.overwrite,
        "the newest good backup of {name} is {} old, so nothing was changed; to replace the \
         present files anyway, add --overwrite to {}",
        format_time_between(backup.time, now),
        commands("")
    );
    Ok(())
}

/// Fails if the backup `file` is from another cluster. Two clusters can write their manual backups
/// to the same path, and their claims can have the same names.
fn check_same_cluster(
    file: &Path,
    saved_id: Option<&str>,
    cluster_id: Option<&str>,
) -> anyhow::Result<()> {
    ensure!(
        saved_id == cluster_id,
        "{} is a backup of another cluster, so nothing was changed; name the backup file that you \
         want to restore, for example one that `skiff status` lists",
        file.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::newest_copy::LargerCopy;
    use super::*;

    #[test]
    fn the_backup_of_another_cluster_is_used_only_if_the_user_names_it() {
        let file = Path::new("/b/x.tar");
        assert!(check_same_cluster(file, Some("shop"), Some("shop")).is_ok());
        assert!(check_same_cluster(file, Some("staging"), Some("shop")).is_err());
    }

    #[test]
    fn the_user_chooses_between_the_newest_copy_and_a_much_larger_copy() {
        let larger = LargerCopy {
            path: "/b/monday".into(),
            time: "2027-01-04T03:00:00Z".parse().unwrap(),
            bytes: 3 << 20,
            newer_bytes: 2 << 10,
        };
        let backup = BackupFile {
            path: "/b/tuesday".into(),
            time: "2027-01-05T03:00:00Z".parse().unwrap(),
            other_master: None,
            data_dir: None,
            caveat: None,
            larger: Some(larger),
        };
        for (overwrite, flag) in [(false, ""), (true, " --overwrite")] {
            let request = Request { names: vec!["shop/data".into()], node: None, overwrite };
            let error = check_choice(&backup, &request, backup.time).unwrap_err().to_string();
            let choices = format!(
                "`skiff restore /b/monday --volume shop/data{flag}` for the larger copy \
                 (2027-01-04 03:00 UTC, 3.0Mi), or `skiff restore /b/tuesday --volume \
                 shop/data{flag}` for the newer copy (2027-01-05 03:00 UTC, 2.0Ki)"
            );
            assert!(error.ends_with(&choices), "{error}");
        }
    }

    #[test]
    fn an_old_backup_replaces_files_only_if_the_user_names_it() {
        let day = |number: i64| Timestamp::from_second(number * 24 * 3600).unwrap();
        let backup = BackupFile {
            path: "/b/x.tar".into(),
            time: day(1),
            other_master: None,
            data_dir: None,
            caveat: None,
            larger: None,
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
