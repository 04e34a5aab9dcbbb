//! The cluster's identity: the UID of the namespace `kube-system`.
//!
//! Keys do not identify a cluster: a master with a prepared CA and an empty disk founds a new
//! one that all nodes trust. The namespace cannot be deleted, and every store and backup has it.
//!
//! A request may name its cluster in [`HEADER`]. A master of another cluster then refuses it, so
//! nothing can change between the check and the work. The response carries the master's [`Stamp`].

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use skiff_store::Store;

use crate::error::ApiError;
use crate::stored::object_keys;

/// In a request, the id of the sender's cluster or [`ANY`]. In its response, the [`Stamp`].
pub const HEADER: HeaderName = HeaderName::from_static("skiff-cluster");

/// Value of [`HEADER`] that every master accepts.
pub const ANY: &str = "*";

/// The cluster that a master serves, and the state of its store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stamp {
    /// The cluster's id, which a restore keeps.
    pub cluster: String,
    /// The Raft group, which a restore replaces. Zero on etcd.
    group: u64,
    revision: u64,
}

impl Stamp {
    /// `None` until the store has created or received its cluster.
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

    /// The stamp of a response. Masters of earlier releases send none.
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

    /// The Raft group; zero on etcd.
    pub fn group(&self) -> u64 {
        self.group
    }

    /// The store's revision.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether both masters have the same data.
    pub fn shares_store_with(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.group == other.group
    }

    /// Whether this store has taken the place of `other`, by a restore or a forced group. Both
    /// move the revision far ahead.
    pub fn replaces(&self, other: &Self) -> bool {
        let is_new_group = self.group != other.group && self.group != 0;
        self.cluster == other.cluster && is_new_group && self.revision > other.revision
    }
}

/// Refuses a request for another cluster. The code makes a node try its other masters.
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
