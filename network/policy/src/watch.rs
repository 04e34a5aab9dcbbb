//! Feeds the view from watches. Pods and namespaces are watched only while a policy
//! exists.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use kube::Client;
use kube::core::{ApiResource, GroupVersionKind};
use kube::runtime::utils::Backoff;
use kube::runtime::watcher::{self, Event};
use serde_json::Value;
use skiff_client::{Api, chain, watch_with};
use tracing::{debug, warn};

use crate::revision;
use crate::view::{Kind, Name, View};

/// Most events in one transaction.
const BATCH: usize = 4096;
/// Objects in one page of a list. A page takes far more memory than its reduced form.
const PAGE: u32 = 250;

type Change = (Kind, watcher::Result<Event<Value>>);

pub(crate) struct Watches {
    client: Client,
    policies: BoxStream<'static, Change>,
    peers: Option<BoxStream<'static, Change>>,
    /// The objects received so far in running lists.
    listing: BTreeMap<Kind, BTreeSet<Name>>,
    /// Kinds that were listed completely at least once.
    complete: BTreeSet<Kind>,
    /// Kinds that the API server is too old to serve to nodes.
    refused: BTreeSet<Kind>,
    /// The revision of the newest policy that was received.
    newest_policy: u64,
}

impl Watches {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            policies: watch(&client, Kind::Policy),
            client,
            peers: None,
            listing: BTreeMap::new(),
            complete: BTreeSet::new(),
            refused: BTreeSet::new(),
            newest_policy: 0,
        }
    }

    /// Waits for an event, and applies it and all that are available. Cancel-safe.
    pub(crate) async fn update(&mut self, view: &mut View) {
        let first = self.next().await;
        self.take(view, first);
        for _ in 1..BATCH {
            let Some(change) = self.next().now_or_never() else { break };
            self.take(view, change);
        }
        if view.has_policies() {
            self.peers.get_or_insert_with(|| {
                let pods = watch(&self.client, Kind::Pod);
                stream::select(pods, watch(&self.client, Kind::Namespace)).boxed()
            });
        } else if self.peers.take().is_some() {
            for kind in [Kind::Pod, Kind::Namespace] {
                view.retain(kind, &BTreeSet::new());
                self.listing.remove(&kind);
                self.complete.remove(&kind);
                self.refused.remove(&kind);
            }
        }
    }

    /// Whether the view has everything that a plan needs.
    pub(crate) fn is_complete(&self) -> bool {
        let has = |kind| self.complete.contains(&kind);
        has(Kind::Policy) && (self.peers.is_none() || has(Kind::Pod) && has(Kind::Namespace))
    }

    /// Whether the view has all policies up to this revision.
    pub(crate) fn has_reached(&self, revision: u64) -> bool {
        // A list is sorted by name, so a part of it proves nothing.
        revision == 0 || revision <= self.newest_policy && !self.listing.contains_key(&Kind::Policy)
    }

    pub(crate) fn is_server_too_old(&self) -> bool {
        !self.refused.is_empty()
    }

    async fn next(&mut self) -> Change {
        let peers = async { self.peers.as_mut()?.next().await };
        tokio::select! {
            Some(change) = self.policies.next() => change,
            Some(change) = peers => change,
            else => std::future::pending().await,
        }
    }

    fn take(&mut self, view: &mut View, (kind, event): Change) {
        match (kind, &event) {
            // A restored etcd may have lower revisions.
            (Kind::Policy, Ok(Event::Init)) => self.newest_policy = 0,
            (Kind::Policy, Ok(Event::InitApply(one) | Event::Apply(one))) => {
                self.newest_policy = self.newest_policy.max(revision(one));
            }
            _ => {}
        }
        match event {
            Ok(Event::Init) => drop(self.listing.insert(kind, BTreeSet::new())),
            Ok(Event::InitApply(object)) => {
                self.listing.entry(kind).or_default().insert(Name::of(&object));
                view.put(kind, &object);
            }
            Ok(Event::InitDone) => {
                let listed = self.listing.remove(&kind).unwrap_or_default();
                view.retain(kind, &listed);
                if listed.len() > PAGE as usize {
                    drop(listed);
                    skiff_malloc::trim();
                }
                self.complete.insert(kind);
                self.refused.remove(&kind);
            }
            Ok(Event::Apply(object)) => view.put(kind, &object),
            Ok(Event::Delete(object)) => view.remove(kind, &Name::of(&object)),
            Err(watcher::Error::InitialListFailed(kube::Error::Api(status)))
                if matches!(status.code, 403 | 404) && !self.complete.contains(&kind) =>
            {
                if self.refused.insert(kind) {
                    warn!(
                        error = status.message,
                        "NetworkPolicies are not enforced on this node; upgrade the masters"
                    );
                }
            }
            // The agent warns of an unreachable API server already.
            Err(err) => debug!(?kind, error = chain(&err), "a watch broke, will resume"),
        }
    }
}

fn watch(client: &Client, kind: Kind) -> BoxStream<'static, Change> {
    let (group, name, plural) = match kind {
        Kind::Policy => ("networking.k8s.io", "NetworkPolicy", "networkpolicies"),
        Kind::Namespace => ("", "Namespace", "namespaces"),
        Kind::Pod => ("network.skiff.dev", "PodIdentity", "podidentities"),
    };
    let resource =
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, "v1", name), plural);
    let config = watcher::Config::default().page_size(PAGE);
    let events = watch_with(Api::json(client.clone(), resource), config, Retry);
    events.map(move |event| (kind, event)).boxed()
}

/// A constant delay. It is short because new pods wait for the watches.
struct Retry;

impl Iterator for Retry {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        Some(Duration::from_secs(1))
    }
}

impl Backoff for Retry {
    fn reset(&mut self) {}
}
