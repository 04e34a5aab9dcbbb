//! Decides whether a failed request is sent again.
//!
//! If no backend has processed the request, it is safe to send it again. Any other request is sent
//! again only if its method is idempotent, or if its route enables retries.

use std::time::{Duration, Instant};

use crate::table::per_client::PerClient;
use crate::table::policy::Failover;
use crate::table::{Dialler, Retry, RetryBudgetUsage};

/// The default number of additional endpoints that a request tries if it cannot connect.
const FAILOVERS: u32 = 3;
const MAX_RETRIES: u32 = 10;
const MAX_REFUSALS: u32 = 5;
/// The pause between attempts while a request waits for its backend. Polling is necessary, because
/// no event reports that a known endpoint has started to accept connections.
const RECONNECT_PERIOD: Duration = Duration::from_millis(100);
/// A retry budget limits retries to a percentage of the requests. This many retries are allowed in
/// addition, so that even a client's first requests can be retried.
const RESERVE: u32 = 10;
/// The default retry budget allows retries for this percentage of the requests. It also grants ten
/// free retries per second, which can be saved for up to ten seconds.
const DEFAULT_PERCENT: u32 = 20;
const FREE_RETRY_PERIOD: Duration = Duration::from_millis(100);
const FREE_RETRY_LIFETIME: Duration = Duration::from_secs(10);

/// The result of one attempt to send a request to a backend. The retry rules use it to decide
/// whether the request is sent again.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum AttemptOutcome {
    Status(u16),
    Unreachable {
        timed_out: bool,
    },
    /// The backend reports that it has not processed the request, for example by refusing an HTTP/2
    /// stream.
    Refused,
    /// The connection failed before the response arrived. If the connection was `reused`, the
    /// backend may have closed it before the request arrived.
    Broken {
        reused: bool,
    },
    Malformed,
    TimedOut,
}

/// The rules that decide whether one request is sent again.
#[derive(Clone, Copy, Default)]
pub(crate) struct RetryRules<'a> {
    pub(crate) retry: Option<&'a Retry>,
    pub(crate) failover: Option<&'a Failover>,
    pub(crate) budget: Option<RetryBudget<'a>>,
    /// Whether the retry rules support gRPC. If so, gRPC error codes are treated like HTTP
    /// statuses. Also, the body of a gRPC call is copied while it is sent. The call can then be
    /// retried even though its body has no declared length.
    pub(crate) knows_grpc: bool,
    /// The longest time that a request waits for an endpoint that accepts connections.
    pub(crate) wait: Option<Duration>,
}

/// A retry budget, which limits retries to a percentage of the requests. Each request earns a
/// fraction of one retry.
#[derive(Clone, Copy)]
pub(crate) struct RetryBudget<'a> {
    /// The allowed retries as a percentage of the requests, or `None` for the default budget.
    pub(crate) percent: Option<u32>,
    pub(crate) debts: &'a PerClient<RetryBudgetUsage>,
    pub(crate) client: &'a Dialler,
}

/// Counts the failed attempts of one request, separately for each kind of failure.
#[derive(Default)]
pub(super) struct AttemptCounts {
    refusals: u32,
    failovers: u32,
    retries: u32,
    breaks: u32,
}

impl RetryRules<'_> {
    /// Returns whether the request may be sent again under these rules, so that a copy of its body
    /// is needed.
    pub(super) fn needs_body_copy(&self, is_idempotent: bool) -> bool {
        match self.retry {
            Some(retry) => retry.attempts > 0,
            None => self.failover.is_some_and(|failover| failover.any_method || is_idempotent),
        }
    }
}

impl AttemptCounts {
    /// Returns the pause before the next attempt, or `None` if `outcome` is final.
    pub(super) fn plan_request_retry(
        &mut self,
        rules: &RetryRules<'_>,
        outcome: AttemptOutcome,
        is_idempotent: bool,
        elapsed: impl Fn() -> Duration,
    ) -> Option<Duration> {
        let is_unsent = matches!(outcome, AttemptOutcome::Unreachable { .. });
        let is_broken = matches!(outcome, AttemptOutcome::Broken { .. });
        self.breaks += u32::from(is_broken);
        let repeats_by_default =
            is_broken && is_idempotent && rules.retry.is_none() && rules.failover.is_none();
        let in_budget =
            || rules.budget.is_none_or(|budget| budget.try_spend_budget_on_retry(Instant::now()));
        let fails_over = match rules.failover.filter(|_| rules.retry.is_none()) {
            _ if outcome == AttemptOutcome::Refused => {
                try_count_attempt(&mut self.refusals, MAX_REFUSALS)
            }
            Some(failover) => {
                // A reused connection may have been stale. As in nginx, such a failure always
                // allows one more attempt, even if only one try is configured.
                let min_failovers = u32::from(outcome == AttemptOutcome::Broken { reused: true });
                let limit = failover.tries.saturating_sub(1).clamp(min_failovers, MAX_RETRIES);
                failover_applies_to(failover, outcome)
                    && (is_unsent || is_idempotent || failover.any_method)
                    && failover.within.is_none_or(|within| elapsed() < within)
                    && try_count_attempt(&mut self.failovers, limit)
            }
            None if is_unsent => try_count_attempt(&mut self.failovers, FAILOVERS),
            // After a broken connection, repeat the request at most once. The request itself may
            // have caused the failure, and would then break the connection on every further
            // attempt.
            None => repeats_by_default && self.breaks == 1,
        };
        if fails_over {
            return Some(Duration::ZERO);
        }
        // Decide whether the server may be gone, so that the request should wait for it. After a
        // broken connection, the request is repeated at once. If the server is shutting down, the
        // new connection waits in its listen backlog and is reset too. So two broken connections
        // can also mean that the server is gone.
        let may_be_away = is_unsent || (repeats_by_default && self.breaks == 2);
        if may_be_away && rules.wait.is_some_and(|wait| elapsed() < wait) {
            return Some(RECONNECT_PERIOD);
        }
        let retry = rules.retry?;
        let is_wanted =
            !matches!(outcome, AttemptOutcome::Status(code) if !retry.codes.contains(&code));
        let may_retry = is_wanted
            && try_count_attempt(&mut self.retries, retry.attempts.min(MAX_RETRIES))
            && in_budget();
        may_retry.then_some(retry.backoff)
    }

    /// Returns whether the next attempt may use a pooled connection. This is not allowed after a
    /// broken connection, because other pooled connections may be stale too. It is also not allowed
    /// after backends have refused the request twice. The request is then the first one on a new
    /// connection.
    pub(super) fn may_reuse_connection(&self) -> bool {
        self.breaks == 0 && self.refusals < 2
    }
}

impl RetryBudget<'_> {
    /// Counts one request, which raises the number of allowed retries. For example, with a budget
    /// of 20%, five requests allow one more retry.
    pub(super) fn add_request_to_retry_budget(self) {
        let debt = &mut self.debts.lock_for_client(self.client).hundredths;
        *debt = debt.saturating_sub(self.percent.unwrap_or(DEFAULT_PERCENT));
    }

    /// Takes one retry from the budget. Returns `false` if the budget is used up.
    fn try_spend_budget_on_retry(self, now: Instant) -> bool {
        let mut debt = self.debts.lock_for_client(self.client);
        if debt.hundredths + 100 <= RESERVE * 100 {
            debt.hundredths += 100;
            return true;
        }
        let refilled_at = skiff_util::clock::after(
            debt.allowance_refilled_at.unwrap_or(now).max(now),
            FREE_RETRY_PERIOD,
        );
        let is_free =
            self.percent.is_none() && refilled_at.duration_since(now) <= FREE_RETRY_LIFETIME;
        if is_free {
            debt.allowance_refilled_at = Some(refilled_at);
        }
        is_free
    }
}

fn failover_applies_to(failover: &Failover, outcome: AttemptOutcome) -> bool {
    match outcome {
        AttemptOutcome::Status(code) => failover.codes.contains(&code),
        AttemptOutcome::TimedOut | AttemptOutcome::Unreachable { timed_out: true } => {
            failover.on_timeout
        }
        AttemptOutcome::Malformed => failover.on_invalid,
        AttemptOutcome::Unreachable { .. }
        | AttemptOutcome::Refused
        | AttemptOutcome::Broken { .. } => failover.on_error,
    }
}

/// Counts one more attempt to send a request, if the limit allows it. `used` is the number of
/// attempts that were counted so far. Returns `false` if `used` has already reached `limit`.
fn try_count_attempt(used: &mut u32, limit: u32) -> bool {
    let has_left = *used < limit;
    *used += u32::from(has_left);
    has_left
}

#[cfg(test)]
mod tests {
    use super::AttemptOutcome::*;
    use super::*;

    /// Returns the number of attempts that a request makes, if each attempt takes one second and
    /// ends with `outcome`.
    fn count_attempts(rules: &RetryRules<'_>, outcome: AttemptOutcome, is_idempotent: bool) -> u64 {
        let mut used = AttemptCounts::default();
        let is_last = |count: &u64| {
            used.plan_request_retry(rules, outcome, is_idempotent, || Duration::from_secs(*count))
                .is_none()
        };
        (1..100).find(is_last).unwrap()
    }

    #[test]
    fn attempts_follow_the_rules_and_the_method() {
        let unreachable = Unreachable { timed_out: false };
        let broken = Broken { reused: false };
        let retry = Retry { attempts: 2, codes: vec![503], ..Retry::default() };
        let off = Failover::default();
        let nginx = Failover { on_error: true, on_timeout: true, tries: 3, ..off.clone() };
        let eager = Failover { codes: vec![502], any_method: true, tries: 99, ..off.clone() };
        let brief = Failover { within: Some(Duration::from_secs(2)), ..eager.clone() };
        let none = RetryRules::default();
        let [off, nginx, eager, brief] =
            [&off, &nginx, &eager, &brief].map(|on| RetryRules { failover: Some(on), ..none });
        let retries = RetryRules { retry: Some(&retry), ..off };
        let waits = RetryRules { wait: Some(Duration::from_secs(20)), ..none };
        let cases = [
            (none, unreachable, [4, 4]),
            (none, broken, [2, 1]),
            (none, TimedOut, [1, 1]),
            (none, Status(503), [1, 1]),
            (off, unreachable, [1, 1]),
            (off, Refused, [6, 6]),
            (nginx, unreachable, [3, 3]),
            (nginx, TimedOut, [3, 1]),
            (nginx, Malformed, [1, 1]),
            (eager, Status(502), [11, 11]),
            (brief, Status(502), [2, 2]),
            (retries, Status(503), [3, 3]),
            (retries, Status(500), [1, 1]),
            (retries, broken, [3, 3]),
            (waits, unreachable, [20, 20]),
            (waits, broken, [3, 1]),
        ];
        for (row, (rules, outcome, get_and_post)) in cases.into_iter().enumerate() {
            let counted = [true, false].map(|is_get| count_attempts(&rules, outcome, is_get));
            assert_eq!(counted, get_and_post, "row {row}: {outcome:?}");
        }
    }

    #[test]
    fn a_budget_limits_retries_to_a_share_of_the_requests() {
        let retry = Retry { attempts: 3, ..Retry::default() };
        let debts = PerClient::default();
        let budget = RetryBudget { percent: Some(20), debts: &debts, client: Dialler::PROCESS };
        let rules =
            RetryRules { retry: Some(&retry), budget: Some(budget), ..RetryRules::default() };
        let retries = (0..=1000).map(|_| {
            budget.add_request_to_retry_budget();
            count_attempts(&rules, TimedOut, true) - 1
        });
        assert_eq!(retries.sum::<u64>(), 210);
    }

    #[test]
    fn the_default_budget_also_grows_with_time() {
        let debts = PerClient::default();
        let start = Instant::now();
        let budget = RetryBudget { percent: None, debts: &debts, client: Dialler::PROCESS };
        let granted = [(0, 0), (1, 0), (1, 10), (3600, 0)].map(|(seconds, requests)| {
            (0..requests).for_each(|_| budget.add_request_to_retry_budget());
            (0..1000)
                .filter(|_| budget.try_spend_budget_on_retry(start + Duration::from_secs(seconds)))
                .count()
        });
        assert_eq!(granted, [110, 10, 2, 100]);
    }
}
