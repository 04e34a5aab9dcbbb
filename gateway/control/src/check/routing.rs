//! Finds requests that Skiff routes differently from ingress-nginx.
//!
//! In Skiff, a host name belongs to one namespace, which limits what Ingresses in other namespaces
//! can do with it. ingress-nginx has no such rule. To simulate ingress-nginx, this module therefore
//! builds a second routing table, with all Ingresses in one namespace and with the defaults of
//! ingress-nginx.
//!
//! Then it looks up sample requests in both tables, and compares the results. The samples barely
//! match or barely miss each path.

use std::collections::HashSet;

use http::StatusCode;
use skiff_gateway_dataplane::table::{Filter, Route};

use super::advice::USE_NGINX_DEFAULTS_ADVICE;
use super::cluster::{SimulatedCluster, TranslatedIngresses, paths_with_hosts};
use super::{Effect, Name, Report};
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};

const UNKNOWN_HOST: &str = "unknown.invalid";
const OTHER_PATH: &str = "/other-path";
/// In Skiff, the namespace that owns a host name has more rights on it than other namespaces.
/// ingress-nginx treats all namespaces alike. To get the routing of ingress-nginx for a comparison,
/// all Ingresses are moved into this one namespace. No real namespace can have this name.
const MERGED_NAMESPACE: &str = "*";

pub(super) fn report_routing_differences_from_nginx(
    mut cluster: SimulatedCluster<'_>,
    actual: &TranslatedIngresses,
    report: &mut Report,
) {
    let requests = sample_requests(&cluster);
    cluster.override_setting("ingress-nginx-defaults", "true");
    let with_defaults = cluster.translate_ingresses();
    let merge = |key: ObjectKey| match key.kind {
        Kind::Ingress => {
            ObjectKey::new(key.kind, MERGED_NAMESPACE, &format!("{}/{}", key.namespace, key.name))
        }
        _ => key,
    };
    cluster.objects =
        cluster.objects.into_iter().map(|(key, object)| (merge(key), object)).collect();
    let like_nginx = cluster.translate_ingresses();

    let head = http::Request::new(()).into_parts().0;
    let mut reported = HashSet::new();
    for (host, path) in requests {
        let routes = [&like_nginx, actual, &with_defaults].map(|translation| {
            let route: &Route = translation.routes.as_ref()?.find(&host, &path, &head)?.route;
            let is_404 =
                |filter: &Filter| matches!(filter, Filter::Refuse(StatusCode::NOT_FOUND, _));
            (!route.filters.iter().any(is_404)).then_some(route)
        });
        let [in_nginx, in_skiff, with_nginx_defaults] = routes.map(describe_outcome);
        let Some(route) = routes[0].or(routes[1]).filter(|_| in_skiff != in_nginx) else {
            continue;
        };
        // Skiff and ingress-nginx route this request differently, so find the cause. It is either a
        // difference in the default settings, or Skiff's rule that a host belongs to one namespace.
        let (reason, advice) = match with_nginx_defaults == in_nginx {
            true => ("OtherDefaults", USE_NGINX_DEFAULTS_ADVICE),
            false => ("HostOwned", "move the Ingresses of this host into one namespace"),
        };
        // Report only one example request for each Ingress rule.
        if reported.insert((source_ingress(route), route.rule.clone())) {
            let field = describe_ingress_field_of_route(&cluster, route);
            let message = format!(
                "{field}: http://{host}{path} {in_skiff}, but under ingress-nginx it {in_nginx}; \
                 {advice}"
            );
            report.add_migration_finding(source_ingress(route), Effect::Differs, reason, &message);
        }
    }
}

/// Returns the hosts and paths of sample requests that barely match or barely miss each Ingress
/// rule.
fn sample_requests(cluster: &SimulatedCluster<'_>) -> Vec<(String, String)> {
    let example_host = |host: &str| {
        if host.is_empty() { UNKNOWN_HOST.to_owned() } else { host.replace('*', "any") }
    };
    let mut requests = vec![(example_host(""), OTHER_PATH.to_owned())];
    for (_, ingress) in cluster.list(Kind::Ingress) {
        for (host, path) in paths_with_hosts(ingress) {
            let is_literal = |character: &char| {
                character.is_ascii_alphanumeric() || "/-_.~".contains(*character)
            };
            let start = String::from_iter(path["path"].text().chars().take_while(is_literal));
            let start = start.trim_end_matches(['.', '/']);
            let near = ["", "/", "/x", "-x"].map(|end| format!("{start}{end}"));
            let samples = near.into_iter().chain([start.to_uppercase()]);
            let samples = samples.filter(|sample| sample.starts_with('/'));
            requests.extend(samples.map(|sample| (example_host(host), sample)));
        }
        let rules = ingress["spec"]["rules"].list().iter();
        requests
            .extend(rules.map(|rule| (example_host(rule["host"].text()), OTHER_PATH.to_owned())));
    }
    requests
}

/// Describes what happens to a request that takes `route`. `None` means that no route matches.
fn describe_outcome(route: Option<&Route>) -> String {
    let Some(route) = route else { return "gets a 404".to_owned() };
    let is_secure = route.filters.iter().any(|filter| matches!(filter, Filter::RequireHttps));
    let redirect = if is_secure { "is redirected to HTTPS and " } else { "" };
    let verb = match route.filters.last().filter(|_| route.backends.is_empty()) {
        Some(Filter::Refuse(..)) => "is refused by",
        Some(_) => "is redirected by",
        None => "goes to",
    };
    format!("{redirect}{verb} the rule {} of {}", route.rule, source_ingress(route))
}

/// Returns the original namespace and name of a route's Ingress. The simulation of ingress-nginx
/// moves all Ingresses into one namespace and renames them to `NAMESPACE/NAME`. This function
/// undoes these changes.
fn source_ingress(route: &Route) -> Name {
    let namespace = &*route.source.namespace;
    let name = &*route.source.name;
    let (namespace, name) = name.split_once('/').unwrap_or((namespace, name));
    Name::new("Ingress", namespace, name)
}

/// Describes the field of the Ingress that a route comes from, such as `Prefix path /a` or
/// `defaultBackend`.
fn describe_ingress_field_of_route(cluster: &SimulatedCluster<'_>, route: &Route) -> String {
    let Name { namespace, name, .. } = source_ingress(route);
    let ingress = cluster.objects.get(&ObjectKey::new(
        Kind::Ingress,
        MERGED_NAMESPACE,
        &format!("{namespace}/{name}"),
    ));
    let rule = route.rule.trim_start_matches('*').trim_end_matches('/');
    let path = ingress.into_iter().flat_map(paths_with_hosts).find(|(host, path)| {
        format!("{host}{}", path["path"].text()).trim_start_matches('*').trim_end_matches('/')
            == rule
    });
    path.map_or("defaultBackend".to_owned(), |(_, path)| {
        let kind = path["pathType"].as_str().unwrap_or("ImplementationSpecific");
        format!("{kind} path {}", path["path"].text())
    })
}
