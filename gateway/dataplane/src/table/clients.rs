//! Limits which machines may connect to a port.
//!
//! The limit applies to the address of the connection itself. Unlike the address lists of a policy,
//! it ignores the addresses in forwarding headers and in the PROXY protocol. It is also checked
//! before the TLS handshake, so a rejected client does not even see a certificate.

use std::net::IpAddr;
use std::sync::Arc;

/// The clients that may connect to a port. By default, all clients may connect.
#[derive(Clone, Default)]
pub struct AllowedClients(Option<Arc<dyn Fn(IpAddr) -> bool + Send + Sync>>);

impl AllowedClients {
    /// Allows only the clients for whose address `is_allowed` returns true.
    pub fn only(is_allowed: impl Fn(IpAddr) -> bool + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(is_allowed)))
    }

    /// Returns whether the client with this address may connect.
    pub fn contains(&self, client: IpAddr) -> bool {
        self.0.as_ref().is_none_or(|is_allowed| is_allowed(client.to_canonical()))
    }
}
