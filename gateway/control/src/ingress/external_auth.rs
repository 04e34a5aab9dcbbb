//! Annotations for external authentication: `auth-url` and those that need it.

use std::rc::Rc;
use std::time::Duration;

use http::{HeaderName, StatusCode};
use skiff_gateway::table::snippet::{Directive, Text};
use skiff_gateway::table::traffic::{AuthCache, Subrequest, SubrequestOptions};
use skiff_gateway::table::{
    AuthTarget, ConfigResult, ExternalAuth, Template, Upstream, Within as _, invalid,
};

use super::access::{own_object, own_secret};
use super::annotations::{Annotations, Variables, parse};
use crate::kind::Kind;
use crate::problem::Effect;
use crate::settings::{Dialect, items};
use crate::translation::Scope;

/// Annotation of an Ingress. It names a Secret whose `ca.crt` has signed the certificate of the
/// service at `auth-url`.
const CA_ANNOTATION: &str = "skiff.dev/auth-ca-secret";

/// The place of an authentication service.
pub(super) struct Server {
    url: String,
    ca_pem: Option<Vec<u8>>,
    is_global: bool,
    variables: Rc<Variables>,
}

pub(super) fn read(
    annotations: &mut Annotations<'_>,
) -> ConfigResult<Option<(Box<Subrequest>, Server)>> {
    let Some(url) = annotations.checked("auth-url", Ok)? else { return Ok(None) };
    let is_global = annotations.is_global("auth-url");
    // Its error comes last, so that the other annotations are read and checked.
    let authority = authority(annotations);
    let ca_pem = authority.clone().unwrap_or_default();
    let variables = annotations.variables.clone();
    let server = Server { url: url.to_owned(), ca_pem, is_global, variables };
    let (upstream, target) = server.upstream(annotations.scope, "host.invalid")?;
    let response_headers =
        annotations.checked("auth-response-headers", |text| items(text).map(parse).collect())?;
    let service = ExternalAuth {
        upstream,
        target: AuthTarget::Fixed(target),
        request_headers: None,
        response_headers: response_headers.unwrap_or_default(),
        signin: annotations.with("auth-signin", |url| server.variables.template(url)),
    };
    let mut options = SubrequestOptions::default();
    options.method = annotations.checked("auth-method", |text| parse(&text.to_uppercase()))?;
    options.headers = headers(annotations)?;
    options.redirect_parameter = annotations.parsed("auth-signin-redirect-param");
    options.escapes_only_target = annotations.dialect == Dialect::Nginx;
    options.drops_cookies_on_errors = !annotations
        .flag("auth-always-set-cookie")
        .unwrap_or(annotations.dialect == Dialect::Skiff);
    options.cache = cache(annotations);
    // Connections are always kept.
    for suffix in ["", "-share-vars", "-requests", "-timeout"] {
        annotations.text(&format!("auth-keepalive{suffix}"));
    }
    authority?;
    Ok(Some((Subrequest::new(service, options), server)))
}

impl Server {
    /// Adapts a subrequest to one path of `host`. Returns whether it has changed.
    pub(super) fn complete(
        &self,
        scope: Scope<'_>,
        subrequest: &mut Subrequest,
        host: &str,
    ) -> ConfigResult<bool> {
        let has_own_host = self.around_host().is_some();
        if has_own_host {
            if host.is_empty() || host.starts_with('*') {
                return Err("annotation auth-url: $host needs a rule with an exact host".into());
            }
            subrequest.service.upstream = self.upstream(scope, host)?.0;
        }
        // The service may judge each path differently.
        subrequest.options.cache.iter_mut().for_each(AuthCache::separate);
        Ok(has_own_host || subrequest.options.cache.is_some())
    }

    /// Splits a URL whose host is `$host`. It stands for the host of the rule: that of the
    /// request would let clients choose the server that admits them.
    pub(super) fn around_host(&self) -> Option<(&str, &str)> {
        let (scheme, rest) = self.url.split_once("://")?;
        let names = ["$host", "${host}", "$http_host", "$best_http_host", "$server_name"];
        let rest = names.iter().find_map(|name| rest.strip_prefix(name))?;
        (rest.is_empty() || rest.starts_with(['/', ':'])).then_some((scheme, rest))
    }

    fn upstream(&self, scope: Scope<'_>, host: &str) -> ConfigResult<(Upstream, Template)> {
        const PLACE: &str = "annotation auth-url";
        let own = self.around_host().map(|(scheme, rest)| format!("{scheme}://{host}{rest}"));
        let url = own.as_ref().unwrap_or(&self.url);
        let (upstream, target) = Upstream::trusting(url, self.ca_pem.clone()).within(PLACE)?;
        // The administrator's server needs no grant, but `$host` is the Ingress's choice.
        if !self.is_global || own.is_some() {
            scope.services.isolation.restrict(scope.reader, &upstream, None).within(PLACE)?;
        }
        Ok((upstream, self.variables.template(&target).within(PLACE)?))
    }
}

fn authority(annotations: &Annotations<'_>) -> ConfigResult<Option<Vec<u8>>> {
    let scope = annotations.scope;
    if annotations.is_global("auth-url") {
        let secret = scope.settings.object("global-auth-ca-secret", Kind::Secret);
        let pem = secret.map(|secret| scope.reader.entry(&secret, "ca.crt")).transpose();
        return pem.within("setting global-auth-ca-secret");
    }
    let ingress = scope.reader.get(scope.key).unwrap_or_default();
    let name = skiff_api::meta::annotation(&ingress, CA_ANNOTATION).map(str::trim);
    let read = |name: &str| scope.reader.entry(&own_secret(scope, name)?, "ca.crt");
    let pem = name.filter(|name| !name.is_empty()).map(read).transpose();
    pem.within(format_args!("annotation {CA_ANNOTATION}"))
}

/// The service may decide by these headers, so a mistake closes the Ingress.
fn headers(annotations: &mut Annotations<'_>) -> ConfigResult<Vec<(HeaderName, Text)>> {
    let scope = annotations.scope;
    let variables = annotations.variables.clone();
    let header = |name: &str, value: &str| -> ConfigResult<(HeaderName, Text)> {
        Ok((parse(name)?, variables.text(value)?))
    };
    let mut headers = vec![header("x-sent-from", "nginx-ingress-controller")?];
    headers.extend(
        annotations.with("auth-request-redirect", |url| header("x-auth-request-redirect", url)),
    );
    let is_global = annotations.is_global("auth-url");
    annotations.checked("auth-proxy-set-headers", |name| {
        if is_global {
            // The global service trusts the headers that describe the request.
            return Ok(());
        }
        for (name, value) in scope.reader.data(&own_object(scope, Kind::ConfigMap, name)?)? {
            headers.push(header(&name, String::from_utf8_lossy(&value).trim())?);
        }
        Ok(())
    })?;
    annotations.checked("auth-snippet", |text| {
        for directive in Directive::parse(text)? {
            match directive.words()[..] {
                ["proxy_set_header", name, value] => headers.push(header(name, value)?),
                _ if !directive.may_guard() => {}
                _ => return Err("it can only have proxy_set_header lines".into()),
            }
        }
        Ok(())
    })?;
    if headers.len() > 64 {
        return Err("the request to auth-url may get at most 64 further headers".into());
    }
    Ok(headers)
}

fn cache(annotations: &mut Annotations<'_>) -> Option<AuthCache> {
    const DURATION: &str = "auth-cache-duration";
    let key = annotations.with("auth-cache-key", |text| Ok(Text::parse(text)?))?;
    let listed = lifetimes(annotations.text(DURATION).unwrap_or("200 202 401 5m"));
    if listed.is_none() {
        let error = invalid!("annotation {DURATION} is not like \"200 202 10m, 401 30s\"");
        annotations.warn(Effect::Differs, error.followed_by("nothing is cached"));
    }
    Some(AuthCache::new(key, listed?))
}

/// Parses lists of statuses, each with a time in nginx's units.
fn lifetimes(text: &str) -> Option<Vec<(Option<StatusCode>, Duration)>> {
    let mut all = Vec::new();
    for item in items(text) {
        let mut statuses = Vec::new();
        let mut lifetime = None::<Duration>;
        for word in item.split_whitespace() {
            match word.split_at(word.find(char::is_alphabetic).unwrap_or(word.len())) {
                ("", "any") => statuses.push(None),
                (status, "") => statuses.push(Some(status.parse().ok()?)),
                (count, unit) => {
                    let part = time_unit(unit)?.checked_mul(count.parse().ok()?)?;
                    lifetime = Some(lifetime.unwrap_or_default().saturating_add(part));
                }
            }
        }
        if statuses.is_empty() {
            statuses.extend(
                [StatusCode::OK, StatusCode::MOVED_PERMANENTLY, StatusCode::FOUND].map(Some),
            );
        }
        let lifetime = lifetime?;
        all.extend(statuses.into_iter().map(|status| (status, lifetime)));
    }
    Some(all)
}

fn time_unit(unit: &str) -> Option<Duration> {
    const DAY: u64 = 86_400_000;
    let position = ["ms", "s", "m", "h", "d", "w", "M", "y"].iter().position(|one| *one == unit)?;
    Some(Duration::from_millis(
        [1, 1000, 60_000, 3_600_000, DAY, 7 * DAY, 30 * DAY, 365 * DAY][position],
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetimes_follow_their_statuses() {
        for (text, expected) in [
            ("200 1m 30s, any 5ms", "Some([(Some(200), 90s), (None, 5ms)])"),
            ("1s", "Some([(Some(200), 1s), (Some(301), 1s), (Some(302), 1s)])"),
            ("200", "None"),
            ("200 soon", "None"),
        ] {
            assert_eq!(format!("{:?}", lifetimes(text)), expected);
        }
    }
}
