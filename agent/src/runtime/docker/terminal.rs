//! Opens the log, exec and attach streams of processes that have a terminal.
//!
//! With a terminal, Docker sends the raw bytes, without the frames that separate stdout from
//! stderr. The Docker client library buffers such a log until the end of a line. So this module
//! sends these requests without the library.
//!
//! [`open_raw_log`] also serves containers without a terminal. The module `log_frames` then splits
//! its bytes into frames.

use std::path::Path;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::request::Builder;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyDataStream, BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_util::io::ReaderStream;

use super::{CALL_TIMEOUT, errors::error_from_http_status};
use crate::runtime::{
    ApiVersion, AttachOptions, LogOptions, Output, Result, RuntimeError, Session,
};

/// The key sequence that detaches a user from a session. It is chosen so that nobody types it.
///
/// Docker always needs such a sequence, and it delays the sequence's first key until the next key
/// is pressed. Docker's default begins with Ctrl-P, which shells need.
pub(super) const DETACH_KEYS: &str = "ctrl-^,ctrl-_,ctrl-@,ctrl-_,ctrl-],ctrl-@";

/// The maximum number of bytes to read from the body of an error response.
const MAX_ERROR_BODY_BYTES: usize = 64 << 10;

/// Opens the log of the container `id`, and passes on the raw bytes that Docker sends.
pub(super) async fn open_raw_log(
    socket: &Path,
    api: ApiVersion,
    id: &str,
    options: &LogOptions,
) -> Result<BoxStream<'static, Result<Bytes>>> {
    let response =
        send_docker_request(socket, Request::get(api.path(&log_request_path(id, options))), "")
            .await?;
    Ok(BodyDataStream::new(response.into_body()).map_err(runtime_unavailable).boxed())
}

/// Starts the exec session `id`, which has a terminal, and returns its streams.
pub(super) async fn start_exec(socket: &Path, api: ApiVersion, id: &str) -> Result<Session> {
    open_upgraded_session(socket, id, api.path(&format!("/exec/{id}/start")), r#"{"Tty":true}"#)
        .await
}

/// Attaches to the container `id`, which has a terminal, and returns its streams.
pub(super) async fn attach(
    socket: &Path,
    api: ApiVersion,
    id: &str,
    options: &AttachOptions,
) -> Result<Session> {
    let AttachOptions { stdin, stdout, stderr } = options;
    let keys: String = form_urlencoded::byte_serialize(DETACH_KEYS.as_bytes()).collect();
    let query = format!("stream=1&stdin={stdin}&stdout={stdout}&stderr={stderr}&detachKeys={keys}");
    open_upgraded_session(socket, id, api.path(&format!("/containers/{id}/attach?{query}")), "")
        .await
}

async fn open_upgraded_session(
    socket: &Path,
    id: &str,
    target: String,
    body: &str,
) -> Result<Session> {
    let request = Request::post(target)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "tcp")
        .header(header::CONTENT_TYPE, "application/json");
    let upgraded = hyper::upgrade::on(send_docker_request(socket, request, body).await?)
        .await
        .map_err(runtime_unavailable)?;
    let (output, input) = tokio::io::split(TokioIo::new(upgraded));
    let output =
        ReaderStream::new(output).map_ok(Output::Stdout).map_err(runtime_unavailable).boxed();
    Ok(Session { id: id.to_owned(), output, input: Box::pin(input) })
}

async fn send_docker_request(
    socket: &Path,
    request: Builder,
    body: &str,
) -> Result<Response<Incoming>> {
    let connection = UnixStream::connect(socket).await.map_err(runtime_unavailable)?;
    let request = request
        .header(header::HOST, "docker")
        .body(body.to_owned())
        .map_err(|error| RuntimeError::Refused(error.to_string()))?;
    let response = timeout(CALL_TIMEOUT, skiff_http::send_once(connection, request)).await;
    let response = response.map_err(runtime_unavailable)?.map_err(runtime_unavailable)?;
    let status = response.status();
    if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let body = Limited::new(response.into_body(), MAX_ERROR_BODY_BYTES).collect().await;
    let body = body.map_err(|error| RuntimeError::Unavailable(error.to_string()))?.to_bytes();
    let message = serde_json::from_slice::<serde_json::Value>(&body)
        .ok()
        .and_then(|body| Some(body["message"].as_str()?.to_owned()))
        .unwrap_or_else(|| format!("Docker refused the stream with {status}"));
    Err(error_from_http_status(status.as_u16(), message))
}

fn log_request_path(id: &str, options: &LogOptions) -> String {
    let tail = options.tail.map_or_else(|| "all".to_owned(), |lines| lines.to_string());
    let since = options.since.map_or(0, |time| time.as_second().max(0));
    let [stdout, stderr, follow, timestamps] =
        [options.stdout, options.stderr, options.follow, options.timestamps].map(u8::from);
    let streams = format!("stdout={stdout}&stderr={stderr}&follow={follow}");
    format!("/containers/{id}/logs?{streams}&timestamps={timestamps}&tail={tail}&since={since}")
}

fn runtime_unavailable(error: impl std::error::Error + 'static) -> RuntimeError {
    RuntimeError::Unavailable(skiff_client::chain(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_encoded_in_the_query() {
        let options = LogOptions {
            follow: true,
            tail: Some(3),
            since: Some("2026-01-01T00:00:30Z".parse().unwrap()),
            timestamps: true,
            stdout: true,
            stderr: false,
        };
        let expected =
            "/containers/c1/logs?stdout=1&stderr=0&follow=1&timestamps=1&tail=3&since=1767225630";
        assert_eq!(log_request_path("c1", &options), expected);
        let expected =
            "/containers/c1/logs?stdout=0&stderr=0&follow=0&timestamps=0&tail=all&since=0";
        assert_eq!(log_request_path("c1", &LogOptions::default()), expected);
    }

    #[tokio::test]
    async fn a_missing_socket_means_that_docker_is_down() {
        let found = open_raw_log(
            Path::new("/nowhere/docker.sock"),
            ApiVersion::OLDEST,
            "c1",
            &LogOptions::default(),
        )
        .await;
        assert!(matches!(found.err(), Some(RuntimeError::Unavailable(_))));
    }

    #[tokio::test]
    async fn binary_output_is_not_taken_for_a_frame() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let docker = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            while stream.read_u8().await.unwrap() != b'}' {}
            let answer = b"HTTP/1.1 101 UPGRADED\r\nUpgrade: tcp\r\n\r\n\x01 and then text";
            stream.write_all(answer).await.unwrap();
        };
        let (session, ()) = tokio::join!(start_exec(&socket, ApiVersion::OLDEST, "e1"), docker);
        let output: Vec<_> = session.unwrap().output.try_collect().await.unwrap();
        assert_eq!(output, [Output::Stdout("\x01 and then text".into())]);
    }
}
