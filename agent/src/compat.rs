//! Keeps names available that released versions of this crate exported. Skiff's own code does not
//! use these names.

pub use skiff_network_pods as network;

pub use crate::pod::restart_policy as restart;

/// Helper functions for HTTP probes. They exist only for compatibility with released versions of
/// this crate. The module `probe::http` re-exports them.
pub(crate) mod probe_http {
    use std::time::Duration;

    use crate::probe::http::{Answer, HttpGetErrorCause, Request, get_following_redirects};

    /// Sends the request, follows redirects and reads the response, all within `timeout`.
    pub async fn get(request: &Request, timeout: Duration) -> Result<Answer, String> {
        get_following_redirects(request, timeout).await.map_err(|error| error.to_string())
    }

    /// Whether a request over TLS failed because the server speaks plain HTTP.
    pub fn is_plain_answer(error: &str) -> bool {
        error.ends_with(&HttpGetErrorCause::PlainHttpResponse.to_string())
    }
}
