//! Tests that place pods with PersistentVolumeClaims in a cluster of two nodes, `a` and `b`.

use k8s_openapi::api::core::v1::Event;
use serde_json::{Value, json};

use super::csi::CsiChange;
use super::*;
use crate::cluster::Cluster;
use crate::testing::{from_json, node, place, pod};

fn cluster_with_storage(objects: Vec<Value>) -> Cluster {
    let mut cluster = Cluster::default();
    for name in ["a", "b"] {
        cluster.upsert_node(&node(name, json!({})));
    }
    for mut object in objects {
        object["metadata"]["namespace"] = json!("default");
        let volumes = cluster.volumes_mut();
        match object["kind"].as_str() {
            Some("PersistentVolumeClaim") => volumes.upsert_claim(from_json(object)),
            Some("StorageClass") => volumes.upsert_class(from_json(object)),
            _ => volumes.upsert_volume(from_json(object)),
        }
    }
    cluster
}

fn claim_json(name: &str, class: &str, annotations: Value, volume: &str) -> Value {
    json!({"kind": "PersistentVolumeClaim", "metadata": {"name": name, "uid": name, "annotations": annotations},
           "spec": {"storageClassName": class, "volumeName": volume, "accessModes": ["ReadWriteOnce"],
                    "resources": {"requests": {"storage": "1Gi"}}}})
}

fn volume_on_host(name: &str, host: &str) -> Value {
    json!({"metadata": {"name": name}, "status": {"phase": "Available"},
           "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "later",
                    "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                        {"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}]}]}}}})
}

fn waiting_storage_class(provisioner: &str) -> Value {
    json!({"kind": "StorageClass", "metadata": {"name": "later"}, "provisioner": provisioner, "volumeBindingMode": WAIT_FOR_CONSUMER})
}

fn pod_using_claim(name: &str) -> PodInfo {
    pod(name, json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}))
}

#[test]
fn a_pod_runs_where_its_claims_can_be_used() {
    let bound = || json!({BIND_COMPLETED: "yes"});
    let no_provisioner = "kubernetes.io/no-provisioner";
    let cases = [
        (
            "bound",
            vec![claim_json("data", "later", bound(), "v"), volume_on_host("v", "b")],
            Ok("b"),
        ),
        (
            "volume elsewhere",
            vec![claim_json("data", "later", bound(), "v"), volume_on_host("v", "c")],
            Err(
                "0/2 nodes are available: 2 node(s) didn't match PersistentVolume's node affinity.",
            ),
        ),
        (
            "no claim",
            vec![],
            Err("0/2 nodes are available: persistentvolumeclaim \"data\" not found."),
        ),
        (
            "volume is gone",
            vec![claim_json("data", "later", bound(), "v")],
            Err("0/2 nodes are available: persistentvolumeclaim \"data\" bound to non-existent \
                 persistentvolume \"v\"."),
        ),
        (
            "not bound yet",
            vec![claim_json("data", "now", Value::Null, "")],
            Err("0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims."),
        ),
        (
            "free volume",
            vec![
                claim_json("data", "later", Value::Null, ""),
                waiting_storage_class(no_provisioner),
                volume_on_host("v", "b"),
            ],
            Ok("b"),
        ),
        (
            "none free",
            vec![
                claim_json("data", "later", Value::Null, ""),
                waiting_storage_class(no_provisioner),
            ],
            Err("0/2 nodes are available: 2 node(s) didn't find available persistent volumes to \
                 bind."),
        ),
        (
            "provisioned anywhere",
            vec![claim_json("data", "later", Value::Null, ""), waiting_storage_class("x/y")],
            Ok("a"),
        ),
        (
            "provisioning on another node",
            vec![
                claim_json("data", "later", json!({SELECTED_NODE: "b"}), ""),
                waiting_storage_class("x/y"),
                volume_on_host("v", "a"),
            ],
            Ok("b"),
        ),
    ];
    for (name, objects, expected) in cases {
        let placed = place(&pod_using_claim("p"), &cluster_with_storage(objects))
            .map_err(|refused| refused.to_string());
        assert_eq!(placed.as_deref().map_err(String::as_str), expected, "{name}");
    }
}

#[test]
fn an_assumed_volume_is_used_once_and_its_claim_stays_on_the_node() {
    let objects = vec![
        claim_json("data", "later", Value::Null, ""),
        claim_json("other", "later", Value::Null, ""),
        waiting_storage_class("kubernetes.io/no-provisioner"),
        volume_on_host("v", "b"),
    ];
    let mut cluster = cluster_with_storage(objects);
    let first = pod_using_claim("first");
    let wants = cluster.claim_requirements(&first).unwrap();
    assert!(wants.must_wait());
    let choices = cluster.volumes().choose(&wants, cluster.node("b").unwrap()).unwrap();
    assert!(matches!(&choices[..], [Choice::Take(..)]));
    cluster.volumes_mut().assume("b", &choices);
    let mut second = pod_using_claim("second");
    assert_eq!(place(&second, &cluster), Ok("b".into()), "shares the claim");
    let spec = json!({"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "other"}}]});
    second.spec = Arc::new(from_json(spec));
    assert!(place(&second, &cluster).is_err(), "the volume is assumed");
    cluster.volumes_mut().forget_assumed(choices.iter().map(Choice::claim));
    assert_eq!(place(&second, &cluster), Ok("b".into()));
}

#[test]
fn pods_wait_for_a_shared_claim_on_any_node() {
    for (provisioner, is_shared) in [(SHARED_PROVISIONER, true), ("x/y", false)] {
        let selected = claim_json("data", "later", json!({SELECTED_NODE: "b"}), "");
        let mut cluster = cluster_with_storage(vec![selected, waiting_storage_class(provisioner)]);
        let choose = |cluster: &Cluster, node| {
            let wants = cluster.claim_requirements(&pod_using_claim("p")).unwrap();
            cluster.volumes().choose(&wants, cluster.node(node).unwrap()).ok()
        };
        let stays = matches!(choose(&cluster, "a").as_deref(), Some([Choice::Provision(_, home)]) if home == "b");
        assert_eq!(stays, is_shared);
        let first = choose(&cluster, "b").unwrap();
        cluster.volumes_mut().assume("b", &first);
        assert_eq!(choose(&cluster, "a").map(|choices| choices.len()), is_shared.then_some(0));
    }
}

#[test]
fn a_node_rejected_by_the_provisioner_is_chosen_again() {
    let mut cluster = cluster_with_storage(vec![
        claim_json("data", "later", json!({SELECTED_NODE: "b"}), ""),
        waiting_storage_class("x/y"),
    ]);
    let pod = pod_using_claim("p");
    let wants = cluster.claim_requirements(&pod).unwrap();
    let choices = cluster.volumes().choose(&wants, cluster.node("b").unwrap()).unwrap();
    cluster.volumes_mut().assume("b", &choices);
    assert!(cluster.volumes().has_assumed(&pod));
    let mut claim_without_node = claim_json("data", "later", Value::Null, "");
    claim_without_node["metadata"]["namespace"] = json!("default");
    cluster.volumes_mut().upsert_claim(from_json(claim_without_node));
    assert!(!cluster.volumes().has_assumed(&pod));
    assert_eq!(place(&pod, &cluster), Ok("a".into()));
}

#[test]
fn an_ephemeral_volume_needs_the_pods_own_claim() {
    let pod = pod("p", json!({"volumes": [{"name": "v", "ephemeral": {}}]}));
    for (uid, fits) in [("p", true), ("earlier", false)] {
        let mut claim = claim_json("p-v", "later", json!({BIND_COMPLETED: "yes"}), "v");
        claim["metadata"]["ownerReferences"] = json!([{"uid": uid, "controller": true}]);
        assert_eq!(
            place(&pod, &cluster_with_storage(vec![claim, volume_on_host("v", "b")])).is_ok(),
            fits,
            "{uid}"
        );
    }
}

#[test]
fn a_choice_ends_with_its_volume_its_reservation_or_a_new_list() {
    let ends: [fn(&mut Volumes); 3] = [
        |volumes| volumes.remove_volume(&from_json(volume_on_host("v", "b"))),
        |volumes| volumes.upsert_volume(from_json(volume_on_host("v", "b"))),
        Volumes::clear_claims,
    ];
    for end in ends {
        let mut volumes = Volumes::default();
        let mut data = claim_json("data", "", Value::Null, "");
        data["metadata"]["namespace"] = json!("default");
        let mut taken = volume_on_host("v", "b");
        volumes.assume(
            "b",
            &[Choice::Take(Arc::new(from_json(data)), Arc::new(from_json(taken.clone())))],
        );
        taken["spec"]["claimRef"] = json!({"uid": "data"});
        volumes.upsert_volume(from_json(taken));
        assert!(volumes.has_assumed(&pod_using_claim("p")));
        end(&mut volumes);
        assert!(!volumes.has_assumed(&pod_using_claim("p")));
    }
}

#[test]
fn zone_labels_of_a_volume_select_nodes() {
    use crate::testing::{cluster, zone_patch};
    let cluster =
        cluster(&[("a", zone_patch("x")), ("b", zone_patch("z")), ("c", json!({}))], vec![]);
    let fits = cluster
        .nodes()
        .iter()
        .map(|node| is_node_in_volume_zone(&from_json(zone_patch("y__z")), node));
    assert_eq!(Vec::from_iter(fits), [false, true, true]);
}

#[test]
fn read_write_once_pod_allows_one_pod() {
    let mut single_pod_claim = claim_json("data", "later", json!({BIND_COMPLETED: "yes"}), "v");
    single_pod_claim["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    let mut cluster = cluster_with_storage(vec![single_pod_claim, volume_on_host("v", "b")]);
    assert_eq!(place(&pod_using_claim("p"), &cluster), Ok("b".into()));
    cluster.nominate(Arc::new(pod_using_claim("q")), "b");
    assert!(place(&pod_using_claim("p"), &cluster).is_err(), "the claim is kept for a nominee");
    cluster.withdraw("q");
    cluster.upsert_pod(Arc::new(PodInfo { node: Some("b".into()), ..pod_using_claim("q") }));
    assert_eq!(
        place(&pod_using_claim("p"), &cluster).unwrap_err().to_string(),
        "0/2 nodes are available: 2 node(s) unavailable due to PersistentVolumeClaim with \
         ReadWriteOncePod access mode already in-use by another pod."
    );
}

#[test]
fn a_local_volume_needs_a_node_with_a_directory() {
    let mut cluster = cluster_with_storage(vec![
        claim_json("data", "later", Value::Null, ""),
        waiting_storage_class(LOCAL_PROVISIONER),
    ]);
    assert!(place(&pod_using_claim("p"), &cluster).is_err());
    let node_with_directory =
        node("b", json!({"metadata": {"annotations": {LOCAL_VOLUMES_DIR: "/v"}}}));
    assert!(cluster.upsert_node(&node_with_directory), "wakes the pod");
    assert!(!cluster.upsert_node(&node_with_directory));
    assert_eq!(place(&pod_using_claim("p"), &cluster), Ok("b".into()));
}

fn put_change<K: serde::de::DeserializeOwned>(object: Value) -> Box<skiff_client::Change<K>> {
    Box::new(skiff_client::Change::Put(from_json(object)))
}

#[test]
fn a_volume_counts_once_against_the_limit_until_it_is_detached() {
    let disk = |name: &str| json!({"metadata": {"name": name}, "spec": {"csi": {"driver": "d", "volumeHandle": name}}});
    let data = claim_json("data", "later", json!({BIND_COMPLETED: "yes"}), "v");
    let objects = vec![
        data,
        claim_json("new", "later", Value::Null, ""),
        waiting_storage_class("d"),
        disk("v"),
        disk("w"),
    ];
    for (attached, used, expected) in [
        ("", "", "a"),
        ("v", "data", "a"),
        ("w", "", "max volume count"),
        ("", "new", "max volume count"),
    ] {
        let mut cluster = cluster_with_storage(objects.clone());
        cluster.remove_node("b");
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": used}}]);
        cluster.upsert_pod(Arc::new(PodInfo {
            node: Some("a".into()),
            ..pod("q", json!({"volumes": volumes}))
        }));
        let csi = &mut cluster.volumes_mut().csi;
        let drivers = json!([{"name": "d", "allocatable": {"count": 1}}]);
        csi.apply(CsiChange::Node(put_change(
            json!({"metadata": {"name": "a"}, "spec": {"drivers": drivers}}),
        )));
        csi.apply(CsiChange::Attachment(put_change(
            json!({"spec": {"nodeName": "a", "source": {"persistentVolumeName": attached}}}),
        )));
        let placed = place(&pod_using_claim("p"), &cluster).unwrap_or_else(|why| why.to_string());
        assert!(placed.trim_end_matches('.').ends_with(expected), "{attached} {used}: {placed}");
    }
}

#[test]
fn a_new_volume_needs_published_capacity() {
    let mut cluster = cluster_with_storage(vec![
        claim_json("data", "later", Value::Null, ""),
        waiting_storage_class("d"),
    ]);
    let cases = [
        (false, "1Mi", None, "a"),
        (true, "1Gi", None, "b"),
        (true, "1Ti", Some("1Mi"), "enough free storage."),
    ];
    for (publishes, free, largest, expected) in cases {
        let csi = &mut cluster.volumes_mut().csi;
        csi.apply(CsiChange::Driver(put_change(
            json!({"metadata": {"name": "d"}, "spec": {"storageCapacity": publishes}}),
        )));
        csi.apply(CsiChange::Capacity(put_change(json!({
            "storageClassName": "later", "capacity": free, "maximumVolumeSize": largest,
            "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": "b"}},
        }))));
        let placed = place(&pod_using_claim("p"), &cluster).unwrap_or_else(|why| why.to_string());
        assert!(placed.ends_with(expected), "{free}: {placed}");
    }
}

#[test]
fn a_stranded_local_volume_is_reported_with_a_fix() {
    let down =
        json!({"taints": [{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}]});
    let cases = [
        ("b", json!({}), "none"),
        (
            "b",
            json!({"unschedulable": true}),
            "move the volume (skiffctl volume move data --to a -n default)",
        ),
        ("b", down, "start b, because it holds the only copy of the claim"),
        (
            "gone",
            json!({}),
            "let that node join again, because it holds the only copy of the claim. If the node \
             is lost for good, `sudo skiff check` on a master prints the restore command",
        ),
    ];
    for (host, spec, expected) in cases {
        let mut local = volume_on_host("v", host);
        local["metadata"]["annotations"] =
            json!({"pv.kubernetes.io/provisioned-by": LOCAL_PROVISIONER});
        let mut cluster = cluster_with_storage(vec![
            claim_json("data", "later", json!({BIND_COMPLETED: "yes"}), "v"),
            local,
        ]);
        cluster.upsert_node(&node(
            "a",
            json!({"metadata": {"annotations": {LOCAL_VOLUMES_DIR: "/v"}}}),
        ));
        cluster.upsert_node(&node("b", json!({"spec": spec})));
        let obstacle = cluster.volumes().find_claim_blocking_pod(
            &pod_using_claim("p"),
            cluster.nodes(),
            Default::default(),
        );
        let fix = obstacle.as_ref().map_or("none", |obstacle| obstacle.fix.as_str());
        assert!(fix.starts_with(expected), "{fix}");
    }
}

#[test]
fn a_warning_ends_when_provisioning_begins_but_not_when_it_is_repeated() {
    let mut cluster = cluster_with_storage(vec![
        claim_json("data", "later", Value::Null, ""),
        waiting_storage_class("d"),
    ]);
    let failed = ("Warning", "ProvisioningFailed");
    let begun = ("Normal", "Provisioning");
    let events = [(failed, true), (begun, false), (failed, true), (begun, true)];
    for (revision, ((severity, reason), is_reported)) in events.into_iter().enumerate() {
        let event: Event = from_json(json!({
            "metadata": {"namespace": "default", "resourceVersion": revision.to_string()},
            "involvedObject": {"name": "data", "uid": "data"}, "type": severity, "reason": reason,
        }));
        cluster.volumes_mut().record_event(&skiff_client::Change::Put(event));
        let obstacle = cluster.volumes().find_claim_blocking_pod(
            &pod_using_claim("p"),
            cluster.nodes(),
            Default::default(),
        );
        assert_eq!(obstacle.is_some(), is_reported, "{revision}");
    }
}
