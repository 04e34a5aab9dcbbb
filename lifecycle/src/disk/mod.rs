//! A master's files in its data directory.
//!
//! `record` and `membership` tell of its role, `keys` are those of its cluster, and [`former`]
//! holds what repairs have replaced.

pub mod former;
pub(crate) mod keys;
pub(crate) mod membership;
pub(crate) mod record;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;
use skiff_files::Access;
use skiff_ip::Family;

/// Exists until a repair has replaced the store. No release opens the store meanwhile.
pub(crate) const RESTORING: &str = "store/RESTORING";
/// Has the address of the master that continues the cluster in another group.
pub(crate) const REPLACED: &str = "store/REPLACED";
/// Exists from a forced group until a start without the flag.
pub(crate) const FORCED: &str = "store/FORCED";
/// Marks a store that has served only `--api-only`.
pub(crate) const API_ONLY: &str = "store/API-ONLY";
/// Marks IPv6 as the primary family. The store knows that too, but opens only with an address.
pub(crate) const PRIMARY_IPV6: &str = "primary-ipv6";

/// Directory of the store in the data directory.
pub fn store_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("store")
}

/// Whether the directory contains a store, not only an empty directory for it.
pub fn has_store(data_dir: &Path) -> bool {
    may_exist(&data_dir.join("store/FORMAT")) || may_exist(&data_dir.join("store/log"))
}

/// Whether a store or a record tells of a cluster.
pub fn has_cluster(data_dir: &Path) -> bool {
    has_store(data_dir) || may_exist(&data_dir.join(record::FILE))
}

/// Whether the store has an id, and has never received its cluster.
pub(crate) fn is_joining(data_dir: &Path) -> bool {
    skiff_store::awaits_group(&store_dir(data_dir))
        && record::Record::read(data_dir).is_none_or(|record| record.cluster.is_none())
}

/// Whether this master has an id from a join.
pub fn has_joined(data_dir: &Path) -> bool {
    may_exist(&data_dir.join(membership::FILE))
}

/// Whether the directory has a cluster that `--api-only` has not created. Tests create and delete
/// objects at will, and their pods skip an admission plug-in.
pub fn has_real_cluster(data_dir: &Path) -> bool {
    has_cluster(data_dir) && !data_dir.join(API_ONLY).exists()
}

/// Whether two directories record the same member of one group, as a copy and its original do.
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

/// The name of the directory's node, if it has one.
pub(crate) fn node_name(data_dir: &Path) -> anyhow::Result<Option<String>> {
    Ok(read_trimmed(&data_dir.join("agent/node-name"))?.filter(|name| !name.is_empty()))
}

/// Whether the directory's node has the files of pods.
pub(crate) fn has_pods(data_dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(data_dir.join("pods")).into_iter().flatten().flatten();
    entries
        .any(|pod| skiff_files::data_dir::is_ours(&format!("pods/{}", pod.file_name().display())))
}

/// Unreadable never means absent.
pub(crate) fn may_exist(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

/// The trimmed text of a file; `None` if it is missing.
pub(crate) fn read_trimmed(path: &Path) -> anyhow::Result<Option<String>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim().to_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Writes a file atomically, unless it has that content.
pub(crate) fn write_atomically(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let written = skiff_files::ensure(path, content, Access::Public);
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Removes a file or a tree durably, if it exists.
pub(crate) fn remove_durably(path: &Path) -> anyhow::Result<()> {
    if path.symlink_metadata().is_err() {
        return Ok(());
    }
    let removed = skiff_files::remove_tree(path).and_then(|()| skiff_files::sync_parent(path));
    removed.with_context(|| format!("cannot remove {}", path.display()))
}
