//! Builds the trace steps of a Service: its endpoints, its rules on each node, and its packet
//! counts.

use std::collections::{BTreeSet, HashMap};

use super::{
    Answers, Scope, Stage, Step, count_with_noun, exposure, live_pods_selected_by, selector,
    sockets,
};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::marks::Milestone;
use crate::object::Object;
use crate::trace::workload;
use crate::traffic::{self, Report, Reports, Revisions, RuleLoadState};

/// Maximum number of endpoints whose packet counts one message lists.
const MAX_LISTED_ENDPOINTS: usize = 4;

pub(super) fn build_service_trace_steps(
    scope: &Scope<'_>,
    service: &Object,
    answers: &Answers,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let reports = &answers.reports;
    // If the Service was created after its pods became ready, add the Service's creation to the
    // report. This explains to the user why the endpoints appeared late.
    let was_ready_before_service = |pod: &Object| {
        pod.marks
            .write_that_reached_milestone(&Milestone::Ready)
            .is_some_and(|ready| ready.revision < service.marks.created.revision)
    };
    if scope.root.kind != Kind::Service && scope.pods_shown_in_trace().any(was_ready_before_service)
    {
        steps.extend(workload::describe_create_and_update_requests(service));
    }
    if service.needs_no_endpoints() {
        steps.extend(
            (service.spec.r#type == "ExternalName")
                .then(|| exposure::diagnose_external_name_service(scope, service)),
        );
        return steps;
    }
    let slices: Vec<&Object> = scope.cluster.endpoint_slices_of(service).collect();
    // A dual-stack pod appears in one EndpointSlice for each IP family, but counts as one endpoint.
    let endpoints = slices.iter().flat_map(|slice| slice.ready_endpoints());
    let endpoint_ids = endpoints.map(|endpoint| {
        Some(&endpoint.target_ref.uid).filter(|uid| !uid.is_empty()).or(endpoint.addresses.first())
    });
    let endpoint_count = endpoint_ids.collect::<BTreeSet<_>>().len();
    let pods = Vec::from_iter(live_pods_selected_by(scope, service));
    if service.selector_labels().next().is_none() {
        steps.push(exposure::manual_endpoints_step(
            scope,
            service,
            &slices,
            endpoint_count,
            answers,
        ));
    } else if pods.is_empty() {
        steps.push(selector::diagnose_service_without_pods(scope, service, answers));
    } else {
        steps.extend(sockets::steps(scope, service, &pods, answers));
        if !steps.iter().any(Step::is_waiting_or_failed) {
            steps.extend(selector::mixed_workloads_warning(scope, service, &pods));
        }
    }
    if steps.iter().any(|step| step.stage == Stage::Endpoint && step.is_waiting_or_failed()) {
        return steps;
    }
    steps.extend(exposure::diagnose_load_balancer_address(service));
    steps.extend(exposure::local_traffic_policy_warning(scope, service, &pods));
    let ready = scope
        .pods_shown_in_trace()
        .filter(|pod| pod.has_true_condition("Ready") && service.selects_pod(pod));
    steps.extend(ready.map(|pod| pod_endpoint_step(service, &slices, pod)));
    if endpoint_count == 0 || service.cluster_ip().is_none() {
        return steps;
    }
    steps.extend(reports.iter().map(|(node, report)| {
        diagnose_service_rules_on_node(scope.cluster, service, endpoint_count, node, report)
    }));
    if reports.values().flatten().any(|report| report.flows.is_some()) {
        steps.push(describe_service_packet_counts(service, &slices, reports));
    }
    steps
}

/// Returns two store revisions: the last change to this Service, and the last change to its ready
/// endpoints. A node's packet-forwarding rules for the Service are up to date if they include both
/// changes.
pub(in crate::trace) fn required_rule_revisions(cluster: &Cluster, service: &Object) -> Revisions {
    let slices = cluster
        .endpoint_slices_of(service)
        .map(|slice| slice.marks.endpoints_changed.revision)
        .max();
    Revisions { services: service.marks.modified.revision, slices: slices.unwrap_or_default() }
}

fn pod_endpoint_step(service: &Object, slices: &[&Object], pod: &Object) -> Step {
    let uid = &pod.metadata.uid;
    let step = Step::new(Stage::Endpoint, service, uid);
    match slices
        .iter()
        .find(|slice| slice.ready_endpoints().any(|endpoint| endpoint.target_ref.uid == *uid))
    {
        Some(slice) => step
            .with_time(
                slice.marks.write_that_reached_milestone(&Milestone::Endpoint(uid.clone())),
                None,
            )
            .done_with_message(&format!(
                "Added {} of pod {} as an endpoint",
                pod.status.pod_ip,
                pod.name()
            )),
        None => step.mark_as_waiting(&format!("Pod {} is not an endpoint yet", pod.name())),
    }
}

/// Returns the entry of the `skiffctl trace` report that shows whether `node` has loaded the
/// current packet-forwarding rules for the Service.
fn diagnose_service_rules_on_node(
    cluster: &Cluster,
    service: &Object,
    endpoint_count: usize,
    node: &str,
    report: &Result<Report, String>,
) -> Step {
    let wanted = required_rule_revisions(cluster, service);
    let step =
        Step::new(Stage::Rule, service, &format!("{node}/{}", wanted.services.max(wanted.slices)));
    let advice = format!("Run `skiff check` on node {node}, and read its agent's log.");
    let report = match report {
        Ok(report) => report,
        Err(error) => {
            return step
                .mark_as_unchecked(&format!("The Service rules of {node} are unknown: {error}"));
        }
    };
    match (report.failed, report.rule_load_state(wanted)) {
        (true, _) => step.failed(&format!("{node} cannot load its Service rules"), &advice),
        (false, RuleLoadState::Behind) => step.mark_as_waiting(&format!(
            "{node} has not loaded the latest change of the Service yet"
        )),
        (false, RuleLoadState::Applied(time)) => {
            // A busy master may record the time of an endpoint change only after the node has
            // loaded the rules for it. Use the later of the two times. The report then never shows
            // the rules as loaded before the endpoints changed.
            let change_time = cluster
                .endpoint_slices_of(service)
                .filter_map(|slice| slice.marks.endpoints_changed.time)
                .max();
            let time = time.and(time.max(change_time));
            let ip = service.cluster_ip().unwrap_or_default();
            let message = format!(
                "{node} loaded the rules for {ip}: {}",
                count_with_noun(endpoint_count, "ready endpoint")
            );
            Step { time, exact: time.is_some(), ..step.done_with_message(&message) }
        }
    }
}

fn describe_service_packet_counts(service: &Object, slices: &[&Object], reports: &Reports) -> Step {
    let step = Step::new(Stage::Packets, service, "");
    let packets = traffic::packets_by_endpoint(reports, service);
    if packets.is_empty() {
        return step.mark_as_unchecked(
            "None yet; nodes count packets only while somebody is watching a trace or the \
             dashboard",
        );
    }
    let endpoints = slices
        .iter()
        .flat_map(|slice| slice.ready_endpoints())
        .filter(|endpoint| !endpoint.target_ref.name.is_empty());
    let pods: HashMap<&str, &str> = endpoints
        .filter_map(|endpoint| {
            Some((endpoint.addresses.first()?.as_str(), endpoint.target_ref.name.as_str()))
        })
        .collect();
    let shares =
        packets.iter().map(|(ip, number)| format!("{number} with {}", pods.get(ip).unwrap_or(ip)));
    let shares: Vec<_> = shares.take(MAX_LISTED_ENDPOINTS).collect();
    let more = if packets.len() > MAX_LISTED_ENDPOINTS { ", …" } else { "" };
    let total = count_with_noun(traffic::total_packets(&packets), "packet");
    step.done_with_message(&format!("{total} counted: {}{more}", shares.join(", ")))
}
