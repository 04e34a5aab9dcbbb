//! Graceful node shutdown, which stops pods in order of priority before the machine powers off.
//!
//! systemd-logind announces a shutdown, and delays it while a process holds a delay lock.
//! [`logind`] is the client for this. [`plan`] divides the pods into groups by priority.
//! [`drop_in`] extends logind's maximum delay, so that it covers the grace periods. The pod workers
//! stop the pods, in the same way as for an eviction.
//!
//! Once a shutdown is announced, the node is not ready and rejects new pods. Stopping only the
//! agent is not a shutdown: the agent releases the lock, and the pods keep running.
//!
//! Left out:
//!
//! - Machines without logind. There, Docker stops the pods.
//! - Restarting static pods that were stopped before a shutdown was cancelled. They restart at the
//!   next start of the agent.

pub(crate) mod drop_in;
#[cfg(test)]
pub(crate) mod fake_logind;
pub(crate) mod logind;
pub(crate) mod plan;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Node;
use skiff_api::pod::uid;
use skiff_api::reasons;
use skiff_util::clock::{later, signed};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::drop_in::DropIn;
use self::logind::{Logind, Notices};
use crate::config::Config;
use crate::config::grace_periods::GracePeriods;
use crate::events::{Recorder, Severity};
use crate::pod::model::Disruption;
use crate::pod::workers::PodWorkers;

/// After the pods' grace periods have ended, the agent delays the machine's shutdown by this much
/// longer. It needs this time to kill the last pods and to report their status.
const EXTRA_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of checks whether logind has reloaded its settings. Several checks are needed,
/// because logind handles the reload signal asynchronously.
const MAX_RELOAD_CHECKS: u32 = 20;
/// Time between two checks whether logind has reloaded its settings.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The reason of the Event that reports a shutdown. The kubelet uses the same reason.
const EVENT_REASON: &str = reasons::NODE_SHUTDOWN;

/// Stops the pods of one node gracefully when its machine shuts down.
pub(crate) struct Shutdown {
    node_name: String,
    periods: GracePeriods,
    drop_in: DropIn,
    bus: Option<String>,
    workers: Arc<PodWorkers>,
    recorder: Recorder,
    /// Publishes whether the machine is shutting down. The node's `Ready` condition and the
    /// admission of pods depend on this.
    begun_tx: watch::Sender<bool>,
}

impl Shutdown {
    /// Creates the handler that stops the pods of `workers` when the machine shuts down. The
    /// handler publishes on the channel `begun_tx` whether a shutdown is in progress. It sends
    /// `true` when a shutdown starts, and `false` when the shutdown is cancelled.
    pub(crate) fn new(
        config: &Config,
        workers: Arc<PodWorkers>,
        recorder: Recorder,
        begun_tx: watch::Sender<bool>,
    ) -> Self {
        Self {
            node_name: config.node_name.clone(),
            periods: config.shutdown.clone(),
            drop_in: DropIn::new(&config.logind_conf_dir, &config.instance),
            bus: None,
            workers,
            recorder,
            begun_tx,
        }
    }

    /// Uses the bus at this address instead of the system bus.
    #[cfg(test)]
    pub(crate) fn with_dbus_address(self, address: &str) -> Self {
        Self { bus: Some(address.to_owned()), ..self }
    }

    /// Handles shutdowns of the machine until `cancel` fires. If logind is not available, this only
    /// reports a warning, and Docker stops the pods at a shutdown.
    pub(crate) async fn run(self, cancel: CancellationToken) {
        let work = async {
            if self.periods.is_off() {
                return self.remove_logind_settings().await;
            }
            match self.handle_shutdowns().await {
                Err(error) if *self.begun_tx.borrow() => {
                    info!("{error:#}, because the machine is shutting down")
                }
                Err(error) => {
                    let warning = format!(
                        "cannot watch for shutdowns of this machine, so its pods will be stopped \
                         without their grace periods: {error:#}. Check that systemd-logind and \
                         D-Bus are running, and then restart Skiff"
                    );
                    skiff_client::machine_problems::warn("ShutdownWatchFailed", warning);
                }
                Ok(()) => {}
            }
        };
        cancel.run_until_cancelled(work).await;
        cancel.cancelled().await;
    }

    /// Removes the logind settings that an earlier run of the agent wrote while graceful shutdown
    /// was enabled.
    async fn remove_logind_settings(&self) {
        match self.drop_in.remove() {
            Ok(false) => {}
            Ok(true) => reload_logind(self.bus.as_deref()).await,
            Err(error) => warn!(%error, "cannot remove the logind setting"),
        }
    }

    async fn handle_shutdowns(&self) -> anyhow::Result<()> {
        let logind = Logind::connect(self.bus.as_deref()).await?;
        let mut notices = logind.notices().await?;
        let periods = self.ensure_logind_delay(&logind).await?;
        // Read the current state too, because a shutdown may have started before the subscription
        // to logind's signals.
        let mut begun = logind.is_shutting_down().await?;
        let mut lock = None;
        loop {
            self.begun_tx.send_replace(begun);
            if begun {
                self.record_event("Shutdown manager detected shutdown event");
                tokio::select! {
                    () = self.stop_pods_by_priority(&periods) => {
                        lock = None;
                        wait_for_state_change(&mut notices, begun).await?;
                    }
                    changed = wait_for_state_change(&mut notices, begun) => changed?,
                }
                self.record_event("Shutdown manager detected shutdown cancellation");
            } else {
                if lock.is_none() {
                    lock = Some(logind.delay_shutdowns().await?);
                    info!(
                        seconds = periods.total().as_secs(),
                        "a shutdown of the machine will wait for the pods to stop"
                    );
                }
                wait_for_state_change(&mut notices, begun).await?;
            }
            begun = !begun;
        }
    }

    /// Extends logind's maximum delay, so that it covers the grace periods. Returns the grace
    /// periods to use, which are shortened if logind allows less time.
    async fn ensure_logind_delay(&self, logind: &Logind) -> anyhow::Result<GracePeriods> {
        let wanted = self.periods.total().saturating_add(EXTRA_DELAY);
        let mut granted = logind.longest_delay().await?;
        if granted < wanted || self.drop_in.exists() {
            match self.drop_in.write(wanted) {
                Ok(false) => {}
                Ok(true) => {
                    logind.reload().await?;
                    for _ in 0..MAX_RELOAD_CHECKS {
                        granted = logind.longest_delay().await?;
                        if granted >= wanted {
                            break;
                        }
                        sleep(RELOAD_CHECK_INTERVAL).await;
                    }
                }
                Err(error) => warn!(%error, "cannot make logind wait for pods"),
            }
        }
        if granted < wanted {
            let granted = granted.as_secs();
            let wanted = wanted.as_secs();
            let warning = format!(
                "logind allows a shorter delay than the grace periods ({granted} s instead of \
                 {wanted} s), so pods get less time to stop when this machine shuts down. \
                 `systemd-analyze cat-config systemd/logind.conf` shows which file sets \
                 InhibitDelayMaxSec last. Raise the value there, and reboot"
            );
            skiff_client::machine_problems::warn("ShutdownDelayTooShort", warning);
        }
        Ok(self.periods.shortened_to(granted.saturating_sub(EXTRA_DELAY)))
    }

    /// Stops the pods in groups, starting with the lowest priority. While it waits for the last
    /// group, it also waits for pods of earlier groups that are still running.
    async fn stop_pods_by_priority(&self, periods: &GracePeriods) {
        let pods = self.workers.pods();
        let groups = plan::group_by_priority(periods, &pods);
        let last = groups.len().saturating_sub(1);
        let mut disrupted = Vec::new();
        for (number, group) in groups.iter().enumerate() {
            let until = Some(later(skiff_util::clock::now(), signed(group.grace)));
            let uids: Vec<_> = group.pods.iter().map(|pod| uid(pod)).collect();
            info!(
                pods = uids.len(),
                seconds = group.grace.as_secs(),
                "stopping a group of pods, because the machine is shutting down"
            );
            for uid in &uids {
                self.workers.disrupt(uid, Disruption::Shutdown { until });
            }
            let (time_limit, awaited) = if number == last {
                disrupted.extend_from_slice(&uids);
                (group.grace.saturating_add(EXTRA_DELAY), &disrupted)
            } else {
                (group.grace, &uids)
            };
            if timeout(time_limit, self.workers.all_over(awaited)).await.is_err() {
                warn!("some pods did not stop within their grace period");
            }
            disrupted.extend(uids);
        }
    }

    fn record_event(&self, message: &str) {
        let mut node = Node::default();
        node.metadata.name = Some(self.node_name.clone());
        self.recorder.node(&node, Severity::Normal, EVENT_REASON, message);
    }
}

/// Waits until a shutdown starts or is cancelled. Logind then signals a shutdown state that differs
/// from `begun`.
async fn wait_for_state_change(notices: &mut Notices, begun: bool) -> anyhow::Result<()> {
    loop {
        if notices.next().await.context("the connection to the system bus is gone")?? != begun {
            return Ok(());
        }
    }
}

/// Removes the logind settings that the installation `instance` has written.
pub(crate) async fn teardown(conf_dir: PathBuf, instance: &str) -> std::io::Result<()> {
    if DropIn::new(&conf_dir, instance).remove()? {
        reload_logind(None).await;
    }
    Ok(())
}

/// Makes logind reload its settings.
async fn reload_logind(bus: Option<&str>) {
    let reloaded = async { Logind::connect(bus).await?.reload().await };
    if let Err(error) = reloaded.await {
        // The failed reload is harmless, because logind reads its settings again at its next start.
        info!(error = format!("{error:#}"), "logind has not reloaded its settings");
    }
}
