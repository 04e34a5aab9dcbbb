//! The order of a policy's authentication methods, and API keys.

use std::net::IpAddr;

use http::StatusCode;

use super::{Grant, State, external_auth, issuers};
use crate::message::{self, Refusal, digest, headers};
use crate::request::Request;
use crate::table::Policy;
use crate::table::traffic::{Addresses, ApiKeys, Subrequest};

pub(super) async fn authenticate(
    state: &State,
    policy: &Policy,
    request: &mut Request,
    grant: &mut Grant,
) -> Result<(), Refusal> {
    let Some(traffic) = &policy.traffic else { return password(state, policy, request).await };
    if let Some(certificate) = &traffic.access.client_certificate {
        certificate.authenticate(request)?;
    }
    let external = traffic.access.external.as_deref();
    match &traffic.access.satisfy_any {
        Some(addresses) => any(state, policy, addresses, external, request, grant).await?,
        None => password(state, policy, request).await?,
    }
    if let Some(keys) = &traffic.api_keys {
        keys.authenticate(request)?;
    }
    if !traffic.access.issuers.is_empty() {
        issuers::authenticate(&traffic.access.issuers, &state.key_sets, request).await?;
    }
    if let Some(jwt) = &traffic.jwt {
        jwt.authenticate(traffic.digest, &state.key_sets, request).await?;
    }
    if let Some(external) = external.filter(|_| traffic.access.satisfy_any.is_none()) {
        let auth = (&external.service, &external.options);
        Box::pin(external_auth::check(&state.answers, traffic.digest, auth, request, grant))
            .await?;
    }
    Ok(())
}

async fn password(state: &State, policy: &Policy, request: &mut Request) -> Result<(), Refusal> {
    if let Some(auth) = &policy.basic_auth {
        request.user = Some(state.passwords.authenticate(auth, &request.head.headers).await?);
    }
    Ok(())
}

/// nginx's `satisfy any`: the address, the password and the service are tried in this order.
async fn any(
    state: &State,
    policy: &Policy,
    addresses: &Addresses,
    external: Option<&Subrequest>,
    request: &mut Request,
    grant: &mut Grant,
) -> Result<(), Refusal> {
    let local = match &policy.basic_auth {
        _ if addresses.contain(request.client) => Ok(()),
        Some(_) => password(state, policy, request).await,
        None => Err(policy.excludes_client()),
    };
    let Some(external) = external else { return local };
    let Err(local) = local else {
        // The backend takes these headers for the service's, although it was not asked.
        for name in &external.service.response_headers {
            headers::remove_all_spellings(&mut request.head.headers, name);
        }
        return Ok(());
    };
    let auth = (&external.service, &external.options);
    let remote = Box::pin(external_auth::check(&state.answers, 0, auth, request, grant));
    // The browser should still prompt for the password.
    let prompts = local.status == StatusCode::UNAUTHORIZED;
    remote.await.map_err(|remote| match remote.status.as_u16() {
        401 | 403 if prompts => local,
        _ => remote,
    })
}

impl Addresses {
    fn contain(&self, client: IpAddr) -> bool {
        let listed = |ranges: &[ipnet::IpNet]| ranges.iter().any(|range| range.contains(&client));
        listed(&self.allow) && !listed(&self.deny)
    }
}

impl ApiKeys {
    fn authenticate(&self, request: &mut Request) -> Result<(), Refusal> {
        let in_header = message::text(&request.head.headers, &self.header)
            .map(|key| key.trim_start_matches("Bearer ").into());
        let key = in_header
            .or_else(|| message::query_parameter(&request.target, self.parameter.as_ref()?));
        let name = key.and_then(|key| self.names_by_digest.get(&digest(key.as_bytes())));
        request.user = Some(
            name.ok_or_else(|| {
                Refusal::new(StatusCode::UNAUTHORIZED, "missing or unknown API key")
            })?
            .clone(),
        );
        Ok(())
    }
}
