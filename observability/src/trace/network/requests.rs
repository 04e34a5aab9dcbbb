//! Judges a route by the last answers that its clients got from the gateways.
//!
//! Answers from before the last change of the route, its Services or their endpoints do not
//! count, so a repair ends the warning at once.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::{Scope, Stage, Step, all, count, listed, route};
use crate::kind::Kind;
use crate::object::{Object, items};
use crate::traffic::{self, Answer, Reports};

/// Number of good answers in a row after which earlier errors are history.
const RECOVERED: usize = 5;

/// With `is_explained`, another step has the cause of server errors and the remedy.
pub(super) fn step(
    scope: &Scope<'_>,
    route: &Object,
    reports: &Reports,
    is_explained: bool,
) -> Option<Step> {
    let step = Step::new(Stage::Packets, route, "");
    let key = (route.kind.name(), &*route.metadata.namespace, route.name());
    let since = changed(scope, route);
    let recent = traffic::recent(reports, key, since);
    let Some((all, failed)) = traffic::requests(reports).remove(&key) else {
        let is_asked = route::is_of_gateway(route) && reports.values().any(Result::is_ok);
        return is_asked.then(|| step.unchecked(&unused(route, reports, since)));
    };
    let total =
        format!("The gateway has served {}, {failed} with a server error", count(all, "request"));
    if recent.is_empty() {
        return Some(step.unchecked(&format!("{total}; none is recent enough to judge by")));
    }
    let mut tally = BTreeMap::<_, usize>::new();
    recent.iter().for_each(|it| *tally.entry((it.status, it.by_gateway)).or_default() += 1);
    let shares = tally.iter().map(|((status, by_gateway), times)| {
        format!("{status}{} ({times}×)", if *by_gateway { " from the gateway" } else { "" })
    });
    let message = format!("{total}. The last answers: {}", listed(shares));
    Some(match fault(&recent) {
        Some(answer) if is_explained && answer.status >= 500 => step.warning(&message, ""),
        Some(answer) => step.warning(&message, &remedy(scope, route, answer)),
        // A refusal may be right or wrong.
        None if recent.iter().all(|answer| answer.status >= 400) => step.unchecked(&message),
        None => step.done(&message),
    })
}

/// The time of the last change that could alter the answers.
fn changed(scope: &Scope<'_>, route: &Object) -> Option<Timestamp> {
    let own = route.marks.changes.last().map_or(&route.marks.created, |change| &change.mark);
    let slices = scope.services.iter().flat_map(|service| scope.cluster.slices(service));
    let others = scope.services.iter().copied().chain(all(scope, Kind::NetworkPolicy));
    let marks = others.map(|it| &it.marks.modified).chain(slices.map(|it| &it.marks.rerouted));
    marks.chain([own]).filter_map(|mark| mark.time).max()
}

fn unused(route: &Object, reports: &Reports, since: Option<Timestamp>) -> String {
    let hosts =
        items(&route.spec.rules).map(|rule| &rule["host"]).chain(items(&route.spec.hostnames));
    let mut text = "No request has matched it yet".to_owned();
    if traffic::recent(reports, ("", "", ""), since).iter().any(|answer| answer.status == 404) {
        text += ", but some matched no route and got a 404; `skiffctl why URL` explains one";
    }
    match listed(hosts.filter_map(|host| host.as_str())) {
        hosts if hosts.is_empty() => text,
        hosts => format!("{text}. Requests need the host {hosts}"),
    }
}

/// The newest of the answers that show a fault. `recent` starts with the newest.
fn fault(recent: &[Answer]) -> Option<Answer> {
    let newest = |is_bad: fn(u16) -> bool, more_than: usize| {
        let bad = recent.iter().filter(|answer| is_bad(answer.status)).count();
        recent.iter().take(RECOVERED).find(|answer| bad > more_than && is_bad(answer.status))
    };
    // Some 404 are normal: a browser asks for an icon with each page. 499 is a client that left.
    let of_clients = || newest(|status| matches!(status, 400 | 404 | 413 | 499), recent.len() / 2);
    newest(|status| status >= 500, recent.len() / 5).or_else(of_clients).copied()
}

fn remedy(scope: &Scope<'_>, route: &Object, answer: Answer) -> String {
    let is_ingress = route.kind == Kind::Ingress;
    let logs = match &scope.services[..] {
        [service] => format!("`skiffctl logs service/{}`", service.name()),
        _ => "the logs of its pods".into(),
    };
    let protocol = route.option("backend-protocol").filter(|it| !it.eq_ignore_ascii_case("http"));
    let annotation = "the annotation nginx.ingress.kubernetes.io";
    match (answer.status, answer.by_gateway, protocol) {
        (502, true, Some(protocol)) => format!(
            "The gateway speaks {protocol} to the pods. If they serve plain HTTP, remove \
             {annotation}/backend-protocol."
        ),
        (502, true, None) | (400, false, None) if is_ingress => format!(
            "The gateway speaks plain HTTP to the pods. If that port serves TLS or gRPC, set \
             {annotation}/backend-protocol to HTTPS or GRPC; otherwise see {logs}."
        ),
        (502, true, _) => format!("The pods gave no valid answer; see {logs}."),
        (504, true, _) | (499, ..) => format!("The pods did not answer in time; see {logs}."),
        (413, true, _) if is_ingress => format!("Raise {annotation}/proxy-body-size."),
        (404, false, _) => not_found(route),
        (status, false, _) => format!("The program itself answers {status}; see {logs}."),
        (_, true, _) => String::new(),
    }
}

/// The advice for a 404 from the pods.
fn not_found(route: &Object) -> String {
    let mut filters = items(&route.spec.rules).flat_map(|rule| items(&rule["filters"]));
    let prefix = route::paths(route).find(|path| *path != "/");
    let cause = match (route.option("rewrite-target"), prefix) {
        (Some(target), _) if !target.contains('$') => format!(
            "rewrite-target turns every path into {target}; capture the rest, as in the path \
             /app(/|$)(.*) with the target /$2"
        ),
        (None, Some(prefix)) if !filters.any(|filter| filter["type"] == "URLRewrite") => {
            let means = match route.kind {
                Kind::Ingress => "the annotation nginx.ingress.kubernetes.io/rewrite-target",
                _ => "a URLRewrite filter",
            };
            format!("it gets the path with {prefix} in front. If it expects none, add {means}")
        }
        _ => "it does not know the paths that it gets".into(),
    };
    format!("The 404 comes from the program: {cause}.")
}
