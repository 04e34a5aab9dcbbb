//! A gRPC client that uses `tonic` on a single HTTP/2 connection, which the caller has opened.
//!
//! The client never reconnects and never resends, so a request reaches the server at most once. A
//! method name has the form `/package.Service/Method`. Messages pass through `tonic` as plain
//! bytes, so that the `tonic` client is compiled only once, not once for each message type.

use std::error::Error as _;
use std::pin::Pin;

use bytes::{Buf, BufMut, Bytes};
use http_body_util::BodyExt;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::http::uri::PathAndQuery;
use hyper::{StatusCode, Uri};
use prost::Message;
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder, Streaming};
use tonic::codegen::tokio_stream::{self, Stream, StreamExt};
pub use tonic::metadata::MetadataValue;
pub use tonic::{Code, Request, Status};

use crate::Http2Sender;

/// This module adds this header to each gRPC status from the server. The header is needed because
/// `tonic` reports its own errors with the same `Status` type.
const FROM_SERVER_HEADER: &str = "skiff-from-server";

/// The reason why a gRPC call failed. Only the variant `Status` can tell the caller whether the
/// call had an effect on the server.
#[derive(Debug)]
pub enum Error {
    /// The server finished the call with this error status.
    Status(Status),
    /// The connection or the HTTP/2 stream broke. The status contains the cause.
    Broken(Status),
    /// The response is too large or violates the gRPC protocol. The first field is its HTTP status.
    Malformed(StatusCode, Status),
}

/// A client that makes gRPC calls on one connection. Clones of the client share the connection.
#[derive(Clone)]
pub struct Client {
    /// The HTTP/2 connection, as returned by [`connect_http2`](crate::connect_http2).
    pub sender: Http2Sender<Body>,
    /// The scheme and the authority (host and port) for the URI of each request.
    pub origin: Uri,
    /// The maximum size in bytes of a single message from the server.
    pub max_answer_bytes: usize,
}

/// The stream of messages with which the server responds to one call. Dropping this value cancels
/// the call.
pub struct Answers {
    messages: Streaming<Bytes>,
    http_status: StatusCode,
}

type CallFuture = Pin<Box<dyn Future<Output = Result<Answers, Error>> + Send>>;
type RequestMessageStream = Pin<Box<dyn Stream<Item = Vec<u8>> + Send>>;

impl Client {
    /// Calls the gRPC method `method` with a single request message, which is already encoded.
    pub fn call(&self, method: &'static str, request: Request<Vec<u8>>) -> CallFuture {
        self.start_call(method, request.map(|message| Box::pin(tokio_stream::once(message)) as _))
    }

    /// Like [`Client::call`], but keeps the request stream open for as long as the response stream
    /// is open.
    pub fn call_and_keep_open(
        &self,
        method: &'static str,
        request: Request<Vec<u8>>,
    ) -> CallFuture {
        let open_stream = |message| tokio_stream::once(message).chain(tokio_stream::pending());
        self.start_call(method, request.map(|message| Box::pin(open_stream(message)) as _))
    }

    fn start_call(
        &self,
        method: &'static str,
        request: Request<RequestMessageStream>,
    ) -> CallFuture {
        let Self { mut sender, origin, max_answer_bytes } = self.clone();
        Box::pin(async move {
            let http_status = std::sync::OnceLock::new();
            let service = tower::service_fn(|request| {
                let response = sender.send_request(request);
                let http_status = &http_status;
                async move {
                    let mut response = response.await?;
                    http_status.get_or_init(|| response.status());
                    mark_server_status(response.headers_mut());
                    // Remove the compression header. If it is present, `tonic` rejects the response
                    // even if its messages are not compressed.
                    response.headers_mut().remove("grpc-encoding");
                    hyper::Result::Ok(response.map(mark_grpc_trailers_as_from_server))
                }
            });
            let response = tonic::client::Grpc::with_origin(service, origin)
                .max_decoding_message_size(max_answer_bytes)
                .streaming(request, PathAndQuery::from_static(method), RawCodec)
                .await;
            let http_status = http_status.into_inner().unwrap_or_default();
            let messages =
                response.map_err(|status| classify_call_error(status, http_status))?.into_inner();
            Ok(Answers { messages, http_status })
        })
    }
}

impl Answers {
    /// Returns the server's next message, or `None` if the server has finished the call
    /// successfully.
    pub async fn next<A: Message + Default>(&mut self) -> Result<Option<A>, Error> {
        let message = self.messages.message().await;
        let decode = |bytes| A::decode(bytes).map_err(|error| Status::internal(error.to_string()));
        let answer = message.and_then(|message| message.map(decode).transpose());
        answer.map_err(|status| classify_call_error(status, self.http_status))
    }

    /// Returns the response message of a method that responds only once, or `None` if the server
    /// sent no message.
    pub async fn single<A: Message + Default>(mut self) -> Result<Option<A>, Error> {
        let answer = self.next().await?;
        // The server sends the call's status after the message, so read on to find out whether the
        // call failed.
        self.next::<()>().await?;
        Ok(answer)
    }
}

fn mark_grpc_trailers_as_from_server(body: hyper::body::Incoming) -> Body {
    Body::new(body.map_frame(|mut frame| {
        frame.trailers_mut().map(mark_server_status);
        frame
    }))
}

fn mark_server_status(headers: &mut HeaderMap) {
    // Remove the status details. No caller reads them, and `tonic` panics if they are not valid
    // Base64.
    headers.remove("grpc-status-details-bin");
    if headers.contains_key("grpc-status") {
        headers.insert(FROM_SERVER_HEADER, HeaderValue::from_static(""));
    }
}

fn classify_call_error(mut status: Status, http_status: StatusCode) -> Error {
    // If the HTTP status is not 200, the response comes from a proxy and not from the gRPC server.
    if status.metadata_mut().remove(FROM_SERVER_HEADER).is_some() && http_status == StatusCode::OK {
        Error::Status(status)
    } else if status.source().is_some() {
        Error::Broken(status)
    } else {
        Error::Malformed(http_status, status)
    }
}

/// A `tonic` codec that passes already encoded messages through unchanged.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }

    /// Makes the decoding buffer allocate no spare capacity. Decoded values may share the buffer,
    /// and so keep it alive after the call.
    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(0, 0)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use hyper::server::conn::http2;
    use hyper_util::rt::{TokioExecutor, TokioIo};

    use super::*;

    type Trailers = &'static [(&'static str, &'static str)];

    /// Calls a test server that sends `body` one byte at a time.
    async fn call_test_server(
        http_status: u16,
        body: &'static [u8],
        trailers: Trailers,
    ) -> Answers {
        let answer = hyper::service::service_fn(move |_| async move {
            let pairs = trailers
                .iter()
                .map(|trailer| (trailer.0.parse().unwrap(), trailer.1.parse().unwrap()));
            let data = body.chunks(1).map(|byte| Frame::data(Bytes::from_static(byte)));
            let frames = data.chain([Frame::trailers(pairs.collect())]).map(Ok::<_, Infallible>);
            let body = StreamBody::new(tokio_stream::iter(frames));
            hyper::Response::builder().status(http_status).body(body)
        });
        let (near, far) = tokio::io::duplex(4096);
        let server = http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(far), answer));
        let (sender, _) = crate::connect_http2(near, |_| {}).await.unwrap();
        let client = Client { sender, origin: Uri::from_static("http://a"), max_answer_bytes: 8 };
        client.call_and_keep_open("/a.B/C", Request::new(Vec::new())).await.unwrap()
    }

    #[tokio::test]
    async fn only_complete_messages_are_taken() {
        let mut answers =
            call_test_server(200, &[0, 0, 0, 0, 2, 8, 7, 0, 0, 0, 0, 0, 0], &[]).await;
        assert_eq!(answers.next::<u32>().await.unwrap(), Some(7));
        assert_eq!(answers.next::<u32>().await.unwrap(), Some(0));
        assert!(matches!(answers.next::<u32>().await, Err(Error::Malformed(..))));
    }

    #[tokio::test]
    async fn a_status_of_the_server_is_told_from_a_malformed_answer() {
        const OK: Trailers = &[("grpc-status", "0")];
        const ONE: &[u8] = &[0, 0, 0, 0, 2, 8, 1];
        let cases: [(&str, u16, &[u8], Trailers, &str); 8] = [
            ("success", 200, ONE, OK, "Some(1)"),
            ("status after a message", 200, ONE, &[("grpc-status", "7")], "PermissionDenied"),
            (
                "unreadable details",
                200,
                &[],
                &[("grpc-status", "5"), ("grpc-status-details-bin", "!")],
                "NotFound",
            ),
            ("no status", 200, ONE, &[], "malformed 200 Unknown"),
            ("refusal of a proxy", 403, &[], &[], "malformed 403 PermissionDenied"),
            (
                "status of a proxy",
                429,
                &[],
                &[("grpc-status", "8")],
                "malformed 429 ResourceExhausted",
            ),
            ("too large", 200, &[0, 0, 0, 0, 9], OK, "malformed 200 OutOfRange"),
            ("not Protobuf", 200, &[0, 0, 0, 0, 1, 8], OK, "malformed 200 Internal"),
        ];
        for (name, http_status, body, trailers, expected) in cases {
            let outcome =
                match call_test_server(http_status, body, trailers).await.single::<u32>().await {
                    Ok(answer) => format!("{answer:?}"),
                    Err(Error::Status(status)) => format!("{:?}", status.code()),
                    Err(Error::Broken(status)) => format!("broken {status}"),
                    Err(Error::Malformed(http, status)) => {
                        format!("malformed {} {:?}", http.as_u16(), status.code())
                    }
                };
            assert_eq!(outcome, expected, "{name}");
        }
    }
}
