//! Reads and writes a master's files in its data directory.
//!
//! The modules `record` and `membership` store the master's role in its cluster. The modules `keys`
//! and [`recovery_key`] handle the cluster's keys. The module [`former`] keeps the old states that
//! repairs have replaced.

pub mod former;
pub(crate) mod keys;
pub(crate) mod membership;
pub(crate) mod record;
pub mod recovery_key;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use skiff_util::files::Access;
use skiff_util::ip::Family;

/// A marker file that exists while a repair is replacing the store. The store cannot be opened
/// while this file exists.
pub(crate) const RESTORING: &str = "store/RESTORING";
/// A marker file for an outdated store. A store is outdated when a restore or a recovery has
/// created a newer Raft group. The file contains the address of a master in that group.
pub(crate) const REPLACED: &str = "store/REPLACED";
/// A marker file that exists from a start with `--force-new-group` until the next start without
/// that flag.
pub(crate) const FORCED: &str = "store/FORCED";
/// A marker file that exists if the master of this store was last started with the flag
/// `--api-only`.
pub(crate) const API_ONLY: &str = "store/API-ONLY";
/// A marker file that exists if IPv6 is the cluster's primary IP family. The store has this
/// information too, but the master must choose its address before it can open the store.
pub(crate) const PRIMARY_IPV6: &str = "primary-ipv6";

/// Returns the path of the store's directory inside the data directory.
pub fn store_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("store")
}

/// Whether the directory contains a store, not only an empty directory for it.
pub fn has_store(data_dir: &Path) -> bool {
    may_exist(&data_dir.join("store/FORMAT")) || may_exist(&data_dir.join("store/log"))
}

/// Whether the data directory belongs to a cluster, because it has a store or the record
/// `store.json`.
pub fn has_cluster(data_dir: &Path) -> bool {
    has_store(data_dir) || may_exist(&data_dir.join(record::FILE))
}

/// Whether this master has begun to join a cluster, but has not finished. It has been given a Raft
/// member id, but has never received the cluster's data.
pub(crate) fn is_joining(data_dir: &Path) -> bool {
    skiff_store::awaits_group(&store_dir(data_dir))
        && record::Record::read(data_dir).is_none_or(|record| record.cluster.is_none())
}

/// Whether this master has received a member id by joining a cluster.
pub fn has_joined(data_dir: &Path) -> bool {
    may_exist(&data_dir.join(membership::FILE))
}

/// Whether the data directory contains a normal cluster, not a test cluster from `--api-only`. The
/// two must not be mixed up. Tests create and delete objects freely, and a test cluster admits pods
/// without a ServiceAccount.
pub fn has_real_cluster(data_dir: &Path) -> bool {
    has_cluster(data_dir) && !data_dir.join(API_ONLY).exists()
}

/// Whether two data directories record the same member of the same Raft group, as a copy and its
/// original do.
pub fn is_same_member(data_dir: &Path, other_dir: &Path) -> bool {
    let member =
        |dir| record::Record::read(dir).map(|record| (record.cluster, record.group, record.member));
    member(data_dir) == member(other_dir)
}

/// The primary IP family of the master's cluster.
pub fn family(data_dir: &Path) -> Family {
    if data_dir.join(PRIMARY_IPV6).exists() { Family::V6 } else { Family::V4 }
}

pub(crate) fn set_family(data_dir: &Path, family: Family) -> anyhow::Result<()> {
    match family {
        Family::V4 => remove_durably(&data_dir.join(PRIMARY_IPV6)),
        Family::V6 => write_atomically(&data_dir.join(PRIMARY_IPV6), b""),
    }
}

/// Returns the name of the node that uses this data directory, or `None` if there is no such node.
pub(crate) fn node_name(data_dir: &Path) -> anyhow::Result<Option<String>> {
    Ok(read_trimmed(&data_dir.join("agent/node-name"))?.filter(|name| !name.is_empty()))
}

/// Whether the data directory contains files of pods, which a node has created.
pub(crate) fn has_pods(data_dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(data_dir.join("pods")).into_iter().flatten().flatten();
    entries.any(|pod| {
        skiff_util::files::data_dir::is_ours(&format!("pods/{}", pod.file_name().display()))
    })
}

/// Whether `path` exists. A path that cannot be checked counts as existing, so that an unreadable
/// file is never treated as missing.
pub(crate) fn may_exist(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

/// Reads a text file, and trims the white space around its content. Returns `None` if the file does
/// not exist.
pub(crate) fn read_trimmed(path: &Path) -> anyhow::Result<Option<String>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim().to_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Writes a file atomically. Does nothing if the file already has this content.
pub(crate) fn write_atomically(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let written = skiff_util::files::ensure(path, content, Access::Private);
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Removes a file or a directory tree if it exists, and syncs the removal to disk.
pub(crate) fn remove_durably(path: &Path) -> anyhow::Result<()> {
    if path.symlink_metadata().is_err() {
        return Ok(());
    }
    let removed =
        skiff_util::files::remove_tree(path).and_then(|()| skiff_util::files::sync_parent(path));
    removed.with_context(|| format!("cannot remove {}", path.display()))
}
