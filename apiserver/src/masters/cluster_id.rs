//! Identifies the cluster to which a master belongs. The cluster's id is the UID of the namespace
//! `kube-system`.
//!
//! Keys cannot identify a cluster. For example, a master with a prepared CA and an empty disk
//! bootstraps a new cluster, which all existing nodes trust. The namespace is suitable because it
//! cannot be deleted, and every store and backup contains it.
//!
//! A request may specify its cluster in [`HEADER`]. A master of another cluster then refuses the
//! request. The check is part of the request itself, so the cluster cannot change between the check
//! and the work. The response contains the master's [`Stamp`].

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use skiff_store::Store;

use crate::error::ApiError;
use crate::stored::object_keys;

/// The HTTP header that identifies a cluster. In a request, it contains the id of the sender's
/// cluster, or [`ANY`]. In the response, it contains the master's [`Stamp`].
pub const HEADER: HeaderName = HeaderName::from_static("skiff-cluster");

/// A value for the request header `skiff-cluster` ([`HEADER`]). It means that a master of any
/// cluster may serve the request.
pub const ANY: &str = "*";

/// Identifies the data that a master serves: its cluster, its Raft group and the revision of its
/// store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stamp {
    /// The cluster's id. It stays the same when the cluster is restored from a backup.
    pub cluster: String,
    /// The id of the Raft group to which the master belongs, or zero if the store is etcd.
    /// Restoring a backup creates a Raft group with a new id.
    group: u64,
    revision: u64,
}

impl Stamp {
    /// Reads the cluster's id, the Raft group's id and the current revision from a master's store.
    /// Returns `None` until the store has bootstrapped a cluster or received its data from another
    /// master.
    pub fn of(store: &Store) -> Option<Self> {
        let snapshot = store.snapshot();
        let entry = snapshot.get(&object_keys::object("", "namespaces", "", "kube-system"))?;
        let namespace: serde_json::Value = serde_json::from_slice(&entry.value).ok()?;
        Some(Self {
            cluster: namespace["metadata"]["uid"].as_str()?.to_owned(),
            group: if store.is_etcd() { 0 } else { store.group() },
            revision: snapshot.revision().0,
        })
    }

    /// Parses the cluster's id, the Raft group's id and the store's revision from the response
    /// header `skiff-cluster`. Returns `None` if the header is missing or invalid.
    pub fn read(headers: &HeaderMap) -> Option<Self> {
        let mut words = headers.get(HEADER)?.to_str().ok()?.split(' ');
        Some(Self {
            cluster: words.next()?.to_owned(),
            group: words.next()?.parse().ok()?,
            revision: words.next()?.parse().ok()?,
        })
    }

    pub(crate) fn add_to_headers(&self, headers: &mut HeaderMap) {
        let Self { cluster, group, revision } = self;
        let value = HeaderValue::try_from(format!("{cluster} {group} {revision}"));
        headers.extend(value.ok().map(|value| (HEADER, value)));
    }

    /// Returns the id of the Raft group, or zero on etcd.
    pub fn group(&self) -> u64 {
        self.group
    }

    /// The store's revision.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether the masters `self` and `other` belong to the same cluster and the same Raft group.
    /// If so, they have the same data.
    pub(crate) fn shares_store_with(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.group == other.group
    }

    /// Whether the store of `self` has replaced the store of `other`. This happens after a backup
    /// is restored, or when a new Raft group is forced. Both operations create a new Raft group in
    /// the same cluster, and move the revision far ahead.
    pub fn replaces(&self, other: &Self) -> bool {
        let is_new_group = self.group != other.group && self.group != 0;
        self.cluster == other.cluster && is_new_group && self.revision > other.revision
    }
}

/// Refuses a request that is meant for another cluster. The status code 503 makes a node try its
/// other masters.
pub(crate) fn check_requested_cluster(headers: &HeaderMap, store: &Store) -> Result<(), ApiError> {
    let Some(wanted) = headers.get(HEADER) else { return Ok(()) };
    let message = match Stamp::of(store) {
        Some(stamp) if wanted == ANY || wanted == stamp.cluster.as_str() => return Ok(()),
        Some(stamp) => format!("this master serves another cluster, {}", stamp.cluster),
        None => "this master has no cluster yet".to_owned(),
    };
    Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_group_of_the_same_cluster_replaces_a_store() {
        let stamp = |id: &str, group, revision| Stamp { cluster: id.into(), group, revision };
        let local_stamp = stamp("a", 1, 50);
        for (name, other, shares, replaces) in [
            ("a peer that is ahead", stamp("a", 1, 90), true, false),
            ("restored", stamp("a", 2, 90), false, true),
            ("left behind by our restore", stamp("a", 2, 10), false, false),
            ("founded anew", stamp("b", 2, 90), false, false),
            ("on etcd", stamp("a", 0, 90), false, false),
        ] {
            let mut headers = HeaderMap::new();
            other.add_to_headers(&mut headers);
            let read = Stamp::read(&headers).unwrap();
            let found = (read.shares_store_with(&local_stamp), read.replaces(&local_stamp));
            assert_eq!(found, (shares, replaces), "{name}");
        }
    }
}
