//! Records a master's store and Raft group in `DATA/store.json`.
//!
//! With this record, Skiff notices that the store was lost, and can repair the master.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skiff_apiserver::cluster_id::Stamp;
use skiff_store::Store;

use super::membership::FIRST_MEMBER_ID;
use super::{has_cluster, has_joined, write_atomically};

pub(crate) const FILE: &str = "store.json";

/// A marker file that exists if this master has ever had the file `store.json`. It shows whether a
/// missing `store.json` was removed on purpose or has never existed.
pub(crate) const KNOWN_MARKER: &str = "store.known";

/// The kind of store that contains a cluster's state.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Backend {
    BuiltIn,
    Etcd,
}

/// The content of the file `store.json`. A master records its store, Raft group and cluster in this
/// file. A stored file may have only some of the fields.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    pub(crate) member: u64,
    /// The id of the Raft group, in hexadecimal digits.
    pub(crate) group: String,
    pub(crate) backend: Option<Backend>,
    /// The id of the cluster. See [`Stamp::cluster`].
    pub(crate) cluster: Option<String>,
    /// The store's revision at the last start, clean stop or change of members.
    pub(crate) revision: u64,
    /// The path of the data directory. A copy of the directory can be recognized, because it has a
    /// different path.
    pub(crate) path: Option<String>,
    /// This master's address at its last start.
    pub(crate) address: Option<SocketAddr>,
    /// The addresses of all members of the Raft group by member id, including this master.
    pub(crate) members: BTreeMap<u64, String>,
    /// The new network addresses of other masters, by member id, as given to
    /// `skiff member set-address`. An entry is kept until the Raft group has saved a changed
    /// address for that master.
    pub(crate) moved: BTreeMap<u64, String>,
}

impl Record {
    /// Reads `store.json` from the data directory. Returns `None` if this master has never had a
    /// cluster.
    ///
    /// The master did have a cluster if the file is unreadable, or if a store exists without the
    /// file. The result then has default values.
    pub(crate) fn read(data_dir: &Path) -> Option<Self> {
        if has_cluster(data_dir) {
            let text = std::fs::read(data_dir.join(FILE)).unwrap_or_default();
            return Some(serde_json::from_slice(&text).unwrap_or_default());
        }
        // The data directory of a master that uses etcd may lack `store.json`. Recognize such a
        // master by its files: it has keys and a kubeconfig, but no built-in store.
        let has = |name| data_dir.join(name).symlink_metadata().is_ok();
        let has_used_etcd = has("admin.kubeconfig")
            && has("pki")
            && !has(KNOWN_MARKER)
            && !has("store")
            && !has_joined(data_dir);
        has_used_etcd.then(|| Self { backend: Some(Backend::Etcd), ..Self::default() })
    }

    /// Creates the content of `store.json` for a store that was just restored from a backup, and
    /// has not been started yet.
    pub(crate) fn for_restored_store(revision: u64, address: Option<SocketAddr>) -> Self {
        let backend = Some(Backend::BuiltIn);
        let members = [(FIRST_MEMBER_ID, String::new())].into();
        Self { member: FIRST_MEMBER_ID, backend, revision, address, members, ..Self::default() }
    }

    pub(crate) fn is_restored_but_never_started(&self) -> bool {
        self.member == FIRST_MEMBER_ID && self.group.is_empty()
    }

    /// Whether this master is the only member of its Raft group.
    pub(crate) fn is_only_raft_member(&self) -> bool {
        self.members.keys().eq([&self.member])
    }

    /// Copies the member id, the Raft group, the cluster id, the revision and the members from an
    /// open store into this record.
    pub(crate) fn update_from_store(&mut self, store: &Store) {
        self.member = store.stats().member;
        self.group = format!("{:016x}", store.group());
        self.backend = Some(if store.is_etcd() { Backend::Etcd } else { Backend::BuiltIn });
        self.cluster = Stamp::of(store).map(|stamp| stamp.cluster).or(self.cluster.take());
        self.revision = self.revision.max(store.revision().0);
        let members = store.members().into_iter().map(|member| (member.id, member.contact.address));
        let members = BTreeMap::from_iter(members);
        self.moved.retain(|id, _| members.get(id) == self.members.get(id));
        self.members = members;
    }

    /// Updates the file `store.json` from the store of a running master. When the master starts,
    /// `address` is its current address, which is saved too.
    pub(crate) fn update_on_disk(
        data_dir: &Path,
        store: &Store,
        address: Option<SocketAddr>,
    ) -> anyhow::Result<()> {
        let old_record = Self::read(data_dir);
        let mut record = old_record.clone().unwrap_or_default();
        record.update_from_store(store);
        record.address = address.or(record.address);
        record.path = data_dir.canonicalize().ok().map(|path| path.display().to_string());
        match record.save(data_dir) {
            // Only warn, because a master must be able to start on a nearly full disk. The old
            // `store.json` is enough for the file's main purpose, which is to notice if the store
            // disappears.
            Err(error) if old_record.is_some() => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot update store.json, so the record of the store is outdated"
                );
                Ok(())
            }
            saved => saved,
        }
    }

    pub(crate) fn save(&self, data_dir: &Path) -> anyhow::Result<()> {
        write_atomically(&data_dir.join(FILE), &serde_json::to_vec_pretty(self)?)?;
        write_atomically(&data_dir.join(KNOWN_MARKER), b"")
    }

    /// Whether another master is in the Raft group that `store.json` names. `stamp` contains the
    /// cluster ID and the group ID that the other master has sent.
    pub(crate) fn matches_raft_group(&self, stamp: &Stamp) -> bool {
        self.group == format!("{:016x}", stamp.group()) && self.matches_cluster(stamp)
    }

    /// Whether another master's cluster ID in `stamp` equals the cluster ID in `store.json`. This
    /// is also true if the file has no cluster ID.
    pub(crate) fn matches_cluster(&self, stamp: &Stamp) -> bool {
        self.cluster.as_ref().is_none_or(|recorded| *recorded == stamp.cluster)
    }

    /// The address of this master.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.address.or_else(|| self.members.get(&self.member)?.parse().ok())
    }

    /// Returns the addresses at which the other masters may be listening.
    pub(crate) fn peer_addresses(&self) -> impl Iterator<Item = String> {
        let others = self.members.iter().filter(|(id, _)| **id != self.member);
        others.chain(&self.moved).map(|(_, address)| address.clone())
    }

    /// Whether `data_dir` is a copy of another data directory. In a copy, `store.json` contains the
    /// path of a different directory, and that directory still has a cluster.
    pub(crate) fn is_copy_of_other_data_dir(&self, data_dir: &Path) -> bool {
        let original = self.path.as_ref().map(PathBuf::from);
        original.is_some_and(|original| {
            has_cluster(&original) && !skiff_util::files::is_same_place(&original, data_dir)
        })
    }
}
