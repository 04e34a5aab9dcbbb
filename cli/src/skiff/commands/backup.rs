//! `skiff backup`: saves the cluster's objects and volumes in one file.

use std::io::IsTerminal;
use std::path::PathBuf;

use anyhow::{Context, bail};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use skiff_client::Api;
use skiff_lifecycle::backup::{Backup, Messages, Written};
use skiff_store::Contents;
use skiff_util::files::output::is_stdout;
use tokio::signal::unix::{SignalKind, signal};

use super::member::RESPONSE_TIMEOUT;
use crate::skiff::access;
use crate::skiff::args::BackupArgs;

pub(crate) async fn run(args: BackupArgs) -> anyhow::Result<()> {
    let dir = &args.master.data_dir;
    let file = args.file.display();
    let client = access::admin_client(dir)?;
    let mut messages = terminal_messages();
    if is_stdout(&args.file) {
        messages.say = |line| eprintln!("skiff: {line}");
    }
    let written = async {
        let thresholds = skiff_lifecycle::backup::thresholds(&client, dir).await;
        let mut backup = Backup::open(client.clone(), &args.file, messages)?;
        if args.volumes {
            backup = backup.with_volumes(args.skip_volume.clone())?;
        }
        remove_files_on_signal(backup.parts())?;
        backup.write(&thresholds).await
    };
    let written = written.await.with_context(|| format!("{file} was not written"))?;
    if let Some(path) = &written.file
        && let Some(master_dir) = access::find_master_dir(dir)
        && let Err(error) = skiff_lifecycle::backup::copies::record_manual_backup(&master_dir, path)
    {
        (messages.warn)(&format!(
            "`skiff check` will not find this backup, because its path cannot be recorded in {}: \
             {error}",
            master_dir.display()
        ));
    }
    let Written { contents: Contents { keys, revision }, bytes, failures, .. } = written;
    for reminder in super::key::take_away::reminders(dir) {
        eprintln!("skiff: {}; {}", reminder.problem, reminder.fix);
    }
    if !failures.is_empty() {
        failures.iter().for_each(|error| eprintln!("skiff: {error:#}"));
        let result = match written.file {
            Some(incomplete_file) => format!(
                "was not written, and the incomplete backup is in {}",
                incomplete_file.display()
            ),
            None => "received an incomplete backup".to_owned(),
        };
        bail!(
            "the backup lacks {} volume(s): {file} {result}; use --skip-volume to leave a \
             volume out",
            failures.len()
        );
    }
    if !args.volumes {
        report_omitted_claims(&client).await;
    }
    (messages.say)(&format!(
        "backup of {keys} objects at revision {revision}, {bytes} bytes, in {file}"
    ));
    match written.recovery_key {
        Some(id) => eprintln!(
            "skiff: to restore this backup on a new machine, you need the recovery key {id}; \
             without the key, the Secrets are lost"
        ),
        None => eprintln!(
            "skiff: to restore this backup on a new machine, you need a copy of {}, because the \
             master has not added its keys; its log says why",
            access::find_keys_dir(dir)
                .map_or("the master's pki".into(), |keys| keys.display().to_string())
        ),
    }
    Ok(())
}

/// Tells the user that the backup has no volumes, and names the claims that it therefore lacks.
async fn report_omitted_claims(client: &Client) {
    eprintln!("skiff: the backup has no files of volumes, because of --volumes=false");
    let api = Api::<PersistentVolumeClaim>::all(client.clone());
    let listed = tokio::time::timeout(RESPONSE_TIMEOUT, api.list(&ListParams::default())).await;
    let Ok(Ok(claims)) = listed else { return };
    for claim in claims {
        let namespace = claim.namespace().unwrap_or_default();
        eprintln!("skiff: skipped claim {namespace}/{}", claim.name_any());
    }
}

/// Returns the callbacks that print the messages of a backup or a restore to the terminal.
pub(super) fn terminal_messages() -> Messages {
    Messages {
        say: |line| println!("skiff: {line}"),
        warn: |line| eprintln!("skiff: warning: {line}"),
        shows_progress: std::io::stderr().is_terminal(),
    }
}

/// Deletes the temporary files in `parts` and exits when the process receives a signal to stop.
///
/// The signals are handled in separate tasks, because the backup's own thread may be blocked by a
/// disk or a pipe.
fn remove_files_on_signal(parts: Vec<PathBuf>) -> std::io::Result<()> {
    // `nohup` makes the process ignore SIGHUP, and a handler for SIGHUP would undo that. The lowest
    // bit of the `SigIgn` mask shows whether SIGHUP is ignored.
    let status = std::fs::read_to_string("/proc/self/status")?;
    let ignored = status.lines().find_map(|line| {
        let mask = line.strip_prefix("SigIgn:\t")?;
        u128::from_str_radix(mask, 16).ok()
    });
    let hangup = ignored.filter(|mask| mask & 1 == 0).map(|_| SignalKind::hangup());
    for kind in [SignalKind::interrupt(), SignalKind::terminate()].into_iter().chain(hangup) {
        let mut signals = signal(kind)?;
        let parts = parts.clone();
        tokio::spawn(async move {
            if signals.recv().await.is_some() {
                parts.iter().for_each(|part| drop(std::fs::remove_file(part)));
                std::process::exit(128 + kind.as_raw_value());
            }
        });
    }
    Ok(())
}
