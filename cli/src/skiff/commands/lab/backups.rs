//! Remembers the backup flags of `skiff lab up`, which every master of the lab receives.

use std::collections::BTreeMap;

use clap::{ArgMatches, Args, Command};
use skiff_lab::Lab;

use crate::skiff::args::backups::{SWITCH_VARIABLE, ScheduledBackupArgs};
use crate::skiff::commands::install::settings::user_flags_as_env_variables;

/// Saves the backup flags among `flags` in the lab. If a value has changed, the masters are
/// stopped, so that they start again with the new value.
pub(super) fn save_backup_flags(lab: &mut Lab, flags: &ArgMatches) -> anyhow::Result<()> {
    let desired = merge_backup_flags(&lab.plan.backup_variables, flags)?;
    if desired == lab.plan.backup_variables {
        return Ok(());
    }
    // Stop the masters first, so that a running master always uses the saved values.
    lab.plan.masters().try_for_each(|master| lab.stop(master))?;
    lab.plan.backup_variables = desired;
    Ok(lab.save()?)
}

/// Returns the `saved` variables, changed by the backup flags among `flags`.
fn merge_backup_flags(
    saved: &BTreeMap<String, String>,
    flags: &ArgMatches,
) -> anyhow::Result<BTreeMap<String, String>> {
    let backup_flags = ScheduledBackupArgs::augment_args(Command::new("up"));
    let given = user_flags_as_env_variables(&backup_flags, flags)?;
    let mut merged = saved.clone();
    if !given.is_empty() {
        // Any backup flag is a request for backups, so it ends an earlier `--backups=false`.
        merged.retain(|name, value| name != SWITCH_VARIABLE || value != "false");
    }
    merged.extend(given);
    Ok(merged)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::skiff::args::Cli;

    #[test]
    fn a_lab_keeps_its_backup_flags() {
        let mut saved = BTreeMap::new();
        for (flags, expected) in [
            ("", ""),
            ("--backup-keep 2", "SKIFF_BACKUP_KEEP=2"),
            ("--nodes 5", "SKIFF_BACKUP_KEEP=2"),
            ("--backups=false", "SKIFF_BACKUPS=false SKIFF_BACKUP_KEEP=2"),
            ("", "SKIFF_BACKUPS=false SKIFF_BACKUP_KEEP=2"),
            ("--backup-dir /usb", "SKIFF_BACKUP_DIR=/usb SKIFF_BACKUP_KEEP=2"),
            ("--backups", "SKIFF_BACKUPS=true SKIFF_BACKUP_DIR=/usb SKIFF_BACKUP_KEEP=2"),
        ] {
            let words = ["skiff", "lab", "up"].into_iter().chain(flags.split_whitespace());
            let matches = Cli::command().try_get_matches_from(words).unwrap();
            let lab = matches.subcommand_matches("lab").unwrap();
            saved = merge_backup_flags(&saved, lab.subcommand_matches("up").unwrap()).unwrap();
            let shown = Vec::from_iter(saved.iter().map(|(name, value)| format!("{name}={value}")));
            assert_eq!(shown.join(" "), expected, "{flags}");
        }
    }
}
