//! Serves `/configz`, which shows the agent's configuration as a KubeletConfiguration.
//!
//! The response contains only the settings that Skiff supports.

use std::sync::Arc;
use std::time::Duration;

use axum::{Json, extract::State};
use k8s_openapi::api::core::v1::Taint;
use serde_json::{Map, Value, json};
use skiff_api::untyped::Place as _;

use super::backend::Backend;
use crate::config::Config;
use crate::config::thresholds::{Bound, Bounds};
use crate::node::parse_taint;

pub(super) async fn serve_configz(State(node): State<Arc<dyn Backend>>) -> Json<Value> {
    Json(json!({"kubeletconfig": node.settings()}))
}

/// Converts the agent's configuration into the JSON of a KubeletConfiguration.
pub(crate) fn kubelet_configuration(config: &Config) -> Value {
    let thresholds = &config.thresholds;
    let graces: Map<String, Value> = (thresholds.soft_grace.iter())
        .map(|(signal, grace)| (signal.name().to_owned(), json!(format_go_duration(*grace))))
        .collect();
    let ranks = config.shutdown.ranks().iter().filter(|_| !config.shutdown.is_off());
    let ranks: Vec<Value> = ranks
        .map(|rank| json!({"priority": rank.priority, "shutdownGracePeriodSeconds": rank.grace.as_secs()}))
        .collect();
    let taints: Vec<Taint> =
        config.register_taints.iter().filter_map(|text| parse_taint(text)).collect();
    let mut document = json!({
        "address": config.listen.ip(),
        "authentication": {"anonymous": {"enabled": false}},
        "clusterDNS": [config.cluster_dns],
        "clusterDomain": config.cluster_domain,
        "containerLogMaxFiles": 5,
        "containerLogMaxSize": "10Mi",
        "containerRuntimeEndpoint": format!("unix://{}", config.docker_socket.display()),
        "enableServer": true,
        "enableSystemLogHandler": true,
        "evictionHard": eviction_thresholds_json(&thresholds.hard),
        "evictionMaxPodGracePeriod": thresholds.soft_pod_grace,
        "evictionMinimumReclaim": eviction_thresholds_json(&thresholds.reclaim),
        "evictionPressureTransitionPeriod": format_go_duration(thresholds.transition),
        "evictionSoft": eviction_thresholds_json(&thresholds.soft),
        "evictionSoftGracePeriod": graces,
        "imageGCHighThresholdPercent": config.image_gc.high_percent,
        "imageGCLowThresholdPercent": config.image_gc.low_percent,
        "imageMinimumGCAge": format_go_duration(config.image_gc.least_age),
        "maxPods": config.max_pods,
        "nodeLeaseDurationSeconds": config.lease_duration.as_secs(),
        "podPidsLimit": config.pod_pids.unwrap_or(-1),
        "port": config.listen.port(),
        "registerNode": true,
        "registerWithTaints": taints,
        "seccompDefault": config.seccomp_default,
        "serverTLSBootstrap": true,
        "shutdownGracePeriodByPodPriority": ranks,
        "singleProcessOOMKill": config.single_process_oom_kill,
        "systemReserved": (config.reserved.iter())
            .map(|(name, amount)| (name.clone(), json!(amount.to_string())))
            .collect::<Map<String, Value>>(),
    });
    if !config.allowed_unsafe_sysctls.is_empty() {
        document.put(&["allowedUnsafeSysctls"], json!(config.allowed_unsafe_sysctls));
    }
    if let Some(dir) = &config.static_pods {
        document.put(&["staticPodPath"], json!(dir));
    }
    document
}

fn eviction_thresholds_json(thresholds: &Bounds) -> Map<String, Value> {
    let text = |bound: &Bound| match bound {
        Bound::Amount(amount) => amount.to_string(),
        // `PercentUpTo` is a percentage that is capped at a fixed amount. The kubelet's format has
        // no such cap, so only the percentage is shown.
        Bound::Percent(share) | Bound::PercentUpTo(share, _) => format!("{share}%"),
    };
    thresholds
        .iter()
        .map(|(signal, bound)| (signal.name().to_owned(), json!(text(bound))))
        .collect()
}

/// Formats a duration as Go does: `1h0m5s`.
fn format_go_duration(duration: Duration) -> String {
    let total_seconds = duration.as_secs();
    let hours = total_seconds / 3600;
    let minutes = total_seconds / 60 % 60;
    let seconds = total_seconds % 60;
    match (hours, minutes) {
        (0, 0) => format!("{seconds}s"),
        (0, _) => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::thresholds::{read_graces, read_thresholds};

    #[test]
    fn settings_match_the_kubelets_format() {
        let mut config = Config::new("n1", "/data");
        config.thresholds.hard = read_thresholds("memory.available<10%").unwrap();
        config.thresholds.soft = read_thresholds("nodefs.available<1Gi").unwrap();
        config.thresholds.soft_grace = read_graces("nodefs.available=90s").unwrap();
        config.register_taints = vec!["own=x:NoExecute".into()];
        config.pod_pids = Some(512);
        let document = kubelet_configuration(&config);
        let cases = [
            ("evictionHard", json!({"memory.available": "10%"})),
            ("evictionSoft", json!({"nodefs.available": "1073741824"})),
            ("evictionSoftGracePeriod", json!({"nodefs.available": "1m30s"})),
            ("evictionPressureTransitionPeriod", json!("5m0s")),
            ("registerWithTaints", json!([{"key": "own", "value": "x", "effect": "NoExecute"}])),
            ("podPidsLimit", json!(512)),
            ("seccompDefault", json!(true)),
            ("allowedUnsafeSysctls", Value::Null),
            ("maxPods", json!(110)),
            ("clusterDNS", json!(["10.96.0.10"])),
            ("staticPodPath", Value::Null),
        ];
        for (name, expected) in cases {
            assert_eq!(document[name], expected, "{name}");
        }
        assert_eq!(format_go_duration(Duration::from_secs(3605)), "1h0m5s");
    }
}
