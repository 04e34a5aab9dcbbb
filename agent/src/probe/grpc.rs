//! The client for gRPC probes. It calls `grpc.health.v1.Health/Check` over HTTP/2 without TLS.
//!
//! The request and the response each have only one protobuf field, with the number 1. So they are
//! encoded like a plain `String` and a plain `i32`.

use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::anyhow;
use prost::Message;
use skiff_api::messages::TIMEOUT;
use skiff_http::grpc::{Client, Code, Error, MetadataValue, Request};
use tokio_util::task::AbortOnDropHandle;

use super::http::{MAX_BODY_BYTES, Purpose, dial_error_message};

/// The value of the field `status` in the health check response of a healthy service.
const SERVING: i32 = 1;

/// Shuts a TCP connection down when this value is dropped. This is needed because hyper's
/// background task owns the socket, and may keep waiting for the server.
struct ShutdownOnDrop(std::net::TcpStream);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        self.0.shutdown(Shutdown::Both).ok();
    }
}

/// Sends a gRPC health check to `address`. Succeeds if the server reports `service` as serving.
pub(super) async fn check_health(
    address: SocketAddr,
    service: &str,
    timeout: Duration,
) -> anyhow::Result<()> {
    let exchange = async {
        let stream = crate::mesh::connect(address).await.map_err(|error| {
            let error = dial_error_message(&address.to_string(), &error);
            anyhow!("error: failed to connect service at \"{address}\": {error}")
        })?;
        let socket = stream.as_fd().try_clone_to_owned()?;
        let _shutdown = ShutdownOnDrop(socket.into());
        let (sender, task) = skiff_http::connect_http2(stream, |_| {}).await?;
        let _task = AbortOnDropHandle::new(task);
        let origin = format!("http://{address}").parse::<http::Uri>()?;
        let client = Client { sender, origin, max_answer_bytes: MAX_BODY_BYTES };
        match is_serving(&client, service).await {
            Ok(true) => anyhow::Ok(()),
            Ok(false) | Err(Error::Malformed(..)) => {
                Err(anyhow!("service unhealthy (responded with \"NOT_SERVING\")"))
            }
            Err(Error::Broken(cause)) => Err(anyhow!("{}", cause.message())),
            Err(Error::Status(status)) => Err(anyhow!(status_code_message(status.code()))),
        }
    };
    tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|_| {
        Err(anyhow!("{TIMEOUT}: health rpc did not complete within {timeout:?}"))
    })
}

async fn is_serving(client: &Client, service: &str) -> Result<bool, Error> {
    let mut request = Request::new(service.to_owned().encode_to_vec());
    request
        .metadata_mut()
        .insert("user-agent", MetadataValue::from_static(Purpose::Probe.user_agent()));
    let mut responses = client.call("/grpc.health.v1.Health/Check", request).await?;
    let status = responses.next().await?;
    // Read to the end of the response. A server may leave out the gRPC trailers, but if it sends
    // them, they must not report an error.
    match responses.next::<()>().await {
        Ok(second) => Ok(second.is_none() && status == Some(SERVING)),
        Err(Error::Malformed(_, end)) if end.code() == Code::Unknown => Ok(status == Some(SERVING)),
        Err(error) => Err(error),
    }
}

/// Returns the probe's failure message for a gRPC status code. Codes that are common in health
/// checks are shown by name, and other codes by number.
fn status_code_message(code: Code) -> String {
    use Code::*;
    let name = match code {
        Unimplemented => {
            return "error: this server does not implement the grpc health protocol \
                    (grpc.health.v1.Health)"
                .to_owned();
        }
        Unknown | DeadlineExceeded | NotFound | PermissionDenied | Internal | Unavailable
        | Unauthenticated => format!("{code:?}"),
        _ => i32::from(code).to_string(),
    };
    format!("error: health rpc probe failed: rpc error: code = {name}")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{BodyExt, StreamBody};
    use hyper::body::Frame;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use skiff_test_needs::scaled;
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a gRPC server that expects `request`, and responds once with `message` and `status`.
    async fn start_health_server(
        request: &'static [u8],
        message: Option<&'static [u8]>,
        status: &'static str,
    ) -> (SocketAddr, tokio::task::JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = listener.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let answer = hyper::service::service_fn(move |received: http::Request<_>| async move {
                assert_eq!(received.uri().path(), "/grpc.health.v1.Health/Check");
                assert_eq!(received.headers()["content-type"], "application/grpc");
                assert_eq!(received.headers()["user-agent"], Purpose::Probe.user_agent());
                let asked: hyper::body::Incoming = received.into_body();
                let asked = asked.collect().await.unwrap().to_bytes();
                assert_eq!(asked, request);
                let trailers = http::HeaderMap::from_iter([(
                    http::HeaderName::from_static("grpc-status"),
                    http::HeaderValue::from_static(status),
                )]);
                let message = message.map(|bytes| Frame::data(Bytes::from_static(bytes)));
                let frames = message.into_iter().chain([Frame::trailers(trailers)]);
                let frames = frames.map(Ok::<_, std::convert::Infallible>);
                Ok::<_, hyper::Error>(http::Response::new(StreamBody::new(futures::stream::iter(
                    frames,
                ))))
            });
            let executor = TokioExecutor::new();
            let http = hyper::server::conn::http2::Builder::new(executor);
            // Ignore the result, because the client closes the connection once it has the response.
            drop(http.serve_connection(TokioIo::new(stream), answer).await);
        });
        (to, server)
    }

    #[tokio::test]
    async fn grpc_health_checks_follow_the_servers_status() {
        // Each case has a name, the response message, the status trailer and the expected result.
        let cases = [
            ("serving", Some(&[0, 0, 0, 0, 2, 8, 1][..]), "0", Ok(())),
            (
                "not serving",
                Some(&[0, 0, 0, 0, 2, 8, 2]),
                "0",
                Err("service unhealthy (responded with \"NOT_SERVING\")"),
            ),
            (
                "not known",
                None,
                "5",
                Err("error: health rpc probe failed: rpc error: code = NotFound"),
            ),
            (
                "no such method",
                None,
                "12",
                Err("error: this server does not implement the grpc health protocol \
                     (grpc.health.v1.Health)"),
            ),
        ];
        for (name, message, status, expected) in cases {
            let (to, server) =
                start_health_server(&[0, 0, 0, 0, 4, 0x0a, 2, b'd', b'b'], message, status).await;
            let found = check_health(to, "db", Duration::from_secs(5)).await;
            assert_eq!(
                found.map_err(|error| error.to_string()),
                expected.map_err(str::to_owned),
                "{name}"
            );
            server.await.unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_probe_that_times_out_closes_its_connection() {
        use std::io::{Read, Write};
        // An HTTP/2 SETTINGS frame that sets MAX_CONCURRENT_STREAMS to 0. It may reach the client
        // before or after the client sends its request.
        const NO_STREAMS: [u8; 15] = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0];
        for _ in 0..100 {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let to = listener.local_addr().unwrap();
            let server = tokio::task::spawn_blocking(move || {
                let (mut stream, _) = listener.accept()?;
                stream.set_read_timeout(Some(scaled(Duration::from_secs(10))))?;
                stream.write_all(&NO_STREAMS)?;
                stream.read_to_end(&mut Vec::new())
            });
            assert!(check_health(to, "", Duration::from_millis(20)).await.is_err());
            let ended = server.await.unwrap().map_err(|error| error.kind());
            assert_ne!(ended, Err(std::io::ErrorKind::WouldBlock));
        }
    }

    #[tokio::test]
    async fn grpc_messages_are_framed() {
        let is_serving = async |service, request, message| {
            let (to, _) = start_health_server(request, Some(message), "0").await;
            check_health(to, service, Duration::from_secs(5)).await.is_ok()
        };
        let empty: &[u8] = &[0, 0, 0, 0, 0];
        let serving: &[u8] = &[0, 0, 0, 0, 2, 0x08, 0x01];
        assert!(is_serving("", empty, serving).await);
        assert!(is_serving("ab", &[0, 0, 0, 0, 4, 0x0a, 2, b'a', b'b'], serving).await);
        assert!(!is_serving("", empty, &[0, 0, 0, 0, 2, 0x08, 0x02]).await);
        assert!(!is_serving("", empty, empty).await);
        assert!(!is_serving("", empty, &[0, 0, 0, 0, 2, 8, 1, 0, 0, 0, 0, 2, 8, 1]).await);
    }
}
