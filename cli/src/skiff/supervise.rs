//! The supervisor owns all tasks of a daemon, and stops them together.

use std::future::pending;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::bail;
use futures::FutureExt as _;
use skiff_agent::address;
use skiff_network_host::local;
use skiff_util::ip::{Family, Ips};
use skiff_util::panics::{Backoff, Work, guard};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

/// How long a stopping daemon waits for all its tasks to finish.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);

/// How long the supervisor waits for a failing task to exit after other code has noticed the
/// failure. The task's own error explains the failure better.
const FAILED_TASK_EXIT_TIMEOUT: Duration = Duration::from_millis(200);

/// The exit code of the process if another signal interrupts its clean stop.
const EXIT_INTERRUPTED: i32 = 1;

/// The action that the process takes after a daemon has stopped cleanly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExitOrRestart {
    /// Exit, because a signal has asked the daemon to stop.
    Exit,
    /// Restart, because the machine has a new IP address. Too many components use the old address
    /// to update them all.
    StartAgain,
}

impl ExitOrRestart {
    /// Decides what an error during the daemon's shutdown means. `stopped` is the shutdown's
    /// result. If the process is about to exit, the error is returned. If the daemon is about to
    /// restart, the error is only logged, because a start must also work after a power cut.
    pub(super) fn handle_shutdown_error(self, stopped: anyhow::Result<()>) -> anyhow::Result<Self> {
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

/// The error that interrupts a daemon when the machine's IP address has changed. The daemon then
/// restarts.
#[derive(Debug, thiserror::Error)]
#[error("this machine has another address than when Skiff started")]
pub(super) struct AddressChanged;

/// The listeners for SIGTERM and SIGINT, which ask a daemon to stop. Their handlers remain
/// installed until the process exits, so the signals never get their default action back.
struct StopSignals([Option<Signal>; 2]);

impl StopSignals {
    fn new() -> Self {
        Self([SignalKind::terminate(), SignalKind::interrupt()].map(|kind| {
            let listening = signal(kind);
            listening
                .inspect_err(|error| {
                    warn!(
                        %error,
                        ?kind,
                        "cannot listen for this signal, so it will terminate the process without a \
                         clean stop"
                    )
                })
                .ok()
        }))
    }

    /// Waits for a stop signal. Returns immediately if a signal has arrived since the last call.
    async fn wait_for_signal(&mut self) {
        let [terminate, interrupt] = &mut self.0;
        tokio::select! {
            () = receive_signal(terminate) => {}
            () = receive_signal(interrupt) => {}
        }
    }
}

/// Waits for a signal. Never returns if the signal has no listener.
async fn receive_signal(signal: &mut Option<Signal>) {
    let Some(signal) = signal else { return pending().await };
    if signal.recv().await.is_none() {
        pending().await
    }
}

/// Owns the tasks of a daemon, and notices stop signals and failed tasks.
pub(super) struct Supervisor {
    signals: StopSignals,
    tasks: JoinSet<(&'static str, anyhow::Result<()>)>,
    /// The IP address that the daemon has chosen automatically, and watches for changes.
    watched_address: Option<IpAddr>,
    /// The token that is cancelled when the daemon stops.
    pub(super) cancel: CancellationToken,
}

impl Supervisor {
    pub(super) fn new() -> Self {
        let cancel = CancellationToken::new();
        Self { signals: StopSignals::new(), tasks: JoinSet::new(), watched_address: None, cancel }
    }

    /// Adds a task that must watch the cancellation token itself, and runs until the token is
    /// cancelled.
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

    /// Adds a task that is started again after a panic. The task must build all its state when it
    /// starts.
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
                // Wait before restarting the task after its panic, and return early if the daemon
                // stops. Only this wait is cancelled. The task itself is never cancelled here, so
                // that it can finish the work that it has begun.
                if cancel.run_until_cancelled(sleep(backoff.failed())).await.is_none() {
                    return Ok(());
                }
            }
        });
    }

    /// Adds a task that restarts the daemon when the future `moved` returns a new IP address of the
    /// machine.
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

    /// Waits for the future `until`. Fails if one of the daemon's tasks exits first. Returns `None`
    /// if a stop signal arrives first.
    pub(super) async fn wait_until<T>(
        &mut self,
        until: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<Option<T>> {
        let ended = tokio::select! {
            result = until => match result {
                Ok(value) => Ok(Some(value)),
                // The awaited future has failed, perhaps because one of the daemon's tasks is
                // failing. Wait briefly for such a task to exit, and prefer its error, which shows
                // the real cause.
                Err(error) => match timeout(FAILED_TASK_EXIT_TIMEOUT, self.tasks.join_next()).await {
                    Ok(Some(ended)) => Err(error_for_exited_task(ended)),
                    _ => Err(error),
                },
            },
            () = self.signals.wait_for_signal() => Ok(None),
            Some(ended) = self.tasks.join_next() => Err(error_for_exited_task(ended)),
        };
        // The task that watches the machine's IP address reports a change only after the addresses
        // have stopped changing. Another task that needs the old address may fail before that. If
        // the old address is gone, treat such a failure as a change of address.
        ended.map_err(|error| match self.watched_address {
            Some(current) if is_address_lost(current) && !error.is::<AddressChanged>() => {
                warn!(%current, %error, "this machine has lost its address, restarting");
                AddressChanged.into()
            }
            _ => error,
        })
    }

    /// Waits until a stop signal arrives, a task exits, or the machine gets a new IP address.
    ///
    /// `given` are the addresses that the user has set, which are not watched. `pick` finds the
    /// machine's primary address. The secondary address is on the same interface.
    pub(super) async fn wait_for_stop_or_restart(
        &mut self,
        given: Option<Ips>,
        current: Ips,
        pick: impl Fn() -> anyhow::Result<IpAddr>,
    ) -> anyhow::Result<ExitOrRestart> {
        let first = current.primary();
        let moved = async |ip: Option<IpAddr>| {
            let is_given = |ip: &IpAddr| {
                given.is_some_and(|given| given.iter().any(|given_ip| given_ip == *ip))
            };
            let Some(ip) = ip.filter(|ip| !is_given(ip)) else { return pending().await };
            let beside = || {
                address::beside(first, Family::of(ip)).ok_or_else(|| {
                    anyhow::anyhow!(
                        "cannot find the node's second IP address (IPv4 or IPv6): the interface \
                         has no address of this IP family; it must be on the same interface as \
                         the node's primary address"
                    )
                })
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
            return Ok(ExitOrRestart::Exit);
        };
        warn!(%current, %address, "this machine has another address, restarting with it");
        Ok(ExitOrRestart::StartAgain)
    }

    /// Stops all tasks and waits for them. A second stop signal cancels the wait, and a later
    /// signal terminates the process immediately. Acknowledged writes are safe even without a clean
    /// stop.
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
            warn!(
                unfinished = self.tasks.len(),
                "some tasks did not stop within the grace period, aborting them"
            );
            self.tasks.abort_all();
        }
        let mut signals = self.signals;
        let ending = async move {
            signals.wait_for_signal().await;
            warn!("received another signal, exiting at once");
            std::process::exit(EXIT_INTERRUPTED);
        };
        tokio::spawn(ending.boxed());
        if !failed.is_empty() {
            bail!("some tasks have not stopped cleanly: {}", failed.join("; "));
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
    error!(error = format!("{error:#}"), "stopping, because a task has failed or exited");
    error
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, raise};
    use skiff_test_needs::scaled;
    use tokio::time::Instant;

    use super::*;

    /// Both cases share one test, because a signal reaches every supervisor in the process.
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
