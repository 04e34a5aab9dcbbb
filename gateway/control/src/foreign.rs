//! Other ingress controllers have annotations that restrict who may use a route. Such an annotation
//! is called an access rule. This module finds these annotations.
//!
//! Skiff applies none of these annotations. Ignoring an access rule would open a protected route to
//! everyone, so such a route rejects all requests instead.
//!
//! For Traefik, HAProxy, Kong and F5's NGINX, this file lists the annotations that do not restrict
//! access. Every other annotation of these controllers counts as an access rule. For the remaining
//! controllers, only the known access rules count.
//!
//! The routes of the service mesh are not checked.

use std::sync::Arc;

use skiff_gateway_dataplane::table::{ConfigResult, Policy, invalid};

use crate::resources::Metadata;

/// The annotations of other ingress controllers that are safe to ignore, because they do not
/// restrict access. Each pair contains a domain, such as `haproxy.org`, and the safe names in that
/// domain and its subdomains.
const HARMLESS_NAMES_BY_DOMAIN: [(&str, &str); 8] = [
    ("traefik.ingress.kubernetes.io", HARMLESS_IN_TRAEFIK),
    ("haproxy.org", HARMLESS_IN_HAPROXY),
    ("haproxy.com", HARMLESS_IN_HAPROXY),
    ("haproxy-ingress.github.io", HARMLESS_IN_HAPROXY),
    ("haproxy.router.openshift.io", HARMLESS_IN_HAPROXY),
    ("konghq.com", HARMLESS_IN_KONG),
    ("nginx.org", HARMLESS_IN_F5),
    ("nginx.com", HARMLESS_IN_F5),
];
/// The annotation domains of further ingress controllers, including their subdomains. For these
/// domains, Skiff has no list of the annotations that are safe to ignore.
const OTHER_CONTROLLER_DOMAINS: [&str; 2] = ["ingress.kubernetes.io", "f5.com"];

// The following lists contain the annotations of Traefik, HAProxy, Kong and F5's NGINX that are
// safe to ignore, because they do not restrict access. `*` matches any text. An annotation that is
// also in `ACCESS_RULE_NAMES` is never safe to ignore.
const HARMLESS_IN_TRAEFIK: &str = "router.tls router.tls.certresolver router.tls.domains.* router.priority \
    router.pathmatcher router.rulesyntax router.observability.* service.* affinity app-root auth-* \
    *browser-xss-* buffering circuit-breaker-* content-* custom-* error-pages force-hsts frame-deny \
    hsts-* is-development load-balancer-method max-conn-* pass-* preserve-host priority protocol \
    proxy-headers public-key rate-limit redirect-* referrer-policy request-modifier \
    responseforwarding-* rewrite-target rule-type service-weights session-cookie-* ssl-* whitelist-*";
const HARMLESS_IN_HAPROXY: &str = "abortonclose acme-* affinity agent-check-* allowlist-source-header app-root \
    assign-backend-* auth-* backend-* balance* blue-green-* cert-signer check* cookie-* cors-* \
    disable_cookies dynamic-scaling fcgi-app *forwarded-* forwardfor headers health-check-* hsts* \
    http-connection-mode http-keep-alive http-response-* http-server-close ingress.class \
    initial-weight limit-* load-balance max* oauth-* path-* pod-* proxy-body-size *proxy-protocol \
    rate-limit* redirect-* request-* response-* rewrite-target scale-server-slots secure-* server* \
    service-upstream session-cookie-* set-host slots-min-free source-address-intf src-ip-header \
    ssl-* standalone-backend timeout* tls-alpn use-resolver var-namespace waf-mode";
const HARMLESS_IN_KONG: &str = "ca-certificates* client-cert headers-separator host-* https-redirect-status-code \
    path path-handling preserve-host protocol protocols regex-* *-buffering retries rewrite snis \
    strip-path tags *-timeout tls-verify* upstream-policy";
const HARMLESS_IN_F5: &str = "add-header* app-root *-realm client-body-* client-max-body-size cors-* enable-cors \
    fail-timeout health-checks* hsts* http2 http-redirect-code jwt-login-url jwt-token keepalive* \
    lb-method limit-req-* max-* path-regex proxy-* redirect-to-https rewrite* server-tokens \
    *-services slow-start *-ciphers ssl-redirect upstream-* use-cluster-ip";

/// The annotations that choose a route's ports. Traefik calls these ports "entry points".
const ENTRY_POINT_ANNOTATIONS: &str =
    "router.entrypoints frontend-entry-points listen-ports listen-ports-ssl";
/// The public ports 80 and 443, and Traefik's usual names for these ports. Any other port may be
/// private. So if an annotation chooses only other ports for a route, Skiff treats it as an access
/// restriction.
const PUBLIC_ENTRY_POINTS: &str = "80 443 web websecure web-secure http https";

/// The names of the annotations that are known to restrict access, by kind of access rule.
const ACCESS_RULE_NAMES: [(AccessRuleKind, &str); 7] = [
    (AccessRuleKind::AllowList, ENTRY_POINT_ANNOTATIONS),
    (
        AccessRuleKind::AllowList,
        "allow-list whitelist allow-source-range allowlist-source-range whitelist-source-range \
         ip_allowlist ip_whitelist",
    ),
    (AccessRuleKind::DenyList, "deny-list blacklist denylist-source-range"),
    (AccessRuleKind::Login, "auth-type auth-secret auth-url basic-auth-secret jwt-key oauth"),
    (AccessRuleKind::ClientCertificate, "auth-tls-secret client-ca router.tls.options"),
    (AccessRuleKind::Match, "allowed-hosts headers.* http-header-match* methods route-acl"),
    (
        AccessRuleKind::Unknown,
        "*middlewares plugins *config-snippet config-backend* cr-backend enable-modsecurity waf \
         app-protect-enable",
    ),
];

/// The way in which an annotation of another controller restricts access.
#[derive(Clone, Copy)]
enum AccessRuleKind {
    AllowList,
    DenyList,
    Login,
    ClientCertificate,
    /// A condition that a request must meet, such as a certain method or header.
    Match,
    /// The annotation adds a middleware, a plug-in or a configuration snippet. Skiff cannot tell
    /// whether it restricts access, or how.
    Unknown,
}

/// The kinds of access restriction that Skiff itself enforces on a route.
///
/// Helm charts often write the same restriction several times, once for each ingress controller. So
/// if Skiff already enforces a restriction, such as an allow list, it ignores another controller's
/// annotation of the same kind. Restrictions that come from a cluster-wide default do not count for
/// this.
#[derive(Clone, Copy, Default)]
pub(crate) struct EnforcedAccessRules {
    pub(crate) allow_list: bool,
    pub(crate) deny_list: bool,
    pub(crate) login: bool,
    pub(crate) certificate: bool,
}

impl EnforcedAccessRules {
    /// Returns `self`, with the flag set for each kind of access restriction that `policies`
    /// enforce.
    pub(crate) fn with_rules_of(mut self, policies: &[Arc<Policy>]) -> Self {
        for policy in policies {
            let certificate = policy.access.client_certificate.as_ref();
            // A client can put any subject into a self-signed certificate. So a check of the
            // subject restricts nobody if unknown issuers are accepted.
            let admits_all = certificate.is_some_and(|check| {
                check.admits_unknown_issuers || (check.is_optional && check.subject.is_none())
            });
            self.allow_list |= !policy.allow.is_empty();
            self.deny_list |= !policy.deny.is_empty();
            self.login |= policy.basic_auth.is_some() || (policy.authenticates() && !admits_all);
            self.certificate |= certificate.is_some() && !admits_all;
        }
        self
    }
}

/// Returns whether the annotation `name` is meant for an ingress controller.
pub(crate) fn is_controller_annotation(name: &str) -> bool {
    HARMLESS_NAMES_BY_DOMAIN
        .iter()
        .map(|(domain, _)| domain)
        .chain(&OTHER_CONTROLLER_DOMAINS)
        .any(|domain| is_in_domain(name, domain))
}

/// Fails if another ingress controller's annotation restricts access to a route, because Skiff
/// cannot apply the annotation. The check passes if Skiff already enforces an equivalent
/// restriction, according to `enforced`.
pub(crate) fn check_annotation(
    name: &str,
    value: &str,
    enforced: EnforcedAccessRules,
) -> ConfigResult<()> {
    match AccessRuleKind::from_annotation(name, value) {
        Some(kind) if !kind.is_replaced_by(enforced) => Err(invalid!(
            "Skiff cannot enforce {name}; replace it with {}",
            kind.suggested_replacement()
        )),
        _ => Ok(()),
    }
}

/// Checks all annotations of a Service or a Gateway API route, because Kong, HAProxy and Traefik
/// also read access rules from these objects.
pub(crate) fn check_object_annotations(
    metadata: &Metadata,
    enforced: EnforcedAccessRules,
) -> ConfigResult<()> {
    let annotations = metadata.annotations.iter();
    annotations
        .filter(|(name, _)| is_controller_annotation(name) && !name.starts_with("nginx.ingress."))
        .try_for_each(|(name, value)| check_annotation(name, value, enforced))
}

impl AccessRuleKind {
    /// Returns the kind of access rule that an annotation sets, or `None` if it restricts nothing.
    fn from_annotation(name: &str, value: &str) -> Option<Self> {
        // Traefik ignores upper and lower case in the names of annotations.
        let key = name.rsplit('/').next()?.to_ascii_lowercase();
        let value = value.trim().to_ascii_lowercase();
        let is_off = matches!(&*value, "" | "none" | "false" | "f" | "off" | "0")
            && !key.starts_with("headers.");
        let is_public = matches_any_pattern(ENTRY_POINT_ANNOTATIONS, &key)
            && value.split(',').any(|entry| matches_any_pattern(PUBLIC_ENTRY_POINTS, entry.trim()));
        if is_off || is_public || (key == "router.tls.options" && value == "default") {
            return None;
        }
        if let Some((kind, _)) =
            ACCESS_RULE_NAMES.iter().find(|(_, names)| matches_any_pattern(names, &key))
        {
            return Some(*kind);
        }
        let (_, harmless) =
            HARMLESS_NAMES_BY_DOMAIN.iter().find(|(domain, _)| is_in_domain(name, domain))?;
        (!matches_any_pattern(harmless, &key)).then_some(Self::Unknown)
    }

    fn is_replaced_by(self, enforced: EnforcedAccessRules) -> bool {
        match self {
            Self::AllowList => enforced.allow_list,
            Self::DenyList => enforced.deny_list,
            Self::Login | Self::Unknown => enforced.login,
            Self::ClientCertificate => enforced.certificate,
            Self::Match => false,
        }
    }

    /// Describes what the user can write instead. The text continues "replace it with".
    fn suggested_replacement(self) -> &'static str {
        match self {
            Self::AllowList => "nginx.ingress.kubernetes.io/allowlist-source-range",
            Self::DenyList => "nginx.ingress.kubernetes.io/denylist-source-range",
            Self::Login => "nginx.ingress.kubernetes.io/auth-url, or auth-type and auth-secret",
            Self::ClientCertificate => "nginx.ingress.kubernetes.io/auth-tls-secret",
            Self::Match => "the matches of an HTTPRoute",
            Self::Unknown => {
                "a TrafficPolicy or with nginx.ingress.kubernetes.io/auth-url, auth-type or \
                 allowlist-source-range, or just remove it if it does not restrict access"
            }
        }
    }
}

/// Returns whether the annotation `name` belongs to `domain` or to one of its subdomains. The name
/// may have no slash, because Kong's oldest annotations, such as `plugins.konghq.com`, consist only
/// of a domain.
fn is_in_domain(name: &str, domain: &str) -> bool {
    let subdomain = name.split('/').next().and_then(|prefix| prefix.strip_suffix(domain));
    subdomain.is_some_and(|start| start.is_empty() || start.ends_with('.'))
}

/// Returns whether `key` matches one of the space-separated `patterns`. A pattern may begin or end
/// with the wildcard `*`.
fn matches_any_pattern(patterns: &str, key: &str) -> bool {
    patterns.split(' ').any(|pattern| {
        let text = pattern.trim_matches('*');
        match (pattern.starts_with('*'), pattern.ends_with('*')) {
            (true, true) => key.contains(text),
            (true, false) => key.ends_with(text),
            (false, true) => key.starts_with(text),
            (false, false) => key == text,
        }
    })
}

#[cfg(test)]
mod tests {
    use skiff_gateway_dataplane::table::Authorities;
    use skiff_gateway_dataplane::table::policy::ClientCertificate;

    use super::*;

    #[test]
    fn an_optional_certificate_replaces_no_guard() {
        for (is_optional, key) in [(false, "client-ca"), (true, "client-ca"), (true, "auth-url")] {
            let mut certificate = ClientCertificate::new(Authorities::default());
            certificate.is_optional = is_optional;
            let mut policy = Policy::default();
            policy.access.client_certificate = Some(certificate);
            let enforced = EnforcedAccessRules::default().with_rules_of(&[Arc::new(policy)]);
            assert_eq!(
                check_annotation(&format!("haproxy.org/{key}"), "x", enforced).is_err(),
                is_optional
            );
        }
    }
}
