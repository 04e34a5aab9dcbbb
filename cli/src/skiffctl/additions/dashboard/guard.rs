//! Access control of the dashboard's local port.
//!
//! Other local users reach the port, and so does every site in the user's browser. So
//! all but the page's own files need a random token. The page keeps it in its session
//! storage and sends it in a header. A cookie would not do: browsers send cookies to
//! all ports of a host, and with requests that other sites cause.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use http::request::Parts;
use http::{HeaderName, Method, StatusCode, header};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};

/// WebSockets cannot set headers, so the token follows the subprotocol after this text.
pub(super) const PROTOCOL_TOKEN_SEPARATOR: &str = ", token.";

pub(super) struct AccessCheck {
    pub(super) token: String,
}

impl AccessCheck {
    pub(super) fn new() -> anyhow::Result<Self> {
        let mut bytes = [0; 24];
        SystemRandom::new()
            .fill(&mut bytes)
            .map_err(|_| anyhow::anyhow!("the system gives no random numbers"))?;
        Ok(Self { token: BASE64_URL_SAFE_NO_PAD.encode(bytes) })
    }

    pub(super) fn authorize_request(
        &self,
        request: &Parts,
    ) -> Result<(), (StatusCode, &'static str)> {
        let header_text = |name: HeaderName| {
            request.headers.get(name).map(|value| value.to_str().unwrap_or_default())
        };
        // Stops DNS rebinding. The port may differ behind an SSH tunnel.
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
        // The time to compare hashes tells nothing about the token.
        let hash = |text: &str| digest(&SHA256, text.as_bytes());
        let has_token =
            given.is_some_and(|given| hash(given).as_ref() == hash(&self.token).as_ref());
        if has_token
            || (request.method == Method::GET && static_file_name(request.uri.path()).is_some())
        {
            return Ok(());
        }
        Err((
            StatusCode::UNAUTHORIZED,
            "Open the address that `skiffctl dashboard` printed, with its token.",
        ))
    }
}

/// The name of the page's file at `path`. The server may have another version of the
/// page than this program, so any plain name counts.
pub(super) fn static_file_name(path: &str) -> Option<&str> {
    let name = path.strip_prefix("/ui/")?;
    let name = if name.is_empty() { "index.html" } else { name };
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase());
    name.split('.').all(is_word).then_some(name)
}
