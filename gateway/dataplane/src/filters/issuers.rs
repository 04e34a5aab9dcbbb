//! Verifies optional JSON Web Tokens. A request without a token may pass. If a request has a token,
//! one of the configured issuers must have signed it.

use http::StatusCode;
use http::header::AUTHORIZATION;

use super::jwt::DownloadedJwtKeySets;
use crate::message::{self, RequestRefusal};
use crate::request::Request;
use crate::table::Policy;

pub(super) async fn verify_optional_token(
    issuers: &[Policy],
    key_sets: &DownloadedJwtKeySets,
    request: &mut Request,
) -> Result<(), RequestRefusal> {
    let mut refusal = RequestRefusal::new(
        StatusCode::UNAUTHORIZED,
        "a token would pass unverified; send at most one Authorization header, and no \
         access_token parameter",
    );
    let mut values = request.head.headers.get_all(AUTHORIZATION).iter();
    let scheme = values.next().and_then(|value| value.as_bytes().get(..6));
    if values.count() > 0 || message::query_parameter(&request.target, "access_token").is_some() {
        return Err(refusal);
    }
    if !scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer")) {
        return Ok(());
    }
    for issuer in issuers {
        let Some(jwt) = &issuer.jwt else { continue };
        match jwt.authenticate(issuer.digest, key_sets, request).await {
            Ok(()) => return Ok(()),
            Err(cause) => refusal = cause,
        }
    }
    Err(refusal)
}
