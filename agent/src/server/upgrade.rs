//! Selects the transport, WebSocket or SPDY, and the version of the subprotocol.

use axum::{
    extract::Request,
    http::{HeaderMap, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use futures::{FutureExt, future::BoxFuture};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use skiff_panics::{Work, guard};
use skiff_websocket::{Socket, Upgrade, is_websocket, tokens};

/// Maximum size of a WebSocket message, as in Kubernetes. Some programs send a whole
/// file as one message.
const MESSAGE_BYTES: usize = 32 << 20;
pub(super) const STREAM_VERSION: &str = "x-stream-protocol-version";

/// An upgrade requested by a client.
pub(super) enum Asked {
    /// WebSocket with this subprotocol.
    WebSocket(Upgrade, &'static str),
    /// SPDY; resolves to the connection after the response is sent.
    Spdy(hyper::upgrade::OnUpgrade, &'static str),
}

/// Response to a request that cannot be upgraded.
pub(super) type Refusal = Box<Response>;

/// A mistake in the query of exec, attach or port-forward.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum InvalidQuery {
    #[error("you must specify at least 1 of stdin, stdout, stderr")]
    NoStreams,
    #[error("query parameter \"ports\" is required")]
    NoPorts,
    #[error("{0:?} is not a port")]
    NotAPort(String),
    #[error("at most {0} ports can be forwarded at once")]
    TooManyPorts(usize),
}

/// Parses the upgrade request. `web` and `spdy` are the supported subprotocols,
/// preferred first; an empty name matches a client that names none.
pub(super) fn asked(
    request: Request,
    web: &[&'static str],
    spdy: &[&'static str],
) -> Result<Asked, Refusal> {
    let (mut parts, _) = request.into_parts();
    if tokens(&parts.headers, "upgrade").any(|name| name.eq_ignore_ascii_case("SPDY/3.1")) {
        let Some(protocol) = choose(&parts.headers, STREAM_VERSION, spdy) else {
            return Err(unacceptable(spdy));
        };
        return match parts.extensions.remove::<hyper::upgrade::OnUpgrade>() {
            Some(upgrade) => Ok(Asked::Spdy(upgrade, protocol)),
            None => Err(refuse("the connection cannot be upgraded")),
        };
    }
    if is_websocket(&parts.headers) {
        return websocket(&mut parts, web);
    }
    Err(refuse("Upgrade request required"))
}

fn websocket(parts: &mut Parts, web: &[&'static str]) -> Result<Asked, Refusal> {
    let Some(protocol) = choose(&parts.headers, header::SEC_WEBSOCKET_PROTOCOL.as_str(), web)
    else {
        return Err(refuse(&format!("unable to upgrade: one of {} is required", named(web))));
    };
    let invalid = || refuse("a WebSocket needs a GET with Sec-WebSocket-Key and version 13");
    Ok(Asked::WebSocket(Upgrade::requested(parts).ok_or_else(invalid)?, protocol))
}

/// Serves an upgraded connection in a guarded task. It ends with the connection, which the server
/// closes. `object` names it in the log.
pub(super) fn spawn_connection(
    object: &'static str,
    serve: impl Future<Output = ()> + Send + 'static,
) {
    tokio::spawn(guard(Work::Connection, move || object.to_owned(), serve).map(drop).boxed());
}

type WebHandler = Box<dyn FnOnce(Socket, &'static str) -> BoxFuture<'static, ()> + Send>;
type SpdyHandler = Box<dyn FnOnce(TokioIo<Upgraded>) -> BoxFuture<'static, ()> + Send>;

impl Asked {
    /// Responds with status 101 and runs one of the two handlers on the connection.
    pub(super) fn answer<W, S, WF, SF>(self, web: W, spdy: S) -> Response
    where
        W: FnOnce(Socket, &'static str) -> WF + Send + 'static,
        S: FnOnce(TokioIo<Upgraded>) -> SF + Send + 'static,
        WF: Future<Output = ()> + Send + 'static,
        SF: Future<Output = ()> + Send + 'static,
    {
        self.answer_boxed(
            Box::new(|socket, protocol| web(socket, protocol).boxed()),
            Box::new(|connection| spdy(connection).boxed()),
        )
    }

    fn answer_boxed(self, web: WebHandler, spdy: SpdyHandler) -> Response {
        match self {
            Self::WebSocket(upgrade, protocol) => {
                upgrade.accept(protocol, MESSAGE_BYTES, move |socket| web(socket, protocol))
            }
            Self::Spdy(upgrade, protocol) => {
                spawn_connection("a stream to a container", async move {
                    match upgrade.await {
                        Ok(upgraded) => spdy(TokioIo::new(upgraded)).await,
                        Err(error) => tracing::debug!(%error, "upgrade failed"),
                    }
                });
                let headers = [
                    ("connection", "Upgrade"),
                    ("upgrade", "SPDY/3.1"),
                    (STREAM_VERSION, protocol),
                ];
                (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
            }
        }
    }
}

/// The first of `ours` that the client offers.
fn choose(headers: &HeaderMap, name: &str, ours: &[&'static str]) -> Option<&'static str> {
    let offered = Vec::from_iter(tokens(headers, name));
    let has_none = offered.iter().all(|name| name.is_empty());
    ours.iter().copied().find(|protocol| match *protocol {
        "" => has_none,
        named => offered.contains(&named),
    })
}

/// The named subprotocols, for a message.
fn named(ours: &[&str]) -> String {
    let named: Vec<&str> = ours.iter().copied().filter(|name| !name.is_empty()).collect();
    named.join(", ")
}

fn refuse(why: &str) -> Refusal {
    Box::new((StatusCode::BAD_REQUEST, why.to_owned()).into_response())
}

/// 403 with the supported subprotocols, so that clients can fall back.
fn unacceptable(ours: &[&'static str]) -> Refusal {
    let mut response =
        (StatusCode::FORBIDDEN, format!("unable to upgrade: one of {} is required", named(ours)))
            .into_response();
    for protocol in ours {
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
        let ours = ["v5.channel.k8s.io", "v4.channel.k8s.io"];
        assert_eq!(choose(&headers, "p", &ours), Some("v5.channel.k8s.io"));
        assert_eq!(choose(&headers, "p", &ours[1..]), Some("v4.channel.k8s.io"));
        assert_eq!(choose(&headers, "p", &["other"]), None);
        assert_eq!(choose(&HeaderMap::new(), "p", &ours), None);
        assert_eq!(choose(&HeaderMap::new(), "p", &["v5.channel.k8s.io", ""]), Some(""));
        assert_eq!(choose(&headers, "p", &["other", ""]), None);
    }
}
