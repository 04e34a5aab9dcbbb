//! An index of the Nodes' pod CIDRs. It finds overlaps without comparing a new CIDR with those of
//! thousands of Nodes.
//!
//! Each look-up first applies the changes to Nodes since the previous look-up. The index therefore
//! needs no work between look-ups. If the store no longer has those changes, the index is rebuilt
//! from all Nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use ipnet::IpNet;
use parking_lot::Mutex;
use serde_json::Value;
use skiff_api::untyped::items;
use skiff_store::{Entry, Key, Store, StoreError, Watch};

use super::object::{self, FieldParseMode};
use super::object_keys;

#[derive(Default)]
pub(crate) struct NodePodCidrCache(Mutex<Option<(CidrIndex, Watch)>>);

impl NodePodCidrCache {
    /// Returns the name of a Node whose pod CIDR overlaps `range`, if there is one. The Node named
    /// `except` is ignored.
    pub(crate) fn find_overlapping_node(
        &self,
        store: &Store,
        range: IpNet,
        except: &str,
    ) -> Result<Option<String>, StoreError> {
        let mut cached = self.0.lock();
        let updated =
            cached.take().and_then(|(index, watch)| apply_node_changes(index, watch).ok());
        let current = match updated {
            Some(current) => current,
            None => build_index(store)?,
        };
        let (index, _) = cached.insert(current);
        let mut names = index.overlapping_node_keys(range).filter_map(|key| key.rsplit('/').next());
        Ok(names.find(|name| *name != except).map(str::to_owned))
    }
}

fn build_index(store: &Store) -> Result<(CidrIndex, Watch), StoreError> {
    let snapshot = store.snapshot();
    let nodes = object_keys::range("", "nodes", "");
    let watch = store.watch(nodes.clone(), snapshot.revision())?;
    let mut index = CidrIndex::default();
    snapshot.range(&nodes).for_each(|node| index.insert(node));
    Ok((index, watch))
}

fn apply_node_changes(
    mut index: CidrIndex,
    mut watch: Watch,
) -> Result<(CidrIndex, Watch), StoreError> {
    loop {
        let events = watch.try_next()?;
        if events.is_empty() {
            return Ok((index, watch));
        }
        for event in events {
            event.previous.iter().for_each(|node| index.remove(node));
            event.entry.iter().for_each(|node| index.insert(node));
        }
    }
}

/// Maps each pod CIDR to the store keys of the Nodes that have it.
#[derive(Default)]
struct CidrIndex(BTreeMap<IpNet, BTreeSet<Key>>);

impl CidrIndex {
    fn insert(&mut self, node: &Entry) {
        for cidr in stored_cidrs(node) {
            self.0.entry(cidr).or_default().insert(node.key.clone());
        }
    }

    fn remove(&mut self, node: &Entry) {
        for cidr in stored_cidrs(node) {
            let owners = self.0.entry(cidr).or_default();
            owners.remove(&node.key);
            if owners.is_empty() {
                self.0.remove(&cidr);
            }
        }
    }

    /// Returns the keys of the Nodes whose CIDRs overlap `range`.
    ///
    /// Two CIDRs overlap only if one contains the other. So the function first looks up each
    /// supernet of `range`. Then it looks up the CIDRs inside `range`, which directly follow
    /// `range` in the map's order.
    fn overlapping_node_keys(&self, range: IpNet) -> impl Iterator<Item = &Key> {
        let containing = successors(range.supernet(), IpNet::supernet)
            .filter_map(|supernet| self.0.get(&supernet));
        let inside =
            self.0.range(range.trunc()..).take_while(move |(cidr, _)| range.contains(*cidr));
        containing.chain(inside.map(|(_, owners)| owners)).flatten()
    }
}

fn stored_cidrs(node: &Entry) -> impl Iterator<Item = IpNet> + use<> {
    let only_spec = |part: &str| {
        if part == "spec" { FieldParseMode::Everything } else { FieldParseMode::Nothing }
    };
    let node = object::decode_top_level_fields(&node.value, &only_spec).unwrap_or_default();
    pod_cidrs(&node).into_iter().map(|cidr| cidr.trunc())
}

/// Returns the pod CIDRs of a Node, from `spec.podCIDR` and `spec.podCIDRs`.
pub(crate) fn pod_cidrs(node: &Value) -> Vec<IpNet> {
    let values = [&node["spec"]["podCIDR"]].into_iter().chain(items(&node["spec"]["podCIDRs"]));
    let mut cidrs: Vec<_> = values.filter_map(|cidr| cidr.as_str()?.parse().ok()).collect();
    cidrs.dedup();
    cidrs
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_store::{Draft, Txn, Write};

    use super::*;

    #[tokio::test]
    async fn the_index_follows_the_nodes() {
        let store = Store::memory().await.unwrap();
        let ranges = NodePodCidrCache::default();
        let key = |name| Key::from(object_keys::object("", "nodes", "", name));
        let commit = async |write| store.commit(Txn::default().write(write)).await.unwrap();
        let put = async |name, cidrs: &[&str]| {
            let bytes = json!({"spec": {"podCIDRs": cidrs}}).to_string().into();
            commit(Write::Put(key(name), Draft { bytes, revision_at: None, encrypted: false }))
                .await
        };
        let owner = |range: &str| {
            ranges.find_overlapping_node(&store, range.parse().unwrap(), "me").unwrap()
        };
        put("a", &["10.0.1.9/24", "fd00:1::/64"]).await;
        assert_eq!(owner("10.0.4.0/24"), None);
        put("b", &["10.0.4.0/22"]).await;
        put("me", &["10.0.8.0/24", "10.0.1.0/24"]).await;
        let cases = [
            ("10.0.1.0/24", Some("a")),
            ("10.0.1.128/25", Some("a")),
            ("10.0.0.200/23", Some("a")),
            ("0.0.0.0/0", Some("a")),
            ("10.0.7.255/32", Some("b")),
            ("fd00::/16", Some("a")),
            ("10.0.0.0/24", None),
            ("10.0.2.0/23", None),
            ("10.0.8.0/24", None),
            ("fd00:2::/64", None),
        ];
        for (range, expected) in cases {
            assert_eq!(owner(range).as_deref(), expected, "{range}");
        }

        commit(Write::Delete(key("a"))).await;
        assert_eq!(owner("10.0.1.0/24"), None);
        commit(Write::Delete(key("b"))).await;
        put("c", &["10.0.9.0/24"]).await;
        store.compact(store.revision()).unwrap();
        assert_eq!([owner("10.0.4.0/24"), owner("10.0.9.0/24")], [None, Some("c".to_owned())]);
    }
}
