//! Table-driven tests that check which objects cause which warnings.

use serde_json::json;
use skiff_test_needs::grows_linearly;

use super::*;

#[test]
fn pods_with_probable_mistakes_get_warnings() {
    let cases = [
        (
            json!({"nodeSelector": {"beta.kubernetes.io/os": "linux"}}),
            r#"spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use "kubernetes.io/os" instead"#,
        ),
        (
            json!({"containers": [{"name": "c", "resources": {"limits": {"memory": "400m"}}}]}),
            r#"spec.containers[0].resources.limits[memory]: fractional byte value "400m" is invalid, must be an integer"#,
        ),
        (
            json!({"containers": [{"name": "c", "env": [{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]}]}),
            r#"spec.containers[0].env[1]: hides previous definition of "A", which may be dropped when using apply"#,
        ),
        (
            json!({"containers": [{"name": "a", "ports": [{"containerPort": 80, "protocol": "TCP"}]}, {"name": "b", "ports": [{"containerPort": 80, "protocol": "TCP"}]}]}),
            "spec.containers[1].ports[0]: duplicate port definition with \
             spec.containers[0].ports[0]",
        ),
        (
            json!({"containers": [{"name": "a", "ports": [{"containerPort": 80}, {"containerPort": 80, "hostPort": 81}]}]}),
            "spec.containers[0].ports[1]: overlapping port definition with \
             spec.containers[0].ports[0]",
        ),
        (
            json!({"containers": [{"name": "a", "ports": [{"containerPort": 80, "hostPort": 81, "hostIP": "10.0.0.1"}, {"containerPort": 80, "hostPort": 81}]}]}),
            "spec.containers[0].ports[1]: dangerously ambiguous port definition with \
             spec.containers[0].ports[0]",
        ),
        (
            json!({"containers": [{"name": "a", "ports": [{"name": "x", "containerPort": 80}, {"name": "x", "containerPort": 81}]}]}),
            r#"spec.containers[0].ports[1]: duplicate port name "x" with spec.containers[0].ports[0], services and probes that select ports by name will use spec.containers[0].ports[0]"#,
        ),
        (
            json!({"volumes": [{"name": "v", "configMap": {"name": "m", "items": [{"key": "a", "path": "d"}, {"key": "b", "path": "d/e"}]}}]}),
            r#"volume "v" (ConfigMap "m"): overlapping paths: "d/e" with "d""#,
        ),
        (
            json!({"volumes": [{"name": "v", "projected": {"sources": [
                {"secret": {"name": "s", "items": [{"key": "a", "path": "d/e"}]}}, {"serviceAccountToken": {"path": "d"}}]}}]}),
            r#"volume "v" (Projected): overlapping paths: "d" (ServiceAccountToken) with "d/e" (Secret "s")"#,
        ),
        (
            json!({"volumes": [{"name": "v", "gitRepo": {"repository": "r"}}]}),
            "spec.volumes[0].gitRepo: deprecated in v1.11, and disabled by default in v1.33+",
        ),
        (
            json!({"hostAliases": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.1"}]}),
            r#"spec.hostAliases[1].ip: duplicate ip "10.0.0.1""#,
        ),
        (
            json!({"imagePullSecrets": [{}]}),
            r#"spec.imagePullSecrets[0].name: invalid empty name """#,
        ),
        (
            json!({"topologySpreadConstraints": [{"topologyKey": "kubernetes.io/hostname"}]}),
            "spec.topologySpreadConstraints[0].labelSelector: a null labelSelector results in \
             matching no pod",
        ),
        (
            json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "a"}]}}}),
            "spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].labelSelector: \
             a null labelSelector results in matching no pod",
        ),
        (
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
                {"matchExpressions": [{"key": "beta.kubernetes.io/arch", "operator": "Exists"}]}]}}}}),
            r#"spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].key: beta.kubernetes.io/arch is deprecated since v1.14; use "kubernetes.io/arch" instead"#,
        ),
        (
            json!({"dnsConfig": {"nameservers": ["2001:DB8::1"]}}),
            r#"spec.dnsConfig.nameservers[0]: IPv6 address "2001:DB8::1" should be in RFC 5952 canonical format ("2001:db8::1")"#,
        ),
    ];
    for (spec, expected) in cases {
        let object = json!({"metadata": {"name": "p"}, "spec": spec});
        assert_eq!(Warnings::about(&object, pod), [expected]);
        // A pod template causes the same warnings, but with paths below `spec.template`.
        let object = json!({"metadata": {"name": "d"}, "spec": {"template": {"spec": spec}}});
        let expected = expected.replace("spec.", "spec.template.spec.");
        assert_eq!(Warnings::about(&object, workload), [expected]);
    }
}

#[test]
fn ordinary_pods_get_no_warnings() {
    let object = json!({"metadata": {"name": "p", "annotations": {"a": "b"}}, "spec": {
        "containers": [
            {"name": "a", "env": [{"name": "A", "value": "1"}, {"name": "A", "value": "$(A)2"}],
                "ports": [{"containerPort": 53, "protocol": "UDP"}, {"containerPort": 53, "protocol": "TCP"}],
                "resources": {"limits": {"memory": "1.5Gi", "cpu": "100m"}}},
            {"name": "b", "ports": [{"containerPort": 80, "hostPort": 80}, {"containerPort": 80, "hostPort": 81}]},
        ],
        "volumes": [{"name": "v", "configMap": {"name": "m", "items": [{"key": "a", "path": "d"}, {"key": "b", "path": "d2"}]}}],
        "topologySpreadConstraints": [{"topologyKey": "kubernetes.io/hostname", "labelSelector": {}}],
    }});
    assert_eq!(Warnings::about(&object, pod), Vec::<String>::new());
}

#[test]
fn annotations_without_effect_are_named() {
    let object = json!({"metadata": {"name": "p.q", "annotations": {
            "scheduler.alpha.kubernetes.io/critical-pod": "",
            "seccomp.security.alpha.kubernetes.io/pod": "runtime/default",
            "container.seccomp.security.alpha.kubernetes.io/c": "unconfined",
            "container.apparmor.security.beta.kubernetes.io/c": "runtime/default",
        }},
        "spec": {"containers": [{"name": "c"}]}});
    let warnings = Warnings::about(&object, pod);
    let starts = [
        "metadata.name: this is used in the Pod's hostname",
        "metadata.annotations[scheduler.alpha.kubernetes.io/critical-pod]: non-functional in v1.16+",
        "metadata.annotations[seccomp.security.alpha.kubernetes.io/pod]: deprecated since v1.19",
        "metadata.annotations[container.seccomp.security.alpha.kubernetes.io/c]: non-functional",
        "metadata.annotations[container.apparmor.security.beta.kubernetes.io/c]: deprecated since v1.30",
    ];
    assert_eq!(warnings.len(), starts.len(), "{warnings:?}");
    for (warning, start) in warnings.iter().zip(starts) {
        assert!(warning.starts_with(start), "{warning}");
    }
}

#[test]
fn other_kinds_have_warnings_of_their_own() {
    let cases: [(Warn, Value, &str); 12] = [
        (
            service,
            json!({"spec": {"type": "ClusterIP", "clusterIP": "None", "externalIPs": ["10.0.0.1"]}}),
            "spec.externalIPs is ignored for headless services",
        ),
        (
            service,
            json!({"spec": {"type": "ClusterIP", "externalName": "a.b"}}),
            r#"spec.externalName is ignored when spec.type is not "ExternalName""#,
        ),
        (
            service,
            json!({"spec": {"loadBalancerSourceRanges": ["10.0.0.1/8"]}}),
            r#"spec.loadBalancerSourceRanges[0]: CIDR value "10.0.0.1/8" is ambiguous in this context (should be "10.0.0.0/8" or "10.0.0.1/32"?)"#,
        ),
        (
            ingress,
            json!({"metadata": {"annotations": {"kubernetes.io/ingress.class": "nginx"}}, "spec": {}}),
            r#"annotation "kubernetes.io/ingress.class" is deprecated, please use 'spec.ingressClassName' instead"#,
        ),
        (
            persistent_volume,
            json!({"spec": {"persistentVolumeReclaimPolicy": "Recycle"}}),
            "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. \
             Instead, the recommended approach is to use dynamic provisioning.",
        ),
        (
            persistent_volume_claim,
            json!({"spec": {"resources": {"requests": {"storage": "500m"}}}}),
            r#"spec.resources.requests[storage]: fractional byte value "500m" is invalid, must be an integer"#,
        ),
        (
            storage_class,
            json!({"allowedTopologies": [{"matchLabelExpressions": [{"key": "failure-domain.beta.kubernetes.io/zone"}]}]}),
            r#"allowedTopologies[0].matchLabelExpressions[0].key: deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#,
        ),
        (
            endpoints,
            json!({"subsets": [{"addresses": [{"ip": "::ffff:10.0.0.1"}]}]}),
            r#"subsets[0].addresses[0].ip: non-standard IP address "::ffff:10.0.0.1" will be considered invalid in a future Kubernetes release: use "10.0.0.1""#,
        ),
        (
            network_policy,
            json!({"spec": {"egress": [{"to": [{"ipBlock": {"cidr": "2001:DB8::/32"}}]}]}}),
            r#"spec.egress[0].to[0].ipBlock.cidr: IPv6 CIDR value "2001:DB8::/32" should be in RFC 5952 canonical format ("2001:db8::/32")"#,
        ),
        (
            api_service,
            json!({"spec": {"group": "apps", "version": "v1", "service": {"namespace": "n", "name": "s"}}}),
            "the cluster serves apps/v1 itself; requests are not forwarded to the service n/s",
        ),
        (
            cron_job,
            json!({"metadata": {"name": "c"}, "spec": {"jobTemplate": {"spec": {"template": {"spec": {"hostAliases": [{"ip": "1.1.1.1"}, {"ip": "1.1.1.1"}]}}}}}}),
            r#"spec.jobTemplate.spec.template.spec.hostAliases[1].ip: duplicate ip "1.1.1.1""#,
        ),
        (
            node,
            json!({"spec": {"externalID": "x"}}),
            "spec.externalID: this field is deprecated, and is unused by Kubernetes",
        ),
    ];
    for (warn, object, expected) in cases {
        assert_eq!(Warnings::about(&object, warn), [expected]);
    }
}

#[test]
fn ports_and_paths_are_checked_in_linear_time() {
    grows_linearly("ports and paths", 5_000, |size| {
        let ports = Vec::from_iter((0..size).map(|n| {
            let address = format!("10.0.{}.{}", n / 250, n % 250);
            json!({"containerPort": 80, "hostPort": n + 1, "hostIP": address})
        }));
        let paths =
            Vec::from_iter((0..size).map(|n| json!({"key": "k", "path": format!("d/{n}/f")})));
        let object = json!({"metadata": {"name": "p"}, "spec": {
            "containers": [{"name": "c", "ports": ports}],
            "volumes": [{"name": "v", "configMap": {"name": "m", "items": paths}}],
        }});
        move || assert_eq!(Warnings::about(&object, pod), Vec::<String>::new())
    });
    // Even if an object has a thousand mistakes, the number of warnings is limited.
    let same: Vec<_> = (0..1000).map(|_| json!({"name": "A", "value": ""})).collect();
    let object =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "env": same}]}});
    assert_eq!(Warnings::about(&object, pod).len(), MAX_WARNINGS);
}
