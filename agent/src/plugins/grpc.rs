//! Calls and serves gRPC over Unix sockets, for the communication with plug-ins.
//!
//! Each call opens a new connection. So a plug-in that restarts is reachable again immediately, and
//! an idle plug-in uses no resources in the agent. A method's name has the form
//! `/package.Service/Method`, and `()` stands for the empty message.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use http::Uri;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::TokioIo;
use prost::Message;
use skiff_api::messages::RPC_ERROR;
use skiff_http::grpc::{Client, Error};
use skiff_http::{Executor, Stream};
use skiff_util::panics::{Work, subtask};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tracing::{debug, warn};

/// Pause after a failed `accept`. Such a failure means that the process has run out of file
/// descriptors.
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// Maximum size of a response message. This is gRPC's default limit.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// Sends one gRPC request to the plug-in that listens on `socket`, and returns its single response.
/// Fails with the status `Unavailable` if the plug-in cannot be reached. Fails with
/// `DeadlineExceeded` if the plug-in does not respond within `timeout`.
pub(crate) async fn call<Q: Message, A: Message + Default>(
    socket: &Path,
    method: &'static str,
    request: Q,
    timeout: Duration,
) -> Result<A, Status> {
    let mut request = Request::new(request.encode_to_vec());
    request.set_timeout(timeout);
    let exchange = async {
        let (client, _connection) = connect(socket).await?;
        let responses = client.call(method, request).await.map_err(to_status)?;
        let response = responses.single().await.map_err(to_status)?;
        response.ok_or_else(|| Status::unavailable("the call ended without a response"))
    };
    let timed_out = |_| {
        Err(Status::deadline_exceeded(format!("the plug-in did not respond within {timeout:?}")))
    };
    tokio::time::timeout(timeout, exchange).await.unwrap_or_else(timed_out)
}

/// Calls a gRPC method that returns a stream of responses. Dropping the stream cancels the call.
pub(crate) async fn call_streaming<Q: Message, A: Message + Default + 'static>(
    socket: &Path,
    method: &'static str,
    request: Q,
) -> Result<BoxStream<'static, Result<A, Status>>, Status> {
    let connection = connect(socket).await?;
    let answers = connection.0.call(method, Request::new(request.encode_to_vec())).await;
    let state = (answers.map_err(to_status)?, connection);
    let answers = futures::stream::try_unfold(state, |(mut answers, connection)| async {
        let answer = answers.next().await.map_err(to_status)?;
        Ok(answer.map(|answer| (answer, (answers, connection))))
    });
    Ok(answers.boxed())
}

/// Formats a gRPC error in the same words as Go's gRPC library, because users search for these
/// words.
pub(crate) fn format_status(status: &Status) -> String {
    format!("{RPC_ERROR}: code = {:?} desc = {}", status.code(), status.message())
}

/// Listens on the Unix socket `socket`. An existing socket at that path is removed first.
pub(crate) fn listen(socket: &Path) -> io::Result<UnixListener> {
    let (_dir, short) = short_path(socket)?;
    match std::fs::remove_file(&short) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => UnixListener::bind(short),
    }
}

/// Serves a gRPC service that has a single method, until the returned future is dropped.
pub(crate) async fn serve_single_method<Q, A, F>(
    listener: UnixListener,
    method: impl Fn(Q) -> F + Clone + Send + Sync + 'static,
) where
    Q: Message + Default + 'static,
    A: Message + 'static,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    let connection = move |stream: UnixStream| {
        let (from_client, to_client) = stream.into_split();
        let (to_server, requests) = tokio::io::duplex(4096);
        let method = method.clone();
        let route = move |request| handle_unary_request(request, method.clone());
        let serving = serve_connection(tokio::io::join(requests, to_client), route);
        let copying = replace_headers(from_client, to_server);
        async move {
            tokio::select! { () = serving => {} _ = copying => {} }
        }
    };
    accept_connections(listener, connection).await;
}

/// Serves a fake plug-in until the returned future is dropped. `route` selects the method by the
/// request's path.
#[cfg(test)]
pub(crate) async fn serve<F>(
    listener: UnixListener,
    route: impl Fn(http::Request<Incoming>) -> F + Clone + Send + Sync + 'static,
) where
    F: Future<Output = http::Response<Body>> + Send + 'static,
{
    accept_connections(listener, move |stream| serve_connection(stream, route.clone())).await;
}

/// Handles one gRPC request by calling `method`, which returns a single response.
pub(crate) async fn handle_unary_request<Q, A, F>(
    request: http::Request<Incoming>,
    method: impl Fn(Q) -> F + Send + 'static,
) -> http::Response<Body>
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    let service = tower::service_fn(move |request: Request<Q>| {
        method(request.into_inner()).map(|answer| answer.map(Response::new))
    });
    tonic::server::Grpc::new(ProstCodec::<A, Q>::default()).unary(service, request).await
}

/// Opens an HTTP/2 connection to `socket`. The connection is closed when the returned task handle
/// is dropped.
async fn connect(socket: &Path) -> Result<(Client, AbortOnDropHandle<hyper::Result<()>>), Status> {
    let connect = async {
        let (_dir, short) = short_path(socket)?;
        let stream = UnixStream::connect(short).await?;
        skiff_http::connect_http2(stream, |_| {}).await.map_err(io::Error::other)
    };
    let (sender, connection) = connect.await.map_err(|error: io::Error| {
        Status::unavailable(format!("cannot connect to {}: {error}", socket.display()))
    })?;
    let origin = Uri::from_static("http://localhost");
    Ok((
        Client { sender, origin, max_answer_bytes: MAX_RESPONSE_BYTES },
        AbortOnDropHandle::new(connection),
    ))
}

/// Converts a client error to a gRPC status. A broken connection becomes `Unavailable`, as in Go's
/// gRPC library.
fn to_status(error: Error) -> Status {
    match error {
        Error::Status(status) | Error::Malformed(_, status) => status,
        Error::Broken(cause) => {
            Status::unavailable(format!("the connection broke: {}", cause.message()))
        }
    }
}

/// Returns a short path to `socket`, because the address of a Unix socket is limited to 108 bytes.
/// The path is only valid while the returned directory is open.
fn short_path(socket: &Path) -> io::Result<(File, PathBuf)> {
    let (dir, name) = socket.parent().zip(socket.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    let dir = File::open(dir)?;
    let short = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
    Ok((dir, short))
}

async fn accept_connections<F>(listener: UnixListener, serve: impl Fn(UnixStream) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let serving = subtask(Work::Request, || "a plug-in".into(), serve(stream));
                connections.spawn(serving.boxed());
            }
            Err(error) => {
                warn!(%error, "cannot accept a connection from a plug-in");
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn serve_connection<F>(
    stream: impl Stream,
    route: impl Fn(http::Request<Incoming>) -> F + Send + Sync + 'static,
) where
    F: Future<Output = http::Response<Body>> + Send + 'static,
{
    let service =
        hyper::service::service_fn(move |request| route(request).map(Ok::<_, Infallible>));
    let server = http2::Builder::new(Executor(Work::Request));
    if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
        debug!(%error, "the connection to a plug-in closed with an error");
    }
}

/// Copies a client's HTTP/2 frames, and replaces the headers of each request with `POST /`.
///
/// Go's gRPC library sends the socket's path as `:authority`. hyper considers that invalid, and
/// resets the stream. A service with a single method needs no headers, so the original headers are
/// dropped without being decoded.
async fn replace_headers(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    const PREFACE_BYTES: u64 = 24;
    const HEADERS: u8 = 1;
    const CONTINUATION: u8 = 9;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    /// The HTTP/2 headers `:method POST`, `:scheme http` and `:path /`, compressed with HPACK
    /// (HTTP/2's header compression). Each byte refers to one entry of HPACK's predefined table.
    const POST: [u8; 3] = [0x83, 0x86, 0x84];

    tokio::io::copy(&mut (&mut from).take(PREFACE_BYTES), &mut to).await?;
    loop {
        let mut head = [0; 9];
        from.read_exact(&mut head).await?;
        let [high, middle, low, kind, flags, stream_id @ ..] = head;
        let mut payload = (&mut from).take(u32::from_be_bytes([0, high, middle, low]).into());
        if kind == HEADERS {
            to.write_all(&[0, 0, 3, HEADERS, (flags & END_STREAM) | END_HEADERS]).await?;
            to.write_all(&stream_id).await?;
            to.write_all(&POST).await?;
        }
        if matches!(kind, HEADERS | CONTINUATION) {
            tokio::io::copy(&mut payload, &mut tokio::io::sink()).await?;
        } else {
            to.write_all(&head).await?;
            tokio::io::copy(&mut payload, &mut to).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    async fn call_test_server(socket: &Path, text: &str, millis: u64) -> Result<String, Code> {
        let answer = call(socket, "/a.B/C", text.to_owned(), Duration::from_millis(millis)).await;
        answer.map_err(|status| status.code())
    }

    #[tokio::test]
    async fn a_call_tells_a_refusal_from_a_server_that_is_silent_or_gone() {
        let dir = tempfile::Builder::new().prefix(&"long".repeat(30)).tempdir().unwrap();
        let socket = dir.path().join("a.sock");
        assert_eq!(call_test_server(&socket, "", 60_000).await, Err(Code::Unavailable));
        let die = tokio_util::sync::CancellationToken::new();
        let died = die.clone();
        let server = serve_single_method(listen(&socket).unwrap(), move |text: String| {
            if text == "die" {
                die.cancel();
            }
            async move {
                match text.as_str() {
                    "refuse" => Err(Status::internal("no")),
                    "hang" | "die" => std::future::pending().await,
                    _ => Ok(text),
                }
            }
        });
        tokio::spawn(died.run_until_cancelled_owned(server));
        assert_eq!(call_test_server(&socket, "echo", 60_000).await, Ok("echo".to_owned()));
        assert_eq!(call_test_server(&socket, "refuse", 60_000).await, Err(Code::Internal));
        assert_eq!(call_test_server(&socket, "hang", 20).await, Err(Code::DeadlineExceeded));
        assert_eq!(call_test_server(&socket, "die", 60_000).await, Err(Code::Unavailable));
    }

    #[tokio::test]
    async fn a_path_is_accepted_as_authority() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("a.sock");
        tokio::spawn(serve_single_method(listen(&socket).unwrap(), |(): ()| async { Ok(()) }));
        let mut client = UnixStream::connect(&socket).await.unwrap();
        let request = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\
            \0\0\x0c\x01\x04\0\0\0\x01\x83\x86\x84\x41\x07/a.sock\
            \0\0\x05\0\x01\0\0\0\x01\0\0\0\0\0";
        client.write_all(request).await.unwrap();
        let mut head = [0; 9];
        while head[8] != 1 {
            client.read_exact(&mut head).await.unwrap();
            client.read_exact(&mut vec![0; usize::from(head[2])]).await.unwrap();
        }
        assert_eq!(head[3], 1, "the stream gets headers, not a reset");
    }
}
