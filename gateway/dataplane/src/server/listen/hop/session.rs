//! The state of one client connection in the mesh proxy. This module also contains all reasons why
//! the proxy closes such a connection.
//!
//! | Event | Effect on the client's connection |
//! |---|---|
//! | A changed access rule rejects the opaque stream or an open request. | It is reset. With HTTP/2, only that request is reset. |
//! | The hop's own pod has terminated. | It is closed between requests, and reset a moment later. |
//! | The Service has no pod left for this client. | It is closed between requests. |
//!
//! The end of an upstream connection needs no decision here. `stream` passes it on to the client,
//! and `http1` and `upstream::http2` do the same for a tied connection. [`crate::silence`] ends an
//! upstream connection whose peer no longer responds.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{AbortHandle, ready};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::{Hop, MeshProxyListener, NotServed, Side, stream};
use crate::request::Peer;
use crate::server::admitted::AdmittedRequest;
use crate::server::listen::Connection;
use crate::socket::TcpResetFlag;
use crate::table::{Destination, Dialler};
use crate::upstream::{ProxiedClientState, pool};

/// The time that the connections of a terminated pod get to close by themselves. The agent waits a
/// little longer before it removes the pod's network.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The additional time that a terminated pod's connection gets if a response is still waiting in
/// the proxy for a slow client.
const RESPONSE_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of open requests that are authorized again at the same time. The checks run
/// concurrently, because each may wait for an authentication service.
const PARALLEL_CHECKS: usize = 64;

pub(crate) struct MeshClientSession {
    pub(crate) hop: Arc<dyn Hop>,
    pub(crate) dialler: Dialler,
    pub(crate) origin: Arc<ProxiedClientState>,
    pub(super) side: Side,
    /// The switch that makes the client's socket close with a TCP reset.
    pub(super) reset: TcpResetFlag,
    /// Whether the client's Service has run out of pods that could serve the client's next request.
    pub(super) lacks_endpoints: AtomicBool,
    cached: Mutex<CachedDestination>,
    in_flight: Mutex<Vec<Weak<InFlightTraffic>>>,
    /// Signals that the connection's open requests or TCP stream must be checked against the access
    /// rules again. [`Self::wait_until_reset_needed`] waits for this signal and runs the check.
    recheck: Notify,
}

/// A cached copy of the routes and access rules for one client connection. It is fetched again with
/// `Hop::destination` after each configuration change.
struct CachedDestination {
    changes: watch::Receiver<()>,
    /// The connection's routes and access rules. If the pod has terminated, the last known value is
    /// kept.
    destination: Arc<Destination>,
    has_pod_ended: bool,
}

/// An HTTP request or a raw TCP stream that the access rules have allowed. Until this value is
/// dropped, the request or stream is authorized again after each configuration change.
pub(crate) struct InFlightTraffic {
    connection: Arc<Connection>,
    /// The HTTP request that the access rules have allowed, or `None` if the traffic is a raw TCP
    /// stream.
    request: Option<tokio::sync::Mutex<Box<AdmittedRequest>>>,
    abort: Option<AbortHandle>,
}

impl MeshClientSession {
    /// Creates the session for a new client connection. If the mesh proxy rejects the connection,
    /// the error contains the reason.
    pub(super) fn new(
        MeshProxyListener { side, hop, mut changes }: MeshProxyListener,
        connection: &Connection,
        reset: TcpResetFlag,
    ) -> Result<Self, NotServed> {
        changes.mark_unchanged();
        let peer = &connection.peer;
        let closing = connection.stop.clone();
        let cached = CachedDestination {
            changes,
            destination: hop.destination(peer)?,
            has_pod_ended: false,
        };
        let is_direct = side != Side::Outbound || hop.is_direct(peer);
        // If the client connected to one specific server instead of a Service, give it its own
        // `Dialler`. Each `Dialler` has separate pooled connections, so other clients cannot use
        // this client's connections to the server.
        let dialler = if is_direct { Dialler::new(hop.dialler(peer)) } else { hop.dialler(peer) };
        let origin = Arc::new(ProxiedClientState::new(is_direct, closing));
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

    /// Returns the newest routes and access rules for this connection.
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

    /// Returns whether the proxy closes or resets the client's connection when the connection to
    /// the server fails. The client then sees the same as without the mesh. If the destination has
    /// HTTP routes, the client gets an HTTP error status instead, as the Gateway API requires.
    pub(crate) fn disconnects_client_on_server_failure(&self, peer: &Peer) -> bool {
        self.destination(peer).routes.is_none()
    }

    /// Registers a request so that it is checked again when the access rules change. If `request`
    /// is `None`, registers the whole connection as a raw TCP stream instead.
    pub(crate) fn track_in_flight(
        &self,
        connection: &Arc<Connection>,
        request: Option<Box<AdmittedRequest>>,
        abort: Option<AbortHandle>,
    ) -> Arc<InFlightTraffic> {
        // The access rules may have changed while the request waited for its authentication. If so,
        // trigger a new check.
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
        // Remove finished requests and streams from the `in_flight` list. Do this only when the
        // list is full and would otherwise have to grow.
        if entries.len() == entries.capacity() {
            entries.retain(|entry| entry.strong_count() > 0);
        }
        entries.push(Arc::downgrade(&entry));
        entry
    }

    /// Records that a tracked request has become a tunnel through a protocol upgrade, and triggers
    /// a new check of the access rules.
    pub(super) async fn mark_as_tunnel(&self, entry: &InFlightTraffic) {
        if let Some(request) = &entry.request {
            request.lock().await.is_tunnel = true;
            self.recheck.notify_one();
        }
    }

    /// Reacts to each change of the mesh proxy's configuration. Returns when the client's
    /// connection must be reset.
    pub(super) async fn wait_until_reset_needed(&self, peer: &Peer) {
        let mut changes = self.cached.lock().changes.clone();
        loop {
            // If the pod has terminated, give the connection time to close gracefully, and then
            // reset it.
            let destination = self.destination(peer);
            if self.cached.lock().has_pod_ended {
                self.origin.closing.cancel();
                sleep(DRAIN_TIMEOUT).await;
                if self.is_inbound()
                    && self
                        .unfinished_requests_and_streams()
                        .iter()
                        .any(|entry| entry.request.is_some())
                {
                    sleep(RESPONSE_DRAIN_TIMEOUT).await;
                }
                return;
            }
            // Check the connection's open HTTP requests, or its raw TCP stream, against the newest
            // access rules.
            if Box::pin(self.reauthorize_all()).await {
                return;
            }
            // Wait for the next configuration change. If the destination has no endpoint left,
            // close the connection gracefully.
            let no_endpoint_left = async {
                let upstream = destination
                    .required_upstream()
                    .filter(|_| !self.lacks_endpoints.load(Relaxed))?;
                upstream.endpoints.wait_until_no_endpoint_usable(&self.origin.last_endpoint).await;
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

    /// Makes the client's connection and its upstream connections close with a TCP reset.
    pub(super) fn reset_client_and_upstream(&self) {
        self.reset.reset_on_drop();
        self.origin.reset_server_connections_on_close();
    }

    /// Closes the upstream connections that no other client can use.
    pub(super) fn close_unshared_server_connections(&self) {
        self.origin.closing.cancel();
        // Drop this client's idle connection to the server now. It is stored in `origin`, which
        // pooled connections and requests still share. So dropping only the session would leave
        // that connection open.
        self.origin.dedicated_connection.lock().take();
        if self.origin.is_direct || self.cached.lock().has_pod_ended {
            pool::remove_connections_of(&self.dialler);
        }
    }

    fn unfinished_requests_and_streams(&self) -> Vec<Arc<InFlightTraffic>> {
        self.in_flight.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Checks all open requests and streams against the newest access rules. Returns `true` if one
    /// of them is rejected, and only a reset of the whole connection can stop it.
    async fn reauthorize_all(&self) -> bool {
        let verdicts = futures::stream::iter(self.unfinished_requests_and_streams())
            .map(|entry| self.reauthorize(entry));
        verdicts.buffer_unordered(PARALLEL_CHECKS).any(ready).await
    }

    /// Checks one stream or request against the newest access rules. Returns `true` if the whole
    /// connection must be reset. A rejected HTTP/2 request is aborted without affecting the
    /// connection.
    async fn reauthorize(&self, entry: Arc<InFlightTraffic>) -> bool {
        let InFlightTraffic { connection, request, abort } = &*entry;
        let verdict = match request {
            Some(request) => request
                .lock()
                .await
                .recheck_access_with_current_routes(connection)
                .await
                .map_err(|refusal| refusal.reason),
            None => {
                stream::check_raw_tcp_allowed(connection, self).map_err(|error| error.to_string())
            }
        };
        // Ignore a rejection if the request ended while it was being authorized. An open request
        // keeps its own reference to `entry`, so a reference count of 1 means that the request has
        // ended.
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
