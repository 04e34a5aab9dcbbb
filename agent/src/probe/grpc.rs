//! Client for gRPC health checks, `grpc.health.v1.Health/Check` over plain HTTP/2. The
//! two messages are small enough to encode by hand.

use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use tokio_util::task::AbortOnDropHandle;

use super::http::{BODY_BYTES, Purpose, dial_error};

/// Ends a connection when dropped. hyper's own task has the socket, and may wait for the server.
struct Hangup(std::net::TcpStream);

impl Drop for Hangup {
    fn drop(&mut self) {
        self.0.shutdown(Shutdown::Both).ok();
    }
}

/// Returns success if the server reports `service` as serving.
pub(super) async fn health(to: SocketAddr, service: &str, timeout: Duration) -> Result<(), String> {
    let exchange = async {
        let stream = crate::mesh::connect(to).await.map_err(|error| {
            let error = dial_error(&to.to_string(), &error);
            format!("error: failed to connect service at \"{to}\": {error}")
        })?;
        let socket = stream.as_fd().try_clone_to_owned().map_err(|error| error.to_string())?;
        let _hangup = Hangup(socket.into());
        let (mut sender, task) =
            skiff_http::connect_http2(stream, |_| {}).await.map_err(|error| error.to_string())?;
        let _task = AbortOnDropHandle::new(task);
        let request = http::Request::post(format!("http://{to}/grpc.health.v1.Health/Check"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", Purpose::Probe.agent())
            .body(Full::new(health_request(service)))
            .map_err(|error| error.to_string())?;
        let answer = sender.send_request(request).await.map_err(|error| error.to_string())?;
        let (head, body) = answer.into_parts();
        let body =
            Limited::new(body, BODY_BYTES).collect().await.map_err(|error| error.to_string())?;
        // An error without a message comes in the headers.
        let code = body.trailers().unwrap_or(&head.headers).get("grpc-status").cloned();
        let serving = is_serving(&body.to_bytes());
        match code.as_ref().and_then(|code| code.to_str().ok()) {
            Some("0") | None if serving => Ok(()),
            // Status `UNIMPLEMENTED`.
            Some("12") => Err("error: this server does not implement the grpc health protocol \
                     (grpc.health.v1.Health)"
                .to_owned()),
            Some(code) if code != "0" => Err(format!(
                "error: health rpc probe failed: rpc error: code = {}",
                code_name(code)
            )),
            _ => Err("service unhealthy (responded with \"NOT_SERVING\")".to_owned()),
        }
    };
    tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|_| {
        let text = format!("timeout: health rpc did not complete within {timeout:?}");
        Err(text)
    })
}

/// The name of a gRPC status code that health checks return.
fn code_name(code: &str) -> &str {
    match code {
        "2" => "Unknown",
        "4" => "DeadlineExceeded",
        "5" => "NotFound",
        "7" => "PermissionDenied",
        "13" => "Internal",
        "14" => "Unavailable",
        "16" => "Unauthenticated",
        other => other,
    }
}

/// Encodes `HealthCheckRequest { service }` in a gRPC frame: one byte for "not
/// compressed", four for the length, then field 1 as a string.
fn health_request(service: &str) -> Bytes {
    let mut message = Vec::new();
    if !service.is_empty() {
        message.push(0x0a);
        let mut length = service.len();
        while length >= 0x80 {
            message.push(u8::try_from(length & 0x7f).unwrap_or_default() | 0x80);
            length >>= 7;
        }
        message.push(u8::try_from(length).unwrap_or_default());
        message.extend_from_slice(service.as_bytes());
    }
    let length = u32::try_from(message.len()).unwrap_or_default();
    let mut frame = vec![0];
    frame.extend_from_slice(&length.to_be_bytes());
    frame.extend(message);
    Bytes::from(frame)
}

/// Whether a frame contains `HealthCheckResponse { status: SERVING }`.
fn is_serving(frame: &[u8]) -> bool {
    frame.get(5..) == Some(&[0x08, 0x01])
}

#[cfg(test)]
mod tests {
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use skiff_test_needs::scaled;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn grpc_health_checks_follow_the_servers_status() {
        // Response message, status trailer, and expected result.
        let cases = [
            ("serving", Some([0, 0, 0, 0, 2, 8, 1]), "0", Ok(())),
            (
                "not serving",
                Some([0, 0, 0, 0, 2, 8, 2]),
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
                Err(
                    "error: this server does not implement the grpc health protocol (grpc.health.v1.Health)",
                ),
            ),
        ];
        for (name, message, status, expected) in cases {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let to = listener.local_addr().unwrap();
            let server = tokio::spawn(async move {
                let (stream, _) = listener.accept().await.unwrap();
                let answer =
                    hyper::service::service_fn(move |asked: http::Request<_>| async move {
                        assert_eq!(asked.uri().path(), "/grpc.health.v1.Health/Check");
                        assert_eq!(asked.headers()["content-type"], "application/grpc");
                        let asked: hyper::body::Incoming = asked.into_body();
                        let asked = asked.collect().await.unwrap().to_bytes();
                        assert_eq!(asked, health_request("db"));
                        let trailers = http::HeaderMap::from_iter([(
                            http::HeaderName::from_static("grpc-status"),
                            http::HeaderValue::from_static(status),
                        )]);
                        let message =
                            message.map(|bytes| Frame::data(Bytes::copy_from_slice(&bytes)));
                        let frames = message.into_iter().chain([Frame::trailers(trailers)]);
                        let frames = frames.map(Ok::<_, std::convert::Infallible>);
                        Ok::<_, hyper::Error>(http::Response::new(StreamBody::new(
                            futures::stream::iter(frames),
                        )))
                    });
                let executor = TokioExecutor::new();
                let http = hyper::server::conn::http2::Builder::new(executor);
                // The client closes the connection after its answer.
                drop(http.serve_connection(TokioIo::new(stream), answer).await);
            });
            let found = health(to, "db", Duration::from_secs(5)).await;
            assert_eq!(found, expected.map_err(str::to_owned), "{name}");
            server.await.unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_probe_that_times_out_closes_its_connection() {
        use std::io::{Read, Write};
        // SETTINGS with MAX_CONCURRENT_STREAMS 0, which races with the request.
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
            assert!(health(to, "", Duration::from_millis(20)).await.is_err());
            let ended = server.await.unwrap().map_err(|error| error.kind());
            assert_ne!(ended, Err(std::io::ErrorKind::WouldBlock));
        }
    }

    #[test]
    fn grpc_messages_are_framed() {
        assert_eq!(&health_request("")[..], [0, 0, 0, 0, 0]);
        assert_eq!(&health_request("ab")[..], [0, 0, 0, 0, 4, 0x0a, 2, b'a', b'b']);
        assert!(is_serving(&[0, 0, 0, 0, 2, 0x08, 0x01]));
        assert!(!is_serving(&[0, 0, 0, 0, 2, 0x08, 0x02]));
        assert!(!is_serving(&[0, 0, 0, 0, 0]));
    }
}
