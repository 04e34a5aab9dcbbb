//! Finds the backends that a NetworkPolicy closes to the gateway.
//!
//! This module only reads the objects. [`blocked_routes`] decides, as it does for the Events.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::networking::v1::IngressClass;
use kube::Client;
use kube::api::ListParams;
use serde_json::Value;
use skiff_api::gateway::{self, NAME, NAMESPACE};
use skiff_client::Api;
use skiff_diagnosis::blocked_routes::{self, Objects, ROUTE_RESOURCES};
use skiff_gateway_control::check::Name;

use crate::skiff::commands::check::finding::Finding;
use crate::skiff::commands::check::list_all_objects;

pub(super) async fn findings(client: &Client, nodes: &[Node]) -> anyhow::Result<Vec<Finding>> {
    let api = |group, version, plural, namespace| {
        Api::<Value>::of_resource(client.clone(), group, version, plural, namespace)
    };
    let all = ListParams::default();
    let policies = api("networking.k8s.io", "v1", "networkpolicies", "").list(&all).await?;
    if policies.is_empty() {
        return Ok(Vec::new());
    }
    let mut routes = Vec::new();
    for (group, preferred, plural) in ROUTE_RESOURCES {
        let versions = gateway::versions(group, preferred).into_iter();
        let apis = Vec::from_iter(versions.map(|version| api(group, version, plural, "")));
        routes.extend(Api::list_any_version(apis).await?);
    }
    let ingress_classes = list_all_objects::<IngressClass>(client).await?;
    let services = list_all_objects::<Service>(client).await?;
    let pods = list_all_objects::<Pod>(client).await?;
    let deployments = list_all_objects::<Deployment>(client).await?;
    let gateway_namespace = api("", "v1", "namespaces", "").get(NAMESPACE).await?;
    let settings = api("", "v1", "configmaps", NAMESPACE).get_opt(NAME).await?.unwrap_or_default();
    let objects = Objects {
        routes: &routes,
        ingress_classes: &ingress_classes,
        services: &Vec::from_iter(&services),
        pods: &Vec::from_iter(&pods),
        deployments: &Vec::from_iter(&deployments),
        nodes: &Vec::from_iter(nodes),
        policies: &policies,
        gateway_namespace: &gateway_namespace,
        settings: &settings,
    };

    let mut findings = Vec::new();
    for blocked in blocked_routes::find(&objects) {
        let subject = Name::of(blocked.route).to_string();
        findings.push(Finding::warning(subject, blocked.problem, blocked.advice));
    }
    Ok(findings)
}
