//! Translates one Ingress into routes, certificates and warnings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use http::StatusCode;
use skiff_api::gateway::{DEFAULT_CLASS_ANNOTATION, IngressClass, serves_ingress};
use skiff_gateway_dataplane::table::{
    Backend, ConfigError, ConfigResult, Filter, Match, PathMatch, PathRewrite, Pattern, Policy,
    Redirect, Route, Upstream, Within as _, invalid,
};

use super::annotations::Annotations;
use super::canary::Canary;
use super::certificates::{self, LoadedCertificate};
use super::options::IngressOptions;
use super::paths::{self, IngressPath, IngressPathKind, match_by_path};
use crate::foreign;
use crate::kind::{Kind, ObjectKey};
use crate::problem::Problem;
use crate::resources::ingress::{Ingress, IngressBackend, IngressClassSpec, PathSpec};
use crate::settings::{IngressDefaults, comma_separated_items, parse_flag};
use crate::translation::TranslationContext;

/// The maximum number of regular expressions in one Ingress. It is limited because each expression
/// may need a quarter of a megabyte of memory.
const MAX_EXPRESSIONS: usize = 500;

/// Each route of an Ingress contains a copy of the Ingress's annotations. This is the limit for the
/// total size of all these copies.
const MAX_COPIED_BYTES: usize = 1 << 20;

/// The result of translating one Ingress, before it is combined with other Ingresses.
#[derive(Default)]
pub(super) struct IngressPlan {
    pub(super) dialect: IngressDefaults,
    pub(super) hosts: Vec<HostPlan>,
    /// An Ingress may provide certificates for hosts where it has no routes. This field contains
    /// these certificates.
    pub(super) spare_certificates: Vec<(String, Arc<LoadedCertificate>)>,
    /// The policies of this Ingress that apply to whole hosts, and so also to other Ingresses on
    /// these hosts.
    ///
    /// Each policy is paired with a string that is used to skip duplicates. Two policies with the
    /// same string have the same effect.
    pub(super) host_policies: Vec<(String, Arc<Policy>)>,
    pub(super) canary: Option<Box<Canary>>,
    /// The annotations that restrict access, with their values. A canary is used only if its main
    /// Ingress has all of the canary's entries too.
    pub(super) access_annotations: Vec<(String, String)>,
    /// Whether `ssl-passthrough` is on. TLS connections for the Ingress's hosts are then forwarded,
    /// still encrypted, to the backend of the path `/`.
    pub(super) passes_tls: bool,
    /// Whether this Ingress redirects to HTTPS if another Ingress enables TLS for the same host.
    pub(super) redirects_if_host_has_tls: bool,
    /// Whether other namespaces are forbidden to add paths to the hosts that this Ingress owns.
    pub(super) is_exclusive: bool,
    pub(super) warnings: Vec<Problem>,
}

/// The paths and TLS settings that an Ingress has for one host.
#[derive(Default)]
pub(super) struct HostPlan {
    pub(super) name: String,
    /// Whether this host appears in the Ingress's `spec.rules`. There are two other ways to get a
    /// host. `from-to-www-redirect` adds the host with or without `www.`, and a default backend
    /// adds the empty host.
    pub(super) has_rule: bool,
    pub(super) aliases: Vec<String>,
    pub(super) has_tls: bool,
    pub(super) certificate: Option<Arc<LoadedCertificate>>,
    pub(super) uses_regex: bool,
    /// Whether the routes in `paths` can go into the routing table unchanged, provided that no
    /// other Ingress uses this host.
    pub(super) is_final: bool,
    pub(super) paths: Vec<IngressPath>,
}

impl IngressPlan {
    /// Returns whether the routes of `host` can go into the routing table unchanged, provided that
    /// no other Ingress uses the host. This is false for special cases such as canaries, host-wide
    /// policies and duplicate paths.
    fn is_ready_to_serve(&self, host: &HostPlan) -> bool {
        let ordinary_paths = host.paths.iter().filter(|path| {
            path.role != IngressPathKind::Broken && !path.is_regex_matched_literally()
        });
        let distinct = BTreeSet::from_iter(ordinary_paths.map(|path| &path.text));
        let spreads_regex = host.uses_regex && self.dialect == IngressDefaults::Nginx;
        self.canary.is_none()
            && self.host_policies.is_empty()
            && !spreads_regex
            && !distinct.is_empty()
            && distinct.len() == host.paths.len()
    }
}

/// The paths of all rules of an Ingress, grouped by host.
type PathsByHost<'a> = BTreeMap<&'a str, Vec<&'a PathSpec>>;

/// Translates an Ingress. Returns `None` if the Ingress belongs to another controller.
pub(super) fn plan_ingress(
    scope: TranslationContext<'_>,
    ingress: &Ingress,
    now: i64,
) -> Option<IngressPlan> {
    let spec = &ingress.spec;
    let class = ingress.class_name();
    if !is_class_served(scope, class) {
        return None;
    }
    let dialect = scope.settings.defaults_for_class(class);
    let mut annotations = Annotations::from_ingress(scope, ingress, dialect);
    let max_paths = MAX_COPIED_BYTES / annotations.copied_bytes_per_route().max(1);
    let access_annotations = annotations.access_annotations();
    // An Ingress that cannot be decoded rejects all requests. So it cannot be a canary, whose
    // backend would get the requests of another Ingress.
    let wrong_type = ingress.check_types().err();
    let canary =
        Canary::from_annotations(&mut annotations).filter(|_| wrong_type.is_none()).map(Box::new);
    let mut options = IngressOptions::from_annotations(&mut annotations, canary.is_some());
    if let Some(error) = wrong_type {
        let problem = super::access::reject_all_requests(&mut options.route, error);
        annotations.warnings.push(problem.with_reason("UnsupportedValue"));
        options.passes_tls = false;
    }
    if canary.is_none() {
        super::delivery::read_delivery_annotations(&mut annotations, &mut options.route);
    }
    annotations.variables.add_empty_nginx_snippet_if_needed(&mut options.route);
    let aliases = if canary.is_none() { read_server_aliases(&mut annotations) } else { Vec::new() };
    let plan = IngressPlan {
        dialect,
        host_policies: options.host_policies.clone(),
        passes_tls: options.passes_tls,
        redirects_if_host_has_tls: dialect == IngressDefaults::Nginx
            && options.requires_https.is_none(),
        is_exclusive: scope.settings.flag("exclusive-hosts") == Some(true),
        warnings: annotations.into_warnings(canary.is_some()),
        canary,
        access_annotations,
        ..IngressPlan::default()
    };
    let mut builder = IngressPlanBuilder {
        scope,
        ingress,
        options,
        plan,
        max_paths,
        path_count: 0,
        regex_count: 0,
    };

    let mut rules = PathsByHost::new();
    for rule in &spec.rules {
        rules.entry(rule.host.as_str()).or_default().extend(&rule.http.paths);
    }
    builder.plan.hosts = builder.list_hosts(&rules, aliases);
    certificates::read_tls_entries(scope, &spec.tls, &mut builder.plan, now);
    let mut hosts = std::mem::take(&mut builder.plan.hosts);
    for host in &mut hosts {
        let paths = rules.get(host.name.as_str()).cloned().unwrap_or_default();
        builder.add_host_routes(host, &paths);
        host.paths.shrink_to_fit();
        host.is_final = builder.plan.is_ready_to_serve(host);
    }
    builder.plan.warnings.dedup();
    Some(IngressPlan { hosts, ..builder.plan })
}

fn is_class_served(scope: TranslationContext<'_>, class: Option<&str>) -> bool {
    let objects = scope.reader.list::<IngressClassSpec>(Kind::IngressClass, "");
    let classes = Vec::from_iter(objects.iter().map(|class| IngressClass {
        name: &class.metadata.name,
        controller: &class.spec.controller,
        is_default: class.metadata.annotation(DEFAULT_CLASS_ANNOTATION) == Some("true"),
    }));
    serves_ingress(class, &classes)
}

fn read_server_aliases(annotations: &mut Annotations<'_>) -> Vec<String> {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    let text = annotations.with("server-alias", Ok).unwrap_or_default();
    let mut aliases = Vec::new();
    for alias in comma_separated_items(text).flat_map(str::split_whitespace) {
        if alias.strip_prefix("*.").unwrap_or(alias).split('.').all(is_label) {
            aliases.push(alias.to_ascii_lowercase());
        } else {
            let error = invalid!(
                "annotation server-alias: {alias:?} is neither a host name nor a wildcard \
                 of the form *.DOMAIN"
            );
            annotations.ignore_invalid_value(error);
        }
    }
    aliases
}

/// Adds the prefix `www.` to a host name, or removes the prefix if it is already there.
fn toggle_www(host: &str) -> String {
    host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned)
}

fn redirect_filter(
    status: StatusCode,
    hostname: Option<String>,
    path: Option<PathRewrite>,
) -> Filter {
    Filter::Redirect(Redirect { status, scheme: None, hostname, port: None, path })
}

struct IngressPlanBuilder<'a> {
    scope: TranslationContext<'a>,
    ingress: &'a Ingress,
    options: IngressOptions,
    plan: IngressPlan,
    max_paths: usize,
    path_count: usize,
    regex_count: usize,
}

impl IngressPlanBuilder<'_> {
    /// Lists the hosts of the Ingress. Their routes are added later.
    fn list_hosts(&self, rules: &PathsByHost<'_>, mut aliases: Vec<String>) -> Vec<HostPlan> {
        let mut hosts = Vec::with_capacity(rules.len());
        for &name in rules.keys() {
            // Give the extra host names from the annotation `server-alias` only to the first host
            // that is not empty. nginx behaves in the same way: if several servers have the same
            // name, it uses only the first.
            let aliases = if name.is_empty() { Vec::new() } else { std::mem::take(&mut aliases) };
            hosts.push(HostPlan {
                name: name.to_owned(),
                has_rule: true,
                aliases,
                ..HostPlan::default()
            });
            let is_exact = !name.is_empty() && !name.starts_with('*');
            if self.options.redirects_www && is_exact && !rules.contains_key(&*toggle_www(name)) {
                hosts.push(HostPlan { name: toggle_www(name), ..HostPlan::default() });
            }
        }
        // If `auth-url` contains `$host`, that variable is replaced by the host of an Ingress rule.
        // Unknown hosts have no rule, so the default backend cannot serve them in that case.
        let needs_exact_host =
            self.options.authentication.as_ref().is_some_and(|auth| auth.needs_exact_host());
        let serves_unknown_hosts =
            rules.is_empty() || (self.plan.dialect == IngressDefaults::Skiff && !needs_exact_host);
        if serves_unknown_hosts
            && self.ingress.spec.default_backend.is_some()
            && !rules.contains_key("")
        {
            hosts.push(HostPlan::default());
        }
        hosts
    }

    fn add_host_routes(&mut self, host: &mut HostPlan, paths: &[&PathSpec]) {
        if !host.has_rule && !host.name.is_empty() {
            let filter =
                redirect_filter(StatusCode::PERMANENT_REDIRECT, Some(toggle_www(&host.name)), None);
            return self.add_direct_response(
                host,
                "",
                IngressPathKind::Default,
                PathMatch::Any,
                filter,
            );
        }
        if let Some(root) = self
            .options
            .app_root
            .as_ref()
            .filter(|_| host.has_rule && self.path_count < self.max_paths)
        {
            let filter = Filter::RedirectTo(StatusCode::FOUND, root.clone());
            self.add_direct_response(
                host,
                "/",
                IngressPathKind::Exact,
                PathMatch::Exact("/".to_owned()),
                filter,
            );
        }
        for path in paths {
            let text = if path.path.is_empty() { "/" } else { path.path.as_str() };
            if let Err(error) = self.add_path(host, text, path) {
                self.add_rejecting_path(host, text, error);
            }
        }
        if let Err(error) = self.add_catch_all_route(host) {
            self.add_rejecting_path(host, "", error);
        }
    }

    fn add_path(&mut self, host: &mut HostPlan, text: &str, path: &PathSpec) -> ConfigResult<()> {
        let is_nginx = self.plan.dialect == IngressDefaults::Nginx;
        // If `rewrite-target` equals the path, ingress-nginx does not rewrite the request at all.
        let is_unchanged = self.raw_annotation("rewrite-target") == Some(text);
        // The annotation `rewrite-target` normally turns the path into a regular expression.
        // ingress-nginx skips this conversion if the target equals the path and `use-regex` is off.
        let skips_regex = is_nginx
            && is_unchanged
            && self.raw_annotation("use-regex").and_then(parse_flag) != Some(true);
        let uses_regex = self.options.uses_regex && !skips_regex;
        host.uses_regex |= uses_regex;
        let role = match path.path_type.as_str() {
            "Exact" => IngressPathKind::Exact,
            _ if uses_regex => IngressPathKind::Regex,
            "Prefix" => IngressPathKind::Prefix,
            _ => IngressPathKind::Specific,
        };
        if role == IngressPathKind::Regex || paths::looks_like_regex(text) {
            self.regex_count += 1;
            if self.regex_count > MAX_EXPRESSIONS {
                return Err(invalid!(
                    "the Ingress has more than {MAX_EXPRESSIONS} regular expressions; split the \
                     Ingress"
                ));
            }
        }
        let mut route = self.build_route(&host.name, text, Some(&path.backend))?;
        route.matches =
            paths::build_path_matches(text, role, self.plan.dialect, route.is_guarded())?;
        if is_unchanged {
            route.filters.retain(|filter| !matches!(filter, Filter::RewritePath(_)));
        }
        if let Some(cookie) = &self.options.cookie
            && matches!(role, IngressPathKind::Prefix | IngressPathKind::Specific)
        {
            route.affinity =
                Some(Box::new(cookie.affinity_for_path(text.trim_end_matches(['*', '/']))));
        }
        self.add_route(host, text, role, route);
        if let Some(bare) = paths::strip_trailing_slash(text)
            .filter(|_| is_nginx && role == IngressPathKind::Specific)
        {
            let filter = redirect_filter(
                StatusCode::MOVED_PERMANENTLY,
                None,
                Some(PathRewrite::Full(text.to_owned())),
            );
            self.add_direct_response(
                host,
                bare,
                IngressPathKind::Implied,
                PathMatch::Exact(bare.to_owned()),
                filter,
            );
        }
        Ok(())
    }

    /// Adds the route for all requests that no path of the host matches.
    ///
    /// Without a default backend, ingress-nginx applies the annotations and then responds with 404.
    /// Skiff does the same for an Ingress that uses the defaults of ingress-nginx. For other
    /// Ingresses, such a request usually continues to a wildcard host or to the rules without a
    /// host.
    fn add_catch_all_route(&mut self, host: &mut HostPlan) -> ConfigResult<()> {
        let backend = self.ingress.spec.default_backend.as_ref();
        let redirects = |filter: &Filter| matches!(filter, Filter::RedirectTo(..));
        let responds_itself = self.plan.dialect == IngressDefaults::Nginx
            || !self.plan.host_policies.is_empty()
            || (host.paths.is_empty() && self.options.route.filters.iter().any(redirects));
        let has_root =
            host.paths.iter().any(|path| path.text == "/" && path.role != IngressPathKind::Exact);
        if backend.is_none() && (!responds_itself || has_root || host.name.is_empty()) {
            return Ok(());
        }
        let mut route = self.build_route(&host.name, "", backend)?;
        route.filters.retain(|filter| !matches!(filter, Filter::RewritePath(_)));
        route.matches = vec![Match::default()];
        self.add_route(
            host,
            "",
            if backend.is_some() { IngressPathKind::Default } else { IngressPathKind::Implied },
            route,
        );
        Ok(())
    }

    /// Handles an Ingress path that Skiff cannot serve because of `error`. It records a warning,
    /// and adds a route that rejects the path's requests, so that they do not reach another route.
    fn add_rejecting_path(&mut self, host: &mut HostPlan, text: &str, error: ConfigError) {
        let refusal = Filter::Refuse(StatusCode::SERVICE_UNAVAILABLE, error.to_string());
        let (role, problem) = if self.options.route.is_guarded() {
            let error =
                error.followed_by("all requests that the path could have protected get a 503");
            (IngressPathKind::Closed, Problem::causing_rejected_requests("InvalidPath", error))
        } else {
            let error = error.followed_by("the path is not served");
            (IngressPathKind::Broken, Problem::for_ignored_part("InvalidPath", error))
        };
        self.plan.warnings.push(problem);
        let pattern = (!text.is_empty()).then(|| Pattern::literal_prefix(text));
        let matched = pattern.map_or(PathMatch::Any, PathMatch::Regex);
        self.add_direct_response(host, text, role, matched, refusal);
    }

    /// Builds a route that has the settings of the annotations, but no matches yet. If `backend` is
    /// `None`, the route responds with 404.
    fn build_route(
        &mut self,
        host: &str,
        path: &str,
        backend: Option<&IngressBackend>,
    ) -> ConfigResult<Route> {
        if self.path_count >= self.max_paths {
            return Err(invalid!(
                "each path needs a copy of the Ingress's annotations, so annotations of this \
                 size allow at most {} paths in one Ingress; split the Ingress",
                self.max_paths
            ));
        }
        let mut route = self.options.route.clone();
        match backend {
            Some(backend) => route.backends = vec![self.resolve_backend(backend)],
            None => route
                .filters
                .push(Filter::Refuse(StatusCode::NOT_FOUND, "no route matches".to_owned())),
        }
        let unenforced =
            backend.and_then(|backend| self.find_unenforced_annotation_on_service(backend));
        if unenforced.is_some() {
            // This route will reject all requests through a filter. Remove its backend anyway,
            // because the Ingress may be a canary. A canary's backend is later added to the main
            // Ingress's route without that filter, and would then be unprotected.
            route.backends.clear();
        }
        let authentication = self.options.authentication.as_ref();
        let auth_error = authentication.and_then(|auth| {
            auth.adapt_auth_policy_to_path(self.scope, &mut route, host, path).err()
        });
        if let Some(error) = unenforced.or(auth_error) {
            self.plan.warnings.push(super::access::reject_all_requests(&mut route, error));
        }
        route.affinity =
            self.options.cookie.as_ref().map(|cookie| Box::new(cookie.affinity_for_path("")));
        Ok(route)
    }

    /// Some other ingress controllers read access restrictions from the annotations of a Service.
    /// This returns an error if the backend's Service has such an annotation, and Skiff enforces no
    /// equivalent restriction.
    fn find_unenforced_annotation_on_service(
        &self,
        backend: &IngressBackend,
    ) -> Option<ConfigError> {
        let name = &backend.service.as_ref()?.name;
        let key = ObjectKey::new(Kind::Service, &self.scope.key.namespace, name);
        foreign::check_object_annotations(
            &self.scope.reader.metadata(&key)?,
            self.options.enforced_rules,
        )
        .within(key)
        .err()
    }

    fn resolve_backend(&mut self, backend: &IngressBackend) -> Backend {
        let TranslationContext { key, reader, services, .. } = self.scope;
        let resolved = match &backend.service {
            Some(target) => {
                let service = ObjectKey::new(Kind::Service, &key.namespace, &target.name);
                services.resolve_ingress_backend(reader, &service, &target.port())
            }
            None => {
                Err("the backend is not a Service, and Skiff supports only Services as backends"
                    .into())
            }
        };
        let mut upstream = resolved.unwrap_or_else(|error| {
            let mut policies = self.options.route.policies.iter();
            let has_fixed_response = policies.any(|policy| policy.fixed_response.is_some());
            if !has_fixed_response {
                let error = error.clone().followed_by("requests get a 503");
                self.plan
                    .warnings
                    .push(Problem::causing_rejected_requests("BackendNotFound", error));
            }
            Upstream { name: error.message, ..Upstream::default() }
        });
        upstream.http2 |= self.options.http2;
        upstream.tls.clone_from(&self.options.backend_tls);
        Backend { weight: 1, upstream: Ok(upstream), filters: Vec::new() }
    }

    /// Adds a route without a backend. The gateway itself responds to its requests.
    fn add_direct_response(
        &mut self,
        host: &mut HostPlan,
        text: &str,
        role: IngressPathKind,
        path: PathMatch,
        filter: Filter,
    ) {
        let source = self.scope.key.to_route_source();
        let matches = vec![match_by_path(path)];
        let of_host = self.plan.host_policies.iter().filter(|_| host.has_rule);
        let policies = of_host.map(|(_, policy)| policy.clone()).collect();
        self.add_route(
            host,
            text,
            role,
            Route { source, matches, policies, filters: vec![filter], ..Route::default() },
        );
    }

    fn add_route(
        &mut self,
        host: &mut HostPlan,
        text: &str,
        role: IngressPathKind,
        mut route: Route,
    ) {
        // By default, ACME challenges are not redirected to HTTPS, because the certificate
        // authority checks a challenge before the host has a certificate.
        let exempt_paths = self.scope.settings.text_or_empty("no-tls-redirect-locations");
        let allows_plain_http =
            comma_separated_items(exempt_paths.unwrap_or("/.well-known/acme-challenge"))
                .any(|start| text.starts_with(start));
        if self.options.requires_https.unwrap_or(host.has_tls) && !allows_plain_http {
            route.filters.reserve_exact(1);
            route.filters.insert(0, Filter::RequireHttps);
        }
        route.rule = paths::describe_host_and_path(&host.name, text);
        route.single_label_wildcard = true;
        host.paths.push(IngressPath::new(text, role, route, allows_plain_http));
        self.path_count += 1;
    }

    fn raw_annotation(&self, name: &str) -> Option<&str> {
        self.ingress
            .metadata
            .annotation(&format!("nginx.ingress.kubernetes.io/{name}"))
            .map(str::trim)
    }
}
