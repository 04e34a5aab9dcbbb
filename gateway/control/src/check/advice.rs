//! Reports the known differences from ingress-nginx that cause no Event in the gateway. This module
//! also suggests alternatives to the features that the gateway lacks.

use serde_json::Value;

use super::cluster::{
    SimulatedCluster, backend_services, ingress_class_name, nginx_annotation, paths_with_hosts,
};
use super::{Effect, Report};
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
use crate::resources::service::Service;
use crate::settings::{IngressDefaults, Settings, parse_flag};

pub(super) const USE_NGINX_DEFAULTS_ADVICE: &str =
    "set ingress-nginx-defaults: \"true\" in the ConfigMap kube-system/skiff-gateway";

/// Each pair contains a name and some advice. The name belongs to an annotation, a setting or an
/// nginx directive. A warning quotes the user's annotation, setting or directive, and the advice is
/// appended to every warning that contains the name.
const ALTERNATIVES: [(&str, &str); 13] = [
    ("modsecurity", "a web application firewall has to run in front of the gateway, or in the pod"),
    ("FCGI", "run an HTTP server in the pod"),
    ("stream-snippet", "use a TCPRoute or a UDPRoute"),
    ("ssl-ciphers", "the gateway offers only AEAD ciphers of TLS 1.2 and 1.3"),
    ("limit-rate", "the annotations limit-rps and limit-connections are supported"),
    ("limit_req", "use the annotation limit-rps"),
    ("proxy_cache", "a TrafficPolicy can cache responses"),
    ("error_page", "use the annotations custom-http-errors and default-backend"),
    ("client_max_body_size", "use the annotation proxy-body-size"),
    ("auth_basic", "use the annotation auth-type on an Ingress for that path"),
    ("proxy_pass", "add a path that leads to a Service, which may be of type ExternalName"),
    ("block-cidrs", "use denylist-source-range"),
    ("access-log", "SKIFF_NO_ACCESS_LOG turns off the whole access log"),
];

const CLUSTER_WIDE_LIMIT_NOTE: &str = "counts the requests of the whole cluster; multiply the limit by the number of \
     ingress-nginx's replicas";

const OFF_IS_OBEYED: &str = "is set to \"off\", which Skiff obeys but ingress-nginx ignores; remove the annotation to \
     keep the default";
const FALSE_IS_OBEYED: &str = "is set to \"false\", which Skiff obeys but ingress-nginx ignores; remove the annotation to \
     keep the default";

/// Annotations that work a little differently in Skiff. Each entry has the annotation's name, a
/// text that its value must contain, and the note to report.
const ANNOTATION_NOTES: [(&str, &str, &str); 12] = [
    ("ssl-redirect", "off", OFF_IS_OBEYED),
    ("force-ssl-redirect", "off", OFF_IS_OBEYED),
    ("cors-allow-credentials", "off", OFF_IS_OBEYED),
    ("proxy-request-buffering", "false", FALSE_IS_OBEYED),
    ("mirror-request-body", "false", FALSE_IS_OBEYED),
    (
        "auth-url",
        "https://",
        "needs a server with a trusted certificate; specify a private CA in \
         skiff.dev/auth-ca-secret",
    ),
    ("limit-rps", "", CLUSTER_WIDE_LIMIT_NOTE),
    ("limit-rpm", "", CLUSTER_WIDE_LIMIT_NOTE),
    ("load-balance", "ewma", "chooses the pod with the fewest open requests, not the fastest pod"),
    (
        "upstream-hash-by",
        "",
        "uses a different hash function, so the migration moves keys to other pods",
    ),
    (
        "service-upstream",
        "true",
        "has no effect: requests are sent directly to the pods, not to the cluster IP",
    ),
    ("auth-url", "://$", "needs a DNS record for the host of the Ingress rule"),
];

/// Annotations that work differently from ingress-nginx. There is no difference if the Ingress gets
/// the defaults of ingress-nginx through the setting `ingress-nginx-defaults`. The entries have the
/// same form as in `ANNOTATION_NOTES`.
const NOTES_FOR_SKIFF_DEFAULTS: [(&str, &str, &str); 2] = [
    (
        "enable-cors",
        "true",
        "responds only to CORS preflight requests, not to every OPTIONS request",
    ),
    (
        "proxy-send-timeout",
        "",
        "and proxy-read-timeout are both set to the longer of the two timeouts",
    ),
];

pub(super) fn append_advice_to_warning(warning: &str) -> String {
    let fitting = ALTERNATIVES.iter().filter(|(word, _)| warning.contains(word));
    Vec::from_iter([warning].into_iter().chain(fitting.map(|(_, advice)| *advice))).join("; ")
}

/// Reports the known differences between Skiff and ingress-nginx that affect one Ingress.
pub(super) fn report_known_differences(
    cluster: &SimulatedCluster<'_>,
    settings: &Settings,
    key: &ObjectKey,
    ingress: &Value,
    report: &mut Report,
) {
    let has_annotation = |name: &str, part: &str| {
        nginx_annotation(ingress, name).is_some_and(|value| value.contains(part))
    };
    let has_own_defaults = settings.defaults_for_class(ingress_class_name(ingress).as_deref())
        == IngressDefaults::Skiff;
    report.with_own_defaults += usize::from(has_own_defaults);
    if has_own_defaults
        && !ingress["spec"]["tls"].list().is_empty()
        && settings.flag("hsts").is_none()
    {
        let message = format!(
            "responses have no HSTS header (Strict-Transport-Security); {USE_NGINX_DEFAULTS_ADVICE}"
        );
        report.add_migration_finding(key, Effect::Differs, "OtherDefaults", &message);
    }
    let mut add = |effect, message: &str| {
        report.add_migration_finding(key, effect, "KnownDifference", message)
    };
    for (name, _, text) in
        ANNOTATION_NOTES.iter().filter(|(name, part, _)| has_annotation(name, part))
    {
        add(Effect::Note, &format!("{name} {text}"));
    }
    for (name, part, text) in NOTES_FOR_SKIFF_DEFAULTS {
        if has_own_defaults && has_annotation(name, part) {
            add(Effect::Note, &format!("{name} {text}; {USE_NGINX_DEFAULTS_ADVICE}"));
        }
    }
    if has_own_defaults
        && has_annotation("proxy-body-size", "")
        && !has_annotation("proxy-request-buffering", "")
    {
        add(
            Effect::Note,
            "a large or slow chunked upload is forwarded without a Content-Length, which PHP \
             needs; set proxy-request-buffering: \"on\"",
        );
    }
    if has_annotation("custom-http-errors", "") && !has_annotation("default-backend", "") {
        add(
            Effect::Differs,
            "custom-http-errors shows the gateway's plain error pages; for your own pages, \
             specify a Service in default-backend",
        );
    }
    let annotations = &ingress["metadata"]["annotations"];
    for (name, _) in annotations.entries() {
        if name.starts_with("ingress.kubernetes.io/")
            && annotations[format!("nginx.{name}")].is_null()
        {
            add(
                Effect::Note,
                &format!("Skiff reads {name}, which ingress-nginx ignores by default"),
            );
        }
    }
    for (service, _) in backend_services(key, ingress) {
        let has_manual_endpoints = |object: &Value| {
            let spec = Service::from_json(object.clone()).spec;
            !spec.has_selector() && !spec.is_external_name()
        };
        if cluster.objects.get(&service).is_some_and(has_manual_endpoints) {
            add(
                Effect::Note,
                &format!(
                    "{service} has no selector; endpoints in another namespace need a \
                     ReferenceGrant"
                ),
            );
        }
    }
    for (host, path) in paths_with_hosts(ingress) {
        if let Some((effect, text)) = describe_path_matching_difference(cluster, host, path) {
            add(effect, &format!("{host}{} {text}", path["path"].text()));
        }
    }
}

/// Describes how Skiff matches a path differently from ingress-nginx, if there is a difference.
fn describe_path_matching_difference(
    cluster: &SimulatedCluster<'_>,
    host: &str,
    path: &Value,
) -> Option<(Effect, &'static str)> {
    // In ingress-nginx, one Ingress with the annotation `use-regex` or `rewrite-target` turns all
    // paths of its host into regular expressions.
    let has_expressions = || {
        cluster.list(Kind::Ingress).any(|(_, ingress)| {
            paths_with_hosts(ingress).any(|(other, _)| other == host)
                && (nginx_annotation(ingress, "use-regex").and_then(parse_flag) == Some(true)
                    || nginx_annotation(ingress, "rewrite-target").is_some())
        })
    };
    let text = path["path"].text();
    Some(match path["pathType"].text() {
        "Exact" if has_expressions() => (
            Effect::Differs,
            "stays exact unless it has an access rule; on a host with use-regex or \
             rewrite-target, ingress-nginx also matches longer paths; use Prefix to match them",
        ),
        "Prefix" if text.len() > 1 && text.ends_with('/') && !has_expressions() => (
            Effect::Note,
            "also matches without its trailing slash, while ingress-nginx redirects such a \
             request",
        ),
        "ImplementationSpecific" if text.ends_with("/*") && !has_expressions() => (
            Effect::Differs,
            "is a prefix in Skiff, but ingress-nginx matches the * literally; remove the * or \
             the whole path",
        ),
        _ => return None,
    })
}
