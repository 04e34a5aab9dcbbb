//! Gathers the settings for a request's way to its backend from its route and policies.

use std::time::Duration;

use super::Policies;
use crate::request::Request;
use crate::table::traffic::Traffic;
use crate::table::{Route, Timeouts, Upstream};
use crate::upstream::balance::{self, Algorithm, Choice};
use crate::upstream::retry::{Budget, Rules};
use crate::upstream::{Buffering, Call};

/// Gives the request its policies' dialler, which also serves its mirrors and subrequests.
pub(crate) fn choose_dialler(policies: Policies<'_>, request: &mut Request) {
    if let Some(dialler) = setting(policies, |of| of.delivery.dialler.as_ref()) {
        request.dialler = dialler.clone();
    }
}

pub(crate) fn call<'a>(
    route: &'a Route,
    policies: Policies<'a>,
    upstream: &'a Upstream,
    request: &'a Request,
) -> Call<'a> {
    let balance = setting(policies, |of| of.delivery.balance.as_ref());
    let choice = Choice {
        session: balance::session(route, &request.head.headers),
        algorithm: Algorithm::of(balance, &|key| request.render(key)),
        ejection: setting(policies, |of| of.delivery.ejection.as_ref()),
    };
    let retry = route.retry.as_ref().or_else(|| setting(policies, |of| of.retry.as_ref()));
    let percent = setting(policies, |of| of.delivery.retry_budget_percent.as_ref()).copied();
    let budget =
        Budget { percent, debts: &upstream.endpoints.retry_debts, client: &request.dialler };
    let is_for_pod = policies.serve_pods();
    let rules = Rules {
        retry,
        failover: setting(policies, |of| of.delivery.failover.as_ref()),
        budget: (percent.is_some() || (is_for_pod && retry.is_some())).then_some(budget),
        knows_grpc: is_for_pod,
        wait: setting(policies, |of| of.wait_for_backend.as_ref()).copied(),
    };
    let limit = |own: Option<Duration>, field| own.or_else(|| setting(policies, field).copied());
    let timeouts = Timeouts {
        request: limit(route.timeouts.request, |of| of.delivery.timeout.as_ref()),
        connect: limit(route.timeouts.connect, |of| of.delivery.connect_timeout.as_ref()),
        ..route.timeouts
    };
    Call {
        pool: setting(policies, |of| of.delivery.pool.as_ref()),
        choice,
        rules,
        buffering: match setting(policies, |of| of.delivery.buffers_requests.as_ref()) {
            Some(true) => Buffering::Whole,
            None if route.source.kind == "Ingress" => Buffering::Brief,
            _ => Buffering::Off,
        },
        send_timeout: setting(policies, |of| of.delivery.send_timeout.as_ref()).copied(),
        dialler: &request.dialler,
        origin: request.origin.as_ref(),
        is_unrouted: matches!(route.source.kind, "Service" | ""),
        interim: request.interim.as_deref(),
        passes_resets: request.head.version == http::Version::HTTP_2,
        ..Call::new(upstream, &request.head, &timeouts)
    }
}

fn setting<T>(policies: Policies<'_>, field: fn(&Traffic) -> Option<&T>) -> Option<&T> {
    Some(policies.closest(field)?.1)
}
