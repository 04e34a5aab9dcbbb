//! Enforces connection-pool limits, which restrict the load that one client may put on a backend.
//!
//! As in Envoy, a request is *pending* until it has a connection. It may be waiting for a busy
//! connection to become free, or for a new connection to open. A request that finds a free
//! connection is never pending. Each client, such as a pod, has its own counts, so one pod cannot
//! use up the share of another pod.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Dialler;
use super::policy::ConnectionPool;

/// The load that each client puts on one backend. The key is only a hash of the client's dialler
/// and limits, because storing the dialler would keep its pod's network namespace alive.
#[derive(Default)]
pub(crate) struct PoolLimitersByClient(Mutex<HashMap<u64, Weak<ClientPoolLimiter>>>);

/// Counts how many more connections, pending requests and open requests one client may have to one
/// backend. Each count is a semaphore.
pub(crate) struct ClientPoolLimiter {
    connections: Arc<Semaphore>,
    pending: Arc<Semaphore>,
    requests: Arc<Semaphore>,
}

/// A client may have a limited number of open requests or connections to a backend. This value
/// counts as one of them. Dropping it frees that place.
pub(crate) struct PoolPermit {
    load: Arc<ClientPoolLimiter>,
    _connection: Option<OwnedSemaphorePermit>,
    _request: Option<OwnedSemaphorePermit>,
}

/// The connection-pool limit that a request has exceeded. It is displayed after the words "too
/// many".
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExceededLimit {
    #[error("pending requests")]
    Pending,
    #[error("open requests")]
    Open,
}

impl PoolLimitersByClient {
    pub(crate) fn for_client(
        &self,
        client: &Dialler,
        limits: &ConnectionPool,
    ) -> Arc<ClientPoolLimiter> {
        let key = BuildHasherDefault::<DefaultHasher>::new().hash_one((client, limits));
        let mut loads = self.0.lock();
        loads.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let [connections, pending, requests] =
                [limits.max_connections, limits.max_pending, limits.max_requests].map(|limit| {
                    let limit = limit.map_or(usize::MAX, |limit| limit as usize);
                    Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS)))
                });
            let load = Arc::new(ClientPoolLimiter { connections, pending, requests });
            loads.retain(|_, load| load.strong_count() > 0);
            loads.insert(key, Arc::downgrade(&load));
            load
        })
    }
}

impl ClientPoolLimiter {
    /// Reserves a connection for a TCP stream without HTTP. Returns `None` if the client has
    /// reached its connection limit.
    pub(crate) fn admit_stream(self: Arc<Self>) -> Option<PoolPermit> {
        let _connection = Some(try_acquire_permit(&self.connections)?);
        Some(PoolPermit { load: self, _connection, _request: None })
    }

    /// Admits a request, or returns the limit that the request exceeds. An HTTP/1 request waits if
    /// all of the client's connections are in use.
    pub(crate) async fn admit_request(
        self: Arc<Self>,
        is_http2: bool,
    ) -> Result<PoolPermit, ExceededLimit> {
        let mut _connection = (!is_http2).then(|| try_acquire_permit(&self.connections)).flatten();
        if !is_http2 && _connection.is_none() {
            let _pending = try_acquire_permit(&self.pending).ok_or(ExceededLimit::Pending)?;
            _connection = self.connections.clone().acquire_owned().await.ok();
        }
        let _request = Some(try_acquire_permit(&self.requests).ok_or(ExceededLimit::Open)?);
        Ok(PoolPermit { load: self, _connection, _request })
    }
}

impl PoolPermit {
    /// Counts the request as pending while its connection is being opened. Returns `None` if too
    /// many requests are already pending.
    pub(crate) fn try_count_request_as_pending(&self) -> Option<OwnedSemaphorePermit> {
        try_acquire_permit(&self.load.pending)
    }
}

fn try_acquire_permit(semaphore: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    semaphore.clone().try_acquire_owned().ok()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn requests_queue_for_a_connection_and_then_overflow() {
        let limits = ConnectionPool {
            max_connections: Some(1),
            max_pending: Some(1),
            max_requests: Some(2),
            max_requests_per_connection: None,
        };
        let loads = PoolLimitersByClient::default();
        let process = Dialler::PROCESS;
        let pod = Dialler::new(Dialler::default());
        let connect = |client, is_http2| {
            loads.for_client(client, &limits).admit_request(is_http2).now_or_never().unwrap()
        };
        let first = connect(process, false).unwrap();
        let stream = connect(process, true).unwrap();
        assert_eq!(connect(process, true).err().unwrap().to_string(), "open requests");
        let mut second = Box::pin(loads.for_client(process, &limits).admit_request(false));
        assert!(second.as_mut().now_or_never().is_none());
        assert_eq!(connect(process, false).err().unwrap().to_string(), "pending requests");
        drop(stream);
        // When the limit of pending requests is reached, only requests that need a new connection
        // are rejected.
        assert!(connect(process, true).unwrap().try_count_request_as_pending().is_none());
        assert!(connect(&pod, false).is_ok());
        drop(first);
        assert!(second.now_or_never().unwrap().is_ok());
    }
}
