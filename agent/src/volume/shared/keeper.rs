//! Applies assignments to the machine, and restores the last one after a restart.
//!
//! The order fails closed: exports end before the state forgets them, and begin after the
//! guard is loaded and the state is on disk.
//!
//! The agent's server has confirmed an assignment's sender before it arrives here. Another machine
//! gets an export only if it runs one of the volume's pods and has loaded its guard.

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
use skiff_hostnet::nft;
use skiff_hostnet::notices::TableNotices;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::warn;

use super::state::{Export, LOOPBACK, State};
use super::{DIR, PLUGIN, answer, guard, nas, server};
use crate::volume::local::Stored;
use crate::volume::mount_points::{NfsMount, is_mount_point, nfs_below};
use crate::volume::mounts::{ensure_dir, in_host_namespace};
use crate::volume::{blocking, persistent};

const STATE_FILE: &str = "state.json";
/// Pause after a failure to restore the guard or the exports.
const RETRY: Duration = Duration::from_secs(5);

/// An assignment, and the channel for its result.
pub(super) type Job = (Assignment, oneshot::Sender<anyhow::Result<Report>>);

pub(super) struct Keeper {
    data_dir: PathBuf,
    node: String,
    address: IpAddr,
    state: State,
    used_tx: watch::Sender<BTreeMap<String, Used>>,
    /// The exports that this process has given to the server.
    granted: BTreeMap<String, Export>,
    /// The guard as it is loaded, and the notices of its removal.
    guard: Option<(Vec<Value>, TableNotices)>,
}

impl Keeper {
    /// Reads the state, and loads its guard.
    pub(super) async fn open(data_dir: &Path, node: &str, address: IpAddr) -> anyhow::Result<Self> {
        let state = load(data_dir);
        let mut keeper = Self {
            data_dir: data_dir.to_owned(),
            node: node.to_owned(),
            address,
            used_tx: watch::Sender::new(answer::checked(&state, node)),
            state,
            granted: BTreeMap::new(),
            guard: None,
        };
        keeper.ensure_guard().await?;
        if keeper.guard.is_none() && data_dir.join(DIR).join(STATE_FILE).exists() {
            // A saved ruleset may have brought an old guard back.
            let _ = nft::apply(guard::plan_removal(address)).await;
        }
        Ok(keeper)
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, Used>> {
        self.used_tx.subscribe()
    }

    pub(super) async fn run(mut self, mut jobs_rx: mpsc::Receiver<Job>) {
        loop {
            let restored = self.restore().await;
            if let Err(error) = &restored {
                warn!(error = format!("{error:#}"), "shared volumes are not served");
            }
            tokio::select! {
                job = jobs_rx.recv() => {
                    let Some((desired, report_tx)) = job else { return };
                    let _ = report_tx.send(self.apply(&desired).await);
                }
                () = self.guard_removed() => self.guard = None,
                () = tokio::time::sleep(RETRY), if restored.is_err() => {}
            }
        }
    }

    async fn restore(&mut self) -> anyhow::Result<()> {
        self.ensure_guard().await?;
        let failure = self.ensure_exports().await.pop_first();
        failure.map_or(Ok(()), |(name, why)| Err(anyhow::anyhow!("volume {name}: {why}")))
    }

    async fn apply(&mut self, desired: &Assignment) -> anyhow::Result<Report> {
        let mut next = self.state.plan(desired);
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
            if next.lacks_export(&self.node, name, held) {
                if let Some(why) = server::obstacle().await {
                    failures.insert(name.clone(), why.to_owned());
                } else {
                    next.exports.insert(name.clone(), export.admit(held, next.owners.get(name)));
                }
            }
            if !next.exports.contains_key(name) {
                next.direct.insert(name.clone());
            }
        }
        self.change_to(next).await?;
        self.ensure_guard().await?;
        failures.extend(self.ensure_exports().await);
        self.used_tx.send_replace(answer::checked(&self.state, &self.node));
        let report = desired.held.iter().map(|(name, held)| {
            (name.clone(), self.answer(name, held, paths.get(name), failures.get(name)))
        });
        Ok(report.collect())
    }

    /// The access of each client of a volume. Those that have to wait are left out.
    fn answer(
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
                    "volume {name} is ReadWriteOnce and in use on node {owner}; end its pods \
                     there, or use a claim with ReadWriteMany"
                )));
            }
            let is_direct = client == Client::SameDisk && (export.is_none() || node != home);
            if let Some(path) = path.filter(|_| is_direct) {
                return Some(Access::Directory(path.clone()));
            }
            if let Some(why) = failure {
                return Some(Access::Refused(format!(
                    "node {home} cannot share volume {name}: {why}"
                )));
            }
            let export =
                export.filter(|export| node == home || export.clients.contains_key(node))?;
            Some(Access::Nfs(
                if node == home { LOOPBACK } else { self.address },
                export.path.clone(),
            ))
        };
        let clients = held.clients.iter();
        clients.filter_map(|(node, client)| Some((node.clone(), access(node, *client)?))).collect()
    }

    /// Ends the exports that `next` lacks, and stores it.
    async fn change_to(&mut self, next: State) -> anyhow::Result<()> {
        if next == self.state {
            return Ok(());
        }
        self.granted.retain(|name, export| next.exports.get(name) == Some(&*export));
        end_exports(&self.state, &next).await?;
        let dir = self.data_dir.join(DIR);
        let json = serde_json::to_vec(&next)?;
        let write = move || {
            ensure_dir(&dir, 0o700)?;
            skiff_files::replace(&dir.join(STATE_FILE), &json, skiff_files::Access::Private)
        };
        blocking(write).await.context("cannot store the state of shared volumes")?;
        self.state = next;
        Ok(())
    }

    /// Makes the server run with the state's exports. Returns the failures by volume.
    async fn ensure_exports(&mut self) -> BTreeMap<String, String> {
        let exports = &self.state.exports;
        let mut failures = BTreeMap::new();
        if exports.is_empty() {
            return failures;
        }
        if let Err(why) = server::store(exports).and_then(|()| server::ensure_running()).await {
            return exports.keys().map(|name| (name.clone(), why.to_string())).collect();
        }
        if self.granted.is_empty() {
            server::order_shutdown().await;
        }
        for (name, export) in exports {
            if self.granted.contains_key(name) {
                continue;
            }
            if let Err(error) = server::grant(name, export).await {
                failures.insert(name.clone(), error.to_string());
            } else {
                self.granted.insert(name.clone(), export.clone());
            }
        }
        failures
    }

    async fn ensure_guard(&mut self) -> anyhow::Result<()> {
        let table = guard::plan_table(&self.state, &self.node, self.address);
        if self.guard.as_ref().map_or(table.is_empty(), |loaded| loaded.0 == table) {
            return Ok(());
        }
        let notices = TableNotices::subscribe(guard::TABLE).context("cannot watch nftables")?;
        let commands =
            if table.is_empty() { guard::plan_removal(self.address) } else { table.clone() };
        nft::apply(commands).await.context("cannot keep pods from the NFS servers")?;
        self.guard = (!table.is_empty()).then_some((table, notices));
        Ok(())
    }

    /// Waits until another program has removed something of the guard.
    async fn guard_removed(&mut self) {
        let Some((_, notices)) = &mut self.guard else { return std::future::pending().await };
        while notices.changed().await.is_ok_and(|touched| !touched.own) {}
    }
}

/// Removes exports, guard and mounts of the node in `data_dir`. The state stays for the node's
/// next start, and the NFS server keeps running: it may have other exports.
pub(crate) async fn teardown(data_dir: &Path) -> anyhow::Result<()> {
    let state = load(data_dir);
    end_exports(&state, &State::default()).await?;
    let exported = (!state.exports.is_empty()).then_some(&LOOPBACK);
    if let Some(address) = state.servers.values().chain(&state.retired).next().or(exported) {
        nft::apply(guard::plan_removal(*address)).await?;
    }
    Ok(nas::unmount_all(data_dir).await?)
}

/// Forgets the former addresses of servers that no mount of a shared volume uses. They may
/// belong to another NFS server, whose connections the home must not get.
async fn drop_unused_addresses(state: &mut State) -> io::Result<()> {
    if !state.former.is_empty() {
        let mounts = blocking(|| in_host_namespace(|| nfs_below(Path::new("/")))).await?;
        let is_shared = |mount: &&NfsMount| mount.point.iter().any(|part| part == PLUGIN);
        let used = Vec::from_iter(mounts.iter().filter(is_shared).filter_map(|mount| mount.server));
        state.former.retain(|address, _| used.contains(address));
    }
    Ok(())
}

async fn end_exports(observed: &State, desired: &State) -> io::Result<()> {
    server::revoke(&observed.exports, &desired.exports).await?;
    if desired.exports.is_empty() && !observed.exports.is_empty() {
        server::store(&desired.exports).await?;
        server::forget_order().await;
    }
    Ok(())
}

/// The stored state. The next assignment replaces one that is damaged.
pub(super) fn load(data_dir: &Path) -> State {
    let file = data_dir.join(DIR).join(STATE_FILE);
    let Ok(json) = std::fs::read(&file) else { return State::default() };
    let state = serde_json::from_slice(&json);
    state.inspect_err(|error| warn!(file = %file.display(), %error, "ignored")).unwrap_or_default()
}

/// Creates or mounts the volume. Returns an export of it without clients.
async fn open_volume(data_dir: &Path, held: &Held) -> io::Result<Export> {
    let stored = Stored::of(&held.volume, &persistent::volumes_dir(data_dir))?;
    // Its content is on the way, and an empty volume with a limit would take the space twice.
    if matches!(Transfer::of(&held.volume), Some(Transfer::Restore)) && !stored.path().exists() {
        return Err(io::Error::other(blocked(&held.volume).unwrap_or_default()));
    }
    let limit = size_limit(&held.volume);
    blocking(move || {
        // The server knows a directory by its path without links.
        let path = stored.open(limit)?.canonicalize()?;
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
    use crate::pod::testing::typed;

    #[tokio::test]
    async fn only_a_new_volume_is_created() {
        let dir = tempfile::tempdir().unwrap();
        for (notes, is_new) in [
            (json!({CREATED: "true"}), false),
            (json!({TRANSFER: Transfer::Restore.to_string()}), false),
            (json!({}), true),
        ] {
            let volume = typed(json!({"metadata": {"name": "v", "annotations": notes}}));
            let opened = open_volume(dir.path(), &Held { volume, ..Held::default() }).await;
            assert_eq!(
                [opened.is_ok(), dir.path().join("volumes/v").exists()],
                [is_new; 2],
                "{notes}"
            );
        }
    }

    #[tokio::test]
    async fn a_former_address_without_a_mount_is_not_translated() {
        let mut state: State = typed(json!({"former": {"192.0.2.9": "home"}}));
        drop_unused_addresses(&mut state).await.unwrap();
        assert_eq!(state, State::default());
    }
}
