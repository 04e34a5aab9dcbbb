//! Serves container logs, as an HTTP body or over WebSocket.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::{Path, Query, Request, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{StreamExt, stream};
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use super::{
    backend::{Backend, BackendError, Run},
    upgrade,
    websocket::{self, ChannelEncoding},
};
use crate::runtime::{self, LogOptions, Output};

/// The WebSocket subprotocols for logs, in order of preference. The empty name matches a client
/// that requests no subprotocol.
const WEBSOCKET_PROTOCOLS: [&str; 3] = ["binary.k8s.io", "base64.binary.k8s.io", ""];

/// The query parameters of a log request. The API server has already validated them.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct LogQuery {
    follow: bool,
    previous: bool,
    timestamps: bool,
    tail_lines: Option<i64>,
    since_seconds: Option<i64>,
    since_time: Option<Timestamp>,
    limit_bytes: Option<u64>,
    stream: Option<String>,
}

impl LogQuery {
    fn to_log_options(&self, now: Timestamp) -> LogOptions {
        let since = self
            .since_seconds
            .and_then(|seconds| now.checked_sub(SignedDuration::from_secs(seconds)).ok());
        let stream = self.stream.as_deref().unwrap_or("All");
        LogOptions {
            follow: self.follow,
            tail: self.tail_lines,
            since: since.or(self.since_time),
            timestamps: self.timestamps,
            stdout: stream != "Stderr",
            stderr: stream != "Stdout",
        }
    }
}

pub(super) async fn serve_container_log(
    State(node): State<Arc<dyn Backend>>,
    Path((namespace, pod, container)): Path<(String, String, String)>,
    Query(query): Query<LogQuery>,
    request: Request,
) -> Result<Response, BackendError> {
    let run = if query.previous { Run::Previous } else { Run::Latest };
    let found = node.container(&namespace, &pod, &container, run).await?;
    // Reject a container that has not started. Docker would send an empty log and close the stream,
    // even if the client wants to follow the log.
    if found.state == runtime::State::Created {
        let message = format!("container {container:?} in pod {pod:?} has not started");
        return Err(BackendError::NotFound(message));
    }
    let lines = node.runtime().logs(&found.id, &query.to_log_options(Timestamp::now())).await?;
    let bytes = lines.map(|piece| piece.map(|(Output::Stdout(data) | Output::Stderr(data))| data));
    let bytes = match query.limit_bytes {
        Some(limit) => take_first_bytes(bytes, limit).boxed(),
        None => bytes.boxed(),
    };
    if skiff_http::websocket::is_websocket(request.headers()) {
        // Send an empty message first, because some clients wait for it or always skip the first
        // message.
        let bytes = stream::iter([Ok(Bytes::new())]).chain(bytes);
        return Ok(match upgrade::negotiate_upgrade(request, &WEBSOCKET_PROTOCOLS, &[]) {
            Ok(requested_upgrade) => requested_upgrade.accept_with_handlers(
                |socket, protocol| {
                    websocket::send_byte_stream(
                        socket,
                        ChannelEncoding::for_subprotocol(protocol),
                        bytes,
                    )
                },
                async |_| (),
            ),
            Err(refusal) => *refusal,
        });
    }
    let body = Body::from_stream(bytes);
    Ok((StatusCode::OK, [(header::CONTENT_TYPE, "text/plain")], body).into_response())
}

/// Returns a stream that contains only the first `limit` bytes of `bytes`.
fn take_first_bytes<E>(
    bytes: impl stream::Stream<Item = Result<Bytes, E>>,
    limit: u64,
) -> impl stream::Stream<Item = Result<Bytes, E>> {
    stream::try_unfold((Box::pin(bytes), limit), |(mut bytes, remaining)| async move {
        // Check the limit before waiting for more data, because a followed log may never get
        // another line.
        let piece = if remaining == 0 { None } else { bytes.next().await.transpose()? };
        Ok(piece.map(|mut piece| {
            piece.truncate(usize::try_from(remaining).unwrap_or(usize::MAX));
            let remaining = remaining - piece.len() as u64;
            (piece, (bytes, remaining))
        }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_converted_to_options() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let query = |text: &str| {
            let uri = format!("http://x/?{text}").parse().unwrap();
            Query::<LogQuery>::try_from_uri(&uri).map(|query| query.0.to_log_options(now))
        };
        let options = query("follow=true&tailLines=3&sinceSeconds=60&timestamps=true").unwrap();
        assert!(options.follow && options.timestamps && options.stdout && options.stderr);
        assert_eq!(options.tail, Some(3));
        assert_eq!(options.since, Some("2026-01-01T00:00:00Z".parse().unwrap()));
        let options = query("sinceTime=2026-01-01T00:00:30Z&stream=Stderr").unwrap();
        assert_eq!(options.since, Some("2026-01-01T00:00:30Z".parse().unwrap()));
        assert!(!options.stdout && options.stderr);
        assert!(query("tailLines=many").is_err());
    }

    #[tokio::test]
    async fn the_byte_limit_truncates_output() {
        let pieces = [Ok::<_, ()>(Bytes::from("abc")), Ok(Bytes::from("def"))];
        let cut: Vec<_> =
            take_first_bytes(stream::iter(pieces).chain(stream::pending()), 5).collect().await;
        assert_eq!(cut, [Ok(Bytes::from("abc")), Ok(Bytes::from("de"))]);
    }
}
