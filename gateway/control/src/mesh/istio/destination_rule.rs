//! Translates DestinationRules, and finds the DestinationRules that apply to a Service.

use std::sync::Arc;

use serde_json::{Value, json};
use skiff_api::mesh::ISTIO_ROOT_NAMESPACE;
use skiff_api::untyped::Place as _;
use skiff_gateway_dataplane::table::{ConfigResult, Policy, Upstream, invalid};

use super::ConfigWithWarnings;
use super::fields::{
    HostPattern, WarningCollector, client_namespaces, compile_policy_spec, duration_as_millis_text,
    parse_duration, positive_number,
};
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
use crate::memo::{PerObjectConfigCache, Reader};
use crate::mesh::attachment::{Selector, parse_selector};

pub(super) struct DestinationRule {
    pub(super) host: HostPattern,
    pub(super) spec: Value,
}

/// The DestinationRules for one Service, oldest first. The subsets of all rules are available, but
/// only the first `trafficPolicy` is used.
pub(crate) struct ServiceDestinationRules<'a>(pub(super) Vec<(&'a ObjectKey, &'a DestinationRule)>);

pub(super) fn plan_destination_rule(
    reader: &Reader<'_>,
    spec: &Value,
    report: &mut WarningCollector,
) -> Option<DestinationRule> {
    if report.report_unknown_fields("spec.workloadSelector", "the whole rule is ignored") {
        return None;
    }
    let host =
        HostPattern::parse_and_warn_if_missing(reader, "spec.host", spec["host"].text(), report)?;
    let own_namespace = &*reader.subject.namespace;
    if own_namespace != host.namespace && own_namespace != ISTIO_ROOT_NAMESPACE {
        let consequence = format!("only the routes in namespace {own_namespace} use the rule");
        report.add_unsupported_field("spec.host in another namespace", &consequence);
    } else if client_namespaces(reader.subject, spec, own_namespace).is_some() {
        report.add_unsupported_field(
            "spec.exportTo",
            "the rule applies to the clients of all namespaces",
        );
    }
    report_policy_problems(&spec["trafficPolicy"], "spec.trafficPolicy", report);
    for (index, subset) in spec["subsets"].list().iter().enumerate() {
        report_policy_problems(
            &subset["trafficPolicy"],
            &format!("spec.subsets[{index}].trafficPolicy"),
            report,
        );
    }
    Some(DestinationRule { host, spec: spec.clone() })
}

impl<'a> ServiceDestinationRules<'a> {
    /// Finds the DestinationRules with the most specific host for `service`.
    ///
    /// The function searches three namespaces in order: the namespace of `reader.subject`, the
    /// Service's namespace, and `istio-system`. It uses the first namespace that has a matching
    /// DestinationRule.
    pub(super) fn find_for_service(
        all: &'a PerObjectConfigCache<ConfigWithWarnings<DestinationRule>>,
        reader: &Reader<'_>,
        service: &ObjectKey,
    ) -> Self {
        let narrowest = |namespace: &str| {
            let plans = all
                .list_and_record_dependency(reader, Kind::DestinationRule, namespace)
                .into_iter();
            let rules = plans.filter_map(|(key, plan)| Some((key, plan.result.as_deref()?)));
            let mut rules =
                Vec::from_iter(rules.filter(|(_, rule)| rule.host.matches_service(service)));
            let least = rules.iter().map(|(_, rule)| rule.host.wildcard_count()).min()?;
            rules.retain(|(_, rule)| rule.host.wildcard_count() == least);
            Some(rules)
        };
        let namespaces = [&*reader.subject.namespace, &*service.namespace, ISTIO_ROOT_NAMESPACE];
        Self(namespaces.into_iter().find_map(narrowest).unwrap_or_default())
    }

    /// A subset is a named group of a Service's pods, which a DestinationRule defines by labels.
    /// This returns the labels of `subset`, or `None` if no DestinationRule defines it. An empty
    /// name selects all pods.
    pub(super) fn subset_selector(&self, subset: &str) -> Option<Selector> {
        let found = self.find_subset(subset).map(|(_, spec)| parse_selector(&spec["labels"]));
        found.or(subset.is_empty().then(Selector::new))
    }

    /// Builds the policy for one port and one subset of the Service, from the `trafficPolicy` of
    /// the DestinationRules. A subset is a named group of the Service's pods. Returns `None` if no
    /// settings apply.
    ///
    /// An entry in `portLevelSettings` replaces the general settings completely. A subset's own
    /// `trafficPolicy` replaces only the fields that it contains, such as `loadBalancer`.
    pub(crate) fn policy_for_subset(&self, port: u16, subset: &str) -> Option<Arc<Policy>> {
        let mut specs = self.0.iter().map(|(key, rule)| (*key, &rule.spec));
        let general = specs.find(|(_, spec)| !spec["trafficPolicy"].is_null());
        let mut name = None;
        let mut settings = json!({});
        for (key, spec) in general.into_iter().chain(self.find_subset(subset)) {
            let policy = &spec["trafficPolicy"];
            let mut ports = policy["portLevelSettings"].list().iter();
            let port_settings =
                ports.find(|entry| entry["port"]["number"] == port).unwrap_or(policy);
            for (section, value) in port_settings.entries() {
                name = Some(key);
                settings.put(&[section], value.clone());
            }
        }
        Some(Arc::new(compile_traffic_policy(name?.to_string(), &settings)))
    }

    /// Combines all settings for one backend of a route into a policy that applies only to
    /// `upstream`. The settings from Istio's DestinationRules come first. They are followed by the
    /// policies in `native`, which come from Skiff's own TrafficPolicies.
    pub(crate) fn policy_for_upstream(
        &self,
        upstream: &Upstream,
        port: u16,
        subset: &str,
        native: Vec<Arc<Policy>>,
    ) -> ConfigResult<Option<Arc<Policy>>> {
        let rule_policy = self.policy_for_subset(port, subset);
        if let Some(Policy { name, invalid: Some(error), .. }) = rule_policy.as_deref() {
            return Err(invalid!("{name}: {error}"));
        }
        let policies = Vec::from_iter(rule_policy.into_iter().chain(native));
        Ok((!policies.is_empty()).then(|| Policy::for_upstream(&upstream.name, policies)))
    }

    fn find_subset(&self, name: &str) -> Option<(&'a ObjectKey, &'a Value)> {
        self.0.iter().find_map(|(key, rule)| {
            Some((*key, rule.spec["subsets"].list().iter().find(|subset| subset["name"] == name)?))
        })
    }
}

/// Reports the values in a `trafficPolicy` that are invalid or that the mesh does not support.
fn report_policy_problems(policy: &Value, path: &str, report: &mut WarningCollector) {
    if policy["loadBalancer"]["simple"] == "PASSTHROUGH" {
        report.add_unsupported_field(
            &format!("{path}.loadBalancer.simple PASSTHROUGH"),
            "it is ignored",
        );
    }
    if policy["tls"]["mode"] == "DISABLE" {
        report.add_unsupported_field(
            &format!("{path}.tls.mode DISABLE"),
            "mesh members keep using mutual TLS",
        );
    }
    if let Some(error) = compile_traffic_policy(String::new(), policy).invalid {
        report.add_invalid_field(path, &error.message, "calls to this destination fail");
    }
    for (index, port) in policy["portLevelSettings"].list().iter().enumerate() {
        report_policy_problems(port, &format!("{path}.portLevelSettings[{index}]"), report);
    }
}

fn compile_traffic_policy(name: String, settings: &Value) -> Policy {
    let tcp = &settings["connectionPool"]["tcp"];
    let http = &settings["connectionPool"]["http"];
    let pool = settings.get("connectionPool").map(|_| {
        json!({
            "maxConnections": positive_number(&tcp["maxConnections"]),
            "maxPending": positive_number(&http["http1MaxPendingRequests"]),
            "maxRequests": positive_number(&http["http2MaxRequests"]),
            "maxRequestsPerConnection": positive_number(&http["maxRequestsPerConnection"]),
        })
    });
    let spec = json!({
        "connectionPool": pool,
        "loadBalancer": convert_load_balancer(&settings["loadBalancer"]),
        "outlierDetection": settings.get("outlierDetection").and_then(convert_outlier_detection),
    });
    let mut policy = compile_policy_spec(name, spec);
    let delivery = &mut policy.delivery;
    delivery.connect_timeout = parse_duration(&tcp["connectTimeout"]);
    delivery.retry_budget_percent = settings
        .get("retryBudget")
        .map(|budget| budget["percent"].as_f64().unwrap_or(20.).ceil() as u32);
    // The mesh does not support the TLS modes `SIMPLE` and `MUTUAL`, so make the policy invalid. If
    // `tls.mode` were ignored, the mesh would send plain text where the user wants encryption.
    if let mode @ ("SIMPLE" | "MUTUAL") = settings["tls"]["mode"].text() {
        policy.invalid = Some(invalid!("tls.mode {mode} is not supported, only ISTIO_MUTUAL"));
    }
    policy
}

fn convert_load_balancer(spec: &Value) -> Option<Value> {
    let hash = &spec["consistentHash"];
    let named = [
        ("http", &hash["httpHeaderName"]),
        ("cookie", &hash["httpCookie"]["name"]),
        ("arg", &hash["httpQueryParameterName"]),
    ];
    let key = named.iter().find_map(|(part, name)| Some(format!("${{{part}_{}}}", name.as_str()?)));
    let key = key.or((hash["useSourceIp"] == true).then(|| "$remote_addr".into()));
    let kind = match spec["simple"].text() {
        _ if key.is_some() => "ConsistentHash",
        "ROUND_ROBIN" => "RoundRobin",
        "LEAST_REQUEST" | "LEAST_CONN" => "LeastRequest",
        "RANDOM" => "Random",
        _ => return None,
    };
    Some(json!({"type": kind, "key": key}))
}

/// Converts Istio's `outlierDetection` into that of a TrafficPolicy. Istio has two thresholds, but
/// the mesh has only one failure counter for each endpoint, so the lower threshold is used.
fn convert_outlier_detection(spec: &Value) -> Option<Value> {
    let gateway_error_limit = positive_number(&spec["consecutiveGatewayErrors"])
        .or(positive_number(&spec["consecutiveErrors"]));
    let server_error_limit = spec.get("consecutive5xxErrors").map_or(Some(5), positive_number);
    let failures = server_error_limit.into_iter().chain(gateway_error_limit).min()?;
    Some(json!({
        "consecutiveFailures": failures,
        "onlyGatewayErrors": server_error_limit != Some(failures),
        "ejectFor": duration_as_millis_text(&spec["baseEjectionTime"]),
        "maxPercent": positive_number(&spec["maxEjectionPercent"]).unwrap_or(10).min(100),
    }))
}
