//! Limits the addresses that a backend may have, so that a route stays in its namespace.
//!
//! The proxy asks before each new connection, after it has resolved the name. Pools and caches
//! have its id in their keys: neither another namespace nor a withdrawn grant reuses an entry.

use std::net::SocketAddr;
use std::sync::Arc;

type AddressCheckFn = dyn Fn(SocketAddr) -> Result<(), String> + Send + Sync;

/// A test of backend addresses.
#[derive(Clone)]
pub struct Fence {
    id: u128,
    check: Arc<AddressCheckFn>,
}

impl Fence {
    /// Takes a text that differs whenever the rights differ, and their test.
    pub fn new(
        rights: &str,
        check: impl Fn(SocketAddr) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        Self { id: crate::message::truncated_sha256(rights.as_bytes()), check: Arc::new(check) }
    }

    /// The same for fences with the same rights.
    pub fn id(&self) -> u128 {
        self.id
    }

    /// Fails with the reason if the address is out of bounds.
    pub fn check(&self, address: SocketAddr) -> Result<(), String> {
        (self.check)(SocketAddr::new(address.ip().to_canonical(), address.port()))
    }
}
