//! Upgrades an HTTP request to a streaming connection. Selects the transport, which is WebSocket or
//! SPDY, and the version of the subprotocol.

use axum::{
    extract::Request,
    http::{HeaderMap, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use futures::{FutureExt, future::BoxFuture};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use skiff_http::websocket::{Socket, Upgrade, is_websocket, tokens};
use skiff_util::panics::{Work, guard};

/// The maximum size of a WebSocket message, which is the same as in Kubernetes. It is large because
/// some clients send a whole file as one message.
const MAX_MESSAGE_BYTES: usize = 32 << 20;
pub(super) const STREAM_VERSION_HEADER: &str = "x-stream-protocol-version";

/// A client's request to upgrade the connection, with the subprotocol that the server has chosen.
pub(super) enum RequestedUpgrade {
    /// An upgrade to WebSocket, with the chosen subprotocol.
    WebSocket(Upgrade, &'static str),
    /// An upgrade to SPDY, with the chosen subprotocol. The future yields the connection after the
    /// response has been sent.
    Spdy(hyper::upgrade::OnUpgrade, &'static str),
}

/// The error response for a request that cannot be upgraded.
pub(super) type UpgradeRejection = Box<Response>;

/// An error in the query parameters of an exec, attach or port-forward request.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum InvalidQuery {
    #[error("you must specify at least 1 of stdin, stdout, stderr")]
    NoStreams,
    #[error("query parameter \"ports\" is required")]
    NoPorts,
    #[error("{0:?} is not a valid port number")]
    NotAPort(String),
    #[error("at most {0} ports can be forwarded at once")]
    TooManyPorts(usize),
}

/// Parses a request to upgrade an HTTP connection to WebSocket or SPDY, and chooses the
/// subprotocol. `web` and `spdy` list the supported subprotocols for WebSocket and SPDY, in order
/// of preference. An empty name matches a client that requests no subprotocol.
pub(super) fn negotiate_upgrade(
    request: Request,
    web: &[&'static str],
    spdy: &[&'static str],
) -> Result<RequestedUpgrade, UpgradeRejection> {
    let (mut parts, _) = request.into_parts();
    if tokens(&parts.headers, "upgrade").any(|name| name.eq_ignore_ascii_case("SPDY/3.1")) {
        let Some(protocol) = choose_subprotocol(&parts.headers, STREAM_VERSION_HEADER, spdy) else {
            return Err(unsupported_subprotocol_response(spdy));
        };
        return match parts.extensions.remove::<hyper::upgrade::OnUpgrade>() {
            Some(upgrade) => Ok(RequestedUpgrade::Spdy(upgrade, protocol)),
            None => Err(bad_request("the connection cannot be upgraded")),
        };
    }
    if is_websocket(&parts.headers) {
        return negotiate_websocket(&mut parts, web);
    }
    Err(bad_request("Upgrade request required"))
}

fn negotiate_websocket(
    parts: &mut Parts,
    web: &[&'static str],
) -> Result<RequestedUpgrade, UpgradeRejection> {
    let Some(protocol) =
        choose_subprotocol(&parts.headers, header::SEC_WEBSOCKET_PROTOCOL.as_str(), web)
    else {
        return Err(bad_request(&format!(
            "unable to upgrade: one of {} is required",
            format_subprotocol_list(web)
        )));
    };
    let invalid = || {
        bad_request(
            "a WebSocket upgrade needs a GET request with the header Sec-WebSocket-Key and \
             WebSocket version 13",
        )
    };
    Ok(RequestedUpgrade::WebSocket(Upgrade::requested(parts).ok_or_else(invalid)?, protocol))
}

/// Serves an upgraded connection in a new task that catches panics. The task finishes when the
/// server closes the connection. `object` describes the connection in the log.
pub(super) fn spawn_connection(
    object: &'static str,
    serve: impl Future<Output = ()> + Send + 'static,
) {
    tokio::spawn(guard(Work::Connection, move || object.to_owned(), serve).map(drop).boxed());
}

type WebSocketHandler = Box<dyn FnOnce(Socket, &'static str) -> BoxFuture<'static, ()> + Send>;
type SpdyHandler = Box<dyn FnOnce(TokioIo<Upgraded>) -> BoxFuture<'static, ()> + Send>;

impl RequestedUpgrade {
    /// Responds with status 101 (Switching Protocols). Then runs the handler `web` on a WebSocket
    /// connection, or the handler `spdy` on a SPDY connection.
    pub(super) fn accept_with_handlers<W, S, WF, SF>(self, web: W, spdy: S) -> Response
    where
        W: FnOnce(Socket, &'static str) -> WF + Send + 'static,
        S: FnOnce(TokioIo<Upgraded>) -> SF + Send + 'static,
        WF: Future<Output = ()> + Send + 'static,
        SF: Future<Output = ()> + Send + 'static,
    {
        self.accept_with_boxed_handlers(
            Box::new(|socket, protocol| web(socket, protocol).boxed()),
            Box::new(|connection| spdy(connection).boxed()),
        )
    }

    fn accept_with_boxed_handlers(self, web: WebSocketHandler, spdy: SpdyHandler) -> Response {
        match self {
            Self::WebSocket(upgrade, protocol) => {
                upgrade.accept(protocol, MAX_MESSAGE_BYTES, move |socket| web(socket, protocol))
            }
            Self::Spdy(upgrade, protocol) => {
                spawn_connection("a stream to a container", async move {
                    match upgrade.await {
                        Ok(upgraded) => spdy(TokioIo::new(upgraded)).await,
                        Err(error) => {
                            tracing::debug!(%error, "cannot upgrade the connection to SPDY")
                        }
                    }
                });
                let headers = [
                    ("connection", "Upgrade"),
                    ("upgrade", "SPDY/3.1"),
                    (STREAM_VERSION_HEADER, protocol),
                ];
                (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
            }
        }
    }
}

/// Returns the first of the `supported` subprotocols that the client offers in the header `name`.
fn choose_subprotocol(
    headers: &HeaderMap,
    name: &str,
    supported: &[&'static str],
) -> Option<&'static str> {
    let offered = Vec::from_iter(tokens(headers, name));
    let has_none = offered.iter().all(|name| name.is_empty());
    supported.iter().copied().find(|protocol| match *protocol {
        "" => has_none,
        named => offered.contains(&named),
    })
}

/// Joins the non-empty subprotocol names into a list for an error message.
fn format_subprotocol_list(supported: &[&str]) -> String {
    let names: Vec<&str> = supported.iter().copied().filter(|name| !name.is_empty()).collect();
    names.join(", ")
}

fn bad_request(message: &str) -> UpgradeRejection {
    Box::new((StatusCode::BAD_REQUEST, message.to_owned()).into_response())
}

/// Builds a 403 response that lists the supported subprotocols, so that the client can try again
/// with one of them.
fn unsupported_subprotocol_response(supported: &[&'static str]) -> UpgradeRejection {
    let mut response = (
        StatusCode::FORBIDDEN,
        format!("unable to upgrade: one of {} is required", format_subprotocol_list(supported)),
    )
        .into_response();
    for protocol in supported {
        let value = header::HeaderValue::from_static(protocol);
        response.headers_mut().append("x-accepted-stream-protocol-versions", value);
    }
    Box::new(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_common_protocol_is_chosen() {
        let mut headers = HeaderMap::new();
        headers.append("p", "v4.channel.k8s.io, channel.k8s.io".parse().unwrap());
        headers.append("p", "v5.channel.k8s.io".parse().unwrap());
        let supported = ["v5.channel.k8s.io", "v4.channel.k8s.io"];
        assert_eq!(choose_subprotocol(&headers, "p", &supported), Some("v5.channel.k8s.io"));
        assert_eq!(choose_subprotocol(&headers, "p", &supported[1..]), Some("v4.channel.k8s.io"));
        assert_eq!(choose_subprotocol(&headers, "p", &["other"]), None);
        assert_eq!(choose_subprotocol(&HeaderMap::new(), "p", &supported), None);
        assert_eq!(
            choose_subprotocol(&HeaderMap::new(), "p", &["v5.channel.k8s.io", ""]),
            Some("")
        );
        assert_eq!(choose_subprotocol(&headers, "p", &["other", ""]), None);
    }
}
