//! A fuzz target for the HTTP/1 client. It feeds arbitrary responses to the client, both whole and
//! in pieces. It compares the results with each other and with the result of hyper's client.

use http::{HeaderMap, Method, Request};
use tokio_util::io::StreamReader;

use super::*;
use crate::message::headers::remove_hop_by_hop;
use crate::table::{Address, Dialler, Upstream};

/// Valid responses, which fuzzers and tests modify to produce damaged responses.
pub const SAMPLES: [&str; 4] = [
    "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: keep-alive\r\n\r\nhello",
    "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\nhe\r\n3\r\nllo\r\n0\r\nA: b\r\n\r\n",
    "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 404 No\r\nContent-Length: 1, 1\r\n\r\nab",
    "HTTP/1.0 200 OK\r\nA: b\r\n\r\nuntil the end",
];

/// A response as the gateway would forward it.
#[derive(Debug, PartialEq)]
struct ParsedResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
    trailers: HeaderMap,
}

/// Parses a backend's response, and returns whether the client accepts it. The first byte of `data`
/// selects GET or HEAD. The response arrives in pieces, and the next four bytes are the sizes of
/// these pieces. The rest is the response.
///
/// Panics if the result depends on the pieces, or if hyper reads a different status or body.
pub fn response(data: &[u8]) -> bool {
    let Some(([method, sizes @ ..], reply)) = data.split_first_chunk::<5>() else { return false };
    let method = if method % 2 == 0 { Method::GET } else { Method::HEAD };
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(async {
        let whole = read_with_skiff_client(&method, reply, &[usize::MAX]).await;
        let sizes = sizes.map(|size| usize::from(size).max(1));
        assert_eq!(
            whole,
            read_with_skiff_client(&method, reply, &sizes).await,
            "in pieces of {sizes:?}"
        );
        if let (Some(from_skiff), Some(from_hyper)) =
            (&whole, &read_with_hyper_client(&method, reply).await)
        {
            assert_eq!(
                (from_skiff.status, &from_skiff.body),
                (from_hyper.status, &from_hyper.body)
            );
        }
        whole.is_some()
    })
}

/// Reads `reply` with Skiff's client. Each read returns one piece of `reply`, and the sizes of the
/// pieces cycle through `sizes`.
async fn read_with_skiff_client(
    method: &Method,
    reply: &[u8],
    sizes: &[usize],
) -> Option<ParsedResponse> {
    let mut rest = Bytes::copy_from_slice(reply);
    let pieces = sizes.iter().cycle().map(|&size| rest.split_to(size.min(rest.len())));
    let pieces = Vec::from_iter(pieces.take_while(|piece| !piece.is_empty()).map(io::Result::Ok));
    let io = tokio::io::join(StreamReader::new(futures::stream::iter(pieces)), tokio::io::sink());
    let key =
        PoolKey::new(&Upstream::default(), &Address::Name("a".into(), 80), Dialler::PROCESS, false);
    let (head, body) = empty_request(method).into_parts();
    let connection = Connection::new(key, OpenedStream::in_memory(io));
    let response = connection.send(&head, body, BodyLimits::default(), None).await.ok()?;
    read_whole_response(response).await
}

async fn read_with_hyper_client(method: &Method, reply: &[u8]) -> Option<ParsedResponse> {
    let (client_io, mut server_io) = tokio::io::duplex(1000);
    let reply = reply.to_vec();
    // Wait for the request first, because hyper rejects a response that arrives before its request
    // was sent.
    tokio::spawn(async move {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(server_io.read_u8().await?);
        }
        server_io.write_all(&reply).await
    });
    let response = skiff_http::send_once(client_io, empty_request(method)).await.ok()?;
    read_whole_response(response.map(|body| Body::with_limits(body, BodyLimits::default()))).await
}

fn empty_request(method: &Method) -> Request<Body> {
    Request::builder().method(method).body(Body::empty()).expect("a valid request")
}

async fn read_whole_response(response: Response<Body>) -> Option<ParsedResponse> {
    let (mut head, body) = response.into_parts();
    remove_hop_by_hop(&mut head.headers).ok()?;
    let (body, trailers) = body.read_to_end().await.ok()?;
    Some(ParsedResponse { status: head.status, headers: head.headers, body, trailers })
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    fn damaged_response(case: usize, random: &mut StdRng) -> Vec<u8> {
        let mut reply = SAMPLES[case % SAMPLES.len()].as_bytes().to_vec();
        for _ in 0..random.random_range(0..3) {
            let start = random.random_range(0..reply.len());
            let end = (start + random.random_range(0..3)).min(reply.len());
            let new = b"\r\n \t:;,+-019aF\0\xff".choose(random).filter(|_| random.random());
            reply.splice(start..end, new.copied());
        }
        reply
    }

    #[tokio::test]
    async fn damaged_responses_are_read_as_hyper_reads_them() {
        let mut random = StdRng::seed_from_u64(1);
        let mut accepted = 0;
        let content = |received: ParsedResponse| (received.status, received.body);
        for case in 0..20_000 {
            let reply = damaged_response(case, &mut random);
            let from_skiff =
                read_with_skiff_client(&Method::GET, &reply, &[random.random_range(1..100)])
                    .await
                    .map(content);
            // Skip a known difference: hyper ignores a line feed at the start of the trailers, but
            // Skiff's client rejects it.
            if from_skiff.is_none() && reply.windows(5).any(|part| part == b"\n0\r\n\n") {
                continue;
            }
            let from_hyper = read_with_hyper_client(&Method::GET, &reply).await.map(content);
            assert_eq!(from_skiff, from_hyper, "{}", reply.escape_ascii());
            accepted += from_skiff.iter().count();
        }
        assert!((5_000..15_000).contains(&accepted), "{accepted}");
    }

    #[test]
    fn the_fuzz_target_accepts_some_responses_and_refuses_others() {
        let mut random = StdRng::seed_from_u64(2);
        let accepts = |&case: &usize| {
            let choices: [u8; 5] = std::array::from_fn(|_| random.random_range(0..20));
            response(&[&choices[..], &damaged_response(case, &mut random)].concat())
        };
        let accepted = (0..2000).filter(accepts).count();
        assert!((500..1900).contains(&accepted), "{accepted}");
    }
}
