//! Watches NetworkPolicies, pods and namespaces, and applies their changes to the `View` cache.
//! Pods and namespaces are watched only while at least one policy exists.

use std::collections::BTreeSet;

use futures::FutureExt;
use kube::Client;
use kube::core::{ApiResource, GroupVersionKind};
use kube::runtime::watcher::Config;
use serde_json::Value;
use skiff_client::{Api, Change, Delays, Reflector};

use crate::name::Name;
use crate::object::Metadata;
use crate::view::{Kind, View};

/// The maximum number of watch events that are combined into one nftables transaction.
const MAX_EVENTS_PER_BATCH: usize = 4096;
/// The number of objects in one page of a list request. Pages are small because the JSON of an
/// object takes far more memory than its cached form.
const LIST_PAGE_SIZE: u32 = 250;
/// The kinds of object that a policy's selectors can match.
const PEER_KINDS: [Kind; 2] = [Kind::Pod, Kind::Namespace];

/// The watches deliver JSON, which the `View` decodes. A typed watch would skip a policy that it
/// cannot decode, and so allow all traffic.
type Watch = Reflector<Value, Name>;

pub(crate) struct Watches {
    client: Client,
    policies: Watch,
    /// The watches of pods and of namespaces, in this order. `None` while there is no policy.
    peers: Option<[Watch; 2]>,
    /// The revision of the newest policy that was received.
    newest_policy_revision: u64,
}

impl Watches {
    pub(crate) fn new(client: Client) -> Self {
        let policies = start_watch(&client, Kind::Policy);
        Self { client, policies, peers: None, newest_policy_revision: 0 }
    }

    /// Waits for a watch event and applies it to `view`, together with a batch of further events
    /// that have already arrived. This method is cancel-safe.
    pub(crate) async fn apply_next_batch(&mut self, view: &mut View) {
        self.apply_next_change(view).await;
        for _ in 1..MAX_EVENTS_PER_BATCH {
            let Some(()) = self.apply_next_change(view).now_or_never() else { break };
        }
        if view.has_policies() {
            self.peers
                .get_or_insert_with(|| PEER_KINDS.map(|kind| start_watch(&self.client, kind)));
        } else if self.peers.take().is_some() {
            for kind in PEER_KINDS {
                view.remove_objects_missing_from_list(kind, &BTreeSet::new());
            }
        }
    }

    /// Returns whether all watches have delivered their first list, so that the rules can be
    /// planned.
    pub(crate) fn are_all_synced(&self) -> bool {
        self.policies.is_synced() && self.peers.iter().flatten().all(Watch::is_synced)
    }

    /// Returns whether all policies up to `revision` have been received.
    pub(crate) fn has_reached_revision(&self, revision: u64) -> bool {
        // A list is sorted by name, not by revision. So while a list is in progress, policies with
        // lower revisions may still be missing.
        revision == 0 || revision <= self.newest_policy_revision && !self.policies.is_listing()
    }

    /// Waits for one change from any of the watches, and applies it to `view`.
    async fn apply_next_change(&mut self, view: &mut View) {
        let [pods, namespaces] =
            self.peers.as_mut().map_or([None, None], |peers| peers.each_mut().map(Some));
        let (kind, change) = tokio::select! {
            change = self.policies.next() => (Kind::Policy, change),
            Some(change) = next_change(pods) => (Kind::Pod, change),
            Some(change) = next_change(namespaces) => (Kind::Namespace, change),
        };
        match change {
            // Forget the newest revision when a new list starts, because revisions can be lower
            // after the store was restored from a backup.
            Change::Listing if kind == Kind::Policy => self.newest_policy_revision = 0,
            Change::Listing => {}
            Change::Put(object) => {
                if kind == Kind::Policy {
                    let revision = Metadata::of(&object).revision();
                    self.newest_policy_revision = self.newest_policy_revision.max(revision);
                }
                view.put(kind, &object);
            }
            Change::Delete(object) => view.remove(kind, &Name::of(&object)),
            Change::Listed(names) => {
                view.remove_objects_missing_from_list(kind, &names);
                if names.len() > LIST_PAGE_SIZE as usize {
                    drop(names);
                    skiff_util::malloc::trim();
                }
            }
        }
    }
}

/// Waits for the next change of `watch`, or returns `None` if there is no watch.
async fn next_change(watch: Option<&mut Watch>) -> Option<Change<Value, Name>> {
    Some(watch?.next().await)
}

fn start_watch(client: &Client, kind: Kind) -> Watch {
    let (group, name, plural) = match kind {
        Kind::Policy => ("networking.k8s.io", "NetworkPolicy", "networkpolicies"),
        Kind::Namespace => ("", "Namespace", "namespaces"),
        Kind::Pod => ("network.skiff.dev", "PodIdentity", "podidentities"),
    };
    let resource =
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, "v1", name), plural);
    let config = Config::default().page_size(LIST_PAGE_SIZE);
    // Retry a failed watch after only a short delay, because new pods cannot start without the
    // watches.
    let events =
        skiff_client::watch(Api::json(client.clone(), resource), config, Delays::ONE_SECOND);
    Reflector::over(plural, events).keyed(Name::of)
}
