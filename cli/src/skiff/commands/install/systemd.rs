//! Starts and stops systemd services. [`plan_steps`] decides what to do, and the other functions
//! call `systemctl`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::process::Command;
use tokio::time::timeout;

use super::service::Service;

/// A directory that exists only if systemd is the machine's init system.
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";

/// How long to wait for a started service to become ready.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct SystemdUnitState {
    /// Whether systemd starts the service at boot.
    pub(super) enabled: bool,
    /// Whether the service is running, or is trying to start.
    pub(super) active: bool,
}

/// One action that `systemctl` performs on a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceStep {
    /// Makes the service start at boot.
    Enable,
    Start,
    /// Restarts the service, so that it uses its new binary or flags.
    Restart,
}

/// What an installation means for one service.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServiceChange {
    /// Whether the user asked to install this service. Other services are never enabled or started,
    /// only restarted.
    pub(super) wanted: bool,
    /// Whether the service has a new binary, unit file or flags.
    pub(super) changed: bool,
}

/// Plans the steps for one service.
pub(super) fn plan_steps(change: ServiceChange, state: SystemdUnitState) -> Vec<ServiceStep> {
    let ServiceChange { wanted, changed } = change;
    let mut steps = Vec::new();
    if wanted && !state.enabled {
        steps.push(ServiceStep::Enable);
    }
    match state.active {
        true if changed => steps.push(ServiceStep::Restart),
        false if wanted => steps.push(ServiceStep::Start),
        _ => {}
    }
    steps
}

/// Returns whether systemd is this machine's init system.
pub(super) fn is_running() -> bool {
    Path::new(SYSTEMD_RUNTIME_DIR).is_dir()
}

pub(super) async fn read_unit_state(service: Service) -> anyhow::Result<SystemdUnitState> {
    let active = read_unit_property(service, "ActiveState").await?;
    Ok(SystemdUnitState {
        enabled: read_unit_property(service, "UnitFileState").await? == "enabled",
        active: !matches!(active.as_str(), "inactive" | "failed" | ""),
    })
}

/// Returns the path of the unit file that systemd uses for a service. The path is empty if systemd
/// finds no such unit.
pub(super) async fn unit_path(service: Service) -> anyhow::Result<String> {
    read_unit_property(service, "FragmentPath").await
}

/// Returns the installation prefix of the binary that a service runs, or `None` if its unit file
/// does not show the prefix.
pub(super) async fn binary_prefix_of(service: Service) -> Option<PathBuf> {
    let unit = std::fs::read_to_string(unit_path(service).await.ok()?).ok()?;
    let command = unit.lines().rev().find_map(|line| line.strip_prefix("ExecStart="))?;
    Some(command.split_once("/bin/skiff ")?.0.into())
}

/// Enables, starts or restarts a systemd service, as `step` says. After a start or restart, waits
/// at most `limit` for the service to become ready. Returns a message about the outcome, which
/// includes the service's own status text.
pub(super) async fn apply_step(
    service: Service,
    step: ServiceStep,
    limit: Duration,
) -> anyhow::Result<String> {
    let unit = service.unit_name();
    let verb = match step {
        ServiceStep::Enable => {
            systemctl(&["enable", "--quiet", unit]).await?;
            return Ok(format!("enabled {unit}"));
        }
        ServiceStep::Start => "start",
        ServiceStep::Restart => "restart",
    };
    match timeout(limit, systemctl(&[verb, unit])).await {
        Err(_) => Ok(format!(
            "{unit} is still starting after {} s, and continues in the background; \
             `journalctl -fu {unit}` shows why",
            limit.as_secs()
        )),
        Ok(Ok(_)) => Ok(match read_unit_property(service, "StatusText").await?.as_str() {
            "" => format!("{verb}ed {unit}"),
            status_text => format!("{verb}ed {unit}: {status_text}"),
        }),
        Ok(Err(_)) => bail!("{unit} does not start: {}", last_error(unit).await),
    }
}

/// Returns a service to an earlier `state`. A service that was not active is stopped, because
/// systemd would otherwise keep trying to start it.
pub(super) async fn restore_state(service: Service, state: SystemdUnitState) -> anyhow::Result<()> {
    let verb = if state.enabled { "enable" } else { "disable" };
    systemctl(&[verb, "--quiet", service.unit_name()]).await?;
    if state.active {
        println!("skiff: {}", apply_step(service, ServiceStep::Restart, START_TIMEOUT).await?);
    } else {
        stop_service(service).await?;
        reset_failed_state(service).await;
    }
    Ok(())
}

/// Enables a service again, so that systemd's symbolic links point to the unit file that is now in
/// effect.
pub(super) async fn reenable(service: Service) -> anyhow::Result<()> {
    systemctl(&["reenable", "--quiet", service.unit_name()]).await.map(drop)
}

/// Stops a service, and disables its start at boot.
pub(super) async fn stop_and_disable(service: Service) -> anyhow::Result<()> {
    systemctl(&["disable", "--quiet", "--now", service.unit_name()]).await?;
    reset_failed_state(service).await;
    Ok(())
}

/// Stops a service, but does not disable its start at boot.
pub(super) async fn stop_service(service: Service) -> anyhow::Result<()> {
    systemctl(&["stop", service.unit_name()]).await.map(drop)
}

/// Starts a service, without waiting until it is ready.
pub(super) async fn start_service_without_waiting(service: Service) -> anyhow::Result<()> {
    systemctl(&["start", "--no-block", service.unit_name()]).await.map(drop)
}

pub(super) async fn reset_failed_state(service: Service) {
    // Ignore errors, because the unit may have been removed already.
    let _ = systemctl(&["reset-failed", service.unit_name()]).await;
}

/// Makes systemd read changed unit files again.
pub(super) async fn reload_units() -> anyhow::Result<()> {
    systemctl(&["daemon-reload"]).await.map(drop)
}

/// Returns the last error that the service wrote to the journal. If there is none, returns a hint
/// to read the journal.
async fn last_error(unit: &str) -> String {
    let arguments = ["--unit", unit, "--output", "cat", "--lines", "50", "--no-pager"];
    let log = Command::new("journalctl").args(arguments).output().await;
    let log = log.map(|log| String::from_utf8_lossy(&log.stdout).into_owned()).unwrap_or_default();
    let error = log.lines().rev().find_map(|line| line.strip_prefix("skiff: error: "));
    error.map_or_else(|| format!("see `journalctl -u {unit}`"), str::to_owned)
}

async fn read_unit_property(service: Service, name: &str) -> anyhow::Result<String> {
    let shown = systemctl(&["show", "--value", "--property", name, service.unit_name()]).await?;
    Ok(shown.trim().to_owned())
}

async fn systemctl(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("systemctl")
        .args(arguments)
        .kill_on_drop(true)
        .output()
        .await
        .context("cannot run systemctl")?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        bail!("systemctl {}: {}", arguments.join(" "), why.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_asked_for_is_started() {
        use ServiceStep::{Enable, Restart, Start};
        let state = |enabled, active| SystemdUnitState { enabled, active };
        let cases = [
            ("first time", true, true, state(false, false), vec![Enable, Start]),
            ("second time", true, false, state(true, true), vec![]),
            ("new flags", true, true, state(true, true), vec![Restart]),
            ("stopped by hand", true, false, state(true, false), vec![Start]),
            ("another service, new program", false, true, state(true, true), vec![Restart]),
            ("another service", false, true, state(false, false), vec![]),
        ];
        for (name, wanted, changed, state, expected) in cases {
            assert_eq!(plan_steps(ServiceChange { wanted, changed }, state), expected, "{name}");
        }
    }
}
