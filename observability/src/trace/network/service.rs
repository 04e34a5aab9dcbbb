//! Steps of Services: endpoints, rules on each node, and packets.

use std::collections::{BTreeSet, HashMap};

use super::{Answers, Scope, Stage, Step, count, exposure, selected, selector, sockets};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::marks::Milestone;
use crate::object::Object;
use crate::trace::workload;
use crate::traffic::{self, Flows, Report, Reports, Revisions, Rules};

/// Number of endpoints whose packets are listed.
const LISTED_ENDPOINTS: usize = 4;

pub(super) fn steps(scope: &Scope<'_>, service: &Object, answers: &Answers) -> Vec<Step> {
    let mut steps = Vec::new();
    let reports = &answers.reports;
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
        steps.extend(
            (service.spec.r#type == "ExternalName").then(|| exposure::alias(scope, service)),
        );
        return steps;
    }
    let slices: Vec<&Object> = scope.cluster.slices(service).collect();
    // A pod with two address families is one endpoint.
    let endpoints = slices.iter().flat_map(|slice| slice.ready_endpoints());
    let distinct = endpoints.map(|one| {
        Some(&one.target_ref.uid).filter(|uid| !uid.is_empty()).or(one.addresses.first())
    });
    let addresses = distinct.collect::<BTreeSet<_>>().len();
    let pods = Vec::from_iter(selected(scope, service));
    if service.selector().next().is_none() {
        steps.push(exposure::own_endpoints(scope, service, &slices, addresses, answers));
    } else if pods.is_empty() {
        steps.push(selector::unmatched(scope, service, answers));
    } else {
        steps.extend(sockets::steps(scope, service, &pods, answers));
        if !steps.iter().any(Step::blocks) {
            steps.extend(selector::mixed(scope, service, &pods));
        }
    }
    if steps.iter().any(|step| step.stage == Stage::Endpoint && step.blocks()) {
        return steps;
    }
    steps.extend(exposure::balancer(service));
    steps.extend(exposure::local_only(scope, service, &pods));
    let ready = scope.shown().filter(|pod| pod.is("Ready") && service.selects(pod));
    steps.extend(ready.map(|pod| endpoint(service, &slices, pod)));
    if addresses == 0 || service.cluster_ip().is_none() {
        return steps;
    }
    steps.extend(
        reports.iter().map(|(node, report)| rule(scope.cluster, service, addresses, node, report)),
    );
    if reports.values().flatten().any(|report| report.flows.is_some()) {
        steps.push(packets(service, &slices, reports));
    }
    steps
}

/// The revisions that current rules for a Service have.
pub(in crate::trace) fn revisions(cluster: &Cluster, service: &Object) -> Revisions {
    let slices = cluster.slices(service).map(|slice| slice.marks.rerouted.revision).max();
    Revisions { services: service.marks.modified.revision, slices: slices.unwrap_or_default() }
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
            return step.unchecked(&format!("The rules of {node} are unknown: {error}"));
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

fn packets(service: &Object, slices: &[&Object], reports: &Reports) -> Step {
    let step = Step::new(Stage::Packets, service, "");
    let packets = Flows::new(reports).packets(service);
    if packets.is_empty() {
        return step.unchecked("None yet; nodes count packets while somebody looks");
    }
    let endpoints = slices
        .iter()
        .flat_map(|slice| slice.ready_endpoints())
        .filter(|one| !one.target_ref.name.is_empty());
    let pods: HashMap<&str, &str> = endpoints
        .filter_map(|one| Some((one.addresses.first()?.as_str(), one.target_ref.name.as_str())))
        .collect();
    let shares =
        packets.iter().map(|(ip, number)| format!("{number} with {}", pods.get(ip).unwrap_or(ip)));
    let shares: Vec<_> = shares.take(LISTED_ENDPOINTS).collect();
    let more = if packets.len() > LISTED_ENDPOINTS { ", …" } else { "" };
    let total = count(traffic::total(&packets), "packet");
    step.done(&format!("{total} counted: {}{more}", shares.join(", ")))
}
