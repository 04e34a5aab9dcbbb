//! The HTTP server to which all measured proxies forward their requests. It serves a small page and
//! a large download, and accepts a large upload.

use std::convert::Infallible;

use anyhow::ensure;
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use crate::ADDRESS;

pub(crate) static PAGE: [u8; 1024] = [b'x'; 1024];
pub(crate) const LARGE_PATH: &str = "/app/large";
pub(crate) const LARGE_BYTES: usize = 1_000_000_000;

/// A running backend server. Dropping this value stops the server and closes its connections.
pub(crate) struct Backend {
    pub(crate) port: u16,
    _task: AbortOnDropHandle<()>,
}

impl Backend {
    pub(crate) async fn start() -> anyhow::Result<Self> {
        let listener = TcpListener::bind((ADDRESS, 0)).await?;
        let port = listener.local_addr()?.port();
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let io = TokioIo::new(stream);
                connections
                    .spawn(http1::Builder::new().serve_connection(io, service_fn(handle_request)));
            }
        });
        Ok(Self { port, _task: AbortOnDropHandle::new(task) })
    }
}

async fn handle_request(
    mut request: Request<Incoming>,
) -> anyhow::Result<Response<BoxBody<Bytes, Infallible>>> {
    if request.method() == Method::PUT {
        let mut received = 0;
        while let Some(frame) = request.frame().await {
            received += frame?.data_ref().map_or(0, Bytes::len);
        }
        ensure!(
            received == LARGE_BYTES,
            "the upload has the wrong size: the backend received {received} bytes"
        );
    } else if request.uri().path() == LARGE_PATH {
        let chunks = std::iter::repeat_n(Bytes::from(vec![b'x'; LARGE_BYTES / 1000]), 1000);
        let body = StreamBody::new(futures::stream::iter(chunks.map(Frame::data).map(Ok)));
        return Ok(Response::builder().header("content-length", LARGE_BYTES).body(body.boxed())?);
    }
    Ok(Response::new(Full::new(Bytes::from_static(&PAGE)).boxed()))
}
