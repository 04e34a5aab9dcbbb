//! Fuzzes the parsers of requests, nginx snippets and XML: passes arbitrary bytes to them, and
//! checks their invariants.

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::Arc;

use http::header::{HOST, LOCATION, REFRESH, SET_COOKIE};
use http::{HeaderMap, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode;

use super::proxy_protocol;
use super::request_lines::RequestLineScanner;
use crate::filters;
use crate::message::{self, MAX_HEAD_BYTES, raw_target, xml};
use crate::request::Request;
use crate::server::Edge;
use crate::table::snippet::{Compiler, Context};
use crate::table::{Listener, Match, PathMatch, Policy, Route, Routes, Serves};

/// A function that passes fuzz input to one parser. It returns `None` if the parser rejects the
/// input.
type FuzzCheck = fn(&[u8]) -> Option<()>;

/// All fuzz checks. Each is paired with a well-formed input, which is the basis for damaged inputs.
const FUZZ_CHECKS: [(FuzzCheck, &[u8]); 10] = [
    (
        fuzz_request_lines,
        b"PUT /<\xe9 HTTP/1.1\r\nA: <\r\nContent-Length: 4\r\n\r\n<\r\n<\
        PUT http://a/?\" HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n\
        6;a\r\n0\r\n\r\n<\r\n0\r\nA: <\r\n\r\nGET /` HTTP/1.1\r\nUpgrade: h2c\r\nA: <\r\n\r\n",
    ),
    (fuzz_path_routing, b"/a/b/..;/%2e/admin%2F\xe9?c"),
    (fuzz_path_routing, b"//%61dmin/../a\\admin"),
    (
        fuzz_forwarded_headers,
        b"x-forwarded-for:[::1]:2, 10.0.0.2\nx-forwarded-proto:wss\nx-forwarded-host:a:1",
    ),
    (fuzz_forwarded_headers, b"forwarded:for=\"[::2]:9\";proto=https;host=a, for=10.0.0.2"),
    (fuzz_proxy_header, b"PROXY TCP6 ::ffff:192.0.2.1 2001:db8::1 1024 443\r\n"),
    (
        fuzz_proxy_header,
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\xc0\0\x02\x01\xc0\0\x02\x02ab\0P\x04\0\x01a",
    ),
    (
        fuzz_snippet,
        b"/a/b?c=d\nset $v '${uri}$arg_c'; if ($v ~* (?<n>z)(?!y)) { return 302 /$n; } # e\n\
        location ^~ /a { rewrite ^/a(.*) /e$1?f=$v last; } limit_except GET { deny ::/0; }",
    ),
    (
        fuzz_snippet,
        b"/\nmore_set_headers -s '200 404' \"A: $upstream_cookie_a\"; expires 1h; \
        proxy_set_header B $http_host; add_header C $1 always; proxy_redirect a /b; \
        proxy_cookie_path / /c; proxy_cookie_domain .a b; proxy_cookie_flags a secure;",
    ),
    (
        fuzz_xml_document,
        b"<?xml version='1.0' encoding='ISO-8859-1'?><s:Envelope xmlns:s='u'><Body b='1'><Fault>\
        <faultcode>s:\xe9&#13;<![CDATA[<]]></faultcode><n>1e3</n><n/></Fault></Body></s:Envelope>",
    ),
];

/// Returns well-formed sample inputs for [`edge`], the function that fuzzes the gateway's parsers
/// of requests, nginx snippets and XML.
pub fn edge_samples() -> impl Iterator<Item = Vec<u8>> {
    (0_u8..).zip(FUZZ_CHECKS).map(|(number, (_, sample))| [&[number][..], sample].concat())
}

/// Fuzzes one of the gateway's parsers. The first byte of `data` selects the parser. Returns
/// whether that parser accepts the remaining bytes.
pub fn edge(data: &[u8]) -> bool {
    let Some((&number, input)) = data.split_first() else { return false };
    let Some((read, _)) = FUZZ_CHECKS.get(usize::from(number)) else { return false };
    input.len() < MAX_HEAD_BYTES && read(input).is_some()
}

/// Checks the code that masks request lines. To mask a byte is to replace it by a placeholder
/// character, because hyper would reject the byte.
///
/// The masked stream must not depend on how the input is split into reads. After the replacement is
/// undone, no placeholder may remain in the target, headers or body of a request.
fn fuzz_request_lines(input: &[u8]) -> Option<()> {
    let [masked, bytewise] =
        [usize::MAX, 1].map(|size| {
            let mut lines = RequestLineScanner::default();
            let pieces = input.chunks(size);
            Vec::from_iter(pieces.flat_map(|piece| {
                lines.mask_request_lines(piece).unwrap_or_else(|| piece.to_vec())
            }))
        });
    assert_eq!(masked, bytewise);
    let served = &Cell::new(None);
    let service = hyper::service::service_fn(|request: http::Request<Incoming>| async move {
        let (mut head, body) = request.into_parts();
        raw_target::restore_hidden_bytes_in_uri(&mut head);
        let body = body.collect().await?.to_bytes();
        let target = raw_target::target_for_request_line(&head);
        assert!(target.iter().all(|&byte| byte > b' '));
        for part in head.headers.values().map(|value| value.as_bytes()).chain([target, &body[..]]) {
            // Check that no placeholder for a rejected byte remains in the request. Every
            // placeholder begins with the byte 0xF4, so that byte may appear only if the input
            // contained it.
            assert!(!part.contains(&0xF4) || input.contains(&0xF4));
        }
        served.set(Some(()));
        Ok::<_, hyper::Error>(Response::new(String::new()))
    });
    let io = TokioIo::new(tokio::io::join(&masked[..], tokio::io::sink()));
    let mut server = hyper::server::conn::http1::Builder::new();
    let serving = server.half_close(true).header_read_timeout(None).serve_connection(io, service);
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(serving).ok().and(served.get())
}

/// Checks that a path cannot reach `/admin` if it is routed to `/`. This must be true for two kinds
/// of backend: one takes the path literally, and the other decodes and normalizes it.
fn fuzz_path_routing(input: &[u8]) -> Option<()> {
    let guard = Policy { name: "guard".into(), invalid: Some("".into()), ..Policy::default() };
    let listener = listener_with_routes([("/", Policy::default()), ("/admin", guard)]);
    let mut request = normalized_get_request(input)?;
    request
        .find_route_and_run_nginx_snippets(&listener)
        .ok()
        .filter(|found| found.route.rule == "/")?;
    let sent =
        raw_target::target_for_request_line(&request.head).split(|&byte| byte == b'?').next()?;
    assert!(sent != b"/admin" && !sent.starts_with(b"/admin/"));
    let decoded = percent_decode(sent).decode_utf8_lossy();
    let mut segments = Vec::new();
    for segment in decoded.split(['/', '\\']).filter_map(|segment| segment.split(';').next()) {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    assert_ne!(segments.first(), Some(&"admin"));
    Some(())
}

/// Parses each line of `input` as a header. A trusted proxy appends the client's address to
/// `X-Forwarded-For`. Checks that no header can override this address.
fn fuzz_forwarded_headers(input: &[u8]) -> Option<()> {
    let trusted = vec!["10.0.0.0/8".parse().ok()?];
    let edge = Edge { trusted, forwarded_address: true, forwarded_origin: true, ..Edge::default() };
    let mut head = http::Request::get("/");
    for line in input.split(|&byte| byte == b'\n') {
        let (name, value) = line.split_at(memchr::memchr(b':', line)?);
        head = head.header(name, &value[1..]);
    }
    let head = head.body(()).ok()?.into_parts().0;
    let mut claimed = Request::new(head, [10, 0, 0, 1].into(), false, 80);
    let mut relayed = claimed.clone();
    relayed
        .head
        .headers
        .append("x-forwarded-for", message::header_value_or_empty("192.0.2.9".into()));
    edge.identify_client(&mut claimed);
    edge.identify_client(&mut relayed);
    assert!(!claimed.public_host().contains(['/', '\\', '@', ' ']));
    assert_eq!(relayed.client, IpAddr::from([192, 0, 2, 9]));
    Some(())
}

/// Checks that the PROXY protocol parser never returns an IPv4-mapped IPv6 address. Lists of IPv4
/// addresses would not match such an address.
fn fuzz_proxy_header(input: &[u8]) -> Option<()> {
    let (client, _) = proxy_protocol::parse_proxy_header(input).ok()??;
    assert_eq!(client, client.to_canonical());
    Some(())
}

/// Applies a piece of nginx configuration (a snippet) to a request. The first line of `input` is
/// the request's path and query. The remaining text is the snippet, which is used as the content of
/// both a `server` block and a `location` block.
fn fuzz_snippet(input: &[u8]) -> Option<()> {
    let (target, text) = str::from_utf8(input).ok()?.split_once('\n')?;
    let mut compiler = Compiler::default();
    let mut policy = Policy::default();
    for context in [Context::Server, Context::Location] {
        policy.edits.snippets.push(Arc::new(compiler.compile_text(text, context)));
    }
    let request = &mut normalized_get_request(target.as_bytes())?;
    request.find_route_and_run_nginx_snippets(&listener_with_routes([("/", policy)])).ok()?;
    let value = message::header_value_or_empty(format!("a=b; Domain=.a; Path={target}; url=a"));
    let headers = [LOCATION, REFRESH, SET_COOKIE].map(|name| (name, value.clone()));
    let headers = &mut HeaderMap::from_iter(headers);
    filters::snippet::edit_client_headers(request);
    filters::snippet::edit_backend_request_headers(request);
    filters::snippet::edit_backend_response_headers(request, headers);
    filters::snippet::edit_response_headers(request, StatusCode::OK, headers);
    request.stop_if_nginx_snippet_responded().ok()
}

/// Converts `input` as an XML document. Also checks that the escaped form of `input` is parsed as
/// plain text, not as markup.
fn fuzz_xml_document(input: &[u8]) -> Option<()> {
    let text = String::from_utf8_lossy(input)
        .replace(|character: char| !xml::is_valid_xml_char(character), "");
    let escaped = format!("<a>{}</a>", xml::escape(&text));
    let parsed = roxmltree::Document::parse(&escaped).expect("well-formed XML");
    assert_eq!(parsed.root_element().text().unwrap_or_default(), text);
    let [lists, numbers, booleans] = ["l", "n", "@b"].map(|name| vec![name.to_owned()]);
    xml::soap_fault(&xml::JsonTypeHints { lists, numbers, booleans }.xml_to_json(input, "").ok()?)
        .map(drop)
}

fn normalized_get_request(target: &[u8]) -> Option<Request> {
    let mut masked = Vec::new();
    raw_target::mask_request_line(target, &mut masked);
    let mut head = http::Request::get(masked).header(HOST, "a").body(()).ok()?.into_parts().0;
    raw_target::restore_hidden_bytes_in_uri(&mut head);
    let mut request = Request::new(head, [192, 0, 2, 1].into(), false, 80);
    request.normalize().is_ok().then_some(request)
}

fn listener_with_routes<const N: usize>(paths: [(&str, Policy); N]) -> Listener {
    let routes = paths.map(|(path, policy)| {
        let matches = vec![Match { path: PathMatch::Prefix(path.into()), ..Match::default() }];
        let policies = vec![Arc::new(policy)];
        Arc::new(Route { rule: path.into(), matches, policies, ..Route::default() })
    });
    let serves = Serves::Http(Arc::new(Routes::new(routes.iter().map(|route| ("", route)), [])));
    Listener {
        name: Default::default(),
        hostname: Default::default(),
        tls: None,
        serves,
        policies: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    /// Returns a damaged copy of `sample`. A few ranges are replaced with a special token, a random
    /// byte or another part of the sample. The first byte is kept, because it selects the parser.
    fn damaged_copy(sample: &[u8], random: &mut StdRng) -> Vec<u8> {
        const TOKENS: &str = "|\r\n|\n| |/|/..|%2e|%2f|%5c|%|\\|;|,|\"|<|$|{|}|é|0|-|99999999999";
        let mut input = sample.to_vec();
        let tokens = Vec::from_iter(TOKENS.split('|'));
        for _ in 0..random.random_range(1..5) {
            let [old, other] = [3_usize, 40].map(|length| {
                let start = random.random_range(1..=input.len());
                start..input.len().min(start + random.random_range(0..length))
            });
            let new = match random.random_range(0..4) {
                0 => vec![random.random::<u8>()],
                1 => input[other].to_vec(),
                _ => tokens.choose(random).unwrap().as_bytes().to_vec(),
            };
            input.splice(old, new);
        }
        input
    }

    #[test]
    fn damaged_inputs_break_no_promise() {
        let cases: usize = std::env::var("FUZZ_CASES").map_or(500, |text| text.parse().unwrap());
        let mut random = StdRng::seed_from_u64(1);
        for sample in edge_samples() {
            let accepts = |input: &Vec<u8>| {
                let outcome = std::panic::catch_unwind(|| edge(input));
                outcome.unwrap_or_else(|_| panic!("{}", input.escape_ascii()))
            };
            let accepted =
                (0..cases).map(|_| damaged_copy(&sample, &mut random)).filter(accepts).count();
            assert!((1..cases).contains(&accepted), "{accepted}: {}", sample.escape_ascii());
        }
    }
}
