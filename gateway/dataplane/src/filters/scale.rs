//! Scale to zero: stops an idle Deployment, and starts it again for the next request.
//!
//! Each gateway knows only its own requests, so it asks all other gateways before it scales a
//! Deployment down. A gateway that does not respond counts as busy.
//!
//! If a user scales a Deployment up from zero, the Deployment keeps running until its idle timer
//! starts again. The timer starts with a request, with the start of a gateway, or with a change of
//! `idleAfter`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{FilterState, GrantedResources};
use crate::message::RequestRefusal;
use crate::table::policy::ScaleToZeroSettings;
use crate::table::{Port, Serves, Table, Upstream};

/// The interval between repeated scale-up requests. The gateway repeats them while HTTP requests
/// wait for a Deployment that was scaled to zero. An earlier scale-up may have failed, or a
/// concurrent scale-down may have undone it.
const WAKE_PERIOD: Duration = Duration::from_secs(1);
const MAX_WAITING_REQUESTS: usize = 4096;

/// A request to scale a Deployment to or from zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scale {
    /// The Deployment's namespace.
    pub namespace: String,
    /// The Deployment's name.
    pub deployment: String,
    /// `true` requests at least one replica, and `false` requests zero replicas.
    pub awake: bool,
}

/// The namespace and the name of a Deployment.
type DeploymentKey = (String, String);

/// The idle timers of all Deployments that are scaled to zero when they get no requests.
#[derive(Default)]
pub(crate) struct IdleTimers(Mutex<HashMap<DeploymentKey, IdleTimer>>);

struct IdleTimer {
    activity: Arc<DeploymentActivity>,
    idle_after: Duration,
    _timer: AbortOnDropHandle<()>,
}

struct DeploymentActivity {
    usage: Mutex<RequestAndScalingActivity>,
    requested: Notify,
}

struct RequestAndScalingActivity {
    open_requests: usize,
    last_request: Instant,
    last_scale_up: Option<Instant>,
    last_scale_down: Option<Instant>,
}

/// Counts as one open request until it is dropped. A Deployment with an open request is not scaled
/// to zero.
pub(super) struct OpenRequestGuard(Arc<DeploymentActivity>);

impl IdleTimers {
    /// Starts an idle timer for each Deployment that has the setting `scaleToZero` in the routing
    /// table. Stops the timers of all other Deployments.
    pub(crate) fn ensure_timers(&self, state: &Arc<FilterState>, runtime: &Handle, table: &Table) {
        let mut desired: HashMap<&DeploymentKey, Duration> = HashMap::new();
        for listener in table.ports().flat_map(Port::listeners) {
            let Serves::Http(routes) = &listener.serves else { continue };
            let policies =
                routes.iter().flat_map(|route| &route.policies).chain(&listener.policies);
            for settings in policies.filter_map(|policy| policy.scale_to_zero.as_ref()) {
                let idle = desired.entry(&settings.deployment).or_default();
                *idle = settings.idle.max(*idle);
            }
        }
        let mut observed = self.0.lock();
        observed.retain(|name, _| desired.contains_key(name));
        for (name, idle) in desired {
            let activity = match observed.get(name) {
                Some(existing) if existing.idle_after == idle => continue,
                Some(existing) => existing.activity.clone(),
                None => Arc::new(DeploymentActivity {
                    usage: Mutex::new(RequestAndScalingActivity {
                        open_requests: 0,
                        last_request: Instant::now(),
                        last_scale_up: None,
                        last_scale_down: None,
                    }),
                    requested: Notify::new(),
                }),
            };
            let idle_loop =
                scale_down_when_idle(state.clone(), name.clone(), idle, activity.clone());
            let timer = runtime.spawn(idle_loop.boxed());
            observed.insert(
                name.clone(),
                IdleTimer { activity, idle_after: idle, _timer: AbortOnDropHandle::new(timer) },
            );
        }
    }

    /// Counts an HTTP request as activity of the Deployment. The Deployment is then not scaled to
    /// zero while the request is open. If the Deployment has no ready endpoint, this function
    /// scales it up and waits for an endpoint.
    pub(crate) async fn wake_deployment(
        &self,
        state: &FilterState,
        settings: &ScaleToZeroSettings,
        upstream: &Upstream,
        grant: &mut GrantedResources,
    ) -> Result<(), RequestRefusal> {
        let name = &settings.deployment;
        let Some(activity) = self.0.lock().get(name).map(|timer| timer.activity.clone()) else {
            return Ok(());
        };
        let (open_requests, last_scale_down) = {
            let mut usage = activity.usage.lock();
            usage.open_requests += 1;
            (usage.open_requests, usage.last_scale_down)
        };
        grant.awake = Some(OpenRequestGuard(activity.clone()));
        activity.requested.notify_waiters();
        // Right after a scale-down, the Service's endpoints still include pods that are about to
        // stop. So wait a moment, until the endpoints have been updated.
        if let Some(time) = last_scale_down
            .filter(|time| time.elapsed() < WAKE_PERIOD && upstream.endpoints.has_ready())
        {
            tokio::time::sleep_until(skiff_util::clock::after(time, WAKE_PERIOD)).await;
        }
        if open_requests <= MAX_WAITING_REQUESTS {
            let ready = timeout(settings.wait, upstream.endpoints.ready());
            let _ = self.keep_deployment_scaled_up_during(state, settings, upstream, ready).await;
        }
        // Reject the request only if there is no endpoint at all. A terminating pod is better than
        // none.
        if upstream.endpoints.get().is_empty() {
            let reason = format!("Deployment {}/{} has no ready pod yet", name.0, name.1);
            return Err(RequestRefusal::unavailable(reason));
        }
        Ok(())
    }

    /// Runs `work`. While `work` is running, this scales the Deployment up whenever it has no ready
    /// endpoint.
    pub(crate) async fn keep_deployment_scaled_up_during<T>(
        &self,
        state: &FilterState,
        settings: &ScaleToZeroSettings,
        upstream: &Upstream,
        work: impl Future<Output = T>,
    ) -> T {
        let name = &settings.deployment;
        let mut work = std::pin::pin!(work);
        loop {
            let wake = async {
                upstream.endpoints.wait_until_no_endpoint_ready().await;
                let is_due = self
                    .0
                    .lock()
                    .get(name)
                    .is_some_and(|timer| timer.activity.start_scale_up_if_due());
                if is_due {
                    request_scaling(state, name, true).await;
                }
                sleep(WAKE_PERIOD).await;
            };
            tokio::select! {
                biased;
                result = &mut work => return result,
                () = wake => {}
            }
        }
    }

    pub(crate) fn idle_for(&self, name: &DeploymentKey) -> Duration {
        self.0.lock().get(name).map_or(Duration::MAX, |timer| timer.activity.idle_for())
    }
}

async fn scale_down_when_idle(
    state: Arc<FilterState>,
    name: DeploymentKey,
    idle_after: Duration,
    activity: Arc<DeploymentActivity>,
) {
    loop {
        let requested = activity.requested.notified();
        let mut idle = activity.idle_for();
        for peer in state.peers.other_addresses() {
            if idle >= idle_after {
                idle = idle.min(
                    state.peers.call_peer(peer, "/peer/idle", &name).await.unwrap_or_default(),
                );
            }
        }
        idle = idle.min(activity.idle_for());
        if idle < idle_after {
            sleep(idle_after.saturating_sub(idle)).await;
            continue;
        }
        activity.usage.lock().last_scale_down = Some(Instant::now());
        request_scaling(&state, &name, false).await;
        requested.await;
    }
}

async fn request_scaling(state: &FilterState, name: &DeploymentKey, awake: bool) {
    if let Some(scale_tx) = &state.scale_tx {
        let (namespace, deployment) = name.clone();
        let _ = scale_tx.send(Scale { namespace, deployment, awake }).await;
    }
}

impl DeploymentActivity {
    fn idle_for(&self) -> Duration {
        let usage = self.usage.lock();
        if usage.open_requests > 0 { Duration::ZERO } else { usage.last_request.elapsed() }
    }

    /// Returns whether the gateway should now ask to scale this Deployment up from zero. The
    /// gateway asks at most once per `WAKE_PERIOD`. If the result is `true`, the current time is
    /// recorded as the time of the last scale-up.
    fn start_scale_up_if_due(&self) -> bool {
        let mut usage = self.usage.lock();
        let due = usage.last_scale_up.is_none_or(|time| time.elapsed() >= WAKE_PERIOD);
        if due {
            usage.last_scale_up = Some(Instant::now());
        }
        due
    }
}

impl Drop for OpenRequestGuard {
    fn drop(&mut self) {
        let mut usage = self.0.usage.lock();
        usage.open_requests -= 1;
        usage.last_request = Instant::now();
    }
}
