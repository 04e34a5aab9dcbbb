//! Known differences for which the gateway has no Event, and alternatives to what it lacks.

use serde_json::Value;

use super::cluster::{Cluster, annotation, paths, services};
use super::{Effect, Report};
use crate::ingress::class;
use crate::isolation::has_selector;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::settings::{Dialect, Settings, flag};

pub(super) const USE_DEFAULTS: &str =
    "set ingress-nginx-defaults: \"true\" in the ConfigMap kube-system/skiff-gateway";

/// Names of annotations, settings and directives, and the advice for a warning that quotes them.
const ALTERNATIVES: [(&str, &str); 13] = [
    ("modsecurity", "a web application firewall has to run in front of the gateway, or in the pod"),
    ("FCGI", "put an HTTP server into the pod"),
    ("stream-snippet", "use a TCPRoute or a UDPRoute"),
    ("ssl-ciphers", "the gateway offers only AEAD ciphers of TLS 1.2 and 1.3"),
    ("limit-rate", "limit-rps and limit-connections work"),
    ("limit_req", "use the annotation limit-rps"),
    ("proxy_cache", "a TrafficPolicy can cache"),
    ("error_page", "use the annotations custom-http-errors and default-backend"),
    ("client_max_body_size", "use the annotation proxy-body-size"),
    ("auth_basic", "use the annotation auth-type on an Ingress for that path"),
    ("proxy_pass", "add a path with a Service, which may be an ExternalName"),
    ("block-cidrs", "use denylist-source-range"),
    ("access-log", "SKIFF_NO_ACCESS_LOG turns off the whole log"),
];

const COUNTED: &str = "counts for the whole cluster; multiply it by the replicas of ingress-nginx";

const OFF_IS_OBEYED: &str =
    "obeys \"off\", which ingress-nginx ignores; remove it to keep the default";
const FALSE_IS_OBEYED: &str =
    "obeys \"false\", which ingress-nginx ignores; remove it to keep the default";

/// Annotations that work a little differently if their value contains a text.
const NOTES: [(&str, &str, &str); 12] = [
    ("ssl-redirect", "off", OFF_IS_OBEYED),
    ("force-ssl-redirect", "off", OFF_IS_OBEYED),
    ("cors-allow-credentials", "off", OFF_IS_OBEYED),
    ("proxy-request-buffering", "false", FALSE_IS_OBEYED),
    ("mirror-request-body", "false", FALSE_IS_OBEYED),
    (
        "auth-url",
        "https://",
        "needs a trusted certificate; name a private CA in skiff.dev/auth-ca-secret",
    ),
    ("limit-rps", "", COUNTED),
    ("limit-rpm", "", COUNTED),
    ("load-balance", "ewma", "chooses the pod with the fewest open requests, not the fastest"),
    ("upstream-hash-by", "", "uses another hash, so keys change their pod at the migration"),
    ("service-upstream", "true", "changes nothing: requests go to the pods, not to the cluster IP"),
    ("auth-url", "://$", "needs a DNS record of the rule's host"),
];

/// Annotations that work differently with Skiff's own defaults.
const BY_DIALECT: [(&str, &str, &str); 2] = [
    ("enable-cors", "true", "answers only preflights, not every OPTIONS request"),
    ("proxy-send-timeout", "", "and proxy-read-timeout both get the longer of their values"),
];

pub(super) fn with_alternatives(warning: &str) -> String {
    let fitting = ALTERNATIVES.iter().filter(|(word, _)| warning.contains(word));
    Vec::from_iter([warning].into_iter().chain(fitting.map(|(_, advice)| *advice))).join("; ")
}

pub(super) fn review(
    cluster: &Cluster<'_>,
    settings: &Settings,
    key: &Key,
    ingress: &Value,
    report: &mut Report,
) {
    let has =
        |name: &str, part: &str| annotation(ingress, name).is_some_and(|it| it.contains(part));
    let has_own_defaults = settings.dialect(class(ingress)) == Dialect::Skiff;
    report.with_own_defaults += usize::from(has_own_defaults);
    if has_own_defaults
        && !ingress["spec"]["tls"].list().is_empty()
        && settings.flag("hsts").is_none()
    {
        let message =
            format!("responses have no HSTS header (Strict-Transport-Security); {USE_DEFAULTS}");
        report.add(key, Effect::Differs, "OtherDefaults", &message);
    }
    let mut add = |effect, message: &str| report.add(key, effect, "KnownDifference", message);
    for (name, _, text) in NOTES.iter().filter(|it| has(it.0, it.1)) {
        add(Effect::Note, &format!("{name} {text}"));
    }
    for (name, _, text) in BY_DIALECT.iter().filter(|it| has_own_defaults && has(it.0, it.1)) {
        add(Effect::Note, &format!("{name} {text}; {USE_DEFAULTS}"));
    }
    if has_own_defaults && has("proxy-body-size", "") && !has("proxy-request-buffering", "") {
        add(
            Effect::Note,
            "a large or slow upload in chunks gets no length, which PHP needs; set proxy-request-buffering: \"on\"",
        );
    }
    if has("custom-http-errors", "") && !has("default-backend", "") {
        add(
            Effect::Differs,
            "custom-http-errors gives the gateway's plain pages; name a Service in default-backend",
        );
    }
    let all = &ingress["metadata"]["annotations"];
    for (name, _) in all.entries() {
        if name.starts_with("ingress.kubernetes.io/") && all[format!("nginx.{name}")].is_null() {
            add(
                Effect::Note,
                &format!("Skiff reads {name}, which ingress-nginx ignores by default"),
            );
        }
    }
    for (service, _) in services(key, ingress) {
        let is_hand_made = |it: &Value| !has_selector(it) && it["spec"]["type"] != "ExternalName";
        if cluster.objects.get(&service).is_some_and(is_hand_made) {
            add(
                Effect::Note,
                &format!(
                    "{service} has no selector; endpoints in another namespace need a ReferenceGrant"
                ),
            );
        }
    }
    for (host, path) in paths(ingress) {
        if let Some((effect, text)) = review_path(cluster, host, path) {
            add(effect, &format!("{host}{} {text}", path["path"].text()));
        }
    }
}

fn review_path(cluster: &Cluster<'_>, host: &str, path: &Value) -> Option<(Effect, &'static str)> {
    let has_expressions = || {
        cluster.list(Kind::Ingress).any(|(_, it)| {
            paths(it).any(|(other, _)| other == host)
                && (annotation(it, "use-regex").and_then(flag) == Some(true)
                    || annotation(it, "rewrite-target").is_some())
        })
    };
    let text = path["path"].text();
    Some(match path["pathType"].text() {
        "Exact" if has_expressions() => (
            Effect::Differs,
            "stays exact unless it has a guard; beside use-regex or rewrite-target, ingress-nginx also gives it longer paths; use Prefix for those",
        ),
        "Prefix" if text.len() > 1 && text.ends_with('/') && !has_expressions() => {
            (Effect::Note, "also matches without its last slash, where ingress-nginx redirects")
        }
        "ImplementationSpecific" if text.ends_with("/*") && !has_expressions() => (
            Effect::Differs,
            "is a prefix, but ingress-nginx takes the * literally; remove the * or the path",
        ),
        _ => return None,
    })
}
