//! Lock that allows one node per network namespace.
//!
//! Interfaces, routes and rules are found again by name, so two nodes in one namespace
//! would take over each other's. The lock is an abstract socket address: the kernel
//! gives it to one process of a namespace at a time, and releases it when the process
//! ends for any reason.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

/// The abstract socket address.
const NAME: &[u8] = b"skiff-agent";

/// Held while a node runs in this network namespace.
#[derive(Debug)]
pub struct NamespaceLock(#[expect(dead_code, reason = "held, not used")] UnixListener);

/// Reasons why the lock was not taken.
#[derive(Debug, thiserror::Error)]
pub enum NamespaceLockError {
    /// Another node has it.
    #[error("another skiff node runs in this network namespace; stop it first")]
    Held,
    /// The kernel refuses the socket address.
    #[error("cannot lock this network namespace")]
    Unavailable(#[source] io::Error),
}

impl NamespaceLock {
    /// Takes the lock, unless another process holds it.
    pub fn take() -> Result<Self, NamespaceLockError> {
        Self::take_with_name(NAME)
    }

    fn take_with_name(name: &[u8]) -> Result<Self, NamespaceLockError> {
        let address =
            SocketAddr::from_abstract_name(name).map_err(NamespaceLockError::Unavailable)?;
        match UnixListener::bind_addr(&address) {
            Ok(listener) => Ok(Self(listener)),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(NamespaceLockError::Held),
            Err(error) => Err(NamespaceLockError::Unavailable(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_process_holds_the_claim() {
        let name = format!("skiff-claim-test-{}", std::process::id());
        let first = NamespaceLock::take_with_name(name.as_bytes()).unwrap();
        assert!(matches!(
            NamespaceLock::take_with_name(name.as_bytes()),
            Err(NamespaceLockError::Held)
        ));
        drop(first);
        NamespaceLock::take_with_name(name.as_bytes()).unwrap();
    }
}
