//! Continue tokens. A client uses such a token to request the next page of a paginated list. A
//! token contains the revision of the list and the first key of the next page.
//!
//! Clients must treat tokens as opaque, and the server does not trust them. The key in a token is
//! relative to the prefix of the requested list. So a forged token can only skip objects that the
//! client may read anyway.
//!
//! A list can be continued at the same revision for [`TOKEN_LIFETIME`]. Each token contains the
//! time of the list's first page. The token therefore expires at the same time on all masters, no
//! matter how much history each master has.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContinueToken {
    v: String,
    /// The store revision of the paginated list's first page. The value -1 means that the list
    /// continues with the newest state.
    pub(crate) rv: i64,
    /// The lowest possible key of the next page, relative to the list's prefix.
    pub(crate) start: String,
    /// The time when the list's first page was served, in Unix seconds.
    #[serde(default)]
    pub(crate) since: i64,
}

/// A paginated list can be continued for this long. Kubernetes uses the same time.
///
/// Clients also rely on tokens expiring. The conformance test "should continue listing from the
/// last key if the original version has been compacted away" waits at most twice this time for the
/// expiry.
const TOKEN_LIFETIME: Duration = Duration::from_secs(300);

const TOKEN_VERSION: &str = "meta.k8s.io/v1";

impl ContinueToken {
    /// Creates the token for the page whose first key is `start`, relative to the list's prefix.
    /// `since` is the time of the list's first page, in Unix seconds.
    pub(crate) fn for_page(start: &str, revision: i64, since: i64) -> Self {
        Self { v: TOKEN_VERSION.to_owned(), rv: revision, start: start.to_owned(), since }
    }

    /// Whether the list can no longer be continued at the same revision.
    pub(crate) fn is_expired(&self, now: Timestamp) -> bool {
        now.as_second().saturating_sub(self.since).unsigned_abs() > TOKEN_LIFETIME.as_secs()
    }

    pub(crate) fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(
            serde_json::json!({"v": self.v, "rv": self.rv, "start": self.start, "since": self.since})
                .to_string(),
        )
    }

    pub(crate) fn decode(text: &str) -> Result<Self, ApiError> {
        let invalid_token =
            |why: &str| ApiError::bad_request(format!("continue key is not valid: {why}"));
        let json = URL_SAFE_NO_PAD.decode(text).map_err(|err| invalid_token(&err.to_string()))?;
        let token: Self =
            serde_json::from_slice(&json).map_err(|err| invalid_token(&err.to_string()))?;
        if token.v != TOKEN_VERSION {
            return Err(invalid_token(&format!(
                "server does not recognize this encoded version {:?}",
                token.v
            )));
        }
        if token.rv == 0 || token.rv < -1 {
            return Err(invalid_token("incorrect encoded start resourceVersion"));
        }
        let has_parent_segment = token.start.split('/').any(|part| part == "..");
        if token.start.is_empty() || token.start.starts_with('/') || has_parent_segment {
            return Err(invalid_token("encoded start key is empty or outside the list"));
        }
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decode_reverses_encode() {
        let token = ContinueToken::for_page("default/a..b", 42, 1_000);
        assert_eq!(ContinueToken::decode(&token.encode()).unwrap(), token);
    }

    #[test]
    fn tokens_expire_after_five_minutes() {
        let token = ContinueToken::for_page("default/a", 42, 1_000);
        let time_at = |seconds| Timestamp::from_second(seconds).unwrap();
        for (seconds, expired) in [(1_000, false), (1_300, false), (1_301, true), (600, true)] {
            assert_eq!(token.is_expired(time_at(seconds)), expired, "{seconds}");
        }
    }

    #[test]
    fn forged_tokens_are_refused() {
        let forge = |json: &str| URL_SAFE_NO_PAD.encode(json);
        let cases = [
            "%%%".to_owned(),
            forge("x"),
            forge(r#"{"v":"v0","rv":1,"start":"a"}"#),
            forge(r#"{"v":"meta.k8s.io/v1","rv":0,"start":"a"}"#),
            forge(r#"{"v":"meta.k8s.io/v1","rv":-7,"start":"a"}"#),
            forge(r#"{"v":"meta.k8s.io/v1","rv":1,"start":""}"#),
            forge(r#"{"v":"meta.k8s.io/v1","rv":1,"start":"/core/secrets/a"}"#),
            forge(r#"{"v":"meta.k8s.io/v1","rv":1,"start":"../x"}"#),
        ];
        for text in cases {
            assert_eq!(ContinueToken::decode(&text).unwrap_err().code.as_u16(), 400, "{text}");
        }
    }
}
