//! Scale to zero: stops an idle Deployment, and starts it for the next request.
//!
//! Each gateway knows only its own requests, so it asks all others before it
//! scales down. A peer that does not answer counts as busy.
//!
//! A Deployment that a user scales up from zero stays up until a request, the start of a gateway
//! or a change of `idleAfter` starts the idle timer again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{Grant, State};
use crate::message::Refusal;
use crate::table::traffic::ScaleToZero;
use crate::table::{Port, Serves, Table, Upstream};

/// Waiting requests repeat the wake-up, which may have failed or crossed a scale-down.
const WAKE_PERIOD: Duration = Duration::from_secs(1);
const MAX_WAITING: usize = 4096;

/// A request to scale a Deployment to or from zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scale {
    /// The Deployment's namespace.
    pub namespace: String,
    /// The Deployment's name.
    pub deployment: String,
    /// Asks for at least one replica, or else for none.
    pub awake: bool,
}

/// Namespace and name of a Deployment.
type Name = (String, String);

#[derive(Default)]
pub(crate) struct Sleepers(Mutex<HashMap<Name, Sleeper>>);

struct Sleeper {
    activity: Arc<Activity>,
    idle: Duration,
    _timer: AbortOnDropHandle<()>,
}

struct Activity {
    usage: Mutex<Usage>,
    requested: Notify,
}

struct Usage {
    open: usize,
    last_request: Instant,
    last_wake: Option<Instant>,
    last_sleep: Option<Instant>,
}

/// Keeps a Deployment awake until it is dropped.
pub(super) struct Awake(Arc<Activity>);

impl Sleepers {
    /// Keeps one idle timer for each Deployment that the table names.
    pub(crate) fn apply(&self, state: &Arc<State>, runtime: &Handle, table: &Table) {
        let mut desired: HashMap<&Name, Duration> = HashMap::new();
        for listener in table.ports().flat_map(Port::listeners) {
            let Serves::Http(routes) = &listener.serves else { continue };
            let policies =
                routes.iter().flat_map(|route| &route.policies).chain(&listener.policies);
            for settings in
                policies.filter_map(|policy| policy.traffic.as_ref()?.scale_to_zero.as_ref())
            {
                let idle = desired.entry(&settings.deployment).or_default();
                *idle = settings.idle.max(*idle);
            }
        }
        let mut observed = self.0.lock();
        observed.retain(|name, _| desired.contains_key(name));
        for (name, idle) in desired {
            let activity = match observed.get(name) {
                Some(sleeper) if sleeper.idle == idle => continue,
                Some(sleeper) => sleeper.activity.clone(),
                None => Arc::new(Activity {
                    usage: Mutex::new(Usage {
                        open: 0,
                        last_request: Instant::now(),
                        last_wake: None,
                        last_sleep: None,
                    }),
                    requested: Notify::new(),
                }),
            };
            let sleeping = sleep_when_idle(state.clone(), name.clone(), idle, activity.clone());
            let timer = runtime.spawn(sleeping.boxed());
            observed.insert(
                name.clone(),
                Sleeper { activity, idle, _timer: AbortOnDropHandle::new(timer) },
            );
        }
    }

    /// Counts a request, and waits for a ready endpoint if there is none.
    pub(crate) async fn wake(
        &self,
        state: &State,
        settings: &ScaleToZero,
        upstream: &Upstream,
        grant: &mut Grant,
    ) -> Result<(), Refusal> {
        let name = &settings.deployment;
        let Some(activity) = self.0.lock().get(name).map(|sleeper| sleeper.activity.clone()) else {
            return Ok(());
        };
        let (open, last_sleep) = {
            let mut usage = activity.usage.lock();
            usage.open += 1;
            (usage.open, usage.last_sleep)
        };
        grant.awake = Some(Awake(activity.clone()));
        activity.requested.notify_waiters();
        // Right after a scale-down, the listed endpoints are about to stop.
        if let Some(time) =
            last_sleep.filter(|time| time.elapsed() < WAKE_PERIOD && upstream.endpoints.has_ready())
        {
            tokio::time::sleep_until(skiff_clock::after(time, WAKE_PERIOD)).await;
        }
        if open <= MAX_WAITING {
            let ready = timeout(settings.wait, upstream.endpoints.ready());
            let _ = self.awake_during(state, settings, upstream, ready).await;
        }
        // A terminating pod is the last resort.
        if upstream.endpoints.get().is_empty() {
            let reason = format!("Deployment {}/{} has no ready pod yet", name.0, name.1);
            return Err(Refusal::unavailable(reason));
        }
        Ok(())
    }

    /// Runs `work`, and meanwhile wakes the Deployment whenever it has no ready endpoint.
    pub(crate) async fn awake_during<T>(
        &self,
        state: &State,
        settings: &ScaleToZero,
        upstream: &Upstream,
        work: impl Future<Output = T>,
    ) -> T {
        let name = &settings.deployment;
        let mut work = std::pin::pin!(work);
        loop {
            let wake = async {
                upstream.endpoints.unready().await;
                let is_due = self.0.lock().get(name).is_some_and(|one| one.activity.wake_is_due());
                if is_due {
                    scale(state, name, true).await;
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

    pub(crate) fn idle_for(&self, name: &Name) -> Duration {
        self.0.lock().get(name).map_or(Duration::MAX, |sleeper| sleeper.activity.idle_for())
    }
}

async fn sleep_when_idle(state: Arc<State>, name: Name, limit: Duration, activity: Arc<Activity>) {
    loop {
        let requested = activity.requested.notified();
        let mut idle = activity.idle_for();
        for peer in state.peers.others() {
            if idle >= limit {
                idle =
                    idle.min(state.peers.call(peer, "/peer/idle", &name).await.unwrap_or_default());
            }
        }
        idle = idle.min(activity.idle_for());
        if idle < limit {
            sleep(limit.saturating_sub(idle)).await;
            continue;
        }
        activity.usage.lock().last_sleep = Some(Instant::now());
        scale(&state, &name, false).await;
        requested.await;
    }
}

async fn scale(state: &State, name: &Name, awake: bool) {
    if let Some(scale_tx) = &state.scale_tx {
        let (namespace, deployment) = name.clone();
        let _ = scale_tx.send(Scale { namespace, deployment, awake }).await;
    }
}

impl Activity {
    fn idle_for(&self) -> Duration {
        let usage = self.usage.lock();
        if usage.open > 0 { Duration::ZERO } else { usage.last_request.elapsed() }
    }

    fn wake_is_due(&self) -> bool {
        let mut usage = self.usage.lock();
        let due = usage.last_wake.is_none_or(|time| time.elapsed() >= WAKE_PERIOD);
        if due {
            usage.last_wake = Some(Instant::now());
        }
        due
    }
}

impl Drop for Awake {
    fn drop(&mut self) {
        let mut usage = self.0.usage.lock();
        usage.open -= 1;
        usage.last_request = Instant::now();
    }
}
