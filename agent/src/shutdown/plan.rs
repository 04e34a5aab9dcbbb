//! Groups pods by priority, to decide in which order they are stopped when the machine shuts down.
//! This module does no I/O.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{is_terminal, spec};

use crate::config::grace_periods::GracePeriods;

/// A group of pods that are stopped at the same time during a shutdown.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Turn<'a> {
    /// The longest grace period that each of the `pods` gets at a shutdown. If a pod's spec has a
    /// shorter grace period, the shorter period applies.
    pub grace: Duration,
    /// The pods that are stopped together, because their priorities are in the same range.
    pub pods: Vec<&'a Pod>,
}

/// Divides `pods` into groups that are stopped together. The lowest priority comes first. Finished
/// pods and empty groups are left out.
pub(super) fn group_by_priority<'a, P: AsRef<Pod>>(
    periods: &GracePeriods,
    pods: &'a [P],
) -> Vec<Turn<'a>> {
    let mut groups: Vec<_> =
        periods.ranks().iter().map(|rank| Turn { grace: rank.grace, pods: vec![] }).collect();
    for pod in pods.iter().map(AsRef::as_ref).filter(|pod| !is_terminal(pod)) {
        let priority = spec(pod).priority.unwrap_or(0);
        let ranks_at_or_below = periods.ranks().partition_point(|rank| rank.priority <= priority);
        if let Some(group) = groups.get_mut(ranks_at_or_below.saturating_sub(1)) {
            group.pods.push(pod);
        }
    }
    groups.retain(|turn| !turn.pods.is_empty());
    groups
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use skiff_api::pod::SYSTEM_CRITICAL;

    use super::*;
    use crate::config::grace_periods::Rank;
    use crate::pod::testing::from_json;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn pod(name: &str, priority: Option<i32>, phase: &str) -> Pod {
        from_json(json!({
            "metadata": {"name": name},
            "spec": {"containers": [], "priority": priority},
            "status": {"phase": phase},
        }))
    }

    /// Returns each shutdown group as its grace period in seconds and the names of its pods.
    fn summary(periods: &GracePeriods, pods: &[Box<Pod>]) -> Vec<(u64, String)> {
        let names = |turn: &Turn<'_>| {
            let names = turn.pods.iter().filter_map(|pod| pod.metadata.name.clone());
            names.collect::<Vec<_>>().join(" ")
        };
        group_by_priority(periods, pods)
            .iter()
            .map(|turn| (turn.grace.as_secs(), names(turn)))
            .collect()
    }

    #[test]
    fn pods_end_in_order_of_priority() {
        let pods = [
            pod("critical", Some(SYSTEM_CRITICAL), "Running"),
            pod("plain", None, "Running"),
            pod("node-critical", Some(SYSTEM_CRITICAL + 1000), "Running"),
            pod("low", Some(-5), "Pending"),
            pod("high", Some(1000), "Running"),
            pod("done", None, "Succeeded"),
            pod("dead", Some(SYSTEM_CRITICAL), "Failed"),
        ]
        .map(Box::new);
        let ranks = |all: &[(i32, u64)]| {
            let ranks =
                all.iter().map(|&(priority, grace)| Rank { priority, grace: seconds(grace) });
            GracePeriods::by_priority(ranks).unwrap()
        };
        let two = GracePeriods::new(seconds(30), seconds(10)).unwrap();
        let cases = [
            (
                "two ranks",
                two.clone(),
                vec![(20, "plain low high"), (10, "critical node-critical")],
            ),
            (
                "no part for critical pods",
                GracePeriods::new(seconds(30), seconds(0)).unwrap(),
                vec![(30, "plain low high"), (0, "critical node-critical")],
            ),
            (
                "ranks in any order; the lowest takes what is below",
                ranks(&[(1000, 5), (10, 60)]),
                vec![(60, "plain low"), (5, "critical node-critical high")],
            ),
            (
                "a rank without pods",
                ranks(&[(-10, 9), (2_000_000_500, 1), (2000, 2), (0, 3)]),
                vec![(9, "low"), (3, "plain high"), (2, "critical"), (1, "node-critical")],
            ),
            ("off", GracePeriods::default(), vec![]),
        ];
        for (name, periods, expected) in cases {
            let expected: Vec<_> = expected.iter().map(|(s, n)| (*s, (*n).to_owned())).collect();
            assert_eq!(summary(&periods, &pods), expected, "{name}");
        }
        assert_eq!(
            summary(&two, &pods[2..3]),
            [(10, "node-critical".to_owned())],
            "only its own turn"
        );
        assert!(summary(&two, &[]).is_empty());
    }
}
