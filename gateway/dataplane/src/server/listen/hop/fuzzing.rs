//! Fuzzes the mesh proxy's HTTP/1 parser. The requests that the parser finds must not depend on how
//! the input is split into reads. The parser must also agree with hyper's parser.

use std::cell::RefCell;
use std::io;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio_util::io::StreamReader;

use super::detect::{self, DetectedProtocol};
use super::requests::RequestReader;
use crate::message::http1::OriginalHeaderLayout;
use crate::socket::Io;

/// Well-formed HTTP/1 byte streams for fuzzing the mesh proxy's parser. The fuzzer creates its
/// inputs by changing these samples.
pub const HOP_SAMPLES: [&str; 4] = [
    "GET /a?b HTTP/1.1\r\nHost: a\r\nb: 1\r\nB: 2\r\n\r\n\r\nOPTIONS * HTTP/1.1\nHost: a\n\n",
    "PUT /%zz HTTP/1.1\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nhiGET / HTTP/1.0\r\n\r\n",
    "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\nhe\r\n3\r\nllo\r\n0\r\nA: b\r\n\r\n\
     GET / HTTP/1.1\r\n\r\n",
    "GET / HTTP/1.1\r\n\r\nGET http://a/#b HTTP/1.1\r\n\r\nCONNECT a:1 HTTP/1.1\r\n\r\nrest",
];

/// A parsed request, as the mesh proxy would forward it.
#[derive(Debug, PartialEq)]
struct ParsedRequest {
    method: Method,
    target: String,
    fields: Vec<u8>,
    body: Bytes,
    trailers: HeaderMap,
}

/// Fuzzes the HTTP/1 parser of a *hop*, which is the mesh proxy on one side of a connection. Parses
/// the bytes of a client's connection, and returns the number of requests in them.
///
/// The first byte of `data` selects whether access rules must see every request. The input arrives
/// in pieces, and the next four bytes are the sizes of these pieces. The remaining bytes are the
/// input.
///
/// Panics if the result depends on the sizes of the pieces, or if hyper finds different requests.
pub fn hop(data: &[u8]) -> usize {
    let Some(([mode, sizes @ ..], input)) = data.split_first_chunk::<5>() else { return 0 };
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(async {
        let whole = parse_with_mesh_proxy_parser(input, &[usize::MAX], mode % 2 == 1).await;
        let sizes = sizes.map(|size| usize::from(size).max(1));
        assert_eq!(
            whole,
            parse_with_mesh_proxy_parser(input, &sizes, mode % 2 == 1).await,
            "in pieces of {sizes:?}"
        );
        for (request, (method, body)) in whole.iter().zip(parse_with_hyper(input).await) {
            assert_eq!((&request.method, &request.body), (&method, &body));
        }
        // Input that contains a request must be detected as HTTP/1. Otherwise the request would be
        // relayed as opaque TCP, and would bypass routes and access rules.
        assert!(
            whole.is_empty() || matches!(detect::detect_http(input), Some(DetectedProtocol::Http1))
        );
        whole.len()
    })
}

/// Parses `input` with the mesh proxy's parser. Each read returns one piece of `input`, and the
/// sizes of the pieces cycle through `sizes`.
async fn parse_with_mesh_proxy_parser(
    input: &[u8],
    sizes: &[usize],
    must_read: bool,
) -> Vec<ParsedRequest> {
    let mut remaining = Bytes::copy_from_slice(input);
    let pieces = sizes.iter().cycle().map(|&size| remaining.split_to(size.min(remaining.len())));
    let pieces = Vec::from_iter(pieces.take_while(|piece| !piece.is_empty()).map(io::Result::Ok));
    let reader = StreamReader::new(futures::stream::iter(pieces));
    let io: Box<dyn Io> = Box::new(tokio::io::join(reader, tokio::io::sink()));
    let mut requests = RequestReader::new(tokio::io::split(io).0, Vec::new());
    let mut parsed = Vec::new();
    loop {
        let (head, body) = match requests.take_request(|| must_read) {
            Ok(Some(request)) => request,
            Ok(None) if matches!(requests.read_more().await, Ok(true)) => continue,
            _ => {
                // If the mesh proxy cannot parse a request, it relays the buffered bytes to the
                // server unchanged. So check that the parser's buffer is still an unbroken piece of
                // the original input.
                assert!(
                    input
                        .windows(requests.input.len().max(1))
                        .any(|window| window == requests.input)
                        || requests.input.is_empty()
                );
                return parsed;
            }
        };
        let reading = async { body.read_to_end().await.map_err(io::Error::other) };
        let Ok(((), (body, trailers))) = tokio::try_join!(requests.finish_upload(), reading) else {
            return parsed;
        };
        let verbatim = head.extensions.get::<OriginalHeaderLayout>().expect("a form");
        let mut fields = Vec::new();
        verbatim.write_headers(&mut fields, &head.headers, None);
        let lines = fields.iter().filter(|byte| matches!(byte, b'\r' | b'\n')).count() / 2;
        assert_eq!(lines, head.headers.len() + 1, "one line for each field");
        let method = head.method;
        let target = head.uri.to_string();
        parsed.push(ParsedRequest { method, target, fields, body, trailers });
    }
}

async fn parse_with_hyper(input: &[u8]) -> Vec<(Method, Bytes)> {
    let parsed = RefCell::new(Vec::new());
    let service = hyper::service::service_fn(async |request: Request<Incoming>| {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        parsed.borrow_mut().push((head.method, body));
        Ok::<_, hyper::Error>(Response::new(String::new()))
    });
    let io = TokioIo::new(tokio::io::join(input, tokio::io::sink()));
    let mut server = hyper::server::conn::http1::Builder::new();
    let _ = server.half_close(true).header_read_timeout(None).serve_connection(io, service).await;
    parsed.into_inner()
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    #[test]
    fn damaged_requests_are_read_as_hyper_reads_them() {
        let mut random = StdRng::seed_from_u64(1);
        for sample in HOP_SAMPLES {
            let counts = Vec::from_iter((0..500).map(|_| {
                let mut input = sample.as_bytes().to_vec();
                let start = random.random_range(0..input.len());
                let new =
                    b"\r\n \t:;,+-019aF\0\xff".choose(&mut random).filter(|_| random.random());
                input.splice(start..=start, new.copied());
                let choices: [u8; 5] = std::array::from_fn(|_| random.random_range(0..20));
                hop(&[&choices[..], &input].concat())
            }));
            assert!(counts.contains(&0) && counts.contains(&2), "{sample}");
        }
    }
}
