//! `proxy`: serves the API on a local port, with the user's credentials.
//!
//! Anyone who can reach this port acts as the user. By default, the proxy therefore listens only on
//! the loopback address. It also rejects requests whose `Host` header refers to another host,
//! because a web page could send such requests from the user's browser.

use std::convert::Infallible;

use anyhow::Context;
use clap::Args;
use futures::{FutureExt, TryStreamExt};
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Either, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper_util::rt::TokioIo;
use kube::Client;
use tokio::net::TcpListener;

use crate::skiffctl::shared::connect::Session;

/// The headers that apply to only one connection, and that the proxy therefore does not forward.
const HOP_BY_HOP: [header::HeaderName; 5] =
    [header::CONNECTION, header::TRANSFER_ENCODING, header::TE, header::TRAILER, header::HOST];

/// The arguments of `skiffctl proxy`.
#[derive(Debug, Args)]
pub(crate) struct ProxyArgs {
    /// The port to listen on; 0 means any free port
    #[arg(short, long, default_value_t = 8001)]
    port: u16,
    /// The address to listen on
    #[arg(long, default_value = "127.0.0.1")]
    address: String,
    /// Accept requests to any host and path, and streams such as exec
    #[arg(long)]
    disable_filter: bool,
}

type ProxyResponse = Response<
    Either<
        Full<Bytes>,
        StreamBody<futures::stream::BoxStream<'static, Result<Frame<Bytes>, kube::Error>>>,
    >,
>;

pub(crate) async fn run(session: &Session, args: ProxyArgs) -> anyhow::Result<()> {
    let client = session.client()?.clone();
    let listener = crate::published::listen(&args.address, args.port)
        .and_then(TcpListener::from_std)
        .with_context(|| format!("cannot listen on {}:{}", args.address, args.port))?;
    crate::published::warn_if_unpublished(args.port);
    println!("Starting to serve on {}", listener.local_addr()?);
    loop {
        let (stream, _) = listener.accept().await?;
        let client = client.clone();
        let is_filter_enabled = !args.disable_filter;
        let service = hyper::service::service_fn(move |request| {
            let client = client.clone();
            async move { Ok::<_, Infallible>(handle_request(&client, is_filter_enabled, request).await) }
        });
        let serving = async move {
            // An error here means that the client has disconnected, so it is ignored.
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades()
                .await;
        };
        tokio::spawn(serving.boxed());
    }
}

async fn handle_request(
    client: &Client,
    is_filter_enabled: bool,
    request: Request<Incoming>,
) -> ProxyResponse {
    if is_filter_enabled
        && let Err(reason) = check_host_and_path(request.uri().path(), request.headers())
    {
        return error_response(StatusCode::FORBIDDEN, &reason.to_string());
    }
    match forward_to_api_server(client, !is_filter_enabled, request).await {
        Ok(response) => response,
        Err(error) => error_response(StatusCode::BAD_GATEWAY, &format!("{error:#}")),
    }
}

fn error_response(status: StatusCode, message: &str) -> ProxyResponse {
    let mut response = Response::new(Either::Left(Full::from(format!("{message}\n"))));
    *response.status_mut() = status;
    response
}

/// Rejects a request if its `Host` header is not localhost, or if its path would run a command in a
/// container (`exec` or `attach`).
fn check_host_and_path(path: &str, headers: &HeaderMap) -> anyhow::Result<()> {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    if !["localhost", "127.0.0.1", "[::1]"].contains(&name) {
        anyhow::bail!(
            "Forbidden: only requests to localhost are accepted; --disable-filter accepts all"
        );
    }
    let runs_commands =
        path.contains("/pods/") && path.split('/').any(|part| part == "exec" || part == "attach");
    if runs_commands {
        anyhow::bail!(
            "Forbidden: exec and attach are not forwarded; --disable-filter forwards all"
        );
    }
    Ok(())
}

/// Removes the hop-by-hop headers. If `allow_upgrades` is set, keeps the headers that request a
/// protocol upgrade.
fn remove_hop_by_hop_headers(headers: &mut HeaderMap, allow_upgrades: bool) {
    let protocol = headers.remove(header::UPGRADE).filter(|_| allow_upgrades);
    HOP_BY_HOP.iter().for_each(|name| drop(headers.remove(name)));
    if let Some(protocol) = protocol {
        headers.insert(header::UPGRADE, protocol);
        headers.insert(header::CONNECTION, header::HeaderValue::from_static("Upgrade"));
    }
}

/// Forwards a request to the API server. `allow_upgrades` says whether the request may switch to
/// another protocol, such as WebSocket. It is `true` only with `--disable-filter`, because any web
/// page can open a WebSocket to localhost.
async fn forward_to_api_server(
    client: &Client,
    allow_upgrades: bool,
    mut request: Request<Incoming>,
) -> anyhow::Result<ProxyResponse> {
    if !allow_upgrades {
        // As with kubectl, this header tells the API server to refuse foreign web pages.
        let loopback = header::HeaderValue::from_static("127.0.0.1");
        request.headers_mut().insert("x-forwarded-for", loopback);
    }
    let client_upgrade = hyper::upgrade::on(&mut request);
    let (mut parts, body) = request.into_parts();
    // Keep only the path and query. The `kube` client adds the server's address.
    parts.uri = parts.uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
    remove_hop_by_hop_headers(&mut parts.headers, allow_upgrades);
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.remove(header::ACCEPT_ENCODING);
    parts.version = http::Version::default();
    let body = body.collect().await?.to_bytes().to_vec();
    let mut response = client.send(Request::from_parts(parts, body.into())).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let mut server_side = TokioIo::new(hyper::upgrade::on(&mut response).await?);
        // Errors are ignored. A failure closes both connections, so the client and the server both
        // notice it.
        tokio::spawn(async move {
            let mut client_side = TokioIo::new(client_upgrade.await.ok()?);
            tokio::io::copy_bidirectional(&mut client_side, &mut server_side).await.ok()
        });
    }
    let (mut parts, body) = response.into_parts();
    remove_hop_by_hop_headers(&mut parts.headers, allow_upgrades);
    parts.version = http::Version::default();
    let frames = body.into_data_stream().map_ok(Frame::data);
    let frames: futures::stream::BoxStream<'static, _> = Box::pin(frames);
    Ok(Response::from_parts(parts, Either::Right(StreamBody::new(frames))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_hosts_and_commands_are_refused() {
        let cases = [
            ("127.0.0.1:8001", "/api/v1/pods", true),
            ("localhost", "/", true),
            ("[::1]:8001", "/", true),
            ("evil.example:8001", "/", false),
            ("", "/", false),
            ("127.0.0.1.evil.example", "/", false),
            ("localhost", "/api/v1/namespaces/a/pods/b/exec", false),
            ("localhost", "/api/v1/namespaces/a/pods/exec-1/log", true),
        ];
        for (host, path, expected) in cases {
            let headers = HeaderMap::from_iter([(header::HOST, host.parse().unwrap())]);
            assert_eq!(check_host_and_path(path, &headers).is_ok(), expected, "{host}{path}");
        }
    }
}
