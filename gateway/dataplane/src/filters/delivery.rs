//! Collects the settings for sending a request to its backend, such as load balancing, retries and
//! timeouts. They come from the request's route and policies.

use std::time::Duration;

use super::Policies;
use crate::request::Request;
use crate::table::{Policy, Route, Timeouts, Upstream};
use crate::upstream::balance::{self, BalancingAlgorithm, EndpointPicker};
use crate::upstream::retry::{RetryBudget, RetryRules};
use crate::upstream::{RequestBuffering, UpstreamCall};

/// A dialler opens the connections to backends, for example with a certain TLS identity. If a
/// policy specifies a dialler, this makes the request use it. Mirrored requests and calls to an
/// authentication service then use it too.
pub(crate) fn choose_dialler(policies: Policies<'_>, request: &mut Request) {
    if let Some(dialler) = policy_setting(policies, |policy| policy.delivery.dialler.as_ref()) {
        request.dialler = dialler.clone();
    }
}

pub(crate) fn plan_backend_call<'a>(
    route: &'a Route,
    policies: Policies<'a>,
    upstream: &'a Upstream,
    request: &'a Request,
) -> UpstreamCall<'a> {
    let balance = policy_setting(policies, |policy| policy.delivery.balance.as_ref());
    let choice = EndpointPicker {
        session: balance::session_token(route, &request.head.headers),
        algorithm: BalancingAlgorithm::from_setting(balance, &|key| request.render(key)),
        ejection: policy_setting(policies, |policy| policy.delivery.ejection.as_ref()),
    };
    let retry =
        route.retry.as_ref().or_else(|| policy_setting(policies, |policy| policy.retry.as_ref()));
    let percent =
        policy_setting(policies, |policy| policy.delivery.retry_budget_percent.as_ref()).copied();
    let budget =
        RetryBudget { percent, debts: &upstream.endpoints.retry_debts, client: &request.dialler };
    let is_for_pod = policies.serve_mesh_pods();
    let rules = RetryRules {
        retry,
        failover: policy_setting(policies, |policy| policy.delivery.failover.as_ref()),
        budget: (percent.is_some() || (is_for_pod && retry.is_some())).then_some(budget),
        knows_grpc: is_for_pod,
        wait: policy_setting(policies, |policy| policy.wait_for_backend.as_ref()).copied(),
    };
    let timeout_or_policy = |route_timeout: Option<Duration>, field| {
        route_timeout.or_else(|| policy_setting(policies, field).copied())
    };
    let timeouts = Timeouts {
        request: timeout_or_policy(route.timeouts.request, |policy| {
            policy.delivery.timeout.as_ref()
        }),
        connect: timeout_or_policy(route.timeouts.connect, |policy| {
            policy.delivery.connect_timeout.as_ref()
        }),
        ..route.timeouts
    };
    let buffers_requests =
        policy_setting(policies, |policy| policy.delivery.buffers_requests.as_ref());
    UpstreamCall {
        pool: policy_setting(policies, |policy| policy.delivery.pool.as_ref()),
        choice,
        rules,
        buffering: match buffers_requests {
            Some(true) => RequestBuffering::Whole,
            None if route.source.kind == "Ingress" => RequestBuffering::Brief,
            _ => RequestBuffering::Off,
        },
        send_timeout: policy_setting(policies, |policy| policy.delivery.send_timeout.as_ref())
            .copied(),
        dialler: &request.dialler,
        origin: request.origin.as_ref(),
        is_unrouted: matches!(route.source.kind, "Service" | ""),
        interim: request.interim.as_deref(),
        passes_resets: request.head.version == http::Version::HTTP_2,
        ..UpstreamCall::new(upstream, &request.head, &timeouts)
    }
}

fn policy_setting<T>(policies: Policies<'_>, field: fn(&Policy) -> Option<&T>) -> Option<&T> {
    Some(policies.most_specific_setting(field)?.1)
}
