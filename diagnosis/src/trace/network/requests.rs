//! Decides whether a route is healthy, from the most recent responses that the gateways sent to its
//! clients.
//!
//! Responses from before the last change of the route, its Services or their endpoints are ignored.
//! The warning therefore disappears as soon as the user fixes the problem.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::{Scope, Stage, Step, count_with_noun, join_sorted, list_in_namespace, route};
use crate::kind::Kind;
use crate::object::{Object, array_items};
use crate::traffic::{self, Answer, Reports};

/// After this many consecutive good responses, a route's earlier errors are no longer reported.
const RESPONSES_UNTIL_RECOVERED: usize = 5;

/// Returns the step that summarizes a route's recent responses. If `is_explained` is true, another
/// step already reports the cause of server errors, so this step gives no advice for them.
pub(super) fn diagnose_recent_route_responses(
    scope: &Scope<'_>,
    route: &Object,
    reports: &Reports,
    is_explained: bool,
) -> Option<Step> {
    let step = Step::new(Stage::Packets, route, "");
    let key = (route.kind.name(), &*route.metadata.namespace, route.name());
    let since = last_relevant_change(scope, route);
    let recent = traffic::recent_responses(reports, key, since);
    let Some((total_requests, failed)) = traffic::request_counts_by_route(reports).remove(&key)
    else {
        let has_gateway_reports =
            route::is_served_by_skiff_gateway(route) && reports.values().any(Result::is_ok);
        return has_gateway_reports
            .then(|| step.mark_as_unchecked(&unused_route_message(route, reports, since)));
    };
    let totals_message = format!(
        "The gateway has served {}, {failed} with a server error",
        count_with_noun(total_requests, "request")
    );
    if recent.is_empty() {
        return Some(step.mark_as_unchecked(&format!(
            "{totals_message}; no request is recent enough to show the current health"
        )));
    }
    let mut tally = BTreeMap::<_, usize>::new();
    for response in &recent {
        *tally.entry((response.status, response.by_gateway)).or_default() += 1;
    }
    let shares = tally.iter().map(|((status, by_gateway), times)| {
        format!("{status}{} ({times}×)", if *by_gateway { " from the gateway" } else { "" })
    });
    let message = format!("{totals_message}. The last responses: {}", join_sorted(shares));
    Some(match newest_error_if_errors_are_frequent(&recent) {
        Some(response) if is_explained && response.status >= 500 => step.warning(&message, ""),
        Some(response) => step.warning(&message, &error_response_remedy(scope, route, response)),
        // All recent requests were rejected. That may be intended, so the step is neither a success
        // nor a warning.
        None if recent.iter().all(|response| response.status >= 400) => {
            step.mark_as_unchecked(&message)
        }
        None => step.done_with_message(&message),
    })
}

/// Returns the time of the last change that could affect the route's responses. This includes
/// changes of the route, its Services, their endpoints and the NetworkPolicies.
fn last_relevant_change(scope: &Scope<'_>, route: &Object) -> Option<Timestamp> {
    let route_change =
        route.marks.spec_changes.last().map_or(&route.marks.created, |change| &change.mark);
    let slices =
        scope.services.iter().flat_map(|service| scope.cluster.endpoint_slices_of(service));
    let others =
        scope.services.iter().copied().chain(list_in_namespace(scope, Kind::NetworkPolicy));
    let other_changes = others.map(|object| &object.marks.modified);
    let endpoint_changes = slices.map(|slice| &slice.marks.endpoints_changed);
    other_changes.chain(endpoint_changes).chain([route_change]).filter_map(|mark| mark.time).max()
}

fn unused_route_message(route: &Object, reports: &Reports, since: Option<Timestamp>) -> String {
    let hosts = array_items(&route.spec.rules)
        .map(|rule| &rule["host"])
        .chain(array_items(&route.spec.hostnames));
    let mut text = "No request has matched this route yet".to_owned();
    // Look for recent requests that matched no route. The gateway records them under a route with
    // an empty kind, namespace and name.
    if traffic::recent_responses(reports, ("", "", ""), since)
        .iter()
        .any(|response| response.status == 404)
    {
        text += ", but some requests matched no route and got a 404; `skiffctl why URL` explains \
             how a URL is routed";
    }
    match join_sorted(hosts.filter_map(|host| host.as_str())) {
        hosts if hosts.is_empty() => text,
        hosts => format!("{text}. Requests need the host {hosts}"),
    }
}

/// Returns the newest error response, if errors are frequent enough to indicate a fault and the
/// route has not recovered since. The slice `recent` must be sorted newest first.
fn newest_error_if_errors_are_frequent(recent: &[Answer]) -> Option<Answer> {
    let newest = |is_bad: fn(u16) -> bool, more_than: usize| {
        let bad = recent.iter().filter(|response| is_bad(response.status)).count();
        recent
            .iter()
            .take(RESPONSES_UNTIL_RECOVERED)
            .find(|response| bad > more_than && is_bad(response.status))
    };
    // Client errors (4xx) indicate a broken route only if they are more than half of the responses.
    // Some 404s are normal, because a browser requests an icon with each page. Status 499 means
    // that the client disconnected.
    let client_error =
        || newest(|status| matches!(status, 400 | 404 | 413 | 499), recent.len() / 2);
    newest(|status| status >= 500, recent.len() / 5).or_else(client_error).copied()
}

fn error_response_remedy(scope: &Scope<'_>, route: &Object, response: Answer) -> String {
    let is_ingress = route.kind == Kind::Ingress;
    let logs = match &scope.services[..] {
        [service] => format!("`skiffctl logs service/{}`", service.name()),
        _ => "the logs of the backend pods".into(),
    };
    let protocol = route
        .nginx_annotation("backend-protocol")
        .filter(|protocol| !protocol.eq_ignore_ascii_case("http"));
    let annotation = "the annotation nginx.ingress.kubernetes.io";
    match (response.status, response.by_gateway, protocol) {
        (502, true, Some(protocol)) => format!(
            "The gateway speaks {protocol} to the pods. If the pods serve plain HTTP, remove \
             {annotation}/backend-protocol."
        ),
        (502, true, None) | (400, false, None) if is_ingress => format!(
            "The gateway speaks plain HTTP to the pods. If the pods' port serves TLS or gRPC, \
             set {annotation}/backend-protocol to HTTPS or GRPC; otherwise see {logs}."
        ),
        (502, true, _) => format!("The pods sent no valid response; see {logs}."),
        (504, true, _) | (499, ..) => format!("The pods did not respond in time; see {logs}."),
        (413, true, _) if is_ingress => format!("Raise {annotation}/proxy-body-size."),
        (404, false, _) => backend_404_remedy(route),
        (status, false, _) => {
            format!("The program in the pods responds with status {status}; see {logs}.")
        }
        (_, true, _) => String::new(),
    }
}

/// Returns advice for a 404 response that comes from the pods, not from the gateway.
fn backend_404_remedy(route: &Object) -> String {
    let mut filters = array_items(&route.spec.rules).flat_map(|rule| array_items(&rule["filters"]));
    let prefix = route::rule_paths(route).find(|path| *path != "/");
    let cause = match (route.nginx_annotation("rewrite-target"), prefix) {
        (Some(target), _) if !target.contains('$') => format!(
            "rewrite-target turns every path into {target}. Capture the rest of the path, for \
             example with the path /app(/|$)(.*) and the target /$2"
        ),
        (None, Some(prefix)) if !filters.any(|filter| filter["type"] == "URLRewrite") => {
            let rewrite_setting = match route.kind {
                Kind::Ingress => "the annotation nginx.ingress.kubernetes.io/rewrite-target",
                _ => "a URLRewrite filter",
            };
            format!(
                "the program gets the path with {prefix} in front. If it expects no prefix, add \
                 {rewrite_setting}"
            )
        }
        _ => "the program does not serve the requested paths".into(),
    };
    format!("The 404 comes from the program in the pods: {cause}.")
}
