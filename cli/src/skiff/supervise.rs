//! Supervisor of a daemon: owns all tasks and stops them together.

use std::future::pending;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::bail;
use futures::FutureExt as _;
use skiff_agent::address;
use skiff_hostnet::local;
use skiff_ip::{Family, Ips};
use skiff_panics::{Backoff, Work, guard};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

/// Time-out for the end of all tasks.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);

/// Time in which a task ends after others have noticed its failure.
const FAILED_TASK_EXIT_TIMEOUT: Duration = Duration::from_millis(200);

/// Exit code after a second signal during the stop.
const EXIT_INTERRUPTED: i32 = 1;

/// Action after a daemon's clean stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterStop {
    /// Exit: a signal asked it to stop.
    Exit,
    /// Restart: the machine has a new address, and too many parts use the old
    /// one.
    StartAgain,
}

impl AfterStop {
    /// Returns the error of an unclean stop before an exit. A restart works
    /// after a power cut too, so it does not depend on a clean stop.
    pub(super) fn with_stop_result(self, stopped: anyhow::Result<()>) -> anyhow::Result<Self> {
        match (self, stopped) {
            (Self::Exit, Err(error)) => Err(error),
            (Self::StartAgain, Err(error)) => {
                warn!(error = format!("{error:#}"), "restarting after an unclean stop");
                Ok(self)
            }
            (_, Ok(())) => Ok(self),
        }
    }
}

/// Ends any wait of a daemon, which then restarts.
#[derive(Debug, thiserror::Error)]
#[error("this machine has another address")]
pub(super) struct AddressChanged;

/// Signals that ask a daemon to stop. Their handlers stay until the process
/// ends: the default action is never restored.
struct StopSignals([Option<Signal>; 2]);

impl StopSignals {
    fn new() -> Self {
        Self([SignalKind::terminate(), SignalKind::interrupt()].map(|kind| {
            let listening = signal(kind);
            listening
                .inspect_err(|error| warn!(%error, ?kind, "this signal ends the process at once"))
                .ok()
        }))
    }

    /// Waits for a signal, including one since the last call.
    async fn wait_for_signal(&mut self) {
        let [terminate, interrupt] = &mut self.0;
        tokio::select! {
            () = receive_signal(terminate) => {}
            () = receive_signal(interrupt) => {}
        }
    }
}

async fn receive_signal(signal: &mut Option<Signal>) {
    let Some(signal) = signal else { return pending().await };
    if signal.recv().await.is_none() {
        pending().await
    }
}

/// Tasks of a daemon.
pub(super) struct Supervisor {
    signals: StopSignals,
    tasks: JoinSet<(&'static str, anyhow::Result<()>)>,
    /// The address that the daemon has chosen itself.
    watched_address: Option<IpAddr>,
    /// Cancelled when the daemon stops.
    pub(super) cancel: CancellationToken,
}

impl Supervisor {
    pub(super) fn new() -> Self {
        let cancel = CancellationToken::new();
        Self { signals: StopSignals::new(), tasks: JoinSet::new(), watched_address: None, cancel }
    }

    /// Adds a task that runs until cancelled.
    pub(super) fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        self.tasks.spawn(async move { (name, task.await) }.boxed());
    }

    /// Adds a task that is dropped when the daemon stops.
    pub(super) fn spawn_cancellable(
        &mut self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let task = self.cancel.clone().run_until_cancelled_owned(task.boxed());
        self.spawn(name, task.map(|ended| ended.unwrap_or(Ok(()))));
    }

    /// Adds a task that builds all its state when it starts, and starts it anew after a panic.
    pub(super) fn spawn_restarting<F: Future<Output = anyhow::Result<()>> + Send + 'static>(
        &mut self,
        name: &'static str,
        mut start: impl FnMut(CancellationToken) -> F + Send + 'static,
    ) {
        let cancel = self.cancel.clone();
        let mut backoff = Backoff::default();
        self.spawn(name, async move {
            loop {
                let object = move || format!("loop of the {name}");
                let task = Box::pin(start(cancel.clone()));
                if let Ok(ended) = guard(Work::Controller, object, task).await {
                    return ended;
                }
                // A stop cuts only the pause short; the task finishes what it has begun.
                if cancel.run_until_cancelled(sleep(backoff.failed())).await.is_none() {
                    return Ok(());
                }
            }
        });
    }

    /// Restarts the daemon when `moved` finds another address.
    pub(super) fn watch_address(
        &mut self,
        current: IpAddr,
        moved: impl Future<Output = anyhow::Result<IpAddr>> + Send + 'static,
    ) {
        self.watched_address = Some(current).filter(|current| !is_address_lost(*current));
        self.spawn_cancellable("address watch", async move {
            let address = moved.await?;
            warn!(%current, %address, "this machine has another address, restarting with it");
            Err(AddressChanged.into())
        });
    }

    /// Waits for `until`. Fails if a task ends first; `None` after a signal.
    pub(super) async fn wait_until<T>(
        &mut self,
        until: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<Option<T>> {
        let ended = tokio::select! {
            result = until => match result {
                Ok(value) => Ok(Some(value)),
                // It may have waited for a task that fails; the task knows why.
                Err(error) => match timeout(FAILED_TASK_EXIT_TIMEOUT, self.tasks.join_next()).await {
                    Ok(Some(ended)) => Err(error_for_exited_task(ended)),
                    _ => Err(error),
                },
            },
            () = self.signals.wait_for_signal() => Ok(None),
            Some(ended) = self.tasks.join_next() => Err(error_for_exited_task(ended)),
        };
        // The watch lets a change settle, so a task that needs the address fails before it.
        ended.map_err(|error| match self.watched_address {
            Some(current) if is_address_lost(current) && !error.is::<AddressChanged>() => {
                warn!(%current, %error, "this machine has lost its address, restarting");
                AddressChanged.into()
            }
            _ => error,
        })
    }

    /// Waits for a signal, the end of a task, or a new address of the machine.
    /// `given` are addresses set by the user, which never change. `pick` finds the first
    /// address; the second is on the same interface.
    pub(super) async fn wait_for_stop_or_restart(
        &mut self,
        given: Option<Ips>,
        current: Ips,
        pick: impl Fn() -> anyhow::Result<IpAddr>,
    ) -> anyhow::Result<AfterStop> {
        let first = current.primary();
        let moved = async |ip: Option<IpAddr>| {
            let is_given = |ip: &IpAddr| {
                given.is_some_and(|given| given.iter().any(|given_ip| given_ip == *ip))
            };
            let Some(ip) = ip.filter(|ip| !is_given(ip)) else { return pending().await };
            let beside = || {
                address::beside(first, Family::of(ip)).ok_or_else(|| anyhow::anyhow!("no address"))
            };
            address::moved(ip, || if ip == first { pick() } else { beside() }).await
        };
        let either = async {
            tokio::select! {
                address = moved(Some(first)) => address,
                address = moved(current.secondary()) => address,
            }
        };
        let Some(address) = self.wait_until(either).await? else {
            return Ok(AfterStop::Exit);
        };
        warn!(%current, %address, "this machine has another address, restarting with it");
        Ok(AfterStop::StartAgain)
    }

    /// Stops all tasks and waits for them. A second signal ends the wait, and a
    /// later one ends the process at once. Acknowledged writes do not depend on
    /// a clean end.
    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        self.cancel.cancel();
        let mut failed = Vec::new();
        let drain = async {
            while let Some(ended) = self.tasks.join_next().await {
                match ended {
                    Ok((_, Ok(()))) => {}
                    Ok((name, Err(error))) => failed.push(format!("{name}: {error:#}")),
                    Err(error) => failed.push(error.to_string()),
                }
            }
        };
        let drained = tokio::select! {
            drained = timeout(SHUTDOWN_GRACE, drain) => drained.is_ok(),
            () = self.signals.wait_for_signal() => false,
        };
        if !drained {
            warn!(unfinished = self.tasks.len(), "grace period over, aborting");
            self.tasks.abort_all();
        }
        let mut signals = self.signals;
        let ending = async move {
            signals.wait_for_signal().await;
            warn!("another signal, ending at once");
            std::process::exit(EXIT_INTERRUPTED);
        };
        tokio::spawn(ending.boxed());
        if !failed.is_empty() {
            bail!("not stopped cleanly: {}", failed.join("; "));
        }
        info!("stopped");
        Ok(())
    }
}

fn is_address_lost(address: IpAddr) -> bool {
    matches!(local::interface_with(address), Ok(None))
}

fn error_for_exited_task(
    ended: Result<(&'static str, anyhow::Result<()>), tokio::task::JoinError>,
) -> anyhow::Error {
    let error = match ended {
        Ok((name, Ok(()))) => anyhow::anyhow!("the {name} ended unexpectedly"),
        Ok((_, Err(error))) if error.is::<AddressChanged>() => return error,
        Ok((name, Err(error))) => error.context(format!("the {name} failed")),
        Err(error) => anyhow::Error::new(error).context("a task panicked"),
    };
    error!(error = format!("{error:#}"), "stopping");
    error
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, raise};
    use skiff_test_needs::scaled;
    use tokio::time::Instant;

    use super::*;

    /// One test for both, because a signal reaches every supervisor of a
    /// process.
    #[tokio::test]
    async fn no_signal_is_lost_and_a_second_one_ends_the_wait() {
        let mut supervisor = Supervisor::new();
        raise(Signal::SIGTERM).unwrap();
        let waited = supervisor.wait_until(pending::<anyhow::Result<()>>()).await.unwrap();
        assert_eq!(waited, None, "the signal came before the wait");

        supervisor.spawn("task that never ends", pending());
        raise(Signal::SIGINT).unwrap();
        let begun = Instant::now();
        supervisor.stop().await.unwrap();
        assert!(begun.elapsed() < scaled(SHUTDOWN_GRACE / 2), "{:?}", begun.elapsed());
    }
}
