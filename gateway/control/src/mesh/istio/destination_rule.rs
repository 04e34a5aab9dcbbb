//! Translates DestinationRules, and finds those of a Service.

use std::sync::Arc;

use serde_json::{Value, json};
use skiff_api::untyped::Place as _;
use skiff_gateway::table::{ConfigResult, Policy, Upstream, invalid};

use super::Plan;
use super::fields::{Host, ROOT_NAMESPACE, Report, audience, duration, millis, native, positive};
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::memo::{Memos, Reader};
use crate::mesh::attachment::{Selector, selector};

pub(super) struct DestinationRule {
    pub(super) host: Host,
    pub(super) spec: Value,
}

/// The rules for one Service, oldest first. Their subsets add up, and the first policy counts.
pub(crate) struct Rules<'a>(pub(super) Vec<(&'a Key, &'a DestinationRule)>);

pub(super) fn plan(
    reader: &Reader<'_>,
    spec: &Value,
    report: &mut Report,
) -> Option<DestinationRule> {
    if report.has_unknown("spec.workloadSelector", "the whole rule is ignored") {
        return None;
    }
    let host = Host::existing(reader, "spec.host", spec["host"].text(), report)?;
    let own = &*reader.subject.namespace;
    if own != host.namespace && own != ROOT_NAMESPACE {
        let consequence = format!("only the routes of {own} use the rule");
        report.unsupported("spec.host in another namespace", &consequence);
    } else if audience(reader.subject, spec, own).is_some() {
        report.unsupported("spec.exportTo", "the rule applies to the clients of all namespaces");
    }
    check(&spec["trafficPolicy"], "spec.trafficPolicy", report);
    for (index, subset) in spec["subsets"].list().iter().enumerate() {
        check(&subset["trafficPolicy"], &format!("spec.subsets[{index}].trafficPolicy"), report);
    }
    Some(DestinationRule { host, spec: spec.clone() })
}

impl<'a> Rules<'a> {
    /// Searches the reader's own namespace, then the Service's, then the root namespace.
    pub(super) fn of(
        all: &'a Memos<Plan<DestinationRule>>,
        reader: &Reader<'_>,
        service: &Key,
    ) -> Self {
        let narrowest = |namespace: &str| {
            let plans = all.read_all(reader, Kind::DestinationRule, namespace).into_iter();
            let rules = plans.filter_map(|(key, plan)| Some((key, plan.result.as_deref()?)));
            let mut rules = Vec::from_iter(rules.filter(|(_, rule)| rule.host.covers(service)));
            let least = rules.iter().map(|(_, rule)| rule.host.width()).min()?;
            rules.retain(|(_, rule)| rule.host.width() == least);
            Some(rules)
        };
        let namespaces = [&*reader.subject.namespace, &*service.namespace, ROOT_NAMESPACE];
        Self(namespaces.into_iter().find_map(narrowest).unwrap_or_default())
    }

    /// The labels of a subset's pods. The empty name stands for all pods.
    pub(super) fn selector(&self, subset: &str) -> Option<Selector> {
        let found = self.subset(subset).map(|(_, spec)| selector(&spec["labels"]));
        found.or(subset.is_empty().then(Selector::new))
    }

    /// A port's settings replace the general ones whole, and a subset's replace them by section.
    pub(crate) fn policy(&self, port: u16, subset: &str) -> Option<Arc<Policy>> {
        let mut specs = self.0.iter().map(|(key, rule)| (*key, &rule.spec));
        let general = specs.find(|(_, spec)| !spec["trafficPolicy"].is_null());
        let mut name = None;
        let mut settings = json!({});
        for (key, spec) in general.into_iter().chain(self.subset(subset)) {
            let policy = &spec["trafficPolicy"];
            let mut ports = policy["portLevelSettings"].list().iter();
            let own = ports.find(|it| it["port"]["number"] == port).unwrap_or(policy);
            for (section, value) in own.entries() {
                name = Some(key);
                settings.put(&[section], value.clone());
            }
        }
        Some(Arc::new(compile(name?.to_string(), &settings)))
    }

    /// Wraps the settings for a route's backend, before the `native` ones of TrafficPolicies.
    pub(crate) fn towards(
        &self,
        upstream: &Upstream,
        port: u16,
        subset: &str,
        native: Vec<Arc<Policy>>,
    ) -> ConfigResult<Option<Arc<Policy>>> {
        let own = self.policy(port, subset);
        if let Some(Policy { name, invalid: Some(error), .. }) = own.as_deref() {
            return Err(invalid!("{name}: {error}"));
        }
        let all = Vec::from_iter(own.into_iter().chain(native));
        Ok((!all.is_empty()).then(|| Policy::for_upstream(&upstream.name, all)))
    }

    fn subset(&self, name: &str) -> Option<(&'a Key, &'a Value)> {
        self.0.iter().find_map(|(key, rule)| {
            Some((*key, rule.spec["subsets"].list().iter().find(|it| it["name"] == name)?))
        })
    }
}

/// Reports the values of a traffic policy that the mesh does not obey.
fn check(policy: &Value, path: &str, report: &mut Report) {
    if policy["loadBalancer"]["simple"] == "PASSTHROUGH" {
        report.unsupported(&format!("{path}.loadBalancer.simple PASSTHROUGH"), "it is ignored");
    }
    if policy["tls"]["mode"] == "DISABLE" {
        report.unsupported(&format!("{path}.tls.mode DISABLE"), "members keep using mutual TLS");
    }
    if let Some(error) = compile(String::new(), policy).invalid {
        report.invalid(path, &error, "calls to this destination fail");
    }
    for (index, port) in policy["portLevelSettings"].list().iter().enumerate() {
        check(port, &format!("{path}.portLevelSettings[{index}]"), report);
    }
}

fn compile(name: String, settings: &Value) -> Policy {
    let tcp = &settings["connectionPool"]["tcp"];
    let http = &settings["connectionPool"]["http"];
    let pool = settings.get("connectionPool").map(|_| {
        json!({
            "maxConnections": positive(&tcp["maxConnections"]),
            "maxPending": positive(&http["http1MaxPendingRequests"]),
            "maxRequests": positive(&http["http2MaxRequests"]),
            "maxRequestsPerConnection": positive(&http["maxRequestsPerConnection"]),
        })
    });
    let spec = json!({
        "connectionPool": pool,
        "loadBalancer": balancer(&settings["loadBalancer"]),
        "outlierDetection": settings.get("outlierDetection").and_then(ejection),
    });
    let mut policy = native(name, spec);
    let delivery = &mut policy.traffic_mut().delivery;
    delivery.connect_timeout = duration(&tcp["connectTimeout"]);
    delivery.retry_budget_percent =
        settings.get("retryBudget").map(|it| it["percent"].as_f64().unwrap_or(20.).ceil() as u32);
    // Ignoring it would send in plain what the user wants encrypted.
    if let mode @ ("SIMPLE" | "MUTUAL") = settings["tls"]["mode"].text() {
        policy.invalid = Some(format!("tls.mode {mode} is not supported, only ISTIO_MUTUAL"));
    }
    policy
}

fn balancer(spec: &Value) -> Option<Value> {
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

/// An endpoint has one counter, so the lower of the two thresholds counts.
fn ejection(spec: &Value) -> Option<Value> {
    let of_gateway =
        positive(&spec["consecutiveGatewayErrors"]).or(positive(&spec["consecutiveErrors"]));
    let of_all = spec.get("consecutive5xxErrors").map_or(Some(5), positive);
    let failures = of_all.into_iter().chain(of_gateway).min()?;
    Some(json!({
        "consecutiveFailures": failures,
        "onlyGatewayErrors": of_all != Some(failures),
        "ejectFor": millis(&spec["baseEjectionTime"]),
        "maxPercent": positive(&spec["maxEjectionPercent"]).unwrap_or(10).min(100),
    }))
}
