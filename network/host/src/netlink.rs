//! Requests for interfaces, addresses and routes, on top of the library `rtnetlink`.

use std::io;
use std::time::Duration;

use futures::{Stream, StreamExt};
use nix::libc;
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::{Error, Handle};
use tracing::warn;

/// How often a list is requested before [`dump`] gives up.
const MAX_DUMP_ATTEMPTS: u32 = 20;
/// The delay between two attempts grows by this much after each attempt.
const RETRY_DELAY_STEP: Duration = Duration::from_millis(10);

/// A netlink request has failed.
///
/// The library's error has the kernel's message both in its own text and as its source. This type
/// has no source, so that a chain of errors shows the message only once.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NetlinkError(pub Error);

/// Opens a netlink connection in the calling thread's network namespace. The connection's
/// background task exits when the last handle is dropped.
pub fn connect() -> io::Result<Handle> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    tokio::spawn(connection);
    Ok(handle)
}

/// Returns whether the kernel rejected a netlink request with the error number `errno`.
pub fn has_errno(error: &Error, errno: i32) -> bool {
    matches!(error, Error::NetlinkError(message) if message.code == -errno)
}

/// Collects a list, such as all interfaces. `request` asks the kernel for the list.
///
/// The kernel sends a long list in several parts. If the list changes in between, for example
/// because a pod starts, it may lack entries. It is then requested again.
pub async fn dump<T, S>(request: impl Fn() -> S) -> Result<Vec<T>, Error>
where
    S: Stream<Item = Result<T, Error>>,
{
    // The kernel still sends the rest of an interrupted list. Keep its stream open, because the
    // library logs a warning for each message that has no receiver.
    let mut interrupted = Vec::new();
    let mut attempt = 1;
    loop {
        let mut responses = Box::pin(request());
        match collect_entries(&mut responses).await {
            Err(error) if is_retryable(&error) && attempt < MAX_DUMP_ATTEMPTS => {}
            result => return result,
        }
        interrupted.push(responses);
        tokio::time::sleep(RETRY_DELAY_STEP * attempt).await;
        attempt += 1;
    }
}

async fn collect_entries<T, S>(responses: &mut S) -> Result<Vec<T>, Error>
where
    S: Stream<Item = Result<T, Error>> + Unpin,
{
    let mut entries = Vec::new();
    while let Some(response) = responses.next().await {
        match response {
            Ok(entry) => entries.push(entry),
            // One unusual interface or route of the host must not hide all others.
            Err(Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage {
                error, ..
            })) => {
                warn!(%error, "skipping a netlink message that cannot be decoded");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(entries)
}

/// `EBUSY` means that the kernel is still sending the previous list on this connection.
fn is_retryable(error: &Error) -> bool {
    matches!(error, Error::IncompleteDump) || has_errno(error, libc::EBUSY)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::stream;
    use rtnetlink::packet_core::ErrorMessage;

    use super::*;

    fn refusal(errno: i32) -> Error {
        Error::NetlinkError(ErrorMessage::new(-errno, Vec::new(), Vec::new()))
    }

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_list_is_requested_again() {
        let attempts = Cell::new(0);
        let request = || {
            stream::iter(match attempts.replace(attempts.get() + 1) {
                0 => vec![Ok("lo"), Err(Error::IncompleteDump)],
                1 => vec![Err(refusal(libc::EBUSY))],
                _ => vec![Ok("lo"), Ok("eth0")],
            })
        };
        assert_eq!(dump(request).await.unwrap(), ["lo", "eth0"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_that_is_always_interrupted_is_an_error() {
        let request = || stream::iter([Ok("lo"), Err(Error::IncompleteDump)]);
        assert!(matches!(dump(request).await, Err(Error::IncompleteDump)));
    }
}
