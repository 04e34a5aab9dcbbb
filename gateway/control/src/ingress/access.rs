//! Annotations for access control and limits.
//!
//! Access control fails closed: with an allow-list or an authentication that cannot be
//! enforced, every request gets a 503.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use ipnet::IpNet;
use skiff_gateway::table::{
    AuthTarget, BasicAuth, ClientTls, ExternalAuth, Filter, Policy, RateLimit, Route, Template,
    Trust, Upstream,
};

use super::annotations::{Annotations, items, parse};
use crate::kind::{Key, Kind};
use crate::references::certificate;
use crate::translation::Scope;

/// An `auth-url` whose host is `$host`: the parts before and after it.
///
/// It stands for the host of the rule. That of the request would let clients choose the
/// server that admits them.
pub(super) struct OwnHostUrl(String, String);

impl OwnHostUrl {
    fn parse(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let rest =
            ["$host", "${host}", "$http_host"].iter().find_map(|name| rest.strip_prefix(name))?;
        (rest.is_empty() || rest.starts_with(['/', ':'])).then(|| Self(scheme.into(), rest.into()))
    }

    fn with(&self, host: &str) -> String {
        format!("{}://{host}{}", self.0, self.1)
    }

    /// Directs the external authentication of `route` to `host`.
    pub(super) fn complete(&self, route: &mut Route, host: &str) -> Result<(), String> {
        if host.is_empty() || host.starts_with('*') {
            return Err("annotation auth-url: $host needs a rule with an exact host".to_owned());
        }
        for filter in &mut route.filters {
            if let Filter::ExternalAuth(auth) = filter {
                auth.upstream = Upstream::from_url(&self.with(host))?.0;
            }
        }
        Ok(())
    }
}

/// Adds the policy and the external authentication to `route`. Returns the URL of the
/// latter if it depends on the rule.
pub(super) fn read(
    scope: Scope<'_>,
    annotations: &mut Annotations<'_>,
    route: &mut Route,
) -> Option<OwnHostUrl> {
    let (mut policy, mut own_host) = (limits(annotations), None);
    let results = [
        ranges(annotations, ["allowlist-source-range", "whitelist-source-range"])
            .map(|ranges| policy.allow = ranges),
        ranges(annotations, ["denylist-source-range"]).map(|ranges| policy.deny = ranges),
        basic_auth(scope, annotations).map(|auth| policy.basic_auth = auth),
        external_auth(annotations, &mut own_host).map(|filter| route.filters.extend(filter)),
        annotations
            .checked::<()>("auth-tls-secret", |_| {
                Err("client certificates need a Gateway".to_owned())
            })
            .map(drop),
    ];
    for error in results.into_iter().filter_map(Result::err) {
        refuse(annotations, route, error);
    }
    let has_lists =
        !(policy.allow.is_empty() && policy.deny.is_empty() && policy.rate_limits.is_empty());
    if has_lists
        || policy.basic_auth.is_some()
        || policy.max_body_bytes.is_some()
        || policy.max_concurrent_per_client.is_some()
    {
        policy.name = scope.key.to_string();
        route.policies.push(Arc::new(policy));
    }
    own_host
}

/// Makes `route` refuse every request.
pub(super) fn refuse(annotations: &mut Annotations<'_>, route: &mut Route, error: String) {
    annotations.warn(format!("{error}; requests get a 503"));
    route.filters.insert(0, Filter::Refuse(StatusCode::SERVICE_UNAVAILABLE, error));
}

/// TLS to backends. As in nginx, their certificates are verified only on request.
pub(super) fn backend_tls(
    scope: Scope<'_>,
    annotations: &mut Annotations<'_>,
) -> Result<Arc<ClientTls>, String> {
    let secret = annotations.checked("proxy-ssl-secret", |name| own_secret(scope, name))?;
    let name = annotations.text("proxy-ssl-name");
    annotations.only("proxy-ssl-server-name", "on");
    let trust = match (annotations.text("proxy-ssl-verify"), &secret, name) {
        (None | Some("off"), ..) => Trust::Any,
        (_, Some(secret), Some(_)) => Trust::Pem(scope.reader.entry(secret, "ca.crt")?),
        _ => {
            return Err(
                "annotation proxy-ssl-verify needs proxy-ssl-secret and proxy-ssl-name".to_owned()
            );
        }
    };
    let client = match secret {
        Some(secret) if scope.reader.data(&secret)?.contains_key("tls.crt") => {
            Some(certificate(scope.reader, &secret)?)
        }
        _ => None,
    };
    // An address as the name sends no SNI.
    ClientTls::new(name.unwrap_or("0.0.0.0"), trust, Vec::new(), client)
}

fn limits(annotations: &mut Annotations<'_>) -> Policy {
    let mut count = |name| annotations.parsed::<u32>(name).filter(|count| *count > 0);
    let multiplier = count("limit-burst-multiplier").unwrap_or(5);
    let rates = [("limit-rps", 1), ("limit-rpm", 60)].into_iter().filter_map(|(name, seconds)| {
        let requests = count(name)?;
        let burst = Some(requests.saturating_mul(multiplier));
        Some(RateLimit {
            requests,
            per: Duration::from_secs(seconds),
            burst,
            key: Template::parse("$remote_addr").ok()?,
        })
    });
    Policy {
        rate_limits: rates.collect(),
        max_concurrent_per_client: count("limit-connections"),
        unlimited: ranges(annotations, ["limit-allowlist", "limit-whitelist"]).unwrap_or_else(
            |error| {
                annotations.warn(format!("{error}; it is ignored"));
                Vec::new()
            },
        ),
        limit_status: Some(StatusCode::SERVICE_UNAVAILABLE),
        max_body_bytes: annotations.with("proxy-body-size", size_bytes).filter(|bytes| *bytes > 0),
        ..Policy::default()
    }
}

/// Parses a size such as `8m`.
fn size_bytes(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let unit =
        ["", "k", "m", "g"].iter().position(|unit| text[digits.len()..].eq_ignore_ascii_case(unit));
    let bytes = unit.and_then(|unit| digits.parse::<u64>().ok()?.checked_mul(1 << (10 * unit)));
    bytes.ok_or_else(|| format!("{text:?} is not a size such as 512k or 8m"))
}

/// The address ranges in the first of the annotations that is set.
fn ranges<const N: usize>(
    annotations: &mut Annotations<'_>,
    names: [&str; N],
) -> Result<Vec<IpNet>, String> {
    let Some((name, text)) = names.iter().find_map(|name| Some((name, annotations.text(name)?)))
    else {
        return Ok(Vec::new());
    };
    let range = |item: &str| item.parse::<IpAddr>().map(IpNet::from).or_else(|_| parse(item));
    let ranges: Result<_, String> =
        text.trim_end_matches(',').split(',').map(str::trim).map(range).collect();
    ranges.map_err(|error| format!("annotation {name}: {error}"))
}

fn basic_auth(
    scope: Scope<'_>,
    annotations: &mut Annotations<'_>,
) -> Result<Option<BasicAuth>, String> {
    match annotations.text("auth-type") {
        None => return Ok(None),
        Some("basic") => {}
        Some(_) => return Err("annotation auth-type: only \"basic\" is supported".to_owned()),
    }
    let realm = annotations.text("auth-realm").unwrap_or("Authentication required");
    let is_map = annotations.text("auth-secret-type") == Some("auth-map");
    let auth = annotations.checked("auth-secret", |name| {
        let secret = own_secret(scope, name)?;
        let file = if is_map {
            let line =
                |(user, hash): (String, Vec<u8>)| [user.as_bytes(), b":", &hash, b"\n"].concat();
            scope.reader.data(&secret)?.into_iter().flat_map(line).collect()
        } else {
            scope.reader.entry(&secret, "auth")?
        };
        BasicAuth::from_htpasswd(realm, &String::from_utf8_lossy(&file))
    })?;
    auth.map(Some).ok_or_else(|| "annotation auth-type needs auth-secret".to_owned())
}

fn external_auth(
    annotations: &mut Annotations<'_>,
    own_host: &mut Option<OwnHostUrl>,
) -> Result<Option<Filter>, String> {
    let service = annotations.checked("auth-url", |url| {
        *own_host = OwnHostUrl::parse(url);
        let url = own_host.as_ref().map_or_else(|| url.to_owned(), |url| url.with("host.invalid"));
        let (upstream, target) = Upstream::from_url(&url)?;
        Ok((upstream, AuthTarget::Fixed(Template::parse(&target)?)))
    })?;
    let Some((upstream, target)) = service else { return Ok(None) };
    annotations.only("auth-method", "GET");
    let response_headers =
        annotations.checked("auth-response-headers", |text| items(text).map(parse).collect())?;
    Ok(Some(Filter::ExternalAuth(Box::new(ExternalAuth {
        upstream,
        target,
        request_headers: None,
        response_headers: response_headers.unwrap_or_default(),
        signin: annotations.with("auth-signin", Template::parse),
    }))))
}

/// A Secret, as `NAME` or `NAMESPACE/NAME`, in the namespace of the Ingress.
fn own_secret(scope: Scope<'_>, text: &str) -> Result<Key, String> {
    let (namespace, name) = text.split_once('/').unwrap_or((&scope.key.namespace, text));
    if *namespace != *scope.key.namespace {
        return Err(format!(
            "Secret {text} is in another namespace; copy it to {}",
            scope.key.namespace
        ));
    }
    Ok(Key::new(Kind::Secret, namespace, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_of_an_auth_url_is_that_of_the_rule() {
        let url = "http://$host:8080/oauth2/auth";
        let ingress = serde_json::json!({"metadata": {"annotations": {"nginx.ingress.kubernetes.io/auth-url": url}}});
        let (mut route, mut url) = (Route::default(), None);
        route.filters.extend(external_auth(&mut Annotations::of(&ingress), &mut url).unwrap());
        let url = url.unwrap();
        assert!(url.complete(&mut route, "*.test").is_err());
        url.complete(&mut route, "shop.test").unwrap();
        let Filter::ExternalAuth(auth) = &route.filters[0] else { panic!("no authentication") };
        assert_eq!(auth.upstream.name, "shop.test:8080");
    }
}
