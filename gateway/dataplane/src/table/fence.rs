//! The backend address check. It limits the addresses that a backend may have, so that a route
//! cannot reach pods of another namespace.
//!
//! The proxy runs the check before each new connection, after it has resolved the backend's name.
//! Connection pools and caches include the check's id in their keys. So an entry is not reused by
//! another namespace, or after a ReferenceGrant has been withdrawn.

use std::net::SocketAddr;
use std::sync::Arc;

type AddressCheckFn = dyn Fn(SocketAddr) -> Result<(), String> + Send + Sync;

/// A backend address check, which decides whether a route may connect to an address.
#[derive(Clone)]
pub struct Fence {
    id: u128,
    check: Arc<AddressCheckFn>,
}

impl Fence {
    /// Creates a backend address check from the function `check`. `rights` describes what the
    /// function permits, and must differ whenever the permitted addresses differ.
    pub fn new(
        rights: &str,
        check: impl Fn(SocketAddr) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self { id: crate::message::truncated_sha256(rights.as_bytes()), check: Arc::new(check) }
    }

    /// Returns an id that is equal for all checks which were created with the same `rights`.
    pub fn id(&self) -> u128 {
        self.id
    }

    /// Returns an error with the reason if the route must not connect to `address`.
    pub fn check(&self, address: SocketAddr) -> Result<(), String> {
        (self.check)(SocketAddr::new(address.ip().to_canonical(), address.port()))
    }
}
