//! The backend address check. It limits the addresses that a backend may have, so that a route
//! cannot reach pods of another namespace.
//!
//! The proxy runs the check before each new connection, after it has resolved the backend's name.
//! Each check has an id, which depends on what the check permits. Connection pools and caches
//! include this id in their keys. So a pooled connection or a cached response is not reused by
//! another namespace, or after a ReferenceGrant has been withdrawn.

use std::net::SocketAddr;
use std::sync::Arc;

use super::ConfigResult;

type AddressCheckFn = dyn Fn(SocketAddr) -> ConfigResult<()> + Send + Sync;

/// A check that decides whether a route may connect to a backend's IP address. It acts like a fence
/// around the route, which keeps the route away from pods of other namespaces.
#[derive(Clone)]
pub struct Fence {
    id: u128,
    check: Arc<AddressCheckFn>,
}

impl Fence {
    /// Wraps the function `check`, which decides whether a route may connect to an address.
    /// `rights` is a text that describes the permitted addresses. If two functions permit different
    /// addresses, they must have different texts.
    pub fn new(
        rights: &str,
        check: impl Fn(SocketAddr) -> ConfigResult<()> + Send + Sync + 'static,
    ) -> Self {
        Self { id: crate::message::truncated_sha256(rights.as_bytes()), check: Arc::new(check) }
    }

    /// Returns a hash of the text that describes the permitted addresses, as passed to
    /// [`Self::new`]. So two values with the same id permit the same addresses.
    pub fn id(&self) -> u128 {
        self.id
    }

    /// Returns an error with the reason if the route must not connect to `address`.
    pub fn check(&self, address: SocketAddr) -> ConfigResult<()> {
        (self.check)(SocketAddr::new(address.ip().to_canonical(), address.port()))
    }
}
