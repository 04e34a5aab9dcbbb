//! Health checks: `/healthz` and `/livez` for liveness, `/readyz` for readiness.
//!
//! A server without a quorum still counts as live. Restarting it would not bring any missing member
//! back, and would take one more voter away. So only `/readyz` checks the store. If the store fails
//! permanently, it stops the process itself.
//!
//! A member whose disk hangs still reports its last known leader. So it is not enough to look for a
//! leader, and the readiness check also makes a linearizable read.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};
use jiff::fmt::rfc2822::DateTimePrinter;
use parking_lot::Mutex;
use skiff_store::Revision;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::masters;
use crate::registry::ObjectRegistry;

/// After a successful read of the store, readiness checks reuse the result for this long.
const READ_CACHE_DURATION: Duration = Duration::from_secs(1);

/// The store counts as stalled if reads keep failing for this long while its revision does not
/// change. A store that is only slow still reaches new revisions, and its watches still deliver
/// events.
const STALLED_AFTER: Duration = Duration::from_secs(15);

/// The state that the API server keeps for its health endpoints, in addition to the state of the
/// store.
#[derive(Debug, Default)]
pub(crate) struct HealthState {
    bootstrapped: AtomicBool,
    reads: Mutex<Option<LastStoreRead>>,
    /// Wakes its waiters whenever a readiness check finds that the store has stalled.
    pub(crate) stalled: Notify,
}

/// The readiness check tests the store by reading from it. This type records when such a read last
/// succeeded, or when the reads began to fail.
#[derive(Debug, Clone, Copy)]
enum LastStoreRead {
    SucceededAt(Instant),
    FailingSince(Instant, Revision),
}

/// The facts about the server that decide the results of the readiness checks.
#[derive(Debug, Clone, Copy)]
struct ReadinessInputs {
    has_leader: bool,
    can_read: bool,
    bootstrapped: bool,
    closing: bool,
}

/// The reason why a readiness check fails.
#[derive(Debug, thiserror::Error)]
enum NotReadyReason {
    #[error("no leader")]
    NoLeader,
    #[error("no response to a read request that this master sent to its store")]
    NoResponse,
    #[error("not finished")]
    Bootstrapping,
    #[error("process is shutting down")]
    Closing,
}

/// The name of a health check, and its result.
type NamedCheckResult = (&'static str, Result<(), NotReadyReason>);

impl HealthState {
    /// Records that the cluster's initial objects have been created.
    pub(crate) fn set_bootstrapped(&self) {
        self.bootstrapped.store(true, Ordering::Release);
    }

    /// Serves a request for `/healthz`, `/livez` or `/readyz`, or for one check below these paths.
    /// Returns `None` for any other path.
    pub(crate) async fn serve_health_endpoint(
        &self,
        path: &str,
        query: &str,
        registry: &ObjectRegistry,
    ) -> Option<Response<Body>> {
        let mut parts = path.trim_start_matches('/').splitn(2, '/');
        let page = parts.next()?;
        let checks_readiness = match page {
            "healthz" | "livez" => false,
            "readyz" => true,
            _ => return None,
        };
        let has_leader = registry.store.leadership().borrow().leader.is_some();
        let read = masters::can_read_from_store(&registry.store);
        // A master that is still starting skips the read, and reports at once that it is not ready.
        // Clients can then try another master.
        let bootstrapped = self.bootstrapped.load(Ordering::Acquire);
        let needs_read = checks_readiness && has_leader && bootstrapped;
        let can_read = needs_read && self.can_read(registry.store.revision(), read).await;
        let closing = registry.closing.is_cancelled();
        let state = ReadinessInputs { has_leader, can_read, bootstrapped, closing };
        let mut checks = evaluate_health_checks(checks_readiness, state);
        let mut excluded: Vec<String> = Vec::new();
        let mut verbose = false;
        for (key, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*key {
                "exclude" => excluded.push(value.into_owned()),
                "verbose" => verbose = true,
                _ => {}
            }
        }
        checks.retain(|(name, _)| !excluded.iter().any(|excluded| excluded == name));
        match parts.next() {
            None => Some(health_response(page, &checks, verbose)),
            Some(check_name) => {
                let check = checks.iter().find(|(name, _)| *name == check_name)?;
                Some(health_response(page, std::slice::from_ref(check), false))
            }
        }
    }

    /// Returns whether the store can be read. Awaits the test read `read`, unless another read has
    /// just succeeded.
    ///
    /// The store counts as stalled if reads have been failing for a long time, and its `revision`
    /// has not changed in that time. This method then wakes the tasks that wait on `self.stalled`.
    async fn can_read(&self, revision: Revision, read: impl Future<Output = bool>) -> bool {
        let reads = || self.reads.lock();
        if matches!(*reads(), Some(LastStoreRead::SucceededAt(read_time)) if read_time.elapsed() < READ_CACHE_DURATION)
        {
            return true;
        }
        let succeeded = read.await;
        let mut last = reads();
        match *last {
            _ if succeeded => *last = Some(LastStoreRead::SucceededAt(Instant::now())),
            Some(LastStoreRead::FailingSince(since, failing_revision))
                if failing_revision == revision =>
            {
                if since.elapsed() >= STALLED_AFTER {
                    self.stalled.notify_waiters();
                }
            }
            _ => *last = Some(LastStoreRead::FailingSince(Instant::now(), revision)),
        }
        succeeded
    }
}

/// Returns the results of the health checks. The liveness check is always included. The readiness
/// checks are only included if `include_readiness` is true.
fn evaluate_health_checks(
    include_readiness: bool,
    state: ReadinessInputs,
) -> Vec<NamedCheckResult> {
    let ping = ("ping", Ok(()));
    if !include_readiness {
        return vec![ping];
    }
    let require =
        |condition: bool, reason: NotReadyReason| if condition { Ok(()) } else { Err(reason) };
    let has_leader = require(state.has_leader, NotReadyReason::NoLeader);
    let can_read = require(state.can_read, NotReadyReason::NoResponse);
    vec![
        ping,
        ("store", has_leader.and(can_read)),
        ("bootstrap", require(state.bootstrapped, NotReadyReason::Bootstrapping)),
        ("shutdown", require(!state.closing, NotReadyReason::Closing)),
    ]
}

fn health_response(page: &str, checks: &[NamedCheckResult], verbose: bool) -> Response<Body> {
    let failed = checks.iter().any(|(_, outcome)| outcome.is_err());
    let mut text = String::new();
    if verbose || failed {
        for (name, outcome) in checks {
            match outcome {
                Ok(()) => text.push_str(&format!("[+]{name} ok\n")),
                Err(why) => text.push_str(&format!("[-]{name} failed: {why}\n")),
            }
        }
        text.push_str(&format!("{page} check {}\n", if failed { "failed" } else { "passed" }));
    } else {
        text.push_str("ok");
    }
    let mut response = Response::new(Body::from(text));
    if failed {
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    }
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    // Other machines compare their clocks with this `Date` header. Set the header here, because the
    // date that hyper would add stops advancing after the system clock is set back.
    let date = DateTimePrinter::new().timestamp_to_rfc9110_string(&skiff_util::clock::now());
    let date = date.ok().and_then(|date| HeaderValue::try_from(date).ok());
    response.headers_mut().extend(date.map(|date| (header::DATE, date)));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt as _;
    use tokio::time::timeout;

    #[test]
    fn only_readiness_needs_a_quorum() {
        let good = ReadinessInputs {
            has_leader: true,
            can_read: true,
            bootstrapped: true,
            closing: false,
        };
        let cases = [
            ("healthy", good, &[][..]),
            ("no leader", ReadinessInputs { has_leader: false, ..good }, &["store"]),
            (
                "starting",
                ReadinessInputs { has_leader: false, bootstrapped: false, ..good },
                &["store", "bootstrap"],
            ),
            ("hung disk", ReadinessInputs { can_read: false, ..good }, &["store"]),
            ("shutting down", ReadinessInputs { closing: true, ..good }, &["shutdown"]),
        ];
        for (name, state, unready) in cases {
            let failed = |ready| -> Vec<_> {
                let failed = evaluate_health_checks(ready, state)
                    .into_iter()
                    .filter(|(_, outcome)| outcome.is_err());
                failed.map(|(check, _)| check).collect()
            };
            assert_eq!(failed(true), unready, "{name}");
            assert_eq!(failed(false), [""; 0], "{name}: no reason to restart");
        }
    }

    #[tokio::test]
    async fn a_failed_check_fails_the_page_and_is_named() {
        let text = |response: Response<Body>| async {
            let code = response.status().as_u16();
            let bytes = response.into_body().collect().await.unwrap().to_bytes();
            (code, String::from_utf8(bytes.to_vec()).unwrap())
        };
        let good: [NamedCheckResult; 1] = [("ping", Ok(()))];
        assert_eq!(text(health_response("livez", &good, false)).await, (200, "ok".to_owned()));
        assert_eq!(
            text(health_response("livez", &good, true)).await,
            (200, "[+]ping ok\nlivez check passed\n".to_owned())
        );
        let bad: [NamedCheckResult; 2] =
            [("ping", Ok(())), ("store", Err(NotReadyReason::NoLeader))];
        let expected = "[+]ping ok\n[-]store failed: no leader\nreadyz check failed\n";
        assert_eq!(text(health_response("readyz", &bad, false)).await, (500, expected.to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_store_is_unready_and_only_one_without_progress_is_stalled() {
        let health = HealthState::default();
        let hangs = || async { false };
        assert!(health.can_read(Revision(1), async { true }).await);
        for (pause, revision, ready, stalled) in [
            (0, 1, true, false),
            (60, 1, false, false),
            (30, 2, false, false),
            (20, 2, false, true),
        ] {
            tokio::time::sleep(Duration::from_secs(pause)).await;
            let notified = health.stalled.notified();
            assert_eq!(health.can_read(Revision(revision), hangs()).await, ready, "{pause}");
            assert_eq!(timeout(Duration::ZERO, notified).await.is_ok(), stalled, "{pause}");
        }
        assert!(health.can_read(Revision(1), async { true }).await);
    }
}
