//! Translates the Ingress annotations for external authentication: `auth-url`, and the annotations
//! that depend on it.

use std::rc::Rc;
use std::time::Duration;

use http::{HeaderName, StatusCode};
use skiff_gateway_dataplane::table::policy::{AuthCache, SubrequestOptions};
use skiff_gateway_dataplane::table::snippet::{Directive, Text};
use skiff_gateway_dataplane::table::{
    AuthTarget, ConfigResult, ExternalAuth, Template, Upstream, Within as _, invalid,
};

use super::access::{object_in_same_namespace, secret_in_same_namespace};
use super::annotations::{Annotations, Variables, parse_annotation_value};
use crate::isolation::Purpose;
use crate::kind::Kind;
use crate::problem::Effect;
use crate::settings::{IngressDefaults, comma_separated_items};
use crate::translation::TranslationContext;

/// Annotation of an Ingress. Its value is the name of a Secret. The gateway uses the Secret's
/// `ca.crt` to verify the certificate of the service at `auth-url`.
const CA_ANNOTATION: &str = "skiff.dev/auth-ca-secret";

/// The URL of an external authentication service, and the settings for connecting to it.
pub(super) struct AuthServer {
    url: String,
    ca_pem: Option<Vec<u8>>,
    is_global: bool,
    variables: Rc<Variables>,
}

/// Reads the annotations for external authentication. Returns the request to send to the
/// authentication service, and the service's location. Returns `None` if there is no `auth-url`.
pub(super) fn read_external_auth(
    annotations: &mut Annotations<'_>,
) -> ConfigResult<Option<(Box<ExternalAuth>, AuthServer)>> {
    let Some(url) = annotations.checked("auth-url", Ok)? else { return Ok(None) };
    let is_global = annotations.is_set_by_global_auth("auth-url");
    // If the CA certificate cannot be read, that error is returned last, so that the other
    // annotations are still read and checked.
    let ca_certificate = read_ca_certificate(annotations);
    let ca_pem = ca_certificate.clone().unwrap_or_default();
    let variables = annotations.variables.clone();
    let server = AuthServer { url: url.to_owned(), ca_pem, is_global, variables };
    let (upstream, target) = server.resolve_upstream(annotations.scope, "host.invalid")?;
    let response_headers = annotations.checked("auth-response-headers", |text| {
        comma_separated_items(text).map(parse_annotation_value).collect()
    })?;
    let service = ExternalAuth {
        upstream,
        target: AuthTarget::Fixed(target),
        request_headers: None,
        response_headers: response_headers.unwrap_or_default(),
        signin: annotations.with("auth-signin", |url| server.variables.parse_template(url)),
        options: read_subrequest_options(annotations)?,
    };

    // The gateway always keeps connections alive. Read these annotations only so that they cause no
    // warning.
    for suffix in ["", "-share-vars", "-requests", "-timeout"] {
        annotations.text(&format!("auth-keepalive{suffix}"));
    }
    ca_certificate?;
    Ok(Some((Box::new(service), server)))
}

impl AuthServer {
    /// Adapts the authentication subrequest to one path of `host`. Returns whether the subrequest
    /// has changed.
    pub(super) fn adapt_subrequest(
        &self,
        scope: TranslationContext<'_>,
        subrequest: &mut ExternalAuth,
        host: &str,
    ) -> ConfigResult<bool> {
        let uses_rule_host = self.split_at_host_variable().is_some();
        if uses_rule_host {
            if host.is_empty() || host.starts_with('*') {
                return Err(
                    "annotation auth-url: a URL with $host needs a rule with an exact host".into(),
                );
            }
            subrequest.upstream = self.resolve_upstream(scope, host)?.0;
        }
        // Give each path its own cache, because the authentication service may decide differently
        // for each path.
        subrequest.options.cache.iter_mut().for_each(AuthCache::separate);
        Ok(uses_rule_host || subrequest.options.cache.is_some())
    }

    /// If the host of the URL is `$host` or a similar variable, returns the scheme and the text
    /// after the variable.
    ///
    /// The variable is replaced by the host of the Ingress rule. If it were replaced by the host of
    /// the request, clients could choose the server that authenticates them.
    pub(super) fn split_at_host_variable(&self) -> Option<(&str, &str)> {
        let (scheme, rest) = self.url.split_once("://")?;
        let names = ["$host", "${host}", "$http_host", "$best_http_host", "$server_name"];
        let rest = names.iter().find_map(|name| rest.strip_prefix(name))?;
        (rest.is_empty() || rest.starts_with(['/', ':'])).then_some((scheme, rest))
    }

    fn resolve_upstream(
        &self,
        scope: TranslationContext<'_>,
        host: &str,
    ) -> ConfigResult<(Upstream, Template)> {
        const ERROR_CONTEXT: &str = "annotation auth-url";
        let url_with_host =
            self.split_at_host_variable().map(|(scheme, rest)| format!("{scheme}://{host}{rest}"));
        let url = url_with_host.as_ref().unwrap_or(&self.url);
        let (upstream, target) =
            Upstream::from_url(url, self.ca_pem.clone()).within(ERROR_CONTEXT)?;
        // Check that the URL does not lead to pods of another namespace without permission. The
        // global `auth-url` is exempt, because the administrator chooses it. But if that URL
        // contains `$host`, the Ingress chooses the server, so the check is needed.
        if !self.is_global || url_with_host.is_some() {
            scope
                .services
                .isolation
                .add_address_check(scope.reader, &upstream, None, Purpose::Authentication)
                .within(ERROR_CONTEXT)?;
        }
        Ok((upstream, self.variables.parse_template(&target).within(ERROR_CONTEXT)?))
    }
}

fn read_subrequest_options(annotations: &mut Annotations<'_>) -> ConfigResult<SubrequestOptions> {
    let method =
        annotations.checked("auth-method", |text| parse_annotation_value(&text.to_uppercase()))?;
    let headers = read_subrequest_headers(annotations)?;
    let redirect_parameter = annotations.parsed("auth-signin-redirect-param");
    let always_sets_cookies = annotations
        .flag("auth-always-set-cookie")
        .unwrap_or(annotations.dialect == IngressDefaults::Skiff);
    Ok(SubrequestOptions {
        method,
        headers,
        redirect_parameter,
        escapes_only_target: annotations.dialect == IngressDefaults::Nginx,
        drops_cookies_on_errors: !always_sets_cookies,
        cache: read_auth_cache(annotations),
    })
}

fn read_ca_certificate(annotations: &Annotations<'_>) -> ConfigResult<Option<Vec<u8>>> {
    let scope = annotations.scope;
    if annotations.is_set_by_global_auth("auth-url") {
        let secret = scope.settings.referenced_object("global-auth-ca-secret", Kind::Secret);
        let pem = secret.map(|secret| scope.reader.decoded_entry(&secret, "ca.crt")).transpose();
        return pem.within("setting global-auth-ca-secret");
    }
    let ingress = scope.reader.metadata(scope.key).unwrap_or_default();
    let name = ingress.annotation(CA_ANNOTATION).map(str::trim);
    let read =
        |name: &str| scope.reader.decoded_entry(&secret_in_same_namespace(scope, name)?, "ca.crt");
    let pem = name.filter(|name| !name.is_empty()).map(read).transpose();
    pem.within(format_args!("annotation {CA_ANNOTATION}"))
}

/// Reads the extra headers that the gateway sends to the authentication service.
///
/// If the headers cannot be read, this function returns an error, and the Ingress rejects all
/// requests. Without these headers, the service might admit a client that it should reject.
fn read_subrequest_headers(
    annotations: &mut Annotations<'_>,
) -> ConfigResult<Vec<(HeaderName, Text)>> {
    let scope = annotations.scope;
    let variables = annotations.variables.clone();
    let header = |name: &str, value: &str| -> ConfigResult<(HeaderName, Text)> {
        Ok((parse_annotation_value(name)?, variables.parse_text(value)?))
    };
    let mut headers = vec![header("x-sent-from", "nginx-ingress-controller")?];
    headers.extend(
        annotations.with("auth-request-redirect", |url| header("x-auth-request-redirect", url)),
    );
    let is_global = annotations.is_set_by_global_auth("auth-url");
    annotations.checked("auth-proxy-set-headers", |name| {
        if is_global {
            // Ignore this annotation if the Ingress uses the cluster-wide authentication service.
            // That service trusts the headers that describe the client's request, so an Ingress
            // must not be able to set them.
            return Ok(());
        }
        for (name, value) in
            scope.reader.decoded_data(&object_in_same_namespace(scope, Kind::ConfigMap, name)?)?
        {
            headers.push(header(&name, String::from_utf8_lossy(&value).trim())?);
        }
        Ok(())
    })?;
    annotations.checked("auth-snippet", |text| {
        for directive in Directive::parse(text)? {
            match directive.words()[..] {
                ["proxy_set_header", name, value] => headers.push(header(name, value)?),
                _ if !directive.may_guard() => {}
                _ => {
                    return Err(
                        "Skiff supports only proxy_set_header directives in this snippet".into()
                    );
                }
            }
        }
        Ok(())
    })?;
    if headers.len() > 64 {
        return Err(
            "the request to auth-url has more than 64 additional headers, which is the limit"
                .into(),
        );
    }
    Ok(headers)
}

fn read_auth_cache(annotations: &mut Annotations<'_>) -> Option<AuthCache> {
    const DURATION: &str = "auth-cache-duration";
    let key = annotations.with("auth-cache-key", Text::parse)?;
    let listed = parse_cache_lifetimes(annotations.text(DURATION).unwrap_or("200 202 401 5m"));
    if listed.is_none() {
        let error = invalid!(
            "annotation {DURATION} must list status codes and durations, such as \"200 202 10m, \
             401 30s\""
        );
        annotations.warn_invalid(
            Effect::Differs,
            error.followed_by("the responses of the authentication service are not cached"),
        );
    }
    Some(AuthCache::new(key, listed?))
}

/// Parses a value of `auth-cache-duration`, such as `200 202 10m, 401 30s`. Returns each status
/// with its time in the cache. The status `None` means any status. Returns `None` if the text is
/// invalid.
fn parse_cache_lifetimes(text: &str) -> Option<Vec<(Option<StatusCode>, Duration)>> {
    let mut lifetimes = Vec::new();
    for item in comma_separated_items(text) {
        let mut statuses = Vec::new();
        let mut lifetime = None::<Duration>;
        for word in item.split_whitespace() {
            match word.split_at(word.find(char::is_alphabetic).unwrap_or(word.len())) {
                ("", "any") => statuses.push(None),
                (status, "") => statuses.push(Some(status.parse().ok()?)),
                (count, unit) => {
                    let part = parse_time_unit(unit)?.checked_mul(count.parse().ok()?)?;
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
        lifetimes.extend(statuses.into_iter().map(|status| (status, lifetime)));
    }
    Some(lifetimes)
}

fn parse_time_unit(unit: &str) -> Option<Duration> {
    const DAY_MILLIS: u64 = 86_400_000;
    let position =
        ["ms", "s", "m", "h", "d", "w", "M", "y"].iter().position(|known| *known == unit)?;
    Some(Duration::from_millis(
        [1, 1000, 60_000, 3_600_000, DAY_MILLIS, 7 * DAY_MILLIS, 30 * DAY_MILLIS, 365 * DAY_MILLIS]
            [position],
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
            assert_eq!(format!("{:?}", parse_cache_lifetimes(text)), expected);
        }
    }
}
