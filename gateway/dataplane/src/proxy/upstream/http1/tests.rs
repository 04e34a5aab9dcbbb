//! Compares this client with hyper's, on damaged responses.

use http::Request;
use hyper_util::rt::TokioIo;
use rand::prelude::*;

use super::*;
use crate::proxy::exchange::headers::remove_hop_by_hop;
use crate::table::Address;

const SAMPLES: [&str; 4] = [
    "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: keep-alive\r\n\r\nhello",
    "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\nhe\r\n3\r\nllo\r\n0\r\nA: b\r\n\r\n",
    "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 404 No\r\nContent-Length: 1, 1\r\n\r\nab",
    "HTTP/1.0 200 OK\r\nA: b\r\n\r\nuntil the end",
];

/// A backend that sends `reply` in pieces after a request, and then closes.
fn backend(reply: &[u8], piece_bytes: usize) -> Box<dyn Io> {
    let ((ours, mut theirs), reply) = (tokio::io::duplex(piece_bytes), reply.to_vec());
    tokio::spawn(async move {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(theirs.read_u8().await?);
        }
        theirs.write_all(&reply).await
    });
    Box::new(ours)
}

async fn read(mut response: Response<Body>) -> Option<(StatusCode, Bytes)> {
    remove_hop_by_hop(response.headers_mut()).ok()?;
    Some((response.status(), response.into_body().read().await.ok()?.0))
}

async fn with_own(io: Box<dyn Io>) -> Option<(StatusCode, Bytes)> {
    let key = Key { address: Address::Name("a".into(), 80), tls_fingerprint: None, http2: false };
    let (head, body) = Request::new(Body::empty()).into_parts();
    read(Connection::new(key, io).send(&head, body, Limits::default()).await.ok()?).await
}

async fn with_hyper(io: Box<dyn Io>) -> Option<(StatusCode, Bytes)> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(io)).await.ok()?;
    tokio::spawn(connection);
    let response = sender.send_request(Request::new(Body::empty())).await.ok()?;
    read(response.map(|body| Body::limited(body, Limits::default()))).await
}

#[tokio::test]
async fn damaged_responses_are_read_as_hyper_reads_them() {
    let (mut random, mut accepted) = (StdRng::seed_from_u64(1), 0);
    for case in 0..20_000 {
        let mut reply = SAMPLES[case % SAMPLES.len()].as_bytes().to_vec();
        for _ in 0..random.random_range(0..3) {
            let start = random.random_range(0..reply.len());
            let end = (start + random.random_range(0..3)).min(reply.len());
            let new = b"\r\n \t:;,+-019aF\0\xff".choose(&mut random).filter(|_| random.random());
            reply.splice(start..end, new.copied());
        }
        let own = with_own(backend(&reply, random.random_range(1..100))).await;
        // hyper skips a line feed at the start of the trailers.
        if own.is_none() && reply.windows(5).any(|part| part == b"\n0\r\n\n") {
            continue;
        }
        assert_eq!(own, with_hyper(backend(&reply, 1000)).await, "{}", reply.escape_ascii());
        accepted += usize::from(own.is_some());
    }
    assert!((5_000..15_000).contains(&accepted), "{accepted}");
}
