//! The state of one client connection in a hop, and every reason for which the hop ends it.
//!
//! | event | the client's connection |
//! |---|---|
//! | a changed guard refuses its stream, or an open request | is reset; of HTTP/2, only that request is |
//! | the hop's own pod has ended | is closed between requests, and reset a moment later |
//! | its Service has no pod left for it | is closed between requests |
//!
//! The end of an upstream connection needs no decision: `stream` passes it on, and so do `http1`
//! and `upstream::http2` for a tied one. [`crate::silence`] turns silence into such an end.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{AbortHandle, ready};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::{Hop, HopListener, Side, stream};
use crate::request::Peer;
use crate::server::admitted::AdmittedRequest;
use crate::server::listen::Connection;
use crate::socket::ResetSwitch;
use crate::table::{Destination, Dialler};
use crate::upstream::{HopClientState, pool};

/// Time for the connections of an ended pod to close by themselves. The agent waits a little
/// longer before it takes the pod's network.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Further time for responses that wait in the hop for a slow client.
const RESPONSE_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// A check may wait for an authentication service.
const PARALLEL_CHECKS: usize = 64;

pub(crate) struct HopSession {
    pub(crate) hop: Arc<dyn Hop>,
    pub(crate) dialler: Dialler,
    pub(crate) origin: Arc<HopClientState>,
    pub(super) side: Side,
    /// Makes the client's socket end with a reset.
    pub(super) reset: ResetSwitch,
    /// No endpoint is left that could serve another request.
    pub(super) lacks_endpoints: AtomicBool,
    cached: Mutex<CachedDestination>,
    in_flight: Mutex<Vec<Weak<InFlightTraffic>>>,
    /// Makes [`Self::watch`] authorize the entries of `in_flight` again.
    recheck: Notify,
}

/// The hop's last answer about this connection. It is asked again after each change.
struct CachedDestination {
    changes: watch::Receiver<()>,
    /// The last one, if the pod has ended.
    destination: Arc<Destination>,
    has_pod_ended: bool,
}

/// A stream or request that has passed the guards. Until it is dropped, it is authorized again
/// after each change.
pub(crate) struct InFlightTraffic {
    connection: Arc<Connection>,
    /// `None` for a stream.
    request: Option<tokio::sync::Mutex<Box<AdmittedRequest>>>,
    abort: Option<AbortHandle>,
}

impl HopSession {
    /// Fails if the hop refuses the connection.
    pub(super) fn new(
        HopListener { side, hop, mut changes }: HopListener,
        connection: &Connection,
        reset: ResetSwitch,
    ) -> Result<Self, String> {
        changes.mark_unchanged();
        let peer = &connection.peer;
        let closing = connection.stop.clone();
        let cached = CachedDestination {
            changes,
            destination: hop.destination(peer)?,
            has_pod_ended: false,
        };
        let is_direct = side != Side::Outbound || hop.is_direct(peer);
        // A dialler of its own keeps other clients off its pooled connections.
        let dialler = if is_direct { Dialler::new(hop.dialler(peer)) } else { hop.dialler(peer) };
        let origin = Arc::new(HopClientState::new(is_direct, closing));
        Ok(Self {
            hop,
            dialler,
            origin,
            side,
            reset,
            lacks_endpoints: AtomicBool::new(false),
            cached: Mutex::new(cached),
            in_flight: Mutex::default(),
            recheck: Notify::new(),
        })
    }

    pub(crate) fn is_inbound(&self) -> bool {
        self.side != Side::Outbound
    }

    /// Returns the newest routes and guards.
    pub(crate) fn destination(&self, peer: &Peer) -> Arc<Destination> {
        let cached = &mut *self.cached.lock();
        if cached.changes.has_changed().unwrap_or(true) {
            cached.changes.mark_unchanged();
            match self.hop.destination(peer) {
                Ok(destination) => cached.destination = destination,
                Err(_) => cached.has_pod_ended = true,
            }
        }
        cached.destination.clone()
    }

    /// Whether the client meets the loss of its server as it would without a hop. A route answers
    /// with a status instead, as the Gateway API demands.
    pub(crate) fn passes_on_server_failures(&self, peer: &Peer) -> bool {
        self.destination(peer).routes.is_none()
    }

    /// Registers a request, or else the connection's stream, so that changed guards check it again.
    pub(crate) fn track_in_flight(
        &self,
        connection: &Arc<Connection>,
        request: Option<Box<AdmittedRequest>>,
        abort: Option<AbortHandle>,
    ) -> Arc<InFlightTraffic> {
        // The guards may have changed while the request waited for its authentication.
        let newest = self.destination(&connection.peer);
        if let Some(admitted) = &request {
            let checked_policies = admitted.routed.gateway_policies.iter().map(Arc::as_ptr);
            let newest_policies = newest.policies.iter().map(Arc::as_ptr);
            if checked_policies.ne(newest_policies) {
                self.recheck.notify_one();
            }
        }
        let request = request.map(tokio::sync::Mutex::new);
        let entry = Arc::new(InFlightTraffic { connection: connection.clone(), request, abort });
        let mut entries = self.in_flight.lock();
        // Drop finished entries only when the list would have to grow.
        if entries.len() == entries.capacity() {
            entries.retain(|entry| entry.strong_count() > 0);
        }
        entries.push(Arc::downgrade(&entry));
        entry
    }

    /// Notes that a tracked request has switched protocols.
    pub(super) async fn mark_as_tunnel(&self, entry: &InFlightTraffic) {
        if let Some(request) = &entry.request {
            request.lock().await.is_tunnel = true;
            self.recheck.notify_one();
        }
    }

    /// Follows the hop's changes. Returns when the connection has to be reset.
    pub(super) async fn wait_until_reset_needed(&self, peer: &Peer) {
        let mut changes = self.cached.lock().changes.clone();
        loop {
            // If the pod has ended, drain the connection and then reset it.
            let destination = self.destination(peer);
            if self.cached.lock().has_pod_ended {
                self.origin.closing.cancel();
                sleep(DRAIN_TIMEOUT).await;
                if self.is_inbound()
                    && self.open_in_flight_entries().iter().any(|entry| entry.request.is_some())
                {
                    sleep(RESPONSE_DRAIN_TIMEOUT).await;
                }
                return;
            }
            // Check the open requests or the stream against the newest guards.
            if Box::pin(self.reauthorize_all()).await {
                return;
            }
            // Wait for the next change. Close gracefully if no endpoint is left.
            let no_endpoint_left = async {
                let upstream = destination
                    .required_upstream()
                    .filter(|_| !self.lacks_endpoints.load(Relaxed))?;
                upstream.endpoints.wait_until_none_usable(&self.origin.last_endpoint).await;
                Some(())
            };
            // Every arm is cancel-safe.
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = self.recheck.notified() => {}
                Some(()) = no_endpoint_left => {
                    self.lacks_endpoints.store(true, Relaxed);
                    self.origin.closing.cancel();
                }
            }
        }
    }

    /// Lets the client's connection and its upstream connections end with a reset.
    pub(super) fn reset_client_and_upstream(&self) {
        self.reset.reset_on_drop();
        self.origin.forward_reset();
    }

    /// Closes the upstream connections that no other client can use.
    pub(super) fn close_private_upstreams(&self) {
        self.origin.closing.cancel();
        // Pooled connections and requests refer to the origin, and would keep this one open.
        self.origin.dedicated_connection.lock().take();
        if self.origin.is_direct || self.cached.lock().has_pod_ended {
            pool::remove_connections_of(&self.dialler);
        }
    }

    fn open_in_flight_entries(&self) -> Vec<Arc<InFlightTraffic>> {
        self.in_flight.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns `true` if the guards refuse anything that only the connection's end can stop.
    async fn reauthorize_all(&self) -> bool {
        let verdicts = futures::stream::iter(self.open_in_flight_entries())
            .map(|entry| self.reauthorize(entry));
        verdicts.buffer_unordered(PARALLEL_CHECKS).any(ready).await
    }

    /// As [`Self::reauthorize_all`], for one stream or request. An HTTP/2 request ends alone.
    async fn reauthorize(&self, entry: Arc<InFlightTraffic>) -> bool {
        let InFlightTraffic { connection, request, abort } = &*entry;
        let verdict = match request {
            Some(request) => request
                .lock()
                .await
                .check_against_newest_table(connection)
                .await
                .map_err(|refusal| refusal.reason),
            None => stream::check_opaque_stream_allowed(connection, self)
                .map_err(|error| error.to_string()),
        };
        // A request may have ended meanwhile.
        let Some(reason) = verdict.err().filter(|_| Arc::strong_count(&entry) > 1) else {
            return false;
        };
        stream::report_refusal(connection, self, &reason);
        match abort {
            Some(abort) => {
                abort.abort();
                false
            }
            None => true,
        }
    }
}
