//! Tests the advice for references to other objects, and to the keys of ConfigMaps and Secrets.

use super::*;
use crate::trace::{State, Trace};

fn trace_of(manifests: &str, kind: Kind, name: &str) -> Trace {
    let cluster = cluster_of(manifests, &[]);
    Scope::of(&cluster, &Key::new(kind, NAMESPACE, name), 1).unwrap().trace(&Answers::default())
}

/// Returns the advice of all steps as one text.
fn advice_in(trace: Trace) -> String {
    trace.steps.into_iter().filter_map(|step| step.advice).collect()
}

#[test]
fn an_unrelated_key_is_only_a_possibility() {
    let cases = [
        ("password", "If you meant username, change the key from password to username"),
        ("usernme", "Did you mean username? Change the key from usernme to username"),
    ];
    for (key, expected) in cases {
        let message = format!("{} {key}", skiff_api::messages::NO_KEY_FOR_VARIABLE);
        let manifests = format!(
            "
- {{kind: ConfigMap, name: login, data: {{username: a}}}}
- kind: Pod
  name: p
  spec: {{nodeName: a, containers: [{{name: c, env: [{{name: A, valueFrom: {{configMapKeyRef: {{name: login, key: {key}}}}}}}]}}]}}
  status: {{containerStatuses: [{{name: c, state: {{waiting: {{reason: CreateContainerConfigError, message: {message:?}}}}}}}]}}"
        );
        let advice = advice_in(trace_of(&manifests, Kind::Pod, "p"));
        assert!(advice.contains(expected), "{advice}");
    }
}

#[test]
fn the_default_account_is_suggested_only_for_a_typo() {
    for (account, is_suggested) in [("defualt", true), ("robot", false)] {
        let manifests = format!(
            "
- {{kind: ServiceAccount, name: default}}
- kind: ReplicaSet
  name: r
  spec: {{replicas: 1}}
  status: {{conditions: [{{type: ReplicaFailure, message: 'serviceaccount \"{account}\" not found'}}]}}"
        );
        let advice = advice_in(trace_of(&manifests, Kind::ReplicaSet, "r"));
        assert_eq!(advice.contains("default"), is_suggested, "{advice}");
    }
}

#[test]
fn a_stateful_set_is_offered_only_a_service_that_selects_its_pods() {
    for (app, expected) in [("web", "If you meant peers,"), ("db", "Create Service web")] {
        let manifests = format!(
            "
- {{kind: Service, name: peers, spec: {{clusterIPs: [None], selector: {{app: {app}}}}}}}
- {{kind: StatefulSet, name: s, spec: {{serviceName: web, template: {{metadata: {{labels: {{app: web}}}}}}}}}}"
        );
        let advice = advice_in(trace_of(&manifests, Kind::StatefulSet, "s"));
        assert!(advice.contains(expected), "{advice}");
    }
}

#[test]
fn the_api_version_of_a_scale_target_is_corrected() {
    for (version, is_wrong) in [("v1", true), ("extensions/v1beta1", true), ("apps/v1", false)] {
        let manifests = format!(
            "
- {{kind: Deployment, name: d}}
- kind: HorizontalPodAutoscaler
  name: h
  spec: {{scaleTargetRef: {{apiVersion: {version}, kind: Deployment, name: d}}}}
  status: {{conditions: [{{type: AbleToScale, status: 'False'}}]}}"
        );
        let advice = advice_in(trace_of(&manifests, Kind::HorizontalPodAutoscaler, "h"));
        assert_eq!(advice.contains(&format!("from {version} to apps/v1")), is_wrong, "{advice}");
    }
}

#[test]
fn a_service_that_misses_a_workload_by_a_typo_is_only_a_warning() {
    let cases = [
        ("app: shop", "app: shpo", true),
        ("tier: shop", "teir: shop", true),
        ("app: shop", "app: shop-db", false),
        ("app: shop1", "app: shop2", false),
        ("app: shop-app", "app: shop-api", false),
        ("app: shop", "app: shpo, tier: db", false),
    ];
    for (labels, selector, is_reported) in cases {
        let workload = format!(
            "
- {{kind: StatefulSet, name: s, spec: {{replicas: 1}}}}
- kind: Pod
  name: p
  metadata: {{labels: {{{labels}}}, ownerReferences: [{{kind: StatefulSet, name: s, uid: s, controller: true}}]}}
  spec: {{nodeName: a}}
  status: {{conditions: [{{type: Ready, status: 'True'}}]}}"
        );
        let service =
            format!("- {{kind: Service, name: front, spec: {{selector: {{{selector}}}}}}}");
        let trace = trace_of(&format!("{workload}\n{service}"), Kind::StatefulSet, "s");
        let step = trace.steps.iter().find(|step| step.object == "service/front");
        assert_eq!(
            step.map(|step| step.state),
            is_reported.then_some(State::Warning),
            "{selector}"
        );
        assert_eq!(trace.state, trace_of(&workload, Kind::StatefulSet, "s").state, "{selector}");
    }
}
