//! `skiff down`: stops Skiff and removes everything that it created. The command is safe to repeat.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use skiff_agent::{NetworkUser, TeardownScope};
use skiff_api::untyped::items;
use skiff_apiserver::pki::kubeconfig;
use skiff_apiserver::recovery;
use skiff_lifecycle::repair::{self, Master};
use skiff_util::advice::{LAB_DIR, quote};
use skiff_util::files::data_dir::{self, LOCK_FILE};

use super::install::InstalledService;
use crate::advice;
use crate::skiff::args::DownArgs;
use crate::skiff::preflight::{self, LockHolder};

/// How long to wait for a running Skiff process to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a node starts again right after its teardown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterTeardown {
    StaysDown,
    /// The node keeps Skiff's images, because it needs them again.
    StartsAgain,
}

/// What one run of `skiff down` has stopped and removed.
#[derive(Debug, Clone, Copy)]
struct TeardownOutcome {
    /// Whether a running Skiff was stopped.
    stopped: bool,
    containers: usize,
    /// Whether `skiff down` has removed a pod network that belonged to the node of this data
    /// directory.
    network: bool,
    data: ClusterDataAfterTeardown,
}

/// What happened to the cluster's data in a run of `skiff down`.
#[derive(Debug, Clone, Copy)]
enum ClusterDataAfterTeardown {
    /// The directory contained no cluster data.
    Absent,
    Kept,
    Erased,
    /// The data was erased, except for the store. The store is kept because its directory is a
    /// symbolic link or a mount.
    ErasedButStore,
}

/// Stops the Skiff process that uses this data directory, and removes its containers.
///
/// Also removes Skiff's network interfaces, routes and firewall rules, unless another Skiff uses
/// this network namespace. Continues after failures, and reports them all.
pub(crate) async fn run(args: DownArgs) -> anyhow::Result<()> {
    let data_dir = std::path::absolute(&args.data_dir)?;
    let mut enabled = Vec::new();
    for service in InstalledService::all_services_with_data_dir(&data_dir).filter(|_| args.purge) {
        enabled.extend(service.enabled_unit().await?.map(|unit| (unit, service.command())));
    }
    let outcome = tear_down(args, AfterTeardown::StaysDown).await?;
    for (unit, command) in enabled {
        eprintln!("skiff: disabled {unit}; `skiff install {command}` sets it up again");
    }
    eprintln!("skiff: {}", teardown_summary(outcome, &data_dir));
    for lab in running_lab_dirs() {
        let (kind, command) = match advice::lesson_command(&lab, "stop") {
            Some(stop) => ("lesson", stop),
            None => (
                "lab",
                format!(
                    "{} lab down{}",
                    advice::command_to_run_skiff_as_root(),
                    LAB_DIR.with(&lab)
                ),
            ),
        };
        eprintln!(
            "skiff: the {kind} in {} is a separate cluster, and it still runs; `{command}` removes \
             it, with its volumes",
            lab.display()
        );
    }
    Ok(())
}

/// Like [`run`], but prints no summary, because the calling command reports the result itself.
pub(crate) async fn run_without_summary(
    args: DownArgs,
    after: AfterTeardown,
) -> anyhow::Result<()> {
    tear_down(args, after).await.map(drop)
}

async fn tear_down(args: DownArgs, after: AfterTeardown) -> anyhow::Result<TeardownOutcome> {
    preflight::require_root("skiff down")?;
    let data_dir = std::path::absolute(&args.data_dir)?;
    skiff_agent::need_own_docker(&data_dir, &args.docker_socket).await?;
    let stopped = preflight::find_lock_holder(&data_dir).is_some();
    if args.purge {
        leave_group_and_disable_services(&data_dir).await?;
    }
    stop_running_skiff(&data_dir).await?;
    // Find out whether this directory has a node, so that the summary can say that its pod network
    // was removed. The teardown below renames `agent/node-name`, so a second `skiff down` does not
    // say this again.
    let had_node = data_dir.join("agent/node-name").exists();
    let other_user = skiff_agent::network_user(&data_dir, &args.docker_socket).await;
    let mut failures = Vec::new();
    let scope = match other_user {
        Some(_) => TeardownScope::Pods,
        None if after == AfterTeardown::StartsAgain => TeardownScope::PodsAndNetwork,
        None => TeardownScope::Everything,
    };
    let removed = skiff_agent::teardown(&data_dir, &args.docker_socket, scope).await;
    let containers = removed.as_ref().map_or(0, |removed| removed.containers);
    failures.extend(removed.err().into_iter().flatten());
    match other_user {
        None => {
            let removed = skiff_proxy::teardown(&data_dir).await;
            failures.extend(removed.err().map(|error| format!("{error:#}")));
            if after == AfterTeardown::StaysDown {
                warn_of_saved_firewall_rules();
            }
        }
        Some(other) => eprintln!("skiff: {}", network_in_use_message(other, &data_dir)),
    }
    if !failures.is_empty() {
        bail!("not everything could be removed: {}", failures.join("; "));
    }
    let data = match args.purge {
        true => purge_data_dir(&data_dir)?,
        false if preflight::is_data_dir(&data_dir) => ClusterDataAfterTeardown::Kept,
        false => ClusterDataAfterTeardown::Absent,
    };
    // With `--purge`, remove the join flags from the systemd services that use this data directory.
    // Write their settings only after the data was erased, because the disk may have been full
    // before.
    for service in InstalledService::all_services_with_data_dir(&data_dir).filter(|_| args.purge) {
        service.change_master_flags(&InstalledService::REMOVE_JOIN_FLAGS)?;
    }
    if args.purge {
        super::install::forget_kept_data(&data_dir)?;
    }
    Ok(TeardownOutcome { stopped, containers, network: had_node && other_user.is_none(), data })
}

/// Warns about saved firewall files that would restore Skiff's rules at the next boot. No agent
/// would replace those rules, so they would keep claiming the ports of Services and pods.
fn warn_of_saved_firewall_rules() {
    for file in skiff_network_pods::firewall::saved_copies() {
        let file = file.display();
        eprintln!("skiff: warning: {file} has a copy of Skiff's rules; save the firewall again");
    }
}

/// Removes a master from its Raft group, and disables the systemd services of its data directory.
/// Otherwise the next boot would bootstrap a new cluster.
///
/// If the master cannot leave the group, this only prints a warning, so that the caller continues.
pub(super) async fn leave_group_and_disable_services(data_dir: &Path) -> anyhow::Result<()> {
    let is_running = preflight::find_lock_holder(data_dir).is_some();
    let leave = async |is_running| repair::leave(Master { data_dir, is_running }).await;
    let has_moved = super::install::master_dir().is_some_and(|installed_dir| {
        !skiff_util::files::is_same_place(&installed_dir, data_dir)
            && skiff_lifecycle::disk::is_same_member(&installed_dir, data_dir)
    });
    // A master should leave its Raft group while it is still running, so that the other masters
    // keep their quorum. However, the master's process exits with an error once it has left. If
    // Skiff runs in its container, that exit would stop the container, and with it this command. So
    // in a container, the master is stopped first and leaves the group afterwards.
    let leaves_now = is_running && crate::published::container_name().is_none();
    let mut leave_result =
        if leaves_now { leave(true).await } else { Ok(repair::Outcome::NeedsStop) };
    for service in InstalledService::all_services_with_data_dir(data_dir) {
        service.disable().await?;
    }
    stop_running_skiff(data_dir).await?;
    if matches!(leave_result, Ok(repair::Outcome::NeedsStop))
        && preflight::is_data_dir(data_dir)
        && !has_moved
    {
        let _locked = preflight::LockedDataDir::create_and_lock(data_dir)?;
        leave_result = leave(false).await;
    }
    match leave_result {
        Ok(repair::Outcome::Done(lines)) => {
            lines.iter().for_each(|line| eprintln!("skiff: {line}"))
        }
        Ok(repair::Outcome::NeedsStop) => {}
        Err(error) => eprintln!("skiff: warning: {error:#}"),
    }
    Ok(())
}

/// Describes in one line what `skiff down` has stopped, removed and erased.
fn teardown_summary(outcome: TeardownOutcome, dir: &Path) -> String {
    let TeardownOutcome { stopped, containers, network, data } = outcome;
    let dir = dir.display();
    let mut done = Vec::new();
    if stopped {
        done.push("stopped Skiff".to_owned());
    }
    if containers > 0 || network {
        let plural = if containers == 1 { "" } else { "s" };
        let network = if network { " and the pod network" } else { "" };
        done.push(format!("removed {containers} container{plural}{network}"));
    }
    let data_note = match data {
        ClusterDataAfterTeardown::Absent if done.is_empty() => format!("nothing found in {dir}"),
        ClusterDataAfterTeardown::Absent => format!("{dir} contains no data"),
        ClusterDataAfterTeardown::Kept => {
            let idle = if done.is_empty() { "nothing was running; " } else { "" };
            format!(
                "{idle}the data stays in {dir}, and `skiff down --purge` erases it, with its \
                 volumes and backups"
            )
        }
        ClusterDataAfterTeardown::Erased => {
            format!("erased {dir}, with the cluster's data, volumes and backups")
        }
        ClusterDataAfterTeardown::ErasedButStore => {
            format!("erased {dir}, except the store and its keys")
        }
    };
    done.push(data_note);
    done.join("; ")
}

/// Returns the directories of the labs that run on this machine. A running lab is recognized by its
/// process `skiff lab front --dir DIR`.
fn running_lab_dirs() -> Vec<PathBuf> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let labs = processes.filter_map(|process| {
        let line = std::fs::read(process.path().join("cmdline")).ok()?;
        match Vec::from_iter(line.split(|byte| *byte == 0))[..] {
            [_, b"lab", b"front", b"--dir", dir, ..] => Some(PathBuf::from(OsStr::from_bytes(dir))),
            _ => None,
        }
    });
    // Skip labs that run in a container. Their processes are visible here, but their directories
    // are not.
    labs.filter(|dir| dir.join("lab.json").exists()).collect()
}

/// Explains that the network was not removed, because another Skiff or its pods still use it.
fn network_in_use_message(other: NetworkUser, data_dir: &Path) -> String {
    let what = match other {
        NetworkUser::Node => "a skiff with another data directory runs here",
        NetworkUser::Pods => "pods of a skiff with another data directory run here",
    };
    format!(
        "{what}; its network is left alone. If you meant to remove that skiff, specify its \
         directory: --data-dir was {}",
        data_dir.display()
    )
}

async fn stop_running_skiff(data_dir: &Path) -> anyhow::Result<()> {
    let Some(holder) = preflight::find_lock_holder(data_dir) else { return Ok(()) };
    let LockHolder::Process(pid) = holder else {
        bail!(
            "{} is in use by a process that cannot be seen from here; run `skiff down` in that \
             process's PID namespace, or on the machine where it runs",
            data_dir.display()
        )
    };
    kill(pid, Signal::SIGTERM).with_context(|| format!("cannot stop the skiff process {pid}"))?;
    let deadline = skiff_util::clock::after(Instant::now(), STOP_TIMEOUT);
    while preflight::find_lock_holder(data_dir) == Some(holder) {
        if Instant::now() > deadline {
            bail!("the skiff process {pid} does not stop; kill it and run `skiff down` again");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Deletes Skiff's files from `dir`, but only if Skiff has run in that directory. This way, a
/// mistyped path cannot delete a saved copy of the keys.
fn purge_data_dir(dir: &Path) -> anyhow::Result<ClusterDataAfterTeardown> {
    let error_context = || format!("cannot purge {}", dir.display());
    let has_data = preflight::is_data_dir(dir);
    if has_data {
        let _locked = preflight::LockedDataDir::create_and_lock(dir)?;
        keep_kubeconfig_of_other_clusters(dir)?;
        keep_recovery_key(dir)?;
        let claims = skiff_agent::volume::claims::on_disk(dir);
        if !claims.is_empty() {
            eprintln!("skiff: erasing the volumes of {}", claims.join(", "));
        }
        announce_erasure_of_backups(dir);
        data_dir::purge(dir).with_context(error_context)?;
        if warn_if_store_survived_purge(dir) {
            return Ok(ClusterDataAfterTeardown::ErasedButStore);
        }
    } else if !data_dir::entries(dir).with_context(error_context)?.is_empty() {
        bail!(
            "{} does not look like a data directory of Skiff, so it is left alone. If it is a \
             data directory, create the file {LOCK_FILE} in it",
            dir.display()
        );
    }
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let remaining: Vec<_> = entries.map(|entry| entry.file_name().display().to_string()).collect();
    if !remaining.is_empty() {
        let dir = dir.display();
        let remaining = remaining.join(", ");
        eprintln!(
            "skiff: {dir} still contains files, links or mounts that Skiff did not make: \
             {remaining}"
        );
    }
    Ok(if has_data { ClusterDataAfterTeardown::Erased } else { ClusterDataAfterTeardown::Absent })
}

/// Tells the user if the purge of the data directory `dir` is about to erase scheduled backups.
pub(crate) fn announce_erasure_of_backups(dir: &Path) {
    let backups_dir = dir.join(data_dir::BACKUPS_DIR);
    let entries = data_dir::entries(dir).unwrap_or_default();
    if entries.iter().any(|entry| entry.starts_with(&backups_dir)) {
        eprintln!("skiff: erasing the backups in {}", backups_dir.display());
    }
}

/// Renames `admin.kubeconfig` before a purge if the file may have entries for other clusters. It
/// could contain the only copy of their credentials.
pub(crate) fn keep_kubeconfig_of_other_clusters(dir: &Path) -> anyhow::Result<()> {
    let path = dir.join(kubeconfig::FILE);
    let has_only_ours = kubeconfig::read(&path).is_ok_and(|file| {
        items(&file["clusters"]).iter().all(|cluster| cluster["name"] == kubeconfig::CLUSTER)
    });
    if has_only_ours || path.is_symlink() {
        return Ok(());
    }
    let new_path =
        dir.join(format!("kept-{}.kubeconfig", skiff_util::clock::now().as_millisecond()));
    skiff_util::files::rename(&path, &new_path)
        .with_context(|| format!("cannot rename {} to keep it", path.display()))?;
    eprintln!(
        "skiff: the kubeconfig may contain credentials for other clusters, so it was renamed; \
         your entries in {} are now in {}",
        kubeconfig::FILE,
        new_path.display()
    );
    Ok(())
}

/// Renames a recovery key that the user has not taken away, so that it survives a purge. Skiff
/// cannot know all copies of its backups, and this file may be their only key. The new name also
/// keeps the next cluster in `dir` from adopting the key.
fn keep_recovery_key(dir: &Path) -> anyhow::Result<()> {
    let Some(path) = recovery::file_to_take_away(dir) else { return Ok(()) };
    let new_path = dir.join(format!("kept-{}.key", skiff_util::clock::now().as_millisecond()));
    skiff_util::files::rename(&path, &new_path)
        .with_context(|| format!("cannot rename {} to keep it", path.display()))?;
    eprintln!(
        "skiff: the recovery key is now in {}, because backups in other places need it; if you \
         have no such backups, delete the file",
        new_path.display()
    );
    Ok(())
}

/// Tells the user if the store in `dir` still exists after a purge. Returns true in that case.
pub(crate) fn warn_if_store_survived_purge(dir: &Path) -> bool {
    let is_kept = data_dir::holds_store(dir);
    if is_kept {
        eprintln!(
            "skiff: {dir}/store is a link or a mount, so the store and its keys are kept. Do \
             the following only if you want to give the cluster up and erase its volumes: \
             delete the store's content and run `skiff down --purge --data-dir {}`",
            quote(dir),
            dir = dir.display()
        );
    }
    is_kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_purge_keeps_the_recovery_key_that_the_user_has_not_taken_away() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        std::fs::write(dir.join(LOCK_FILE), "").unwrap();
        let key = recovery::RecoveryKey::create(&dir.join(recovery::TAKE_AWAY_FILE)).unwrap();
        key.save(dir).unwrap();
        for _ in 0..2 {
            purge_data_dir(dir).unwrap();
        }
        let left = Vec::from_iter(dir.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        assert_eq!(left.len(), 1, "{left:?}");
        assert!(recovery::RecoveryKey::read(&left[0]).unwrap() == key);
        assert!(recovery::file_to_take_away(dir).is_none());
    }

    #[test]
    fn the_summary_tells_the_outcomes_apart() {
        for (stopped, containers, network, data, expected) in [
            (false, 0, false, ClusterDataAfterTeardown::Absent, "nothing found in /d"),
            (
                false,
                0,
                false,
                ClusterDataAfterTeardown::Kept,
                "nothing was running; the data stays in /d",
            ),
            (false, 0, false, ClusterDataAfterTeardown::Erased, "erased /d, with"),
            (
                false,
                1,
                false,
                ClusterDataAfterTeardown::Absent,
                "removed 1 container; /d contains no data",
            ),
            (
                false,
                0,
                true,
                ClusterDataAfterTeardown::Kept,
                "removed 0 containers and the pod network; the data",
            ),
            (
                true,
                0,
                false,
                ClusterDataAfterTeardown::ErasedButStore,
                "stopped Skiff; erased /d, except",
            ),
        ] {
            let text = teardown_summary(
                TeardownOutcome { stopped, containers, network, data },
                Path::new("/d"),
            );
            assert!(text.starts_with(expected), "{text}");
        }
    }
}
