//! Translates DestinationRules, and finds the DestinationRules that apply to a Service.

use std::sync::Arc;

use serde_json::{Value, json};
use skiff_api::mesh::ISTIO_ROOT_NAMESPACE;
use skiff_gateway_dataplane::table::{ConfigError, ConfigResult, Policy, Upstream, invalid};

use super::ConfigWithWarnings;
use super::fields::{
    HostPattern, WarningCollector, client_namespaces, compile_policy_spec, duration_as_millis_text,
    parse_duration, positive_number,
};
use crate::kind::{Kind, ObjectKey};
use crate::memo::{PerObjectConfigCache, Reader};
use crate::mesh::attachment::Selector;
use crate::resources::Object;
use crate::resources::istio::TlsMode;
use crate::resources::istio::destination_rule::{
    ConnectionPool, DestinationRuleSpec, LoadBalancer, OutlierDetection, RetryBudget, Subset,
    TrafficSettings,
};

const CALLS_FAIL: &str = "calls to this destination fail";

pub(super) struct DestinationRule {
    pub(super) host: HostPattern,
    pub(super) spec: DestinationRuleSpec,
    /// The error for a field that could not be decoded. It makes all calls to the host fail.
    pub(super) wrong_type: Option<ConfigError>,
}

/// The sections of one or several `trafficPolicy` fields that apply to a call.
#[derive(Clone, Copy, Default)]
struct Sections<'a> {
    load_balancer: Option<&'a LoadBalancer>,
    connection_pool: Option<&'a ConnectionPool>,
    outlier_detection: Option<&'a OutlierDetection>,
    tls: Option<&'a TlsMode>,
    retry_budget: Option<&'a RetryBudget>,
}

impl<'a> Sections<'a> {
    /// Replaces the sections that `settings` contains, and keeps the others.
    fn overridden_by(self, settings: &'a TrafficSettings) -> Self {
        Self {
            load_balancer: settings.load_balancer.as_ref().or(self.load_balancer),
            connection_pool: settings.connection_pool.as_ref().or(self.connection_pool),
            outlier_detection: settings.outlier_detection.as_ref().or(self.outlier_detection),
            tls: settings.tls.as_ref().or(self.tls),
            retry_budget: settings.retry_budget.as_ref().or(self.retry_budget),
        }
    }
}

/// The DestinationRules for one Service, oldest first. The subsets of all rules are available, but
/// only the first `trafficPolicy` is used.
pub(crate) struct ServiceDestinationRules<'a>(pub(super) Vec<(&'a ObjectKey, &'a DestinationRule)>);

pub(super) fn plan_destination_rule(
    reader: &Reader<'_>,
    object: Object<DestinationRuleSpec>,
    report: &mut WarningCollector,
) -> Option<DestinationRule> {
    let wrong_type = object.check_types().err();
    let spec = object.spec;
    if report.report_unknown_fields("spec.workloadSelector", "the whole rule is ignored") {
        return None;
    }
    let host = HostPattern::parse_and_warn_if_missing(reader, "spec.host", &spec.host, report)?;
    let own_namespace = &*reader.subject.namespace;
    if own_namespace != host.namespace && own_namespace != ISTIO_ROOT_NAMESPACE {
        let consequence = format!("only the routes in namespace {own_namespace} use the rule");
        report.add_unsupported_field("spec.host in another namespace", &consequence);
    } else if client_namespaces(reader.subject, &spec.export_to, own_namespace).is_some() {
        report.add_unsupported_field(
            "spec.exportTo",
            "the rule applies to the clients of all namespaces",
        );
    }
    if let Some(error) = &wrong_type {
        report.add_warning("InvalidField", format!("{error}; {CALLS_FAIL}"));
    }
    if let Some(policy) = &spec.traffic_policy {
        report_policy_problems(policy, "spec.trafficPolicy", report);
    }
    for (index, subset) in spec.subsets.iter().enumerate() {
        if let Some(policy) = &subset.traffic_policy {
            report_policy_problems(policy, &format!("spec.subsets[{index}].trafficPolicy"), report);
        }
    }
    Some(DestinationRule { host, spec, wrong_type })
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
        let found = self.find_subset(subset).map(|(_, spec)| spec.labels.clone());
        found.or(subset.is_empty().then(Selector::new))
    }

    /// Builds the policy for one port and one subset of the Service, from the `trafficPolicy` of
    /// the DestinationRules. A subset is a named group of the Service's pods. Returns `None` if no
    /// settings apply.
    ///
    /// An entry in `portLevelSettings` replaces the general settings completely. A subset's own
    /// `trafficPolicy` replaces only the fields that it contains, such as `loadBalancer`.
    pub(crate) fn policy_for_subset(&self, port: u16, subset: &str) -> Option<Arc<Policy>> {
        if let Some((key, rule)) = self.0.iter().find(|(_, rule)| rule.wrong_type.is_some()) {
            let invalid = rule.wrong_type.clone();
            return Some(Arc::new(Policy { name: key.to_string(), invalid, ..Policy::default() }));
        }
        let general =
            self.0.iter().find_map(|(key, rule)| Some((*key, rule.spec.traffic_policy.as_ref()?)));
        let of_subset = self
            .find_subset(subset)
            .and_then(|(key, subset)| Some((key, subset.traffic_policy.as_ref()?)));
        let mut name = None;
        let mut sections = Sections::default();
        for (key, policy) in general.into_iter().chain(of_subset) {
            let mut ports = policy.port_level_settings.iter();
            let settings = ports.find(|entry| entry.port.number == Some(port)).unwrap_or(policy);
            name = Some(key);
            sections = sections.overridden_by(settings);
        }
        Some(Arc::new(compile_traffic_policy(name?.to_string(), sections)))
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

    fn find_subset(&self, name: &str) -> Option<(&'a ObjectKey, &'a Subset)> {
        self.0.iter().find_map(|(key, rule)| {
            Some((*key, rule.spec.subsets.iter().find(|subset| subset.name == name)?))
        })
    }
}

/// Reports the values in a `trafficPolicy` that are invalid or that the mesh does not support.
fn report_policy_problems(policy: &TrafficSettings, path: &str, report: &mut WarningCollector) {
    if policy.load_balancer.as_ref().is_some_and(|balancer| balancer.simple == "PASSTHROUGH") {
        report.add_unsupported_field(
            &format!("{path}.loadBalancer.simple PASSTHROUGH"),
            "it is ignored",
        );
    }
    if policy.tls.as_ref().is_some_and(|tls| tls.mode == "DISABLE") {
        report.add_unsupported_field(
            &format!("{path}.tls.mode DISABLE"),
            "mesh members keep using mutual TLS",
        );
    }
    let sections = Sections::default().overridden_by(policy);
    if let Some(error) = compile_traffic_policy(String::new(), sections).invalid {
        report.add_invalid_field(path, &error.message, CALLS_FAIL);
    }
    for (index, port) in policy.port_level_settings.iter().enumerate() {
        report_policy_problems(port, &format!("{path}.portLevelSettings[{index}]"), report);
    }
}

fn compile_traffic_policy(name: String, sections: Sections<'_>) -> Policy {
    let pool = sections.connection_pool.map(|ConnectionPool { tcp, http }| {
        json!({
            "maxConnections": positive_number(tcp.max_connections),
            "maxPending": positive_number(http.http1_max_pending_requests),
            "maxRequests": positive_number(http.http2_max_requests),
            "maxRequestsPerConnection": positive_number(http.max_requests_per_connection),
        })
    });
    let spec = json!({
        "connectionPool": pool,
        "loadBalancer": sections.load_balancer.and_then(convert_load_balancer),
        "outlierDetection": sections.outlier_detection.and_then(convert_outlier_detection),
    });
    let mut policy = compile_policy_spec(name, spec);
    let delivery = &mut policy.delivery;
    delivery.connect_timeout =
        sections.connection_pool.and_then(|pool| parse_duration(&pool.tcp.connect_timeout));
    delivery.retry_budget_percent =
        sections.retry_budget.map(|budget| budget.percent.unwrap_or(20.).ceil() as u32);
    // The mesh does not support the TLS modes `SIMPLE` and `MUTUAL`, so make the policy invalid. If
    // `tls.mode` were ignored, the mesh would send plain text where the user wants encryption.
    if let Some(mode @ ("SIMPLE" | "MUTUAL")) = sections.tls.map(|tls| tls.mode.as_str()) {
        policy.invalid = Some(invalid!("tls.mode {mode} is not supported, only ISTIO_MUTUAL"));
    }
    policy
}

fn convert_load_balancer(spec: &LoadBalancer) -> Option<Value> {
    let hash = &spec.consistent_hash;
    let named = [
        ("http", &hash.http_header_name),
        ("cookie", &hash.http_cookie.name),
        ("arg", &hash.http_query_parameter_name),
    ];
    let key =
        named.iter().find_map(|(part, name)| Some(format!("${{{part}_{}}}", name.as_deref()?)));
    let key = key.or(hash.use_source_ip.then(|| "$remote_addr".into()));
    let kind = match spec.simple.as_str() {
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
fn convert_outlier_detection(spec: &OutlierDetection) -> Option<Value> {
    let gateway_error_limit = positive_number(spec.consecutive_gateway_errors)
        .or(positive_number(spec.consecutive_errors));
    let server_error_limit = spec.consecutive_5xx_errors.map_or(Some(5), positive_number);
    let failures = server_error_limit.into_iter().chain(gateway_error_limit).min()?;
    Some(json!({
        "consecutiveFailures": failures,
        "onlyGatewayErrors": server_error_limit != Some(failures),
        "ejectFor": duration_as_millis_text(&spec.base_ejection_time),
        "maxPercent": positive_number(spec.max_ejection_percent).unwrap_or(10).min(100),
    }))
}
