//! Steps of Services: endpoints, rules on each node, and packets.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{Scope, Stage, Step, advice, count, workload};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::marks::Milestone;
use crate::object::Object;
use crate::traffic::{self, Flows, Report, Reports, Revisions, Rules};

/// Number of endpoints whose packets are listed.
const LISTED_ENDPOINTS: usize = 4;

pub(super) fn steps(scope: &Scope<'_>, service: &Object, reports: &Reports) -> Vec<Step> {
    let mut steps = Vec::new();
    // A Service that came after its pods explains why their endpoints are late.
    let is_later = |pod: &Object| {
        pod.marks
            .of(&Milestone::Ready)
            .is_some_and(|ready| ready.revision < service.marks.created.revision)
    };
    if scope.root.kind != Kind::Service && scope.shown().any(is_later) {
        steps.extend(workload::requests(service));
    }
    if service.needs_no_endpoints() {
        return steps;
    }
    let slices: Vec<&Object> = scope.cluster.slices(service).collect();
    // A pod with two address families is one endpoint.
    let endpoints = slices.iter().flat_map(|slice| slice.ready_endpoints());
    let distinct = endpoints.map(|one| {
        Some(&one.target_ref.uid).filter(|uid| !uid.is_empty()).or(one.addresses.first())
    });
    let addresses = distinct.collect::<BTreeSet<_>>().len();
    steps.extend(obstacle(scope, service, addresses));
    if steps.iter().any(Step::blocks) {
        return steps;
    }
    let ready = scope.shown().filter(|pod| pod.is("Ready") && service.selects(pod));
    steps.extend(ready.map(|pod| endpoint(service, &slices, pod)));
    if addresses == 0 || service.cluster_ip().is_none() {
        return steps;
    }
    steps.extend(
        reports.iter().map(|(node, report)| rule(scope.cluster, service, addresses, node, report)),
    );
    if reports.values().flatten().any(|report| report.flows.is_some()) {
        steps
            .push(Step::new(Stage::Packets, service, "").done(&packets(service, &slices, reports)));
    }
    steps
}

/// The revisions that current rules for a Service have.
pub(super) fn revisions(cluster: &Cluster, service: &Object) -> Revisions {
    let slices = cluster.slices(service).map(|slice| slice.marks.rerouted.revision).max();
    Revisions { services: service.marks.modified.revision, slices: slices.unwrap_or_default() }
}

/// A mismatch between a Service and its pods.
fn obstacle(scope: &Scope<'_>, service: &Object, addresses: usize) -> Option<Step> {
    let step = Step::new(Stage::Endpoint, service, "");
    if service.selector().next().is_none() {
        let advice = "Add spec.selector, or create an EndpointSlice for the Service.";
        return (addresses == 0)
            .then(|| step.failed("It has no selector and no endpoints", advice));
    }
    let mut pods = scope.pods.iter().filter(|pod| service.selects(pod)).peekable();
    if pods.peek().is_none() {
        let selector: Vec<_> =
            service.selector().map(|(key, value)| format!("{key}={value}")).collect();
        let message = format!("The selector {} matches no pod", selector.join(","));
        let advice = advice::selector(scope.cluster, service);
        // For a workload, only the name suggests that the Service belongs to it.
        let is_certain = scope.root.kind == Kind::Service || scope.root.kind.is_route();
        return Some(if is_certain {
            step.failed(&message, &advice)
        } else {
            step.warning(&message, &advice)
        });
    }
    let ports = pods.flat_map(|pod| pod.containers()).flat_map(|container| &container.ports);
    let (numbers, names): (BTreeSet<_>, BTreeSet<_>) =
        ports.map(|port| (port.container_port, &port.name)).unzip();
    service.spec.ports.iter().find_map(|port| match &port.target_port {
        Value::String(name) if !names.contains(name) => {
            let advice = format!("Name a container port {name}, or set targetPort to a number.");
            Some(step.clone().failed(&format!("No selected pod has a port named {name}"), &advice))
        }
        // Programs may listen on ports that they do not declare.
        Value::Number(number) if !numbers.contains(&number.as_i64()?) => {
            let advice = format!(
                "Set targetPort to {}, unless the program also listens on {number}.",
                numbers.first()?
            );
            Some(step.clone().warning(&format!("No selected pod declares port {number}"), &advice))
        }
        _ => None,
    })
}

fn endpoint(service: &Object, slices: &[&Object], pod: &Object) -> Step {
    let uid = &pod.metadata.uid;
    let step = Step::new(Stage::Endpoint, service, uid);
    match slices.iter().find(|slice| slice.ready_endpoints().any(|one| one.target_ref.uid == *uid))
    {
        Some(slice) => step
            .at(slice.marks.of(&Milestone::Endpoint(uid.clone())), None)
            .done(&format!("Added {} of pod {}", pod.status.pod_ip, pod.name())),
        None => step.waiting(&format!("Pod {} is not an endpoint yet", pod.name())),
    }
}

fn rule(
    cluster: &Cluster,
    service: &Object,
    addresses: usize,
    node: &str,
    report: &Result<Report, String>,
) -> Step {
    let wanted = revisions(cluster, service);
    let step =
        Step::new(Stage::Rule, service, &format!("{node}/{}", wanted.services.max(wanted.slices)));
    let advice = format!("Run `skiff check` on node {node}, and read its agent's log.");
    let report = match report {
        Ok(report) => report,
        Err(error) => {
            return step.warning(&format!("The rules of {node} are unknown: {error}"), &advice);
        }
    };
    match (report.failed, report.rules(wanted)) {
        (true, _) => step.failed(&format!("{node} cannot load its rules"), &advice),
        (false, Rules::Behind) => step.waiting(&format!("{node} has not loaded the change yet")),
        (false, Rules::Applied(time)) => {
            // A busy master may note a change only after the node has loaded it.
            let cause = cluster.slices(service).filter_map(|slice| slice.marks.rerouted.time).max();
            let time = time.and(time.max(cause));
            let ip = service.cluster_ip().unwrap_or_default();
            let message =
                format!("{node} loaded the rules for {ip}: {}", count(addresses, "ready endpoint"));
            Step { time, exact: time.is_some(), ..step.done(&message) }
        }
    }
}

fn packets(service: &Object, slices: &[&Object], reports: &Reports) -> String {
    let packets = Flows::new(reports).packets(service);
    if packets.is_empty() {
        return "None yet; nodes count packets while somebody looks".into();
    }
    let endpoints = slices
        .iter()
        .flat_map(|slice| slice.ready_endpoints())
        .filter(|one| !one.target_ref.name.is_empty());
    let pods: BTreeMap<&str, &str> = endpoints
        .filter_map(|one| Some((one.addresses.first()?.as_str(), one.target_ref.name.as_str())))
        .collect();
    let shares =
        packets.iter().map(|(ip, number)| format!("{number} with {}", pods.get(ip).unwrap_or(ip)));
    let shares: Vec<_> = shares.take(LISTED_ENDPOINTS).collect();
    let more = if packets.len() > LISTED_ENDPOINTS { ", …" } else { "" };
    format!("{} counted: {}{more}", count(traffic::total(&packets), "packet"), shares.join(", "))
}
