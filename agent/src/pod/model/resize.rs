//! The facts about in-place resizes that belong to the observed state of a pod.

use k8s_openapi::api::core::v1::Container;
use skiff_api::pod::parse_quantity;

/// The reason why a requested resize cannot be applied now. Each variant has the message for the
/// pod's condition `PodResizePending`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PendingResize {
    /// The node is too small for the resize.
    Infeasible(String),
    /// Other pods currently use the needed resources.
    Deferred(String),
}

impl PendingResize {
    /// Whether the resize can be applied later, when other pods have freed enough resources.
    pub(crate) fn is_deferred(&self) -> bool {
        matches!(self, Self::Deferred(_))
    }

    /// Returns the reason of the pod's condition `PodResizePending`.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Infeasible(_) => "Infeasible",
            Self::Deferred(_) => "Deferred",
        }
    }

    /// Returns the message of the pod's condition `PodResizePending`.
    pub(crate) fn message(&self) -> &str {
        match self {
            Self::Infeasible(message) | Self::Deferred(message) => message,
        }
    }
}

/// Returns a text with the container's amounts of all resources whose `resizePolicy` is
/// `RestartContainer`. If this text changes, the container must restart.
pub(crate) fn restart_key(container: &Container) -> String {
    let policies = container.resize_policy.iter().flatten();
    let restart_policies = policies.filter(|policy| policy.restart_policy == "RestartContainer");
    let requests_and_limits: Vec<_> = match &container.resources {
        Some(resources) => resources.requests.iter().chain(&resources.limits).collect(),
        None => Vec::new(),
    };
    let amounts = restart_policies.flat_map(|policy| {
        requests_and_limits.iter().map(move |list| {
            let amount = list.get(&policy.resource_name).and_then(parse_quantity);
            format!("{}={} ", policy.resource_name, amount.map_or(0, |amount| amount.millis()))
        })
    });
    amounts.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::testing::pod;

    #[test]
    fn the_resize_policy_decides_on_restarts() {
        let key = |cpu: &str, memory: &str| {
            let spec = json!({"containers": [{"name": "a",
                "resources": {"limits": {"cpu": cpu, "memory": memory}},
                "resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"},
                                 {"resourceName": "cpu", "restartPolicy": "NotRequired"}]}]});
            restart_key(&skiff_api::pod::spec(&pod(spec)).containers[0])
        };
        assert_eq!(key("1", "1Gi"), key("2", "1024Mi"));
        assert_ne!(key("1", "1Gi"), key("1", "2Gi"));
        assert_eq!(restart_key(&Container::default()), "");
    }
}
