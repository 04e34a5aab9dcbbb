//! Decides which requests may use the dashboard's local port.
//!
//! Other local users can reach the port, and so can every site in the user's browser. So all
//! requests need a random token, except those for the page's static files. The page keeps the token
//! in its session storage and sends it in a header. A cookie would not be safe, because browsers
//! send cookies to all ports of a host, and also with requests that other sites cause.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use http::request::Parts;
use http::{HeaderName, Method, StatusCode, header};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};

use super::files;

/// The separator before the token in the header `Sec-WebSocket-Protocol`. A browser cannot set
/// other headers on a WebSocket, so the page appends the token to the subprotocol.
pub(super) const PROTOCOL_TOKEN_SEPARATOR: &str = ", token.";

/// Checks the host, the origin and the token of each request to the dashboard.
pub(super) struct AccessCheck {
    pub(super) token: String,
}

impl AccessCheck {
    pub(super) fn new() -> anyhow::Result<Self> {
        let mut bytes = [0; 24];
        SystemRandom::new().fill(&mut bytes).map_err(|_| {
            anyhow::anyhow!(
                "cannot create the dashboard's token: the operating system provides no random \
                 numbers"
            )
        })?;
        Ok(Self { token: BASE64_URL_SAFE_NO_PAD.encode(bytes) })
    }

    /// Accepts the request, or returns the status and the text of its rejection.
    pub(super) fn authorize_request(
        &self,
        request: &Parts,
    ) -> Result<(), (StatusCode, &'static str)> {
        let header_text = |name: HeaderName| {
            request.headers.get(name).map(|value| value.to_str().unwrap_or_default())
        };
        // Accept only local host names, to prevent DNS rebinding attacks. The port is not checked,
        // because it may differ behind an SSH tunnel.
        let host = header_text(header::HOST).unwrap_or_default();
        let host_name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        if !matches!(host_name, "127.0.0.1" | "localhost") {
            return Err((
                StatusCode::FORBIDDEN,
                "Only requests to 127.0.0.1 or localhost are accepted.",
            ));
        }
        if header_text(header::ORIGIN)
            .is_some_and(|origin| origin.strip_prefix("http://") != Some(host))
        {
            return Err((StatusCode::FORBIDDEN, "Requests from other sites are not accepted."));
        }
        let bearer =
            header_text(header::AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
        let given = bearer.or_else(|| {
            Some(
                header_text(header::SEC_WEBSOCKET_PROTOCOL)?
                    .split_once(PROTOCOL_TOKEN_SEPARATOR)?
                    .1,
            )
        });
        // Compare hashes instead of the tokens, so that the duration of the comparison reveals
        // nothing about the token.
        let hash = |text: &str| digest(&SHA256, text.as_bytes());
        let has_token =
            given.is_some_and(|given| hash(given).as_ref() == hash(&self.token).as_ref());
        if has_token
            || (request.method == Method::GET && files::name_in(request.uri.path()).is_some())
        {
            return Ok(());
        }
        Err((
            StatusCode::UNAUTHORIZED,
            "Open the address that `skiffctl dashboard` printed, with its token.",
        ))
    }
}
