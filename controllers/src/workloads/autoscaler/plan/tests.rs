use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::testing;
use crate::testing::{at, typed};
use crate::workloads::autoscaler::replicas::{PodMetricReading, ReadingsByPod};

fn autoscaler_with_metrics(metrics: Value) -> HorizontalPodAutoscaler {
    let spec = json!({ "minReplicas": 1, "maxReplicas": 10, "metrics": metrics,
        "scaleTargetRef": { "apiVersion": "apps/v1", "kind": "Deployment", "name": "web" } });
    HorizontalPodAutoscaler { metadata: testing::meta("web"), spec: typed(spec), status: None }
}

fn scale_with_replicas(replicas: i32) -> Scale {
    typed(json!({ "spec": { "replicas": replicas },
        "status": { "replicas": replicas, "selector": "app=web" } }))
}

/// Returns two ready pods that each request 100m of CPU.
fn two_ready_pods() -> Vec<Arc<Pod>> {
    let pod = |name| {
        let mut pod = testing::ready_pod(name, at(0));
        pod.status.as_mut().unwrap().start_time = Some(meta::time(at(0)));
        pod.spec = typed(json!({ "containers": [
            { "name": "web", "resources": { "requests": { "cpu": "100m" } } }] }));
        Arc::new(pod)
    };
    vec![pod("web-0"), pod("web-1")]
}

fn per_pod_measurement(value: i64) -> Result<MetricMeasurement, MetricError> {
    let reading = PodMetricReading { value, measured_at: at(990), window: Duration::from_secs(15) };
    let readings = ["web-0", "web-1"].map(|pod| (pod.to_owned(), reading));
    Ok(MetricMeasurement::PerPod(ReadingsByPod::from(readings)))
}

fn plan_for_measurements(
    metrics: Value,
    measurements: Vec<Result<MetricMeasurement, MetricError>>,
) -> AutoscalerPlan {
    let autoscaler = autoscaler_with_metrics(metrics);
    let now = CurrentTime { wall: at(1000), monotonic: Instant::now() };
    let mut history = ScalingHistory::new(2, now.monotonic);
    let mut plan = AutoscalerPlan::new(&autoscaler, now.wall);
    plan.plan_replicas_from_metrics(
        &autoscaler,
        &scale_with_replicas(2),
        &two_ready_pods(),
        measurements,
        &mut history,
        now,
    );
    plan
}

fn cpu_utilization_metric(percent: i32) -> Value {
    json!({ "type": "Resource", "resource": { "name": "cpu",
        "target": { "type": "Utilization", "averageUtilization": percent } } })
}

fn external_metric(target: Value) -> Value {
    json!({ "type": "External", "external": { "metric": { "name": "queue" }, "target": target } })
}

fn condition_reasons(plan: &AutoscalerPlan) -> Vec<&str> {
    plan.status
        .conditions
        .iter()
        .flatten()
        .filter_map(|condition| condition.reason.as_deref())
        .collect()
}

#[tokio::test]
async fn the_metric_that_asks_for_the_most_decides() {
    let metrics = json!([
        cpu_utilization_metric(50),
        external_metric(json!({ "type": "AverageValue", "averageValue": "10" }))
    ]);
    let plan = plan_for_measurements(
        metrics.clone(),
        vec![per_pod_measurement(100), Ok(MetricMeasurement::Single(25_000))],
    );
    let reason = "cpu resource utilization (percentage of request) above target";
    assert_eq!(plan.rescale, Some((4, reason.into())));
    let metric = "the HPA was able to successfully calculate a replica count from cpu resource \
                  utilization (percentage of request)";
    assert_eq!(plan.status.conditions.as_ref().unwrap()[0].message.as_deref(), Some(metric));
    assert_eq!(
        condition_reasons(&plan),
        ["ValidMetricFound", "ReadyForNewScale", "DesiredWithinRange"]
    );
    let current = serde_json::to_value(&plan.status.current_metrics).unwrap();
    let expected = json!([
        { "type": "Resource", "resource": { "name": "cpu",
            "current": { "averageUtilization": 100, "averageValue": "100m" } } },
        { "type": "External", "external": { "metric": { "name": "queue" },
            "current": { "averageValue": "12500m" } } },
    ]);
    assert_eq!(current, expected);

    let plan = plan_for_measurements(
        metrics,
        vec![per_pod_measurement(100), Ok(MetricMeasurement::Single(200_000))],
    );
    assert_eq!(plan.rescale, Some((4, "external metric queue above target".into())));
    assert_eq!(condition_reasons(&plan)[2], "ScaleUpLimit");
}

#[tokio::test]
async fn a_metric_without_a_value_only_stops_scaling_down() {
    let metrics = json!([
        cpu_utilization_metric(50),
        external_metric(json!({ "type": "Value", "value": "10" }))
    ]);
    let broken = || Err("no metrics returned from external metrics API".into());
    let plan = plan_for_measurements(metrics.clone(), vec![per_pod_measurement(100), broken()]);
    assert_eq!(plan.rescale.as_ref().unwrap().0, 4);
    assert_eq!(plan.notices.len(), 1);

    let plan = plan_for_measurements(metrics, vec![per_pod_measurement(10), broken()]);
    assert_eq!(
        (plan.rescale.clone(), condition_reasons(&plan)),
        (None, vec!["FailedGetExternalMetric"])
    );
    let expected = ["FailedGetExternalMetric", "FailedComputeMetricsReplicas"];
    let notices: Vec<&str> = plan.notices.iter().map(|notice| notice.reason).collect();
    assert_eq!(notices, expected);
    let status = serde_json::to_value(&plan.status.current_metrics).unwrap();
    assert_eq!(status[1], json!({ "type": "" }), "metrics keep their place");
}

#[tokio::test]
async fn each_metric_type_has_its_own_status_and_reason() {
    let described = json!({ "apiVersion": "v1", "kind": "Service", "name": "web" });
    let average = json!({ "type": "AverageValue", "averageValue": "50m" });
    let cases = [
        (
            json!({ "type": "ContainerResource", "containerResource": { "name": "cpu",
                "container": "web", "target": { "type": "Utilization", "averageUtilization": 50 } } }),
            per_pod_measurement(60),
            "cpu container resource utilization (percentage of request) above target",
            json!({ "name": "cpu", "container": "web",
                "current": { "averageUtilization": 60, "averageValue": "60m" } }),
        ),
        (
            json!({ "type": "Resource", "resource": { "name": "memory",
                "target": { "type": "AverageValue", "averageValue": "1Mi" } } }),
            per_pod_measurement(3 << 20 << 3),
            "",
            json!({ "name": "memory", "current": { "averageValue": "25165824m" } }),
        ),
        (
            json!({ "type": "Pods", "pods": { "metric": { "name": "hits" }, "target": average } }),
            per_pod_measurement(60),
            "pods metric hits above target",
            json!({ "metric": { "name": "hits" }, "current": { "averageValue": "60m" } }),
        ),
        (
            json!({ "type": "Object", "object": { "metric": { "name": "hits" },
                "describedObject": described, "target": { "type": "Value", "value": "2" } } }),
            Ok(MetricMeasurement::Single(3000)),
            "Service metric hits above target",
            json!({ "metric": { "name": "hits" }, "describedObject": described,
                "current": { "value": "3" } }),
        ),
    ];
    for (metric, measured, reason, expected) in cases {
        let plan = plan_for_measurements(json!([metric]), vec![measured]);
        let actual_reason = plan.rescale.as_ref().map_or("", |(_, reason)| reason.as_str());
        assert_eq!(actual_reason, reason);
        let status = serde_json::to_value(&plan.status.current_metrics).unwrap();
        let source = status[0].as_object().unwrap().iter().find(|(key, _)| *key != "type").unwrap();
        assert_eq!(*source.1, expected);
    }
}

#[test]
fn bounds_come_before_metrics() {
    let spec = autoscaler_with_metrics(json!([])).spec.unwrap();
    let spec = HorizontalPodAutoscalerSpec { min_replicas: Some(2), ..spec };
    assert_eq!(check_replica_bounds(&spec, 0), MinMaxReplicasDecision::ScalingDisabled);
    assert!(matches!(check_replica_bounds(&spec, 1), MinMaxReplicasDecision::ScaleToBound(2, _)));
    assert_eq!(check_replica_bounds(&spec, 10), MinMaxReplicasDecision::FollowMetrics);
    assert!(matches!(check_replica_bounds(&spec, 11), MinMaxReplicasDecision::ScaleToBound(10, _)));
}

#[test]
fn a_condition_keeps_its_time_while_its_status_stays() {
    let mut plan = AutoscalerPlan::new(&autoscaler_with_metrics(json!([])), at(1));
    plan.set_condition("AbleToScale", true, "SucceededGetScale", String::new());
    plan.now = at(2);
    plan.set_condition("AbleToScale", true, "ReadyForNewScale", String::new());
    let transition_time = |plan: &AutoscalerPlan| {
        let condition = &plan.status.conditions.as_ref().unwrap()[0];
        condition.last_transition_time.as_ref().unwrap().0
    };
    assert_eq!(transition_time(&plan), at(1));
    plan.set_condition("AbleToScale", false, "FailedGetScale", String::new());
    assert_eq!(transition_time(&plan), at(2));
}
