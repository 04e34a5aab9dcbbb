//! Flags for the graceful shutdown of a node. The flags have the same names as in the kubelet.

use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use skiff_agent::config::grace_periods::{GraceError, GracePeriods, Rank};

use super::parse_duration;

/// The flags that specify how long pods get to exit when the machine shuts down.
#[derive(Debug, Clone, Args)]
pub(crate) struct ShutdownArgs {
    /// Time that pods get to exit when the machine shuts down
    ///
    /// If the time is 0s, the agent does not terminate the pods, and Docker stops their containers.
    #[arg(long, value_name = "DURATION", env = "SKIFF_SHUTDOWN_GRACE_PERIOD",
          default_value = "0s", value_parser = parse_duration)]
    pub(crate) shutdown_grace_period: Duration,
    /// The last part of --shutdown-grace-period, which is reserved for critical pods
    ///
    /// When the machine shuts down, ordinary pods are stopped first. Critical pods then get this
    /// much time to exit. A pod is critical if its priority is 2000000000 or higher.
    #[arg(long, value_name = "DURATION", env = "SKIFF_SHUTDOWN_GRACE_PERIOD_CRITICAL_PODS",
          default_value = "0s", value_parser = parse_duration)]
    pub(crate) shutdown_grace_period_critical_pods: Duration,
    /// Shutdown grace periods by pod priority, such as 0=20s,1000=10s
    ///
    /// Each entry gives the lowest priority to which its grace period applies. This flag cannot be
    /// combined with --shutdown-grace-period or --shutdown-grace-period-critical-pods.
    #[arg(long, value_name = "PRIORITY=DURATION,…", value_delimiter = ',',
          value_parser = parse_priority_and_grace,
          env = "SKIFF_SHUTDOWN_GRACE_PERIOD_BY_POD_PRIORITY",
          conflicts_with_all = ["shutdown_grace_period", "shutdown_grace_period_critical_pods"])]
    pub(crate) shutdown_grace_period_by_pod_priority: Vec<Rank>,
}

impl ShutdownArgs {
    /// Returns the grace periods that the flags specify, or an error if the flags contradict each
    /// other.
    pub(crate) fn periods(&self) -> Result<GracePeriods, GraceError> {
        if self.shutdown_grace_period_by_pod_priority.is_empty() {
            let critical = self.shutdown_grace_period_critical_pods;
            return GracePeriods::new(self.shutdown_grace_period, critical);
        }
        GracePeriods::by_priority(self.shutdown_grace_period_by_pod_priority.iter().copied())
    }
}

/// Parses a pod priority and its grace period, written as `PRIORITY=DURATION`.
fn parse_priority_and_grace(text: &str) -> anyhow::Result<Rank> {
    let (priority, grace) = text.split_once('=').context("expected PRIORITY=DURATION")?;
    let priority = priority
        .parse()
        .map_err(|_| anyhow!("{priority:?} is not a priority; expected a whole number"))?;
    Ok(Rank { priority, grace: parse_duration(grace)? })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::{Cli, Command};
    use super::*;

    fn parse_grace_periods(flags: &[&str]) -> Result<GracePeriods, String> {
        let typed = ["skiff", "up"].iter().chain(flags);
        let cli = Cli::try_parse_from(typed).map_err(|error| error.kind().to_string())?;
        cli.check().map_err(|error| error.to_string())?;
        let Command::Up(args) = cli.command else { return Err("another command".into()) };
        args.node.shutdown.periods().map_err(|error| error.to_string())
    }

    #[test]
    fn flags_are_converted_to_grace_periods() {
        let seconds = Duration::from_secs;
        let all = "--shutdown-grace-period=30s";
        let critical = "--shutdown-grace-period-critical-pods=10s";
        let ranks = "--shutdown-grace-period-by-pod-priority=1000=5s,-1=1m";
        assert!(parse_grace_periods(&[]).unwrap().is_off());
        assert_eq!(
            parse_grace_periods(&[all, critical]),
            Ok(GracePeriods::new(seconds(30), seconds(10)).unwrap())
        );
        let rank = |priority, grace| Rank { priority, grace: seconds(grace) };
        assert_eq!(
            parse_grace_periods(&[ranks]),
            Ok(GracePeriods::by_priority([rank(1000, 5), rank(-1, 60)]).unwrap())
        );
        assert!(
            parse_grace_periods(&[critical])
                .unwrap_err()
                .contains("critical pods (10s) cannot be longer")
        );
        assert!(parse_grace_periods(&[all, ranks]).unwrap_err().contains("cannot be used"));
        assert!(
            parse_grace_periods(&["--shutdown-grace-period-by-pod-priority=0=1s,0=2s"]).is_err()
        );
        assert!(parse_grace_periods(&["--shutdown-grace-period-by-pod-priority=a=1s"]).is_err());
    }
}
