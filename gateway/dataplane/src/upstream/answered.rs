//! Finishes sending a request's body to a backend that has already sent its whole response. A
//! backend may respond before it has read the whole request.
//!
//! After the response, no route timeout and no connection limit applies to the upload. So this
//! module ends the upload if it makes no progress for `STALL_LIMIT`. Otherwise a backend that
//! neither reads nor closes could use up the gateway's sockets and buffers.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep};

const STALL_LIMIT: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 90_000 });

/// Runs an upload until it ends, or until it makes no progress for `STALL_LIMIT`. Call this in a
/// separate task, because every wake-up of the task counts as progress.
pub(super) async fn finish_upload_unless_stalled(mut upload: Pin<&mut impl Future>) {
    let mut stall = pin!(sleep(STALL_LIMIT));
    poll_fn(|cx| {
        if stall.is_elapsed() || upload.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        stall.as_mut().reset(skiff_util::clock::after(Instant::now(), STALL_LIMIT));
        stall.as_mut().poll(cx)
    })
    .await
}

#[cfg(test)]
mod tests {
    use skiff_test_needs::scaled;
    use tokio::io::AsyncWriteExt;
    use tokio::time::timeout;

    use super::*;
    use crate::message::body::{Body, BodyLimits};
    use crate::table::{Address, Dialler, Upstream};
    use crate::upstream::{http1, pool};

    #[tokio::test]
    async fn a_stalled_upload_ends_only_after_its_response() {
        let (near, mut backend) = tokio::io::duplex(64);
        let address = Address::Name("a".into(), 80);
        let key = pool::PoolKey::new(&Upstream::default(), &address, Dialler::PROCESS, false);
        let connection =
            http1::Connection::new(key, crate::upstream::OpenedStream::in_memory(near));
        let (head, body) = http::Request::new(Body::Full(vec![0_u8; 9999].into())).into_parts();
        backend.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n").await.unwrap();
        let response =
            connection.send(&head, body, BodyLimits::default(), None).await.ok().unwrap();
        sleep(2 * STALL_LIMIT).await;
        drop(response);
        backend.write_all(b"still open").await.unwrap();
        let blocked = timeout(scaled(Duration::from_secs(60)), backend.write_all(&[0; 99]));
        assert!(blocked.await.unwrap().is_err());
    }
}
