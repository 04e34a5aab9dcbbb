//! Reads the annotations that apply to all paths of an Ingress. This file itself translates those
//! for rewrites, redirects, session affinity and backend protocols.

use std::sync::Arc;

use http::StatusCode;
use skiff_gateway_dataplane::table::policy::Edits;
use skiff_gateway_dataplane::table::{
    Affinity, ClientTls, ConfigError, ConfigResult, Filter, PathRewrite, Policy, Route, Template,
    invalid,
};

use super::annotations::Annotations;
use super::authentication::Authentication;
use super::{access, cors, edits, mutual_tls};
use crate::foreign::EnforcedAccessRules;
use crate::problem::Effect;
use crate::settings::IngressDefaults;

/// The settings that all paths of an Ingress share.
#[derive(Default)]
pub(super) struct IngressOptions {
    /// A route that has the settings from the annotations, but no matches and no backends yet. The
    /// route for each path of the Ingress starts as a copy of it.
    pub(super) route: Route,
    pub(super) enforced_rules: EnforcedAccessRules,
    pub(super) authentication: Option<Authentication>,
    /// The policies that apply to whole hosts, and so also to the other Ingresses on these hosts.
    /// Each policy is paired with a string that is used to skip duplicates. Policies with the same
    /// effect have the same string.
    pub(super) host_policies: Vec<(String, Arc<Policy>)>,
    pub(super) uses_regex: bool,
    /// Whether HTTP requests are redirected to HTTPS. `None` means that only the hosts with TLS are
    /// redirected.
    pub(super) requires_https: Option<bool>,
    pub(super) app_root: Option<Template>,
    pub(super) redirects_www: bool,
    pub(super) cookie: Option<AffinityCookie>,
    pub(super) passes_tls: bool,
    pub(super) http2: bool,
    pub(super) backend_tls: Option<Arc<ClientTls>>,
}

/// The settings of the cookie that implements session affinity.
pub(super) struct AffinityCookie {
    name: String,
    path: Option<String>,
    attributes: String,
}

impl IngressOptions {
    pub(super) fn from_annotations(annotations: &mut Annotations<'_>, is_canary: bool) -> Self {
        let scope = annotations.scope;
        let mut options = Self::default();
        options.route.source = scope.key.to_route_source();
        let traffic_policies = scope.policies.traffic_policies_for(scope.reader, scope.key, "");
        if is_canary {
            // A canary Ingress uses the settings of the main Ingress whose traffic it shares, so
            // skip the remaining annotations. Keep only its TrafficPolicies, so that the module
            // `join` can check that the main Ingress has them too.
            options.enforced_rules =
                EnforcedAccessRules::default().with_rules_of(&traffic_policies);
            options.route.policies = traffic_policies;
            return options;
        }
        options.enforced_rules =
            annotations.configured_access_rules().with_rules_of(&traffic_policies);
        let cors = cors::read_cors_annotations(annotations);
        let mut cors_lines = Vec::new();
        match (cors, annotations.dialect) {
            (Some(cors), IngressDefaults::Nginx) => cors_lines = cors::to_nginx_directives(&cors),
            (cors, _) => options.route.filters.extend(cors.map(Box::new).map(Filter::Cors)),
        }
        // First read the nginx snippets and the other annotations that modify requests and
        // responses. The remaining annotations can use variables that the snippets declare.
        let planned = edits::plan_request_and_response_edits(annotations, &cors_lines);
        options.authentication = access::read_access_annotations(annotations, &mut options.route);
        if let Some(policy) = mutual_tls::client_certificate_policy(annotations) {
            options.enforced_rules =
                options.enforced_rules.with_rules_of(std::slice::from_ref(&policy));
            options.route.policies.insert(0, policy.clone());
            options.host_policies.push(("auth-tls".to_owned(), policy));
        }
        options.route.policies.extend(traffic_policies);
        let has_limits = !(options.route.policies.is_empty() && options.route.filters.is_empty());
        options.add_request_and_response_edits(annotations, planned);
        options.passes_tls = annotations.flag("ssl-passthrough") == Some(true);
        let expects_tls = options.passes_tls && annotations.dialect == IngressDefaults::Nginx;
        if options.passes_tls && (has_limits || options.route.is_guarded()) {
            options.passes_tls = false;
            let error =
                "ssl-passthrough is ignored: it would bypass access control, limits or CORS";
            annotations.warn_invalid(Effect::Ignored, error.into());
        }
        options.read_redirects(annotations);
        options.read_rewrites(annotations);
        options.read_backend_protocol(annotations, expects_tls);
        options.cookie = AffinityCookie::from_annotations(annotations);
        options
    }

    /// `planned` contains changes to requests and responses, such as headers and nginx snippets.
    /// This method adds them to the route as policies. If Skiff cannot enforce an access
    /// restriction of the Ingress, it also makes the route reject all requests.
    fn add_request_and_response_edits(
        &mut self,
        annotations: &mut Annotations<'_>,
        planned: edits::PlannedEdits,
    ) {
        let scope = annotations.scope;
        let policy = |name: &str, edits: Edits| {
            // Elsewhere, the gateway compares the names of policies to decide whether two routes
            // have the same access restrictions. So a policy that can reject requests needs a name
            // that is unique to its Ingress.
            let name = if edits.may_refuse() {
                format!("{name} of {}", scope.key)
            } else {
                name.to_owned()
            };
            Arc::new(Policy { name, edits, ..Policy::default() })
        };
        if let Some((text, snippet)) = planned.server_snippet {
            let edits = Edits { snippets: vec![snippet], ..Edits::default() };
            let server = policy("server-snippet", edits);
            self.route.policies.insert(0, server.clone());
            self.host_policies.push((format!("server-snippet {text}"), server));
        }
        if !planned.route_edits.is_empty() {
            self.route.policies.push(policy("edits", planned.route_edits));
        }
        let unenforced = annotations.take_errors_for_unenforced_annotations(self.enforced_rules);
        let settings_error = scope.settings.rejection_reason().map(ConfigError::from);
        for error in planned.errors.into_iter().chain(unenforced).chain(settings_error) {
            annotations.warnings.push(access::reject_all_requests(&mut self.route, error));
        }
    }

    fn read_redirects(&mut self, annotations: &mut Annotations<'_>) {
        // `force-ssl-redirect: true` takes precedence over `ssl-redirect: false`.
        let never = annotations.flag("ssl-redirect").filter(|is_on| !is_on);
        let always = annotations.flag("force-ssl-redirect").filter(|is_on| *is_on);
        self.requires_https = always.or(never);
        let is_absolute = annotations.flag("relative-redirects") != Some(true)
            && annotations.dialect == IngressDefaults::Nginx;
        let variables = annotations.variables.clone();
        let absolute = |url: &str| {
            let origin =
                if is_absolute && url.starts_with('/') { "$scheme://$http_host" } else { "" };
            [origin, url].concat()
        };
        self.app_root = annotations.with("app-root", |url| Template::parse(&absolute(url)));
        let location = |url: &str| variables.parse_template(&absolute(url));
        self.redirects_www = annotations.flag("from-to-www-redirect") == Some(true);
        for (name, default) in [
            ("temporal-redirect", StatusCode::FOUND),
            ("permanent-redirect", StatusCode::MOVED_PERMANENTLY),
        ] {
            let Some(url) = annotations.with(name, location) else { continue };
            let status = annotations.with(&format!("{name}-code"), |text| {
                let status = text.parse().ok().filter(StatusCode::is_redirection);
                status.ok_or_else(|| invalid!("{text:?} is not a redirect status (3xx)"))
            });
            self.route.filters.push(Filter::RedirectTo(status.unwrap_or(default), url));
        }
    }

    fn read_rewrites(&mut self, annotations: &mut Annotations<'_>) {
        self.uses_regex = annotations.flag("use-regex") == Some(true);
        let has_old_prefix = annotations.is_set_only_without_nginx_prefix("rewrite-target");
        let variables = annotations.variables.clone();
        let rewrite = annotations.with("rewrite-target", |target| {
            // Old versions of ingress-nginx used the prefix `ingress.kubernetes.io/`. In those
            // versions, the value of `rewrite-target` replaced only the matched part of the path,
            // so do the same here.
            if has_old_prefix && !self.uses_regex && !target.contains('$') {
                return Ok(Filter::RewritePath(PathRewrite::Prefix(target.to_owned())));
            }
            self.uses_regex = true;
            let is_url =
                ["http://", "https://", "$scheme"].iter().any(|start| target.starts_with(start));
            Ok(if is_url {
                // The redirect keeps the request's query string, unless the target itself specifies
                // a query.
                let has_query =
                    ["?", "$is_args", "$request_uri"].iter().any(|marker| target.contains(marker));
                let url =
                    [target.trim_end_matches('?'), if has_query { "" } else { "$is_args$args" }];
                Filter::RedirectTo(StatusCode::FOUND, variables.parse_template(&url.concat())?)
            } else {
                Filter::RewritePath(PathRewrite::Template(variables.parse_template(target)?))
            })
        });
        self.route.filters.extend(rewrite);
    }

    fn read_backend_protocol(&mut self, annotations: &mut Annotations<'_>, expects_tls: bool) {
        let protocol = annotations.with("backend-protocol", |text| match &*text.to_uppercase() {
            "HTTP" => Ok((false, false)),
            "HTTPS" => Ok((false, true)),
            "GRPC" => Ok((true, false)),
            "GRPCS" => Ok((true, true)),
            _ => Err(invalid!("{text:?} is not HTTP, HTTPS, GRPC or GRPCS")),
        });
        let (http2, has_tls) = protocol.unwrap_or_else(|| {
            (
                annotations.flag("grpc-backend") == Some(true),
                annotations.flag("secure-backends") == Some(true),
            )
        });
        self.http2 = http2;
        if has_tls || expects_tls {
            match mutual_tls::read_backend_tls(annotations) {
                Ok(tls) => self.backend_tls = Some(tls),
                Err(error) => {
                    annotations.warnings.push(access::reject_all_requests(&mut self.route, error))
                }
            }
        }
    }
}

impl AffinityCookie {
    fn from_annotations(annotations: &mut Annotations<'_>) -> Option<Self> {
        let unsupported = || invalid!("only \"cookie\" is supported");
        annotations
            .with("affinity", |text| (text == "cookie").then_some(()).ok_or_else(unsupported))?;
        // The mode `balanced` permits moving sessions to new pods, but does not require it. The
        // annotation is therefore read and then ignored.
        annotations.text("affinity-mode");
        let mut attributes = String::new();
        let expires = annotations.parsed::<u32>("session-cookie-expires");
        if let Some(seconds) = annotations.parsed("session-cookie-max-age").or(expires) {
            attributes += &format!("; Max-Age={seconds}");
        }
        for (name, attribute) in
            [("session-cookie-domain", "Domain"), ("session-cookie-samesite", "SameSite")]
        {
            attributes.extend(
                annotations
                    .with(name, validate_cookie_text)
                    .map(|value| format!("; {attribute}={value}")),
            );
        }
        if annotations.flag("session-cookie-secure") == Some(true) {
            attributes += "; Secure";
        }
        let name = annotations
            .with("session-cookie-name", validate_cookie_text)
            .unwrap_or_else(|| "INGRESSCOOKIE".to_owned());
        Some(Self {
            name,
            path: annotations.with("session-cookie-path", validate_cookie_text),
            attributes,
        })
    }

    /// Returns the session affinity for a route with the path `prefix`, which may be empty. The
    /// prefix becomes the cookie's path, unless an annotation sets that path.
    pub(super) fn affinity_for_path(&self, prefix: &str) -> Affinity {
        let path = self.path.clone().or_else(|| validate_cookie_text(prefix).ok());
        let attributes =
            format!("Path={}{}; HttpOnly", path.as_deref().unwrap_or("/"), self.attributes);
        Affinity::Cookie { name: self.name.clone(), attributes }
    }
}

/// Checks that `text` is safe to use in a cookie, so that it cannot inject another cookie
/// attribute.
fn validate_cookie_text(text: &str) -> ConfigResult<String> {
    let is_safe = !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_graphic() && !b";,=\"".contains(&byte));
    is_safe.then(|| text.to_owned()).ok_or_else(|| {
        invalid!(
            "{text:?} cannot be part of a cookie; use only visible ASCII characters other than \
             semicolons, commas, equals signs and double quotes"
        )
    })
}
