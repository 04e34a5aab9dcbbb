//! `skiff backup`: saves the cluster's state in one file.

use std::io::IsTerminal;
use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::{Arg, ArgAction, ArgMatches};
use skiff_backup::{Backup, Messages, Written};
use skiff_files::output::is_stdout;
use skiff_store::Contents;
use tokio::signal::unix::{SignalKind, signal};

use crate::skiff::access;
use crate::skiff::args::BackupArgs;

const VOLUMES_FLAG: &str = "volumes";
const SKIP_VOLUME_FLAG: &str = "skip-volume";

/// Builds the flag `--volumes`. The flag is not a field of `BackupArgs`, because other crates
/// construct that struct with a literal, and a new field would break them.
pub(crate) fn volumes_flag() -> Arg {
    let flag = Arg::new(VOLUMES_FLAG).long(VOLUMES_FLAG).action(ArgAction::SetTrue);
    flag.help("Include the files of the volumes that Skiff provisions")
}

/// Builds the flag `--skip-volume`.
pub(crate) fn skip_volume_flag() -> Arg {
    let flag = Arg::new(SKIP_VOLUME_FLAG)
        .long(SKIP_VOLUME_FLAG)
        .value_name("NAME")
        .action(ArgAction::Append);
    flag.requires(VOLUMES_FLAG).help("Leave out the files of NAMESPACE/CLAIM or pv/NAME")
}

pub(crate) async fn run(args: BackupArgs, skiff: &ArgMatches) -> anyhow::Result<()> {
    let dir = &args.master.data_dir;
    let file = args.file.display();
    let client = access::admin_client(dir)?;
    let mut messages = terminal_messages();
    if is_stdout(&args.file) {
        messages.say = |line| eprintln!("skiff: {line}");
    }
    let written = async {
        let thresholds = skiff_backup::thresholds(&client, dir).await;
        let mut backup = Backup::open(client, &args.file, messages)?;
        if let Some((_, flags)) =
            skiff.subcommand().filter(|(_, flags)| flags.get_flag(VOLUMES_FLAG))
        {
            let skipped = flags.get_many::<String>(SKIP_VOLUME_FLAG).into_iter().flatten().cloned();
            backup = backup.with_volumes(skipped.collect())?;
        }
        remove_files_on_signal(backup.parts())?;
        backup.write(&thresholds).await
    };
    let written = written.await.with_context(|| format!("{file} was not written"))?;
    let Written { contents: Contents { keys, revision }, bytes, failures, .. } = written;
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
            "the backup lacks {} volume(s): {file} {result}; use --{SKIP_VOLUME_FLAG} to leave a \
             volume out",
            failures.len()
        );
    }
    (messages.say)(&format!(
        "backup of {keys} objects at revision {revision}, {bytes} bytes, in {file}"
    ));
    match written.recovery_key {
        Some(id) => eprintln!(
            "skiff: to restore this backup on a new machine, you need the recovery key {id}"
        ),
        None => eprintln!(
            "skiff: to restore this backup on a new machine, you need a copy of {}; if you run \
             `skiff key recovery KEY`, Skiff writes a recovery key to the file KEY, and that \
             one key opens all later backups",
            access::find_keys_dir(dir)
                .map_or("the master's pki".into(), |keys| keys.display().to_string())
        ),
    }
    Ok(())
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
