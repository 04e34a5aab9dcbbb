//! Finds requests that ingress-nginx routes otherwise, by comparing translations.
//!
//! ingress-nginx knows no owners of hosts. So the same Ingresses in one namespace, with its
//! defaults, stand for it. Requests at the edges of each path go through both tables.

use std::collections::HashSet;

use http::StatusCode;
use skiff_gateway::table::{Filter, Route};

use super::advice::USE_DEFAULTS;
use super::cluster::{Cluster, Translation, paths};
use super::{Effect, Name, Report};
use crate::json::Json as _;
use crate::kind::{Key, Kind};

const UNKNOWN_HOST: &str = "unknown.invalid";
const OTHER_PATH: &str = "/other-path";
/// The common namespace. No real one has this name.
const MERGED: &str = "*";

pub(super) fn compare(mut cluster: Cluster<'_>, actual: &Translation, report: &mut Report) {
    let requests = requests(&cluster);
    cluster.set("ingress-nginx-defaults", "true");
    let with_defaults = cluster.translate();
    let merge = |key: Key| match key.kind {
        Kind::Ingress => Key::new(key.kind, MERGED, &format!("{}/{}", key.namespace, key.name)),
        _ => key,
    };
    cluster.objects = cluster.objects.into_iter().map(|(key, it)| (merge(key), it)).collect();
    let original = cluster.translate();

    let head = http::Request::new(()).into_parts().0;
    let mut reported = HashSet::new();
    for (host, path) in requests {
        let routes = [&original, actual, &with_defaults].map(|translation| {
            let route: &Route = translation.routes.as_ref()?.find(&host, &path, &head)?.route;
            let is_404 = |it: &Filter| matches!(it, Filter::Refuse(StatusCode::NOT_FOUND, _));
            (!route.filters.iter().any(is_404)).then_some(route)
        });
        let [there, here, cured] = routes.map(describe);
        let Some(route) = routes[0].or(routes[1]).filter(|_| here != there) else { continue };
        let (reason, advice) = match cured == there {
            true => ("OtherDefaults", USE_DEFAULTS),
            false => ("HostOwned", "move the Ingresses of this host into one namespace"),
        };
        // One example for each rule is enough.
        if reported.insert((source(route), route.rule.clone())) {
            let field = field(&cluster, route);
            let message = format!(
                "{field}: http://{host}{path} {here}, but under ingress-nginx it {there}; {advice}"
            );
            report.add(source(route), Effect::Differs, reason, &message);
        }
    }
}

/// Hosts and paths that a rule just matches, or just misses.
fn requests(cluster: &Cluster<'_>) -> Vec<(String, String)> {
    let example = |host: &str| {
        if host.is_empty() { UNKNOWN_HOST.to_owned() } else { host.replace('*', "any") }
    };
    let mut requests = vec![(example(""), OTHER_PATH.to_owned())];
    for (_, ingress) in cluster.list(Kind::Ingress) {
        for (host, path) in paths(ingress) {
            let is_literal = |it: &char| it.is_ascii_alphanumeric() || "/-_.~".contains(*it);
            let start = String::from_iter(path["path"].text().chars().take_while(is_literal));
            let start = start.trim_end_matches(['.', '/']);
            let near = ["", "/", "/x", "-x"].map(|end| format!("{start}{end}"));
            let all = near.into_iter().chain([start.to_uppercase()]);
            requests.extend(all.filter(|it| it.starts_with('/')).map(|it| (example(host), it)));
        }
        let rules = ingress["spec"]["rules"].list().iter();
        requests.extend(rules.map(|rule| (example(rule["host"].text()), OTHER_PATH.to_owned())));
    }
    requests
}

fn describe(route: Option<&Route>) -> String {
    let Some(route) = route else { return "gets a 404".to_owned() };
    let is_secure = route.filters.iter().any(|filter| matches!(filter, Filter::RequireHttps));
    let first = if is_secure { "is redirected to HTTPS and " } else { "" };
    let verb = match route.filters.last().filter(|_| route.backends.is_empty()) {
        Some(Filter::Refuse(..)) => "is refused by",
        Some(_) => "is redirected by",
        None => "goes to",
    };
    format!("{first}{verb} the rule {} of {}", route.rule, source(route))
}

fn source(route: &Route) -> Name {
    let namespace = &*route.source.namespace;
    let name = &*route.source.name;
    let (namespace, name) = name.split_once('/').unwrap_or((namespace, name));
    Name::new("Ingress", namespace, name)
}

/// The field of the manifest that a route comes from.
fn field(cluster: &Cluster<'_>, route: &Route) -> String {
    let Name { namespace, name, .. } = source(route);
    let ingress =
        cluster.objects.get(&Key::new(Kind::Ingress, MERGED, &format!("{namespace}/{name}")));
    let rule = route.rule.trim_start_matches('*').trim_end_matches('/');
    let path = ingress.into_iter().flat_map(paths).find(|(host, path)| {
        format!("{host}{}", path["path"].text()).trim_start_matches('*').trim_end_matches('/')
            == rule
    });
    path.map_or("defaultBackend".to_owned(), |(_, path)| {
        let kind = path["pathType"].as_str().unwrap_or("ImplementationSpecific");
        format!("{kind} path {}", path["path"].text())
    })
}
