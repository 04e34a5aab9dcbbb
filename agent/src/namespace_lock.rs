//! A lock that allows only one node in each network namespace.
//!
//! A node finds its interfaces, routes and firewall rules by their names. Two nodes in one
//! namespace would therefore take over each other's network setup. The lock is the address of an
//! abstract Unix socket. The kernel gives this address to only one process of a namespace at a
//! time, and releases it when the process exits for any reason.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

/// The address of the abstract Unix socket that serves as the lock.
const NAME: &[u8] = b"skiff-agent";

/// The lock on this network namespace. A node holds it for as long as the node runs.
#[derive(Debug)]
pub struct NamespaceLock(#[expect(dead_code, reason = "held, not used")] UnixListener);

/// The reasons why the lock on the network namespace cannot be taken.
#[derive(Debug, thiserror::Error)]
pub enum NamespaceLockError {
    /// Another node already holds the lock.
    #[error("another skiff node runs in this network namespace; stop it first")]
    Held,
    /// The lock on the network namespace is a Unix socket. Binding this socket failed, but not
    /// because another node holds the lock.
    #[error("cannot lock this network namespace")]
    Unavailable(#[source] io::Error),
}

impl NamespaceLock {
    /// Takes the lock that allows only one node in this network namespace. Fails if another process
    /// holds the lock.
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
