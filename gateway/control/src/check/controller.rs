//! Simulates moving the IngressClasses and the ConfigMap of ingress-nginx to Skiff, and reports
//! each step that the user has to take.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use skiff_api::gateway::{CLASS, CONTROLLER, DEFAULT_CLASS_ANNOTATION};
use skiff_api::meta;
use skiff_api::untyped::Place as _;

use super::cluster::{DUPLICATE_MESSAGE, SimulatedCluster, ingress_class_name};
use super::{Effect, Name, Report};
use crate::isolation::audience::SOURCE_RANGES_ANNOTATION;
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
use crate::settings::Settings;

/// In common installations, the name of ingress-nginx's settings ConfigMap ends with one of these
/// suffixes.
const SETTINGS_NAME_SUFFIXES: &str = "ingress-nginx-controller nginx-ingress-controller nginx-configuration \
    nginx-load-balancer-conf nginx-load-balancer-microk8s-conf";
/// ingress-nginx lists its TCP and UDP ports in ConfigMaps. Their names end with one of these
/// suffixes.
const STREAM_NAME_SUFFIXES: &str = "tcp-services udp-services ingress-nginx-tcp ingress-nginx-udp";

/// Makes Skiff the controller of ingress-nginx's IngressClasses, and reports each of these classes.
pub(super) fn adopt_nginx_classes(cluster: &mut SimulatedCluster<'_>, report: &mut Report) {
    let is_nginx = |ingress_class: &Value| {
        let controller = ingress_class["spec"]["controller"].text();
        controller.starts_with("k8s.io/") && controller.contains("nginx")
    };
    let defined =
        cluster.list(Kind::IngressClass).filter(|(_, ingress_class)| is_nginx(ingress_class));
    let mut classes = BTreeSet::from_iter(defined.map(|(key, _)| key.clone()));
    // An Ingress may use an IngressClass that the user has not supplied for the check. Assume that
    // such a class belongs to ingress-nginx if its name or the Ingress's annotations contain
    // "nginx".
    classes.extend(cluster.list(Kind::Ingress).filter_map(|(_, ingress)| {
        let name = ingress_class_name(ingress)
            .filter(|name| !["nginx", CLASS].contains(&name.as_str()))?;
        let key = ObjectKey::new(Kind::IngressClass, "", &name);
        let mentions_nginx =
            format!("{name}{}", ingress["metadata"]["annotations"]).contains("nginx");
        (mentions_nginx && !cluster.objects.contains_key(&key)).then_some(key)
    }));
    for key in classes {
        let (effect, more) = match &*key.name {
            "nginx" => (Effect::Note, ", or is deleted"),
            _ => (
                Effect::Differs,
                "; all classes share one address, so give internal hosts an allowlist-source-range",
            ),
        };
        let message = format!(
            "Skiff serves the Ingresses of this class once the class is created with the \
             controller {CONTROLLER}{more}"
        );
        report.add_migration_finding(&key, effect, "OtherClass", &message);
        cluster.objects.entry(key).or_default().put(&["spec", "controller"], CONTROLLER);
    }
    // The API server gives the default class to new Ingresses that have no class, so do the same
    // here.
    let is_default = |ingress_class: &Value| {
        meta::annotation(ingress_class, DEFAULT_CLASS_ANNOTATION) == Some("true")
    };
    let default =
        cluster.list(Kind::IngressClass).find(|(_, ingress_class)| is_default(ingress_class));
    let Some(default) = default.map(|(key, _)| key.name.clone()) else { return };
    for (key, object) in &mut cluster.objects {
        if key.kind == Kind::Ingress
            && ingress_class_name(object).is_none()
            && meta::uid(object).is_empty()
        {
            object.put(&["spec", "ingressClassName"], &*default);
        }
    }
}

/// Checks the settings of ingress-nginx, and reports which of them must be copied to Skiff's
/// ConfigMap. If the input lacks Skiff's ConfigMap, the first ConfigMap of ingress-nginx is used
/// instead.
pub(super) fn simulate_copying_nginx_settings(
    cluster: &mut SimulatedCluster<'_>,
    report: &mut Report,
) {
    let skiff_key = Settings::key();
    let given = cluster.input.config_map.as_ref();
    let maps = match given.map(|name| ObjectKey::new(Kind::ConfigMap, &name.namespace, &name.name))
    {
        Some(given) => BTreeSet::from([given]),
        None => find_nginx_config_maps(cluster, SETTINGS_NAME_SUFFIXES, &["configmap"], report),
    };
    for key in [&skiff_key].into_iter().chain(&maps) {
        let Some(map) = cluster.objects.get(key).cloned() else { continue };
        let mut copies =
            cluster.input.objects.iter().filter(|object| Name::of(object) == Name::from(key));
        if copies.next().is_some_and(|first| copies.any(|copy| copy["data"] != first["data"])) {
            report.add_migration_finding(key, Effect::Ignored, "Duplicate", DUPLICATE_MESSAGE);
        }
        let settings = Settings::new(&map, &Value::Null);
        for warning in &settings.warnings {
            report.add_warning(key, warning);
        }
        let current = cluster.objects.get(&skiff_key);
        let is_copied =
            |name: &str| current.is_some_and(|current| current["data"][name] == map["data"][name]);
        let uncopied = join_config_map_keys(&map, |name| {
            settings.text_or_empty(name).is_some() && !is_copied(name)
        });
        if !uncopied.is_empty() {
            let effect = if current.is_some() { Effect::Differs } else { Effect::Note };
            report.add_migration_finding(
                key,
                effect,
                "SettingsNotCopied",
                &format!(
                    "Skiff reads its settings only from {skiff_key}; copy these keys there: \
                     {uncopied}"
                ),
            );
        }
        cluster.objects.entry(skiff_key.clone()).or_insert(json!({"data": map["data"]}));
    }
    if let Some(is_on) = cluster.input.nginx_defaults {
        cluster.override_setting("ingress-nginx-defaults", is_on.to_string());
    }
    report_ignored_flags(cluster, report);
    report_restricted_services(cluster, report);
}

/// A Service in front of ingress-nginx may accept only certain clients, for example through
/// `loadBalancerSourceRanges`. This function reports such Services. Skiff's gateway does not apply
/// this restriction, so websites that rely on it would become open to everyone.
fn report_restricted_services(cluster: &SimulatedCluster<'_>, report: &mut Report) {
    for (key, service) in cluster.list(Kind::Service) {
        let selector = service["spec"]["selector"].to_string();
        let mut annotations = service["metadata"]["annotations"].entries();
        let is_restricted = !service["spec"]["loadBalancerSourceRanges"].list().is_empty()
            || annotations.any(|(name, value)| {
                name.ends_with("source-ranges")
                    || (name.contains("internal") && value.text() != "false")
                    || value.text().eq_ignore_ascii_case("internal")
            });
        if is_restricted && selector.contains("nginx") && selector.contains("ingress") {
            let message = format!(
                "the Service is internal or has loadBalancerSourceRanges, but by default Skiff's \
                 gateway accepts every client on all nodes; annotate the IngressClass {CLASS} with \
                 skiff.dev/service-type=ClusterIP to admit only pods and nodes, or with \
                 {SOURCE_RANGES_ANNOTATION}=RANGES to admit these clients too, or give single \
                 Ingresses the annotation allowlist-source-range"
            );
            report.add_migration_finding(key, Effect::Ignored, "SourceRangesIgnored", &message);
        }
    }
}

fn report_ignored_flags(cluster: &SimulatedCluster<'_>, report: &mut Report) {
    let streams = ["tcp-services-configmap", "udp-services-configmap"];
    for key in find_nginx_config_maps(cluster, STREAM_NAME_SUFFIXES, &streams, report) {
        let ports = cluster
            .objects
            .get(&key)
            .map(|map| join_config_map_keys(map, |_| true))
            .unwrap_or_default();
        if !ports.is_empty() {
            let message = format!(
                "Skiff does not open these ports: {ports}; use a TCPRoute, a UDPRoute or a \
                 LoadBalancer Service"
            );
            report.add_migration_finding(&key, Effect::Ignored, "SettingIgnored", &message);
        }
    }
    let settings = cluster.objects.get(&Settings::key()).unwrap_or(&Value::Null);
    for (workload, flag, value) in nginx_controller_flags(cluster) {
        let advice = match flag {
            "default-ssl-certificate" if settings["data"][flag].is_null() => {
                "use the gateway's setting with the same name"
            }
            "default-backend-service" => {
                "use defaultBackend, and the annotation default-backend for error pages"
            }
            "annotations-prefix"
                if !["nginx.ingress.kubernetes.io", "ingress.kubernetes.io"].contains(&value) =>
            {
                "rename the annotations to nginx.ingress.kubernetes.io, or their access rules \
                 are lost"
            }
            "watch-namespace" | "watch-namespace-selector" => "Skiff serves all namespaces",
            "http-port" | "https-port" if !["80", "443"].contains(&value) => {
                "use a Gateway to listen on other ports"
            }
            _ => continue,
        };
        let message = format!("--{flag}={value} has no effect; {advice}");
        report.add_migration_finding(Name::of(workload), Effect::Ignored, "FlagIgnored", &message);
    }
}

/// Finds ConfigMaps in two ways: the name ends with one of `suffixes`, or one of the flags in
/// `flag_names` refers to the ConfigMap. Reports the ConfigMaps that are absent from the input.
fn find_nginx_config_maps(
    cluster: &SimulatedCluster<'_>,
    suffixes: &str,
    flag_names: &[&str],
    report: &mut Report,
) -> BTreeSet<ObjectKey> {
    let all = cluster.list(Kind::ConfigMap).map(|(key, _)| key.clone());
    let mut keys = BTreeSet::from_iter(
        all.filter(|key| suffixes.split(' ').any(|end| key.name.ends_with(end))),
    );
    for (workload, flag, value) in nginx_controller_flags(cluster) {
        let value = value.replace("$(POD_NAMESPACE)", meta::namespace(workload));
        let named = value.split_once('/').filter(|_| flag_names.contains(&flag));
        keys.extend(
            named.map(|(namespace, name)| ObjectKey::new(Kind::ConfigMap, namespace, name)),
        );
    }
    report.absent.extend(
        keys.iter().filter(|key| cluster.is_not_supplied_but_may_exist(key)).map(Name::from),
    );
    keys
}

/// Returns the command-line flags of ingress-nginx's containers. Each tuple contains the workload,
/// the flag's name and the flag's value.
fn nginx_controller_flags<'a>(
    cluster: &SimulatedCluster<'a>,
) -> Vec<(&'a Value, &'a str, &'a str)> {
    let mut flags = Vec::new();
    for workload in &cluster.input.objects {
        for container in workload["spec"]["template"]["spec"]["containers"].list() {
            let words = container["command"].list().iter().chain(container["args"].list());
            let words = words.flat_map(|word| word.text().splitn(2, '='));
            let words = Vec::from_iter(
                words.skip_while(|word| !word.ends_with("/nginx-ingress-controller")),
            );
            flags.extend(
                words
                    .windows(2)
                    .filter_map(|pair| Some((workload, pair[0].strip_prefix("--")?, pair[1]))),
            );
        }
    }
    flags
}

/// Returns the keys of a ConfigMap that `is_wanted` accepts, joined by commas.
fn join_config_map_keys(map: &Value, is_wanted: impl Fn(&str) -> bool) -> String {
    let names = map["data"].entries().map(|(name, _)| name.as_str());
    Vec::from_iter(names.filter(|name| is_wanted(name))).join(", ")
}
