//! Runs the authentication methods of a policy in their fixed order. This file also checks API
//! keys.

use std::net::IpAddr;

use http::StatusCode;

use super::{FilterState, GrantedResources, external_auth, issuers};
use crate::message::{self, RequestRefusal, headers, truncated_sha256};
use crate::request::Request;
use crate::table::policy::{Addresses, ApiKeyAuthSettings};
use crate::table::{ExternalAuth, Policy};

pub(super) async fn authenticate(
    state: &FilterState,
    policy: &Policy,
    request: &mut Request,
    grant: &mut GrantedResources,
) -> Result<(), RequestRefusal> {
    if let Some(certificate) = &policy.access.client_certificate {
        certificate.authenticate(request)?;
    }
    let external = policy.access.external.as_deref();
    match &policy.access.satisfy_any {
        Some(addresses) => {
            satisfy_any_method(state, policy, addresses, external, request, grant).await?
        }
        None => check_basic_auth(state, policy, request).await?,
    }
    if let Some(keys) = &policy.api_keys {
        keys.authenticate(request)?;
    }
    if !policy.access.issuers.is_empty() {
        issuers::verify_optional_token(&policy.access.issuers, &state.key_sets, request).await?;
    }
    if let Some(jwt) = &policy.jwt {
        jwt.authenticate(policy.digest, &state.key_sets, request).await?;
    }
    if let Some(external) = external.filter(|_| policy.access.satisfy_any.is_none()) {
        Box::pin(external_auth::authenticate(
            &state.auth_responses,
            policy.digest,
            external,
            request,
            grant,
        ))
        .await?;
    }
    Ok(())
}

async fn check_basic_auth(
    state: &FilterState,
    policy: &Policy,
    request: &mut Request,
) -> Result<(), RequestRefusal> {
    if let Some(auth) = &policy.basic_auth {
        request.user =
            Some(state.verified_passwords.authenticate(auth, &request.head.headers).await?);
    }
    Ok(())
}

/// Implements nginx's `satisfy any`, where one successful check is enough. The client's address is
/// checked first, then the password, and then the external authentication service.
async fn satisfy_any_method(
    state: &FilterState,
    policy: &Policy,
    addresses: &Addresses,
    external: Option<&ExternalAuth>,
    request: &mut Request,
    grant: &mut GrantedResources,
) -> Result<(), RequestRefusal> {
    let local_result = match &policy.basic_auth {
        _ if addresses.allow_client(request.client) => Ok(()),
        Some(_) => check_basic_auth(state, policy, request).await,
        None => Err(policy.reject_client_address()),
    };
    let Some(external) = external else { return local_result };
    let Err(local_refusal) = local_result else {
        // The request passed without a call to the authentication service. The backend would trust
        // these headers as coming from that service, so remove any that the client sent.
        for name in &external.response_headers {
            headers::remove_header_and_underscore_variants(&mut request.head.headers, name);
        }
        return Ok(());
    };
    let remote_check =
        Box::pin(external_auth::authenticate(&state.auth_responses, 0, external, request, grant));
    // If the password check returned 401 and the external authentication service also rejects the
    // request, send the password check's 401. The browser then still prompts for the password.
    let prompts_for_password = local_refusal.status == StatusCode::UNAUTHORIZED;
    remote_check.await.map_err(|remote_refusal| match remote_refusal.status.as_u16() {
        401 | 403 if prompts_for_password => local_refusal,
        _ => remote_refusal,
    })
}

impl Addresses {
    fn allow_client(&self, client: IpAddr) -> bool {
        let is_listed_in =
            |ranges: &[ipnet::IpNet]| ranges.iter().any(|range| range.contains(&client));
        is_listed_in(&self.allow) && !is_listed_in(&self.deny)
    }
}

impl ApiKeyAuthSettings {
    fn authenticate(&self, request: &mut Request) -> Result<(), RequestRefusal> {
        let in_header = message::header_text(&request.head.headers, &self.header)
            .map(|key| key.trim_start_matches("Bearer ").into());
        let key = in_header
            .or_else(|| message::query_parameter(&request.target, self.parameter.as_ref()?));
        let name = key.and_then(|key| self.names_by_digest.get(&truncated_sha256(key.as_bytes())));
        let Some(name) = name else {
            return Err(RequestRefusal::new(
                StatusCode::UNAUTHORIZED,
                "missing or unknown API key",
            ));
        };
        request.user = Some(name.clone());
        Ok(())
    }
}
