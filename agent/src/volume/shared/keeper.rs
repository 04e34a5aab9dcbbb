//! Keeps this machine's NFS server and firewall in line with the controllers' instructions about
//! shared volumes.
//!
//! The controllers send each node an *assignment*. It says which shared volumes the node must
//! serve, and how to reach the volumes of its pods. To serve a volume, the node adds an *export*.
//! An export is a directory that the node's NFS server offers to certain clients. The agent stores
//! the resulting state on disk, and restores it after a restart.
//!
//! The order of the steps makes sure that a crash leaves no unwanted access. An export is removed
//! before the stored state forgets it. An export is added only after the firewall table is loaded
//! and the state is on disk.
//!
//! The agent's HTTP server has already verified the sender of each assignment. Another machine may
//! mount a volume only if it runs one of the volume's pods and has loaded its own firewall table.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use futures::TryFutureExt as _;
use serde_json::Value;
use skiff_api::shared_volume::{Access, Assignment, Client, Held, Report, Used};
use skiff_api::volume::size_limit;
use skiff_api::volume_transfer::{Transfer, blocked};
use skiff_network_host::nft;
use skiff_network_host::notices::TableNotices;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::warn;

use super::state::{Export, LOOPBACK, State};
use super::{PLUGIN, SHARED_STATE_DIR, answer, guard, nas, server};
use crate::volume::local::StoredVolume;
use crate::volume::mount_points::{NfsMount, is_mount_point, nfs_mounts_below};
use crate::volume::mounts::{ensure_dir, in_host_namespace};
use crate::volume::{persistent, run_blocking};

const STATE_FILE: &str = "state.json";
/// The delay between attempts to restore the NFS exports of shared volumes and their firewall
/// rules.
const RESTORE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A request from the controllers, and the channel for its result. The request says which shared
/// volumes this node must serve and use.
pub(super) type AssignmentJob = (Assignment, oneshot::Sender<anyhow::Result<Report>>);

/// The task that keeps this node's NFS exports and firewall table in line with the controllers'
/// latest instructions about shared volumes.
pub(super) struct SharedVolumeManager {
    data_dir: PathBuf,
    node: String,
    address: IpAddr,
    state: State,
    used_tx: watch::Sender<BTreeMap<String, Used>>,
    /// The exports that this process has already added to the running NFS server.
    active_exports: BTreeMap<String, Export>,
    /// The commands of the currently loaded firewall table, and a subscription to changes of that
    /// table.
    firewall: Option<(Vec<Value>, TableNotices)>,
}

impl SharedVolumeManager {
    /// Reads the stored state, and loads the firewall table for that state.
    pub(super) async fn open(data_dir: &Path, node: &str, address: IpAddr) -> anyhow::Result<Self> {
        let state = load_state(data_dir);
        let mut manager = Self {
            data_dir: data_dir.to_owned(),
            node: node.to_owned(),
            address,
            used_tx: watch::Sender::new(answer::volumes_with_checked_nfs_sources(&state, node)),
            state,
            active_exports: BTreeMap::new(),
            firewall: None,
        };
        manager.ensure_firewall_table().await?;
        if manager.firewall.is_none() && data_dir.join(SHARED_STATE_DIR).join(STATE_FILE).exists() {
            // No table is needed, but a saved nftables ruleset may have restored an old table at
            // boot. Remove it.
            let _ = nft::apply(guard::plan_table_removal(address)).await;
        }
        Ok(manager)
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, Used>> {
        self.used_tx.subscribe()
    }

    pub(super) async fn run(mut self, mut jobs_rx: mpsc::Receiver<AssignmentJob>) {
        loop {
            let restored = self.restore_firewall_and_exports().await;
            if let Err(error) = &restored {
                warn!(
                    error = format!("{error:#}"),
                    "cannot serve the shared volumes of this node; Skiff will try again"
                );
            }
            tokio::select! {
                job = jobs_rx.recv() => {
                    let Some((desired, report_tx)) = job else { return };
                    let _ = report_tx.send(self.apply_shared_volume_assignment(&desired).await);
                }
                () = self.wait_for_firewall_removal() => self.firewall = None,
                () = tokio::time::sleep(RESTORE_RETRY_DELAY), if restored.is_err() => {}
            }
        }
    }

    async fn restore_firewall_and_exports(&mut self) -> anyhow::Result<()> {
        self.ensure_firewall_table().await?;
        match self.ensure_exports().await.pop_first() {
            Some((name, reason)) => Err(anyhow::anyhow!("volume {name}: {reason}")),
            None => Ok(()),
        }
    }

    async fn apply_shared_volume_assignment(
        &mut self,
        desired: &Assignment,
    ) -> anyhow::Result<Report> {
        let mut next = self.state.plan_next_state(desired);
        drop_unused_addresses(&mut next).await?;
        let mut paths = BTreeMap::new();
        let mut failures = BTreeMap::new();
        for (name, held) in &desired.held {
            let export = match open_volume(&self.data_dir, held).await {
                Ok(export) => export,
                Err(error) => {
                    failures.insert(name.clone(), error.to_string());
                    continue;
                }
            };
            paths.insert(name, export.path.clone());
            if next.must_start_serving_over_nfs(&self.node, name, held) {
                if let Some(reason) = server::reason_export_is_impossible().await {
                    failures.insert(name.clone(), reason.to_owned());
                } else {
                    next.exports.insert(
                        name.clone(),
                        export.with_allowed_clients(held, next.owners.get(name)),
                    );
                }
            }
            if !next.exports.contains_key(name) {
                next.direct.insert(name.clone());
            }
        }
        self.switch_to_state(next).await?;
        self.ensure_firewall_table().await?;
        failures.extend(self.ensure_exports().await);
        self.used_tx
            .send_replace(answer::volumes_with_checked_nfs_sources(&self.state, &self.node));
        let report = desired.held.iter().map(|(name, held)| {
            (
                name.clone(),
                self.plan_volume_access_for_each_node(
                    name,
                    held,
                    paths.get(name),
                    failures.get(name),
                ),
            )
        });
        Ok(report.collect())
    }

    /// Decides how each node can reach a volume that is stored on this node. The choices are as a
    /// directory, over NFS, or not at all. The result covers the nodes whose pods use the volume. A
    /// node is left out if the NFS server does not offer the volume to it yet.
    fn plan_volume_access_for_each_node(
        &self,
        name: &str,
        held: &Held,
        path: Option<&String>,
        failure: Option<&String>,
    ) -> BTreeMap<String, Access> {
        let home = &self.node;
        let export = self.state.exports.get(name);
        let access = |node: &String, client: Client| {
            if let Some(owner) = self.state.owners.get(name).filter(|owner| *owner != node) {
                return Some(Access::Refused(format!(
                    "volume {name} is ReadWriteOnce and in use on node {owner}; stop the \
                     volume's pods on that node, or use a claim with ReadWriteMany"
                )));
            }
            let is_direct = client == Client::SameDisk && (export.is_none() || node != home);
            if let Some(path) = path.filter(|_| is_direct) {
                return Some(Access::Directory(path.clone()));
            }
            if let Some(reason) = failure {
                return Some(Access::Refused(format!(
                    "node {home} cannot share volume {name}: {reason}"
                )));
            }
            let export =
                export.filter(|export| node == home || export.clients.contains_key(node))?;
            let server = if node == home { LOOPBACK } else { self.address };
            Some(Access::Nfs(server, export.path.clone()))
        };
        let clients = held.clients.iter();
        clients.filter_map(|(node, client)| Some((node.clone(), access(node, *client)?))).collect()
    }

    /// Makes `next` the current state of the shared volumes. First tells the NFS server to stop
    /// offering the volumes that `next` no longer exports. Then writes `next` to disk.
    async fn switch_to_state(&mut self, next: State) -> anyhow::Result<()> {
        if next == self.state {
            return Ok(());
        }
        self.active_exports.retain(|name, export| next.exports.get(name) == Some(&*export));
        remove_outdated_nfs_exports(&self.state, &next).await?;
        let dir = self.data_dir.join(SHARED_STATE_DIR);
        let json = serde_json::to_vec(&next)?;
        let write = move || {
            ensure_dir(&dir, 0o700)?;
            skiff_util::files::replace(
                &dir.join(STATE_FILE),
                &json,
                skiff_util::files::Access::Private,
            )
        };
        run_blocking(write).await.context("cannot store the state of shared volumes")?;
        self.state = next;
        Ok(())
    }

    /// Makes sure that the NFS server runs and has all exports of the current state. Returns an
    /// error message for each volume that could not be exported.
    async fn ensure_exports(&mut self) -> BTreeMap<String, String> {
        let exports = &self.state.exports;
        let mut failures = BTreeMap::new();
        if exports.is_empty() {
            return failures;
        }
        if let Err(error) =
            server::write_exports_file(exports).and_then(|()| server::ensure_running()).await
        {
            return exports.keys().map(|name| (name.clone(), error.to_string())).collect();
        }
        if self.active_exports.is_empty() {
            server::ensure_nfs_server_stops_last().await;
        }
        for (name, export) in exports {
            if self.active_exports.contains_key(name) {
                continue;
            }
            if let Err(error) = server::add_export(name, export).await {
                failures.insert(name.clone(), error.to_string());
            } else {
                self.active_exports.insert(name.clone(), export.clone());
            }
        }
        failures
    }

    async fn ensure_firewall_table(&mut self) -> anyhow::Result<()> {
        let table = guard::plan_firewall_table(&self.state, &self.node, self.address);
        let is_up_to_date = match &self.firewall {
            Some((loaded_table, _)) => *loaded_table == table,
            None => table.is_empty(),
        };
        if is_up_to_date {
            return Ok(());
        }
        let notices =
            TableNotices::subscribe(guard::TABLE_NAME).context("cannot watch nftables")?;
        guard::apply_firewall_table(&table, self.address).await.context(
            "cannot load the firewall rules that keep pods from connecting directly to the NFS \
             servers",
        )?;
        self.firewall = (!table.is_empty()).then_some((table, notices));
        Ok(())
    }

    /// Waits until another process has removed the firewall table or a part of it.
    async fn wait_for_firewall_removal(&mut self) {
        let Some((_, notices)) = &mut self.firewall else { return std::future::pending().await };
        while notices.changed().await.is_ok_and(|touched| !touched.own) {}
    }
}

/// Removes the exports, the firewall table and the NAS mounts of the node in `data_dir`. The stored
/// state is kept for the node's next start. The NFS server keeps running, because it may have other
/// exports.
pub(crate) async fn teardown(data_dir: &Path) -> anyhow::Result<()> {
    let state = load_state(data_dir);
    remove_outdated_nfs_exports(&state, &State::default()).await?;
    let exported = (!state.exports.is_empty()).then_some(&LOOPBACK);
    if let Some(address) = state.servers.values().chain(&state.retired).next().or(exported) {
        nft::apply(guard::plan_table_removal(*address)).await?;
    }
    Ok(nas::unmount_all(data_dir).await?)
}

/// Forgets each old server address that no mount of a shared volume uses any more. A node that
/// serves shared volumes may change its address. The firewall then redirects NFS connections from
/// the old address to the new one. But the old address may now belong to another NFS server, whose
/// connections must not be redirected.
async fn drop_unused_addresses(state: &mut State) -> io::Result<()> {
    if !state.former.is_empty() {
        let mounts =
            run_blocking(|| in_host_namespace(|| nfs_mounts_below(Path::new("/")))).await?;
        let is_shared = |mount: &&NfsMount| mount.point.iter().any(|part| part == PLUGIN);
        let used = Vec::from_iter(mounts.iter().filter(is_shared).filter_map(|mount| mount.server));
        state.former.retain(|address, _| used.contains(address));
    }
    Ok(())
}

async fn remove_outdated_nfs_exports(observed: &State, desired: &State) -> io::Result<()> {
    server::revoke_nfs_exports(&observed.exports, &desired.exports).await?;
    if desired.exports.is_empty() && !observed.exports.is_empty() {
        server::write_exports_file(&desired.exports).await?;
        server::remove_nfs_stop_order_unit().await;
    }
    Ok(())
}

/// Reads the stored state of the shared volumes. A missing or damaged file counts as an empty
/// state. The file is written again when the controllers next tell this node about its shared
/// volumes.
pub(super) fn load_state(data_dir: &Path) -> State {
    let file = data_dir.join(SHARED_STATE_DIR).join(STATE_FILE);
    let Ok(json) = std::fs::read(&file) else { return State::default() };
    serde_json::from_slice(&json).unwrap_or_else(|error| {
        warn!(file = %file.display(), %error, "ignoring the damaged state file of shared volumes");
        State::default()
    })
}

/// Creates or mounts a shared volume on this node. Returns the NFS server's settings for offering
/// the volume's directory. The list of allowed clients is still empty.
async fn open_volume(data_dir: &Path, held: &Held) -> io::Result<Export> {
    let stored = StoredVolume::from_object(&held.volume, &persistent::volumes_dir(data_dir))?;
    // Do not create an empty volume if its files are about to be restored from a backup. A volume
    // with a size limit reserves that much disk space in advance. The empty volume and the restored
    // copy together would then need twice the space.
    if matches!(Transfer::of(&held.volume), Some(Transfer::Restore)) && !stored.path().exists() {
        return Err(io::Error::other(blocked(&held.volume).unwrap_or_default()));
    }
    let limit = size_limit(&held.volume);
    run_blocking(move || {
        // Resolve symbolic links, because the NFS server identifies a directory by its real path.
        let path = stored.open_or_create(limit)?.canonicalize()?;
        let is_file_system = in_host_namespace(|| is_mount_point(&path))?;
        Ok(Export {
            path: path.to_string_lossy().into_owned(),
            is_file_system,
            ..Export::default()
        })
    })
    .await
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_api::volume::CREATED;
    use skiff_api::volume_transfer::TRANSFER;

    use super::*;
    use crate::pod::testing::from_json;

    #[tokio::test]
    async fn only_a_new_volume_is_created() {
        let dir = tempfile::tempdir().unwrap();
        for (annotations, is_new) in [
            (json!({CREATED: "true"}), false),
            (json!({TRANSFER: Transfer::Restore.to_string()}), false),
            (json!({}), true),
        ] {
            let volume = from_json(json!({"metadata": {"name": "v", "annotations": annotations}}));
            let opened = open_volume(dir.path(), &Held { volume, ..Held::default() }).await;
            assert_eq!(
                [opened.is_ok(), dir.path().join("volumes/v").exists()],
                [is_new; 2],
                "{annotations}"
            );
        }
    }

    #[tokio::test]
    async fn a_former_address_without_a_mount_is_not_translated() {
        let mut state: State = from_json(json!({"former": {"192.0.2.9": "home"}}));
        drop_unused_addresses(&mut state).await.unwrap();
        assert_eq!(state, State::default());
    }
}
