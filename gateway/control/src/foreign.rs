//! Finds guards among the annotations of other ingress controllers.
//!
//! Skiff applies none of these annotations, so a route that one of them guards must close. For
//! Traefik, HAProxy, Kong and F5's NGINX the harmless names are listed, and every other name counts
//! as a guard. For the remaining controllers only the known guards count.
//!
//! Left out: the routes of the mesh.

use std::sync::Arc;

use serde_json::Value;
use skiff_gateway::table::{ConfigResult, Policy, invalid};

use crate::json::Json as _;

/// Domains, with their subdomains, whose harmless annotations are listed.
const LISTED: [(&str, &str); 8] = [
    ("traefik.ingress.kubernetes.io", TRAEFIK),
    ("haproxy.org", HAPROXY),
    ("haproxy.com", HAPROXY),
    ("haproxy-ingress.github.io", HAPROXY),
    ("haproxy.router.openshift.io", HAPROXY),
    ("konghq.com", KONG),
    ("nginx.org", F5),
    ("nginx.com", F5),
];
/// Domains, with their subdomains, of the remaining controllers.
const UNLISTED: [&str; 2] = ["ingress.kubernetes.io", "f5.com"];

// In these lists `*` stands for any text. A name in `GUARDS` is never harmless.
const TRAEFIK: &str = "router.tls router.tls.certresolver router.tls.domains.* router.priority \
    router.pathmatcher router.rulesyntax router.observability.* service.* affinity app-root auth-* \
    *browser-xss-* buffering circuit-breaker-* content-* custom-* error-pages force-hsts frame-deny \
    hsts-* is-development load-balancer-method max-conn-* pass-* preserve-host priority protocol \
    proxy-headers public-key rate-limit redirect-* referrer-policy request-modifier \
    responseforwarding-* rewrite-target rule-type service-weights session-cookie-* ssl-* whitelist-*";
const HAPROXY: &str = "abortonclose acme-* affinity agent-check-* allowlist-source-header app-root \
    assign-backend-* auth-* backend-* balance* blue-green-* cert-signer check* cookie-* cors-* \
    disable_cookies dynamic-scaling fcgi-app *forwarded-* forwardfor headers health-check-* hsts* \
    http-connection-mode http-keep-alive http-response-* http-server-close ingress.class \
    initial-weight limit-* load-balance max* oauth-* path-* pod-* proxy-body-size *proxy-protocol \
    rate-limit* redirect-* request-* response-* rewrite-target scale-server-slots secure-* server* \
    service-upstream session-cookie-* set-host slots-min-free source-address-intf src-ip-header \
    ssl-* standalone-backend timeout* tls-alpn use-resolver var-namespace waf-mode";
const KONG: &str = "ca-certificates* client-cert headers-separator host-* https-redirect-status-code \
    path path-handling preserve-host protocol protocols regex-* *-buffering retries rewrite snis \
    strip-path tags *-timeout tls-verify* upstream-policy";
const F5: &str = "add-header* app-root *-realm client-body-* client-max-body-size cors-* enable-cors \
    fail-timeout health-checks* hsts* http2 http-redirect-code jwt-login-url jwt-token keepalive* \
    lb-method limit-req-* max-* path-regex proxy-* redirect-to-https rewrite* server-tokens \
    *-services slow-start *-ciphers ssl-redirect upstream-* use-cluster-ip";

const ENTRY_POINTS: &str = "router.entrypoints frontend-entry-points listen-ports listen-ports-ssl";
/// Ports 80 and 443, and Traefik's usual names for them. Any other entry point may be a private port.
const PUBLIC_ENTRY_POINTS: &str = "80 443 web websecure web-secure http https";

const GUARDS: [(Guard, &str); 7] = [
    (Guard::AllowList, ENTRY_POINTS),
    (
        Guard::AllowList,
        "allow-list whitelist allow-source-range allowlist-source-range whitelist-source-range \
         ip_allowlist ip_whitelist",
    ),
    (Guard::DenyList, "deny-list blacklist denylist-source-range"),
    (Guard::Login, "auth-type auth-secret auth-url basic-auth-secret jwt-key oauth"),
    (Guard::ClientCertificate, "auth-tls-secret client-ca router.tls.options"),
    (Guard::Match, "allowed-hosts headers.* http-header-match* methods route-acl"),
    (
        Guard::Unknown,
        "*middlewares plugins *config-snippet config-backend* cr-backend enable-modsecurity waf \
         app-protect-enable",
    ),
];

#[derive(Clone, Copy)]
enum Guard {
    AllowList,
    DenyList,
    Login,
    ClientCertificate,
    /// A condition on requests.
    Match,
    /// A middleware, plug-in or snippet, which may do anything.
    Unknown,
}

/// The kinds of guard that a route has of its own. Charts spell one guard for several controllers,
/// so one of the same kind replaces a foreign one. A default of the cluster never does.
#[derive(Clone, Copy, Default)]
pub(crate) struct OwnGuards {
    pub(crate) allow_list: bool,
    pub(crate) deny_list: bool,
    pub(crate) login: bool,
    pub(crate) certificate: bool,
}

impl OwnGuards {
    pub(crate) fn with(mut self, policies: &[Arc<Policy>]) -> Self {
        for policy in policies {
            let traffic = policy.traffic.as_deref();
            let certificate = traffic.and_then(|it| it.access.client_certificate.as_ref());
            // A client can sign any subject itself.
            let admits_all = certificate.is_some_and(|it| {
                it.admits_unknown_issuers || (it.is_optional && it.subject.is_none())
            });
            self.allow_list |= !policy.allow.is_empty();
            self.deny_list |= !policy.deny.is_empty();
            self.login |= policy.basic_auth.is_some()
                || (traffic.is_some_and(|it| it.authenticates()) && !admits_all);
            self.certificate |= certificate.is_some() && !admits_all;
        }
        self
    }
}

/// Whether an annotation is meant for an ingress controller.
pub(crate) fn is_for_controller(name: &str) -> bool {
    LISTED.iter().map(|(domain, _)| domain).chain(&UNLISTED).any(|domain| is_in(name, domain))
}

/// Fails for an annotation that guards more than `own` does.
pub(crate) fn check(name: &str, value: &str, own: OwnGuards) -> ConfigResult<()> {
    match Guard::of(name, value) {
        Some(guard) if !guard.is_replaced_by(own) => {
            Err(invalid!("Skiff cannot enforce {name}; replace it with {}", guard.replacement()))
        }
        _ => Ok(()),
    }
}

/// Checks a Service or a Gateway API route, where Kong, HAProxy and Traefik read guards too.
pub(crate) fn check_object(object: &Value, own: OwnGuards) -> ConfigResult<()> {
    let all = object["metadata"]["annotations"].entries();
    all.filter(|(name, _)| is_for_controller(name) && !name.starts_with("nginx.ingress."))
        .try_for_each(|(name, value)| check(name, value.text(), own))
}

impl Guard {
    fn of(name: &str, value: &str) -> Option<Self> {
        // Traefik ignores the case of names.
        let key = name.rsplit('/').next()?.to_ascii_lowercase();
        let value = value.trim().to_ascii_lowercase();
        let is_off = matches!(&*value, "" | "none" | "false" | "f" | "off" | "0")
            && !key.starts_with("headers.");
        let is_public = lists(ENTRY_POINTS, &key)
            && value.split(',').any(|entry| lists(PUBLIC_ENTRY_POINTS, entry.trim()));
        if is_off || is_public || (key == "router.tls.options" && value == "default") {
            return None;
        }
        if let Some((guard, _)) = GUARDS.iter().find(|(_, names)| lists(names, &key)) {
            return Some(*guard);
        }
        let (_, harmless) = LISTED.iter().find(|(domain, _)| is_in(name, domain))?;
        (!lists(harmless, &key)).then_some(Self::Unknown)
    }

    fn is_replaced_by(self, own: OwnGuards) -> bool {
        match self {
            Self::AllowList => own.allow_list,
            Self::DenyList => own.deny_list,
            Self::Login | Self::Unknown => own.login,
            Self::ClientCertificate => own.certificate,
            Self::Match => false,
        }
    }

    fn replacement(self) -> &'static str {
        match self {
            Self::AllowList => "nginx.ingress.kubernetes.io/allowlist-source-range",
            Self::DenyList => "nginx.ingress.kubernetes.io/denylist-source-range",
            Self::Login => "nginx.ingress.kubernetes.io/auth-url, or auth-type and auth-secret",
            Self::ClientCertificate => "nginx.ingress.kubernetes.io/auth-tls-secret",
            Self::Match => "the matches of an HTTPRoute",
            Self::Unknown => {
                "a TrafficPolicy or with nginx.ingress.kubernetes.io/auth-url, auth-type or \
                 allowlist-source-range, or just remove it if it guards nothing"
            }
        }
    }
}

/// Kong's oldest annotations, such as `plugins.konghq.com`, are only a domain.
fn is_in(name: &str, domain: &str) -> bool {
    let subdomain = name.split('/').next().and_then(|own| own.strip_suffix(domain));
    subdomain.is_some_and(|start| start.is_empty() || start.ends_with('.'))
}

fn lists(patterns: &str, key: &str) -> bool {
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
    use skiff_gateway::table::Authorities;
    use skiff_gateway::table::traffic::ClientCertificate;

    use super::*;

    #[test]
    fn an_optional_certificate_replaces_no_guard() {
        for (is_optional, key) in [(false, "client-ca"), (true, "client-ca"), (true, "auth-url")] {
            let mut certificate = ClientCertificate::new(Authorities::default());
            certificate.is_optional = is_optional;
            let mut policy = Policy::default();
            policy.traffic_mut().access.client_certificate = Some(certificate);
            let own = OwnGuards::default().with(&[Arc::new(policy)]);
            assert_eq!(check(&format!("haproxy.org/{key}"), "x", own).is_err(), is_optional);
        }
    }
}
