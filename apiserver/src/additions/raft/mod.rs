//! Serves `GET /skiff/raft`, which streams the role, term and log position of each master as lines
//! of JSON. Each line is a whole `Overview`, and a line is sent only if something has changed.
//!
//! The stream must work while the masters have no leader, so it reads nothing through Raft. No
//! event reports that a machine has lost its power. So this master regularly asks each of the
//! other masters for its own state. One task does this for all clients, and only while at least
//! one client is watching.
//!
//! All authenticated users may watch. An `Overview` therefore contains no addresses.

mod overview;

pub(crate) mod leader_event;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use http::{Response, StatusCode};
use parking_lot::Mutex;
use skiff_store::{MemberStatus, Store};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use self::overview::{Observation, Overview, RaftState};
use super::members::{self, GroupStatus, LOCAL_STATUS_QUERY, MEMBERS_PATH};
use crate::error::ApiError;
use crate::limits::watches;
use crate::pki::Pki;
use crate::registry::ObjectRegistry;
use crate::request::info::param;
use crate::request::response::{json_response, ok_json_response};
use crate::request::user::UserInfo;

/// The URL path of the stream.
pub(crate) const PATH: &str = "/skiff/raft";

/// The pause between two requests to the same master.
const POLL_PERIOD: Duration = Duration::from_millis(250);
/// A master that needs longer than this for its response is shown as not answering.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);

/// The newest observation of each master, by member id.
type Observations = Mutex<BTreeMap<u64, Observation>>;

/// Observes the masters on behalf of all clients of the stream.
pub(crate) struct RaftObserver {
    store: Store,
    pki: Arc<Pki>,
    /// The newest line of the stream, or `None` until all masters have been asked. Each client has
    /// a receiver. A slow client skips lines, so it builds no backlog.
    line_tx: watch::Sender<Option<Bytes>>,
    client_arrived: Notify,
}

impl RaftObserver {
    pub(crate) fn new(store: Store, pki: Arc<Pki>) -> Self {
        Self { store, pki, line_tx: watch::Sender::new(None), client_arrived: Notify::new() }
    }

    /// Responds with the stream, which counts as one of the user's watches.
    ///
    /// If the query has the parameter `check`, the response is only an empty object. In this way,
    /// the dashboard finds out whether it can offer the view, without causing any polling.
    pub(crate) fn handle_request(
        &self,
        registry: &ObjectRegistry,
        user: &UserInfo,
        query: &str,
    ) -> Result<Response<Body>, ApiError> {
        if param(query, "check").is_some() {
            return ok_json_response(&serde_json::Map::new());
        }
        let permit = registry.watch_limit.acquire_permit(user)?;

        // A new client starts with the current line.
        let mut line_rx = self.line_tx.subscribe();
        line_rx.mark_changed();
        self.client_arrived.notify_one();

        let lines = futures::stream::unfold(line_rx, next_line)
            .take_until(registry.closing.clone().cancelled_owned())
            .map(Ok::<_, Infallible>);
        let response = json_response(StatusCode::OK, Body::from_stream(lines));
        Ok(watches::attach_permit(permit, response))
    }

    /// Observes the masters whenever the stream has a client. Never returns.
    pub(crate) async fn run(&self) {
        loop {
            if !self.line_tx.is_closed() {
                tokio::select! {
                    () = self.line_tx.closed() => {}
                    () = self.observe_group() => {}
                }
            }
            // The next client must not get an outdated line.
            self.line_tx.send_replace(None);
            self.client_arrived.notified().await;
        }
    }

    /// Keeps the stream's line current, also when masters join or leave. Never returns.
    async fn observe_group(&self) {
        let observations = Observations::default();
        let mut members_rx = self.store.members_changed();
        while !self.store.is_etcd() {
            let members = self.store.members();
            // Each master has its own loop, so that a silent master does not delay the others.
            let loops = members.iter().map(|member| self.observe_master(member, &observations));
            let polling = join_all(Vec::from_iter(loops));
            // A master that is still joining knows no members, and so it has nobody to ask.
            tokio::select! {
                _ = polling, if !members.is_empty() => {}
                Ok(()) = members_rx.changed() => {}
                else => return std::future::pending().await,
            }
        }
        self.publish(&Overview::ON_ETCD);
        std::future::pending().await
    }

    /// Asks one master for its state again and again, and publishes the changes.
    async fn observe_master(&self, member: &MemberStatus, observations: &Observations) {
        let mut client = None;
        loop {
            let status = self.read_status(member, &mut client).await;
            let state = status.and_then(|status| RaftState::of(member.id, &status));
            observations.lock().entry(member.id).or_default().update(state);

            let own_id = self.store.stats().member;
            let members = self.store.members();
            let overview = overview::plan_overview(own_id, &members, &observations.lock());
            if let Some(overview) = overview {
                self.publish(&overview);
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Returns the state of a master, or `None` if the master does not answer in time. `client`
    /// keeps the connection to the master for as long as the connection works.
    async fn read_status(
        &self,
        member: &MemberStatus,
        client: &mut Option<kube::Client>,
    ) -> Option<GroupStatus> {
        if member.id == self.store.stats().member {
            return Some(members::read_local_status(&self.store));
        }
        let ask = async {
            // A master without a quorum regularly closes its connections. So a failure of the old
            // connection does not prove that the master is gone.
            if let Some(old_client) = client.take()
                && let Some(status) = fetch_status(&old_client).await
            {
                *client = Some(old_client);
                return Some(status);
            }
            let address = member.contact.address.parse().ok()?;
            let new_client = self.pki.master_client(address).ok()?;
            let status = fetch_status(&new_client).await?;
            *client = Some(new_client);
            Some(status)
        };
        timeout(ANSWER_TIMEOUT, ask).await.ok()?
    }

    /// Sends `overview` to all clients, unless it is equal to the previous line.
    fn publish(&self, overview: &Overview) {
        let Ok(mut text) = serde_json::to_vec(overview) else { return };
        text.push(b'\n');
        let line = Some(Bytes::from(text));
        self.line_tx.send_if_modified(|current| {
            let has_changed = *current != line;
            *current = line;
            has_changed
        });
    }
}

async fn fetch_status(client: &kube::Client) -> Option<GroupStatus> {
    let path = format!("{MEMBERS_PATH}?{LOCAL_STATUS_QUERY}");
    let request = http::Request::get(path).body(Vec::new()).ok()?;
    let text = client.request_text(request).await.ok()?;
    serde_json::from_str(&text).ok()
}

/// Waits for the next line that a client has not seen.
async fn next_line(
    mut line_rx: watch::Receiver<Option<Bytes>>,
) -> Option<(Bytes, watch::Receiver<Option<Bytes>>)> {
    loop {
        line_rx.changed().await.ok()?;
        let line = line_rx.borrow_and_update().clone();
        if let Some(line) = line {
            return Some((line, line_rx));
        }
    }
}
