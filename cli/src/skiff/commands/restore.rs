//! `skiff restore`: creates a master's store from a backup. With `--replace` or `--install`, it
//! also starts the master's service.

use std::os::unix::process::CommandExt as _;
use std::path::Path;

use anyhow::{Context, ensure};
use skiff_lab::{Lab, Machine};
use skiff_lifecycle::repair::{ETCD_FLAGS, KeySource, LabLayout, Restore, RestoredKeys};
use skiff_util::advice::{DATA_DIR, quote};

use super::install::{self, InstalledService, START_TIMEOUT};
use super::repair;
use crate::skiff::args::restore::RestoreArgs;

/// Restores the master in `args.data_dir` from the backup `file`.
pub(crate) async fn run(file: &Path, args: &RestoreArgs) -> anyhow::Result<()> {
    let flags = &args.master;
    let starts_service = flags.uses_service();
    let dir = &if starts_service {
        repair::reach_master_data_dir(&args.data_dir)?
    } else {
        std::path::absolute(&args.data_dir)?
    };
    let installed = InstalledService::find_service_by_data_dir(dir)?;
    let master = installed.filter(|service| service.is_master());
    ensure!(
        !flags.replace || flags.install || master.is_some() == installed.is_some(),
        "{} belongs to a node; run this on a master, or add --install to make this machine the \
         master",
        dir.display()
    );
    let source = match (&args.pki, &flags.recovery_key) {
        (Some(pki), _) => KeySource::Pki(pki),
        (_, Some(key)) => KeySource::RecoveryKey(key),
        _ => KeySource::Own,
    };
    let keys = if flags.new_keys { RestoredKeys::New } else { RestoredKeys::Original };
    let restore = Restore::open(file, source, keys, dir).await;
    let mut restore = restore.with_context(|| format!("cannot restore {}", file.display()))?;
    restore.replaces = flags.replace;
    restore.starts = starts_service;
    restore.lab = find_lab_layout(dir).filter(|_| flags.new_keys);
    let command = match installed {
        Some(_) => master.map_or("up", InstalledService::command),
        None => restore.command(),
    };
    if flags.install {
        restore.arguments += " --install";
        install::check_service_for_restore(command, dir)?;
    }

    repair::apply_master_repair(dir, installed.filter(|_| starts_service), async |master| {
        restore.run(master).await
    })
    .await?;
    if restore.lab.is_some() && !flags.install {
        // The restore has printed the commands that start the lab.
        return Ok(());
    }
    if let Some(service) = master {
        service.change_master_flags(&InstalledService::REMOVE_JOIN_FLAGS)?;
        for name in ETCD_FLAGS.into_iter().filter(|_| starts_service) {
            let Some(value) = service.flag_value(name) else { continue };
            println!(
                "skiff: the restored master uses the built-in store, so the service drops \
                 --{name} {value}"
            );
            service.change_master_flags(&[(name, None)])?;
        }
    }
    let mut saved = restore.flags(dir)?;
    drop(restore);
    saved.retain(|(name, _)| installed.and_then(|service| service.flag_value(name)).is_none());
    let saved = install::flags_to_arguments(command, &saved);
    if flags.install {
        return exec_skiff_install(command, dir, &saved);
    }
    let shown = String::from_iter(saved.iter().map(|argument| format!(" {}", quote(argument))))
        + &DATA_DIR.with(dir);
    if !saved.is_empty() {
        eprintln!(
            "skiff: for a service with the old master's settings, run \
             `skiff install {command}{shown}`"
        );
    }
    match master {
        Some(service) if starts_service => service.start(START_TIMEOUT).await?,
        _ if starts_service || flags.recovery_key.is_some() || flags.new_keys => {
            println!("skiff: start this master as usual")
        }
        _ => {}
    }
    Ok(())
}

/// Describes the lab of the master in `dir`. Returns `None` unless `dir` belongs to a lab's master.
fn find_lab_layout(dir: &Path) -> Option<LabLayout> {
    let lab = Lab::open(dir.parent()?, Path::new("skiff")).ok()?;
    let master = lab.plan.masters().find(|machine| dir.ends_with(&machine.name))?;
    let is_other = |machine: &&Machine| machine.name != master.name;
    // A master without data needs no command of its own, because `skiff lab up` lets it join.
    let other_masters =
        lab.plan.masters().filter(is_other).filter(|machine| lab.has_joined(machine));
    let other_machines = lab.plan.machines.iter().filter(is_other);
    let layout = LabLayout {
        dir: lab.plan.dir.clone(),
        master: master.name.clone(),
        url: lab.url(master),
        other_masters: other_masters.map(|machine| machine.name.clone()).collect(),
        other_machines: other_machines.map(|machine| machine.name.clone()).collect(),
    };
    Some(layout)
}

/// Replaces this process with `skiff install`. Returns only if that fails.
fn exec_skiff_install(command: &str, dir: &Path, arguments: &[String]) -> anyhow::Result<()> {
    let mut install = std::process::Command::new(std::env::current_exe()?);
    install.args(["install", command]).args(arguments);
    if dir != DATA_DIR.default_path() {
        install.arg("--data-dir").arg(dir);
    }
    let words = Vec::from_iter(install.get_args().map(quote));
    println!("skiff: running skiff {}", words.join(" "));
    Err(install.exec()).context("cannot run skiff install")
}
