//! Translates one Ingress into routes, certificates and warnings.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use http::StatusCode;
use serde_json::Value;
use skiff_api::gateway::{
    CLASS_ANNOTATION, DEFAULT_CLASS_ANNOTATION, IngressClass, serves_ingress,
};
use skiff_api::meta;
use skiff_gateway::table::{
    Backend, Certificate, Filter, Match, PathMatch, Pattern, Redirect, Route, Upstream,
};

use super::annotations::Annotations;
use super::canary::Canary;
use super::options::Options;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::references::{Problem, certificate};
use crate::translation::Scope;

/// Regular expressions of one Ingress. Each may take a quarter of a megabyte.
const MAX_EXPRESSIONS: usize = 500;

/// Bytes of annotations, times the routes of their Ingress.
const MAX_COPIED_BYTES: usize = 1 << 20;

/// A certificate with the host pattern for which it is served.
pub(super) struct HostCertificate {
    pub(super) host: String,
    pub(super) secret: Key,
    pub(super) certificate: Certificate,
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) paths: Vec<Path>,
    pub(super) certificates: Vec<Arc<HostCertificate>>,
    pub(super) canary: Option<Box<Canary>>,
    /// Whether TLS connections for its hosts go to the backend of the path `/`.
    pub(super) passes_tls: bool,
    pub(super) warnings: Vec<Problem>,
}

pub(super) struct Path {
    pub(super) place: Place,
    pub(super) route: Arc<Route>,
}

/// A host and path, which only one Ingress can serve.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Place {
    pub(super) host: String,
    /// Empty for a default backend.
    pub(super) path: String,
    is_exact: bool,
}

/// Translates an Ingress, unless it belongs to another controller.
pub(super) fn plan(scope: Scope<'_>, ingress: &Value, now: i64) -> Option<Plan> {
    if !is_served(scope, ingress) {
        return None;
    }
    let mut annotations = Annotations::of(ingress);
    let max_paths = MAX_COPIED_BYTES / annotations.size_bytes().max(1);
    let canary = Canary::read(&mut annotations).map(Box::new);
    let options = Options::read(scope, &mut annotations, canary.is_some());
    let passes_tls = options.passes_tls;
    let plan = Plan {
        passes_tls,
        warnings: annotations.finish(canary.is_some()),
        canary,
        ..Plan::default()
    };
    let mut builder = Builder { scope, options, plan, max_paths, tls_hosts: BTreeSet::new() };

    let spec = &ingress["spec"];
    let hosts: BTreeSet<&str> =
        spec["rules"].list().iter().map(|rule| rule["host"].text()).collect();
    for tls in spec["tls"].list() {
        builder.add_tls(tls, &hosts, now);
    }
    for host in &hosts {
        builder.add_redirects(host, &hosts);
    }
    for rule in spec["rules"].list() {
        for path in rule["http"]["paths"].list() {
            builder.add_path(rule["host"].text(), path);
        }
    }
    if spec["defaultBackend"].is_object() {
        // Other hosts than those of the rules have no `$host` to authenticate with.
        let others = (builder.options.auth_url.is_none() || hosts.is_empty()).then_some(&"");
        for host in hosts.iter().chain(others) {
            builder.add_backend(host, "", PathMatch::Any, &spec["defaultBackend"]);
        }
    }
    builder.plan.paths.shrink_to_fit();
    builder.plan.warnings.dedup();
    Some(builder.plan)
}

fn is_served(scope: Scope<'_>, ingress: &Value) -> bool {
    let objects = scope.reader.list(Kind::IngressClass, "");
    let classes = Vec::from_iter(objects.iter().map(|class| IngressClass {
        name: meta::name(class),
        controller: class["spec"]["controller"].text(),
        is_default: meta::annotation(class, DEFAULT_CLASS_ANNOTATION) == Some("true"),
    }));
    serves_ingress(
        meta::annotation(ingress, CLASS_ANNOTATION)
            .or(ingress["spec"]["ingressClassName"].as_str()),
        &classes,
    )
}

struct Builder<'a> {
    scope: Scope<'a>,
    options: Options,
    plan: Plan,
    max_paths: usize,
    tls_hosts: BTreeSet<String>,
}

impl Builder<'_> {
    fn warn(&mut self, reason: &'static str, message: String) {
        self.plan.warnings.push(Problem::new(reason, message));
    }

    fn add_tls(&mut self, tls: &Value, rule_hosts: &BTreeSet<&str>, now: i64) {
        let mut hosts = tls["hosts"].texts();
        if hosts.is_empty() {
            hosts.extend(rule_hosts.iter().map(|host| (*host).to_owned()));
        }
        if hosts.is_empty() {
            hosts.push(String::new());
        }
        self.tls_hosts.extend(hosts.iter().cloned());
        let Some(name) = tls["secretName"].as_str() else { return };
        let secret = Key::new(Kind::Secret, &self.scope.key.namespace, name);
        let certificate = match certificate(self.scope.reader, &secret) {
            Ok(certificate) => certificate,
            Err(error) => {
                return self.warn(
                    "InvalidCertificate",
                    format!("{error}; clients get the default certificate"),
                );
            }
        };
        if certificate.not_after < now {
            self.warn(
                "InvalidCertificate",
                format!("the certificate in {secret} has expired; renew it"),
            );
        }
        for host in hosts {
            if !host.is_empty() && !certificate.covers(&host.replace('*', "any")) {
                self.warn("InvalidCertificate", format!("the certificate in {secret} is not valid for {host}; clients will refuse it"));
            }
            self.plan.certificates.push(Arc::new(HostCertificate {
                host,
                secret: secret.clone(),
                certificate: certificate.clone(),
            }));
        }
    }

    /// Adds the routes of `app-root` and `from-to-www-redirect`.
    fn add_redirects(&mut self, host: &str, hosts: &BTreeSet<&str>) {
        let source = self.scope.key.source();
        let route =
            |filter| Route { source: source.clone(), filters: vec![filter], ..Route::default() };
        if let Some(root) = self.options.app_root.clone() {
            self.add(
                host,
                "/",
                PathMatch::Exact("/".to_owned()),
                route(Filter::RedirectTo(StatusCode::FOUND, root)),
            );
        }
        let other = host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned);
        if self.options.redirects_www
            && !host.is_empty()
            && !host.starts_with('*')
            && !hosts.contains(&*other)
        {
            let hostname = Some(host.to_owned());
            let redirect = Redirect {
                status: StatusCode::PERMANENT_REDIRECT,
                scheme: None,
                hostname,
                port: None,
                path: None,
            };
            self.add(&other, "", PathMatch::Any, route(Filter::Redirect(redirect)));
        }
    }

    fn add_path(&mut self, host: &str, path: &Value) {
        let text = path["path"].as_str().filter(|text| !text.is_empty()).unwrap_or("/");
        let matched = match path["pathType"].text() {
            "Exact" => Ok(PathMatch::Exact(text.to_owned())),
            _ if self.options.uses_regex && self.plan.paths.len() >= MAX_EXPRESSIONS => {
                Err(format!("more than {MAX_EXPRESSIONS} regular expressions"))
            }
            _ if self.options.uses_regex => Pattern::start(text).map(PathMatch::Regex),
            "Prefix" => Ok(PathMatch::Prefix(text.to_owned())),
            // Manifests for cloud load balancers write prefixes as `/shop/*`.
            _ => Ok(PathMatch::Prefix(text.trim_end_matches('*').to_owned())),
        };
        match matched {
            Ok(matched) => self.add_backend(host, text, matched, &path["backend"]),
            Err(error) => self.warn("InvalidPath", format!("{error}; the path is not served")),
        }
    }

    fn add_backend(&mut self, host: &str, path: &str, matched: PathMatch, backend: &Value) {
        let Scope { key, reader, services, .. } = self.scope;
        let port = &backend["service"]["port"];
        let resolved = match backend["service"]["name"].as_str() {
            Some(name) => {
                let service = Key::new(Kind::Service, &key.namespace, name);
                services.resolve(
                    reader,
                    &service,
                    port.get("name").unwrap_or(&port["number"]),
                    "TCP",
                )
            }
            None => Err("a backend is not a Service".to_owned()),
        };
        let mut upstream = resolved.map(|(upstream, _)| upstream).unwrap_or_else(|error| {
            self.warn("BackendNotFound", format!("{error}; requests get a 503"));
            Upstream { name: error, ..Upstream::default() }
        });
        upstream.http2 |= self.options.http2;
        upstream.tls.clone_from(&self.options.backend_tls);
        let backends = vec![Backend { weight: 1, upstream: Ok(upstream), filters: Vec::new() }];
        let mut route = Route { backends, ..self.options.route.clone() };
        if let Some(Err(error)) =
            self.options.auth_url.as_ref().map(|url| url.complete(&mut route, host))
        {
            self.warn("InvalidAnnotation", format!("{error}; requests get a 503"));
            route.filters.insert(0, Filter::Refuse(StatusCode::SERVICE_UNAVAILABLE, error));
        }
        if path.is_empty() {
            route.filters.retain(|filter| !matches!(filter, Filter::RewritePath(_)));
        }
        if let Some(cookie) = &self.options.cookie {
            let path = if matches!(matched, PathMatch::Prefix(_)) {
                path.trim_end_matches(['*', '/'])
            } else {
                ""
            };
            route.affinity = Some(Box::new(cookie.affinity(path)));
        }
        self.add(host, path, matched, route);
    }

    fn add(&mut self, host: &str, path: &str, matched: PathMatch, mut route: Route) {
        if self.plan.paths.len() >= self.max_paths {
            let message = format!(
                "annotations of this size allow {} paths; split the Ingress",
                self.max_paths
            );
            return self.warn("InvalidPath", message);
        }
        let has_tls = self.tls_hosts.contains(host)
            || host
                .split_once('.')
                .is_some_and(|(_, parent)| self.tls_hosts.contains(&format!("*.{parent}")));
        // A certificate authority checks its challenge before there is a certificate.
        let is_challenge = path.starts_with("/.well-known/acme-challenge");
        if self.options.requires_https.unwrap_or(has_tls) && !is_challenge {
            route.filters.reserve_exact(1);
            route.filters.insert(0, Filter::RequireHttps);
        }
        let place = Place {
            host: host.to_owned(),
            path: path.to_owned(),
            is_exact: matches!(matched, PathMatch::Exact(_)),
        };
        route.rule = place.to_string();
        route.matches = vec![Match { path: matched, ..Match::default() }];
        route.single_label_wildcard = true;
        self.plan.paths.push(Path { place, route: Arc::new(route) });
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = if self.host.is_empty() { "*" } else { &self.host };
        match self.path.as_str() {
            "" => write!(f, "{host} (default backend)"),
            path => write!(f, "{host}{path}"),
        }
    }
}
