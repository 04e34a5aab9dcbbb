//! Starts and stops services: a plan, and the calls of `systemctl`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::process::Command;
use tokio::time::timeout;

use super::service::Service;

/// Exists while systemd runs the machine.
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";

/// Time-out for a service to become ready.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct UnitState {
    /// Starts at boot.
    pub(super) enabled: bool,
    /// Runs, or tries to start.
    pub(super) active: bool,
}

/// A change of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceStep {
    /// Let it start at boot.
    Enable,
    Start,
    /// Start it again, with its new program or flags.
    Restart,
}

/// Plans the changes of a service. `wanted` is the service that was asked for;
/// others are only restarted. `changed` tells whether it has a new program, unit
/// or flags.
pub(super) fn plan_steps(wanted: bool, changed: bool, state: UnitState) -> Vec<ServiceStep> {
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

/// Whether systemd runs this machine.
pub(super) fn is_running() -> bool {
    Path::new(SYSTEMD_RUNTIME_DIR).is_dir()
}

pub(super) async fn read_unit_state(service: Service) -> anyhow::Result<UnitState> {
    let active = read_unit_property(service, "ActiveState").await?;
    Ok(UnitState {
        enabled: read_unit_property(service, "UnitFileState").await? == "enabled",
        active: !matches!(active.as_str(), "inactive" | "failed" | ""),
    })
}

/// Path of the unit that systemd uses for a service.
pub(super) async fn unit_path(service: Service) -> anyhow::Result<String> {
    read_unit_property(service, "FragmentPath").await
}

/// Prefix of the program that a service runs, if its unit tells.
pub(super) async fn binary_prefix_of(service: Service) -> Option<PathBuf> {
    let unit = std::fs::read_to_string(unit_path(service).await.ok()?).ok()?;
    let command = unit.lines().rev().find_map(|line| line.strip_prefix("ExecStart="))?;
    Some(command.split_once("/bin/skiff ")?.0.into())
}

/// Executes a step. A start waits until the service is ready. Returns the outcome, with what
/// the service says about itself.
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
            "{unit} is still starting after {} s, and goes on; `journalctl -fu {unit}` shows why",
            limit.as_secs()
        )),
        Ok(Ok(_)) => Ok(match read_unit_property(service, "StatusText").await?.as_str() {
            "" => format!("{verb}ed {unit}"),
            status_text => format!("{verb}ed {unit}: {status_text}"),
        }),
        Ok(Err(_)) => bail!("{unit} does not start: {}", last_error(unit).await),
    }
}

/// Returns a service to an earlier state. systemd goes on trying one that does not start.
pub(super) async fn restore_state(service: Service, state: UnitState) -> anyhow::Result<()> {
    let verb = if state.enabled { "enable" } else { "disable" };
    systemctl(&[verb, "--quiet", service.unit_name()]).await?;
    if state.active {
        println!("skiff: {}", apply_step(service, ServiceStep::Restart, START_TIMEOUT).await?);
    } else {
        pause(service).await?;
        reset_failed_state(service).await;
    }
    Ok(())
}

/// Lets the links of an enabled service lead to the unit that systemd finds now.
pub(super) async fn reenable(service: Service) -> anyhow::Result<()> {
    systemctl(&["reenable", "--quiet", service.unit_name()]).await.map(drop)
}

/// Stops a service, for good.
pub(super) async fn stop_and_disable(service: Service) -> anyhow::Result<()> {
    systemctl(&["disable", "--quiet", "--now", service.unit_name()]).await?;
    reset_failed_state(service).await;
    Ok(())
}

/// Stops a service until its next start.
pub(super) async fn pause(service: Service) -> anyhow::Result<()> {
    systemctl(&["stop", service.unit_name()]).await.map(drop)
}

/// Starts a service, without waiting for it.
pub(super) async fn resume(service: Service) -> anyhow::Result<()> {
    systemctl(&["start", "--no-block", service.unit_name()]).await.map(drop)
}

pub(super) async fn reset_failed_state(service: Service) {
    // The unit may be unknown by now.
    let _ = systemctl(&["reset-failed", service.unit_name()]).await;
}

/// Lets systemd read changed units.
pub(super) async fn reload_units() -> anyhow::Result<()> {
    systemctl(&["daemon-reload"]).await.map(drop)
}

/// The error with which a service ended.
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
        let state = |enabled, active| UnitState { enabled, active };
        let cases = [
            ("first time", true, true, state(false, false), vec![Enable, Start]),
            ("second time", true, false, state(true, true), vec![]),
            ("new flags", true, true, state(true, true), vec![Restart]),
            ("stopped by hand", true, false, state(true, false), vec![Start]),
            ("another service, new program", false, true, state(true, true), vec![Restart]),
            ("another service", false, true, state(false, false), vec![]),
        ];
        for (name, wanted, changed, state, expected) in cases {
            assert_eq!(plan_steps(wanted, changed, state), expected, "{name}");
        }
    }
}
