//! Translates one Ingress into routes, certificates and warnings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use http::StatusCode;
use serde_json::Value;
use skiff_api::gateway::{
    CLASS_ANNOTATION, DEFAULT_CLASS_ANNOTATION, IngressClass, serves_ingress,
};
use skiff_api::meta;
use skiff_gateway::table::{
    Backend, ConfigError, ConfigResult, Filter, Match, PathMatch, PathRewrite, Pattern, Policy,
    Redirect, Route, Upstream, Within as _, invalid,
};

use super::annotations::Annotations;
use super::canary::Canary;
use super::certificates::{self, Loaded};
use super::options::Options;
use super::paths::{self, Path, Role, by_path};
use crate::foreign;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::problem::Problem;
use crate::settings::{Dialect, flag, items};
use crate::translation::Scope;

/// Regular expressions of one Ingress. Each may take a quarter of a megabyte.
const MAX_EXPRESSIONS: usize = 500;

/// Bytes of annotations, times the routes of their Ingress.
const MAX_COPIED_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Plan {
    pub(super) dialect: Dialect,
    pub(super) hosts: Vec<Host>,
    /// Certificates for hosts on which this Ingress has no routes.
    pub(super) spare_certificates: Vec<(String, Arc<Loaded>)>,
    /// Policies of its routes that the other Ingresses of its hosts get, too. Of those with
    /// the same text a route needs only one.
    pub(super) host_policies: Vec<(String, Arc<Policy>)>,
    pub(super) canary: Option<Box<Canary>>,
    /// Whether TLS connections for its hosts go to the backend of the path `/`.
    pub(super) passes_tls: bool,
    /// Whether it redirects to HTTPS if another Ingress gives its host TLS.
    pub(super) follows_tls: bool,
    /// Whether other namespaces may not add paths to the hosts that it owns.
    pub(super) is_exclusive: bool,
    pub(super) warnings: Vec<Problem>,
}

/// The part of an Ingress for one host.
#[derive(Default)]
pub(super) struct Host {
    pub(super) name: String,
    /// Without a rule, it is the source of `from-to-www-redirect`, or the empty host of a
    /// default backend.
    pub(super) has_rule: bool,
    pub(super) aliases: Vec<String>,
    pub(super) has_tls: bool,
    pub(super) certificate: Option<Arc<Loaded>>,
    pub(super) uses_regex: bool,
    /// Without other Ingresses on the host, its paths are served as they are.
    pub(super) is_final: bool,
    pub(super) paths: Vec<Path>,
}

impl Plan {
    /// Whether no step of `join` has work with this host alone.
    fn is_final(&self, host: &Host) -> bool {
        let usual =
            host.paths.iter().filter(|path| path.role != Role::Broken && !path.lacks_regex());
        let distinct = BTreeSet::from_iter(usual.map(|path| &path.text));
        let spreads_regex = host.uses_regex && self.dialect == Dialect::Nginx;
        self.canary.is_none()
            && self.host_policies.is_empty()
            && !spreads_regex
            && !distinct.is_empty()
            && distinct.len() == host.paths.len()
    }
}

/// The paths of all rules, by host.
type Rules<'a> = BTreeMap<&'a str, Vec<&'a Value>>;

/// Translates an Ingress, unless it belongs to another controller.
pub(super) fn plan(scope: Scope<'_>, ingress: &Value, now: i64) -> Option<Plan> {
    let spec = &ingress["spec"];
    let class = class(ingress);
    if !is_served(scope, class) {
        return None;
    }
    let dialect = scope.settings.dialect(class);
    let mut annotations = Annotations::of(scope, ingress, dialect);
    let max_paths = MAX_COPIED_BYTES / annotations.size_bytes().max(1);
    let canary = Canary::read(&mut annotations).map(Box::new);
    let mut options = Options::read(&mut annotations, canary.is_some());
    if canary.is_none() {
        super::delivery::read(&mut annotations, &mut options.route);
    }
    annotations.variables.provide(&mut options.route);
    let aliases = if canary.is_none() { aliases(&mut annotations) } else { Vec::new() };
    let plan = Plan {
        dialect,
        host_policies: options.host_policies.clone(),
        passes_tls: options.passes_tls,
        follows_tls: dialect == Dialect::Nginx && options.requires_https.is_none(),
        is_exclusive: scope.settings.flag("exclusive-hosts") == Some(true),
        warnings: annotations.finish(canary.is_some()),
        canary,
        ..Plan::default()
    };
    let mut builder =
        Builder { scope, ingress, options, plan, max_paths, paths: 0, expressions: 0 };

    let mut rules = Rules::new();
    for rule in spec["rules"].list() {
        rules.entry(rule["host"].text()).or_default().extend(rule["http"]["paths"].list());
    }
    builder.plan.hosts = builder.hosts(&rules, aliases);
    certificates::read(scope, spec["tls"].list(), &mut builder.plan, now);
    let mut hosts = std::mem::take(&mut builder.plan.hosts);
    for host in &mut hosts {
        let paths = rules.get(host.name.as_str()).cloned().unwrap_or_default();
        builder.fill(host, &paths);
        host.paths.shrink_to_fit();
        host.is_final = builder.plan.is_final(host);
    }
    builder.plan.warnings.dedup();
    Some(Plan { hosts, ..builder.plan })
}

/// The name of an Ingress's class. The older annotation goes before the field.
pub(crate) fn class(ingress: &Value) -> Option<&str> {
    meta::annotation(ingress, CLASS_ANNOTATION).or(ingress["spec"]["ingressClassName"].as_str())
}

fn is_served(scope: Scope<'_>, class: Option<&str>) -> bool {
    let objects = scope.reader.list(Kind::IngressClass, "");
    let classes = Vec::from_iter(objects.iter().map(|class| IngressClass {
        name: meta::name(class),
        controller: class["spec"]["controller"].text(),
        is_default: meta::annotation(class, DEFAULT_CLASS_ANNOTATION) == Some("true"),
    }));
    serves_ingress(class, &classes)
}

fn aliases(annotations: &mut Annotations<'_>) -> Vec<String> {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    let text = annotations.with("server-alias", Ok).unwrap_or_default();
    let mut aliases = Vec::new();
    for alias in items(text).flat_map(str::split_whitespace) {
        if alias.strip_prefix("*.").unwrap_or(alias).split('.').all(is_label) {
            aliases.push(alias.to_ascii_lowercase());
        } else {
            let error =
                invalid!("annotation server-alias: {alias:?} is neither a host nor *.DOMAIN");
            annotations.ignore_invalid(error);
        }
    }
    aliases
}

/// `www.shop.test` for `shop.test`, and the reverse.
fn toggle_www(host: &str) -> String {
    host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned)
}

fn redirect(status: StatusCode, hostname: Option<String>, path: Option<PathRewrite>) -> Filter {
    Filter::Redirect(Redirect { status, scheme: None, hostname, port: None, path })
}

struct Builder<'a> {
    scope: Scope<'a>,
    ingress: &'a Value,
    options: Options,
    plan: Plan,
    max_paths: usize,
    paths: usize,
    expressions: usize,
}

impl Builder<'_> {
    /// The hosts, still without routes.
    fn hosts(&self, rules: &Rules<'_>, mut aliases: Vec<String>) -> Vec<Host> {
        let mut hosts = Vec::with_capacity(rules.len());
        for &name in rules.keys() {
            // nginx gives a name that several servers have to the first.
            let aliases = if name.is_empty() { Vec::new() } else { std::mem::take(&mut aliases) };
            hosts.push(Host { name: name.to_owned(), has_rule: true, aliases, ..Host::default() });
            let is_exact = !name.is_empty() && !name.starts_with('*');
            if self.options.redirects_www && is_exact && !rules.contains_key(&*toggle_www(name)) {
                hosts.push(Host { name: toggle_www(name), ..Host::default() });
            }
        }
        // Other hosts than those of the rules have no `$host` to authenticate with.
        let takes_others = rules.is_empty()
            || (self.plan.dialect == Dialect::Skiff
                && !self.options.authentication.as_ref().is_some_and(|own| own.needs_host()));
        if takes_others
            && self.ingress["spec"]["defaultBackend"].is_object()
            && !rules.contains_key("")
        {
            hosts.push(Host::default());
        }
        hosts
    }

    fn fill(&mut self, host: &mut Host, paths: &[&Value]) {
        if !host.has_rule && !host.name.is_empty() {
            let filter =
                redirect(StatusCode::PERMANENT_REDIRECT, Some(toggle_www(&host.name)), None);
            return self.add_answer(host, "", Role::Default, PathMatch::Any, filter);
        }
        if let Some(root) =
            self.options.app_root.as_ref().filter(|_| host.has_rule && self.paths < self.max_paths)
        {
            let filter = Filter::RedirectTo(StatusCode::FOUND, root.clone());
            self.add_answer(host, "/", Role::Exact, PathMatch::Exact("/".to_owned()), filter);
        }
        for path in paths {
            let text = path["path"].as_str().filter(|text| !text.is_empty()).unwrap_or("/");
            if let Err(error) = self.add_path(host, text, path) {
                self.close(host, text, error);
            }
        }
        if let Err(error) = self.add_rest(host) {
            self.close(host, "", error);
        }
    }

    fn add_path(&mut self, host: &mut Host, text: &str, path: &Value) -> ConfigResult<()> {
        let is_nginx = self.plan.dialect == Dialect::Nginx;
        // ingress-nginx takes a target that equals the path as no rewrite at all.
        let is_unchanged = self.annotation("rewrite-target") == Some(text);
        let uses_regex = self.options.uses_regex
            && !(is_nginx
                && is_unchanged
                && self.annotation("use-regex").and_then(flag) != Some(true));
        host.uses_regex |= uses_regex;
        let role = match path["pathType"].text() {
            "Exact" => Role::Exact,
            _ if uses_regex => Role::Regex,
            "Prefix" => Role::Prefix,
            _ => Role::Specific,
        };
        if role == Role::Regex || paths::is_expression(text) {
            self.expressions += 1;
            if self.expressions > MAX_EXPRESSIONS {
                return Err(invalid!(
                    "more than {MAX_EXPRESSIONS} regular expressions; split the Ingress"
                ));
            }
        }
        let mut route = self.route(&host.name, text, Some(&path["backend"]))?;
        route.matches = paths::read(text, role, self.plan.dialect, route.is_guarded())?;
        if is_unchanged {
            route.filters.retain(|filter| !matches!(filter, Filter::RewritePath(_)));
        }
        if let (Some(cookie), Role::Prefix | Role::Specific) = (&self.options.cookie, role) {
            route.affinity = Some(Box::new(cookie.affinity(text.trim_end_matches(['*', '/']))));
        }
        self.add(host, text, role, route);
        if let Some(bare) = paths::directory(text).filter(|_| is_nginx && role == Role::Specific) {
            let filter = redirect(
                StatusCode::MOVED_PERMANENTLY,
                None,
                Some(PathRewrite::Full(text.to_owned())),
            );
            self.add_answer(host, bare, Role::Implied, PathMatch::Exact(bare.to_owned()), filter);
        }
        Ok(())
    }

    /// Adds the route for all other paths. Without a default backend, ingress-nginx applies
    /// the annotations and then answers 404; Skiff's dialect goes on to wider hosts.
    fn add_rest(&mut self, host: &mut Host) -> ConfigResult<()> {
        let backend = self.ingress["spec"].get("defaultBackend").filter(|found| found.is_object());
        let redirects = |filter: &Filter| matches!(filter, Filter::RedirectTo(..));
        let answers = self.plan.dialect == Dialect::Nginx
            || !self.plan.host_policies.is_empty()
            || (host.paths.is_empty() && self.options.route.filters.iter().any(redirects));
        let has_root = host.paths.iter().any(|path| path.text == "/" && path.role != Role::Exact);
        if backend.is_none() && (!answers || has_root || host.name.is_empty()) {
            return Ok(());
        }
        let mut route = self.route(&host.name, "", backend)?;
        route.filters.retain(|filter| !matches!(filter, Filter::RewritePath(_)));
        route.matches = vec![Match::default()];
        self.add(host, "", if backend.is_some() { Role::Default } else { Role::Implied }, route);
        Ok(())
    }

    /// Stands in for a path that cannot be served, so that its requests do not go elsewhere.
    fn close(&mut self, host: &mut Host, text: &str, error: ConfigError) {
        let refusal = Filter::Refuse(StatusCode::SERVICE_UNAVAILABLE, error.to_string());
        let (role, problem) = if self.options.route.is_guarded() {
            let error =
                error.followed_by("all requests that the path could have guarded get a 503");
            (Role::Closed, Problem::closed("InvalidPath", error))
        } else {
            let error = error.followed_by("the path is not served");
            (Role::Broken, Problem::ignored("InvalidPath", error))
        };
        self.plan.warnings.push(problem);
        let pattern = (!text.is_empty()).then(|| Pattern::literal_prefix(text));
        let matched = pattern.map_or(PathMatch::Any, PathMatch::Regex);
        self.add_answer(host, text, role, matched, refusal);
    }

    /// A route with the annotations and without matches. Without a backend it answers 404.
    fn route(&mut self, host: &str, path: &str, backend: Option<&Value>) -> ConfigResult<Route> {
        if self.paths >= self.max_paths {
            return Err(invalid!(
                "annotations of this size allow {} paths; split the Ingress",
                self.max_paths
            ));
        }
        let mut route = self.options.route.clone();
        match backend {
            Some(backend) => route.backends = vec![self.backend(backend)],
            None => route
                .filters
                .push(Filter::Refuse(StatusCode::NOT_FOUND, "no route matches".to_owned())),
        }
        let unenforced = backend.and_then(|backend| self.unenforced_guard(backend));
        if unenforced.is_some() {
            // The main Ingress takes a canary's backend, but not its refusal.
            route.backends.clear();
        }
        let authentication = self.options.authentication.as_ref();
        let incomplete =
            authentication.and_then(|own| own.complete(self.scope, &mut route, host, path).err());
        if let Some(error) = unenforced.or(incomplete) {
            self.plan.warnings.push(super::access::refuse(&mut route, error));
        }
        route.affinity = self.options.cookie.as_ref().map(|cookie| Box::new(cookie.affinity("")));
        Ok(route)
    }

    /// Describes another controller's guard on the backend's Service.
    fn unenforced_guard(&self, backend: &Value) -> Option<ConfigError> {
        let name = backend["service"]["name"].as_str()?;
        let key = Key::new(Kind::Service, &self.scope.key.namespace, name);
        foreign::check_object(&self.scope.reader.get(&key)?, self.options.own_guards)
            .within(key)
            .err()
    }

    fn backend(&mut self, backend: &Value) -> Backend {
        let Scope { key, reader, services, .. } = self.scope;
        let port = &backend["service"]["port"];
        let resolved = match backend["service"]["name"].as_str() {
            Some(name) => {
                let service = Key::new(Kind::Service, &key.namespace, name);
                let port = port.get("name").unwrap_or(&port["number"]);
                services.resolve_for_ingress(reader, &service, port)
            }
            None => Err("a backend is not a Service".into()),
        };
        let mut upstream = resolved.unwrap_or_else(|error| {
            let policies = self.options.route.policies.iter();
            if !policies.flat_map(|it| &it.traffic).any(|it| it.has_fixed_response()) {
                let error = error.clone().followed_by("requests get a 503");
                self.plan.warnings.push(Problem::closed("BackendNotFound", error));
            }
            Upstream { name: error.message, ..Upstream::default() }
        });
        upstream.http2 |= self.options.http2;
        upstream.tls.clone_from(&self.options.backend_tls);
        Backend { weight: 1, upstream: Ok(upstream), filters: Vec::new() }
    }

    /// Adds a route that the gateway answers itself.
    fn add_answer(
        &mut self,
        host: &mut Host,
        text: &str,
        role: Role,
        path: PathMatch,
        filter: Filter,
    ) {
        let source = self.scope.key.source();
        let matches = vec![by_path(path)];
        let of_host = self.plan.host_policies.iter().filter(|_| host.has_rule);
        let policies = of_host.map(|(_, policy)| policy.clone()).collect();
        self.add(
            host,
            text,
            role,
            Route { source, matches, policies, filters: vec![filter], ..Route::default() },
        );
    }

    fn add(&mut self, host: &mut Host, text: &str, role: Role, mut route: Route) {
        // A certificate authority checks its challenge before there is a certificate.
        let plain = self.scope.settings.raw("no-tls-redirect-locations");
        let is_plain = items(plain.unwrap_or("/.well-known/acme-challenge"))
            .any(|start| text.starts_with(start));
        if self.options.requires_https.unwrap_or(host.has_tls) && !is_plain {
            route.filters.reserve_exact(1);
            route.filters.insert(0, Filter::RequireHttps);
        }
        route.rule = paths::describe(&host.name, text);
        route.single_label_wildcard = true;
        host.paths.push(Path::new(text, role, route, is_plain));
        self.paths += 1;
    }

    fn annotation(&self, name: &str) -> Option<&str> {
        meta::annotation(self.ingress, &format!("nginx.ingress.kubernetes.io/{name}"))
            .map(str::trim)
    }
}
