//! Tests of TrafficPolicies that target Services and namespaces.

use skiff_gateway_dataplane::table::policy::{Caller, Guards};

use super::*;
use crate::tests::{Cluster, key};

const NAMESPACE: &str = "{kind: Namespace, name: a}";
const SERVICE: &str = "{kind: Service, name: web}";
const PORT: &str = "{kind: Service, name: web, sectionName: stats}";
const SERVICE_AND_GATEWAY: &str = "{kind: Service, name: web}, {kind: Gateway, name: edge}";
const MISSING_PORT: &str = "{kind: Service, name: web, sectionName: old}";

/// Creates a cluster with these policies and the Service `a/web`. The Service is created after the
/// policies that target it.
fn cluster_with_policies(policies: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::new();
    for (index, (targets, fields)) in policies.iter().enumerate() {
        let spec = format!("spec: {{targetRefs: [{targets}], {fields}}}");
        cluster.put(Kind::TrafficPolicy, &format!("a/{index}"), &spec);
    }
    let spec = "spec: {selector: {app: web}, ports: [{name: stats, port: 80, targetPort: own}]}";
    cluster.put(Kind::Service, "a/web", spec);
    cluster
}

fn policies_at_pod_port(
    cluster: &Cluster,
    (namespace, app, port): (&str, &str, u16),
) -> Vec<Arc<Policy>> {
    let labels = [("app".into(), app.into())].into();
    cluster.model.policies.server_side_policies().policies_for_pod_port(
        namespace,
        &labels,
        &[("own".into(), 9090)],
        port,
    )
}

/// Tries four destinations with a client that has no mesh identity: the Service's named port,
/// another port, another pod, and a pod in another namespace. Returns one character for each
/// destination, which is `x` if the client is rejected and `.` if it is admitted.
fn rejected_destinations(cluster: &Cluster) -> String {
    let caller = Caller { identity: None, address: [10, 0, 0, 1].into(), destination: None };
    let places = [("a", "web", 9090), ("a", "web", 80), ("a", "db", 9090), ("b", "web", 9090)];
    let admits =
        |place| Guards(&policies_at_pod_port(cluster, place)).admit_stream(&caller).is_ok();
    places.into_iter().map(|place| if admits(place) { '.' } else { 'x' }).collect()
}

#[test]
fn access_rules_apply_to_their_targets_and_mistakes_remove_no_protection() {
    let strict = "mutualTLS: Strict";
    let permissive = "mutualTLS: Permissive";
    let nobody = "authorization: {allow: []}";
    let all = "authorization: {allow: [{}]}";
    for (policies, expected, problem) in [
        (&[(SERVICE, strict)][..], "xx..", None),
        (&[(NAMESPACE, strict), (SERVICE, permissive), (PORT, strict)], "x.x.", None),
        (&[(PORT, all), (NAMESPACE, nobody)], ".xx.", None),
        (&[(MISSING_PORT, strict)], "xx..", Some("has no port old")),
        (&[(MISSING_PORT, permissive), (NAMESPACE, strict)], "xxx.", Some("has no port old")),
        (&[(MISSING_PORT, all), (NAMESPACE, nobody)], "xxx.", Some("has no port old")),
        (&[("{kind: Namespace, name: b}", strict)], "....", Some("in that namespace")),
        (&[(PORT, "apiKey: {secretRef: {name: s}}")], "x...", Some("reads no Secrets")),
        (&[(SERVICE_AND_GATEWAY, strict)], "xx..", Some("edge answers 500")),
        (&[(SERVICE, "timeout: 0s")], "....", Some("not a duration")),
        (&[(PORT, "cache: {}, mutualTLS: Strict")], "x...", Some("ignores cache")),
    ] {
        let cluster = cluster_with_policies(policies);
        assert_eq!(rejected_destinations(&cluster), expected, "{policies:?}");
        let plan = cluster.model.policies.traffic.get(&key(Kind::TrafficPolicy, "a/0")).unwrap();
        let actual = plan.mesh.as_ref().unwrap().problem.as_ref();
        assert_eq!(actual.is_some(), problem.is_some(), "{policies:?}");
        assert!(
            actual
                .zip(problem)
                .is_none_or(|(actual_problem, text)| actual_problem.message.contains(text)),
            "{actual:?}"
        );
    }
}

#[test]
fn a_pod_gets_the_server_half_once() {
    let targets = [NAMESPACE, SERVICE].join(",");
    let cluster = cluster_with_policies(&[(&targets, "maxBodyBytes: 1, timeout: 1s")]);
    let [only] = &policies_at_pod_port(&cluster, ("a", "web", 80))[..] else {
        panic!("not one policy")
    };
    assert_eq!(only.max_body_bytes, Some(1));
    assert_eq!(only.delivery.timeout, None);
}
