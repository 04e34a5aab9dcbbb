//! Pods with claims on the nodes `a` and `b`.

use k8s_openapi::api::core::v1::Event;
use serde_json::{Value, json};

use super::csi::CsiChange;
use super::*;
use crate::cluster::Cluster;
use crate::place::place;
use crate::testing::{node, pod, typed};

fn cluster(objects: Vec<Value>) -> Cluster {
    let mut cluster = Cluster::default();
    for name in ["a", "b"] {
        cluster.upsert_node(&node(name, json!({})));
    }
    for mut object in objects {
        object["metadata"]["namespace"] = json!("default");
        let volumes = cluster.volumes_mut();
        match object["kind"].as_str() {
            Some("PersistentVolumeClaim") => volumes.upsert_claim(typed(object)),
            Some("StorageClass") => volumes.upsert_class(typed(object)),
            _ => volumes.upsert_volume(typed(object)),
        }
    }
    cluster
}

fn claim(name: &str, class: &str, annotations: Value, volume: &str) -> Value {
    json!({"kind": "PersistentVolumeClaim", "metadata": {"name": name, "uid": name, "annotations": annotations},
           "spec": {"storageClassName": class, "volumeName": volume, "accessModes": ["ReadWriteOnce"],
                    "resources": {"requests": {"storage": "1Gi"}}}})
}

fn volume(name: &str, host: &str) -> Value {
    json!({"metadata": {"name": name}, "status": {"phase": "Available"},
           "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "later",
                    "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                        {"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}]}]}}}})
}

fn class(provisioner: &str) -> Value {
    json!({"kind": "StorageClass", "metadata": {"name": "later"}, "provisioner": provisioner, "volumeBindingMode": WAIT_FOR_CONSUMER})
}

fn user(name: &str) -> PodInfo {
    pod(name, json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}))
}

#[test]
fn a_pod_runs_where_its_claims_can_be_used() {
    let bound = || json!({BIND_COMPLETED: "yes"});
    let no = "kubernetes.io/no-provisioner";
    let cases = [
        ("bound", vec![claim("data", "later", bound(), "v"), volume("v", "b")], Ok("b")),
        (
            "volume elsewhere",
            vec![claim("data", "later", bound(), "v"), volume("v", "c")],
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
            vec![claim("data", "later", bound(), "v")],
            Err(
                "0/2 nodes are available: persistentvolumeclaim \"data\" bound to non-existent persistentvolume \"v\".",
            ),
        ),
        (
            "not bound yet",
            vec![claim("data", "now", Value::Null, "")],
            Err("0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims."),
        ),
        (
            "free volume",
            vec![claim("data", "later", Value::Null, ""), class(no), volume("v", "b")],
            Ok("b"),
        ),
        (
            "none free",
            vec![claim("data", "later", Value::Null, ""), class(no)],
            Err(
                "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.",
            ),
        ),
        (
            "provisioned anywhere",
            vec![claim("data", "later", Value::Null, ""), class("x/y")],
            Ok("a"),
        ),
        (
            "provisioning on another node",
            vec![
                claim("data", "later", json!({SELECTED_NODE: "b"}), ""),
                class("x/y"),
                volume("v", "a"),
            ],
            Ok("b"),
        ),
    ];
    for (name, objects, expected) in cases {
        let placed = place(&user("p"), &cluster(objects)).map_err(|refused| refused.to_string());
        assert_eq!(placed.as_deref().map_err(String::as_str), expected, "{name}");
    }
}

#[test]
fn an_assumed_volume_is_used_once_and_its_claim_stays_on_the_node() {
    let objects = vec![
        claim("data", "later", Value::Null, ""),
        claim("other", "later", Value::Null, ""),
        class("kubernetes.io/no-provisioner"),
        volume("v", "b"),
    ];
    let mut cluster = cluster(objects);
    let first = user("first");
    let wants = cluster.wants(&first).unwrap();
    assert!(wants.must_wait());
    let choices = cluster.volumes().choose(&wants, cluster.node("b").unwrap()).unwrap();
    assert!(matches!(&choices[..], [Choice::Take(..)]));
    cluster.volumes_mut().assume("b", &choices);
    let mut second = user("second");
    assert_eq!(place(&second, &cluster), Ok("b".into()), "shares the claim");
    let spec = json!({"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "other"}}]});
    second.spec = Arc::new(typed(spec));
    assert!(place(&second, &cluster).is_err(), "the volume is assumed");
    cluster.volumes_mut().forget_assumed(choices.iter().map(Choice::claim));
    assert_eq!(place(&second, &cluster), Ok("b".into()));
}

#[test]
fn pods_wait_for_a_shared_claim_on_any_node() {
    for (provisioner, is_shared) in [(SHARED_PROVISIONER, true), ("x/y", false)] {
        let selected = claim("data", "later", json!({SELECTED_NODE: "b"}), "");
        let mut cluster = cluster(vec![selected, class(provisioner)]);
        let choose = |cluster: &Cluster, node| {
            let wants = cluster.wants(&user("p")).unwrap();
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
    let mut cluster =
        cluster(vec![claim("data", "later", json!({SELECTED_NODE: "b"}), ""), class("x/y")]);
    let pod = user("p");
    let wants = cluster.wants(&pod).unwrap();
    let choices = cluster.volumes().choose(&wants, cluster.node("b").unwrap()).unwrap();
    cluster.volumes_mut().assume("b", &choices);
    assert!(cluster.volumes().has_assumed(&pod));
    let mut back = claim("data", "later", Value::Null, "");
    back["metadata"]["namespace"] = json!("default");
    cluster.volumes_mut().upsert_claim(typed(back));
    assert!(!cluster.volumes().has_assumed(&pod));
    assert_eq!(place(&pod, &cluster), Ok("a".into()));
}

#[test]
fn an_ephemeral_volume_needs_the_pods_own_claim() {
    let pod = pod("p", json!({"volumes": [{"name": "v", "ephemeral": {}}]}));
    for (uid, fits) in [("p", true), ("earlier", false)] {
        let mut claim = claim("p-v", "later", json!({BIND_COMPLETED: "yes"}), "v");
        claim["metadata"]["ownerReferences"] = json!([{"uid": uid, "controller": true}]);
        assert_eq!(place(&pod, &cluster(vec![claim, volume("v", "b")])).is_ok(), fits, "{uid}");
    }
}

#[test]
fn a_choice_ends_with_its_volume_its_reservation_or_a_new_list() {
    let ends: [fn(&mut Volumes); 3] = [
        |volumes| volumes.remove_volume(&typed(volume("v", "b"))),
        |volumes| volumes.upsert_volume(typed(volume("v", "b"))),
        Volumes::clear_claims,
    ];
    for end in ends {
        let mut volumes = Volumes::default();
        let mut data = claim("data", "", Value::Null, "");
        data["metadata"]["namespace"] = json!("default");
        let mut taken = volume("v", "b");
        volumes.assume("b", &[Choice::Take(Arc::new(typed(data)), Arc::new(typed(taken.clone())))]);
        taken["spec"]["claimRef"] = json!({"uid": "data"});
        volumes.upsert_volume(typed(taken));
        assert!(volumes.has_assumed(&user("p")));
        end(&mut volumes);
        assert!(!volumes.has_assumed(&user("p")));
    }
}

#[test]
fn zone_labels_of_a_volume_select_nodes() {
    use crate::testing::{cluster, zone};
    let cluster = cluster(&[("a", zone("x")), ("b", zone("z")), ("c", json!({}))], vec![]);
    let fits = cluster.nodes().iter().map(|node| is_in_zone(&typed(zone("y__z")), node));
    assert_eq!(Vec::from_iter(fits), [false, true, true]);
}

#[test]
fn read_write_once_pod_allows_one_pod() {
    let mut once = claim("data", "later", json!({BIND_COMPLETED: "yes"}), "v");
    once["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    let mut cluster = cluster(vec![once, volume("v", "b")]);
    assert_eq!(place(&user("p"), &cluster), Ok("b".into()));
    cluster.nominate(Arc::new(user("q")), "b");
    assert!(place(&user("p"), &cluster).is_err(), "the claim is kept for a nominee");
    cluster.withdraw("q");
    cluster.upsert_pod(Arc::new(PodInfo { node: Some("b".into()), ..user("q") }));
    assert_eq!(
        place(&user("p"), &cluster).unwrap_err().to_string(),
        "0/2 nodes are available: 2 node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by another pod."
    );
}

#[test]
fn a_local_volume_needs_a_node_with_a_directory() {
    let mut cluster =
        cluster(vec![claim("data", "later", Value::Null, ""), class(LOCAL_PROVISIONER)]);
    assert!(place(&user("p"), &cluster).is_err());
    let able = node("b", json!({"metadata": {"annotations": {LOCAL_VOLUMES_DIR: "/v"}}}));
    assert!(cluster.upsert_node(&able), "wakes the pod");
    assert!(!cluster.upsert_node(&able));
    assert_eq!(place(&user("p"), &cluster), Ok("b".into()));
}

fn put<K: serde::de::DeserializeOwned>(object: Value) -> Box<skiff_client::Change<K>> {
    Box::new(skiff_client::Change::Put(typed(object)))
}

#[test]
fn a_volume_counts_once_against_the_limit_until_it_is_detached() {
    let disk = |name: &str| json!({"metadata": {"name": name}, "spec": {"csi": {"driver": "d", "volumeHandle": name}}});
    let data = claim("data", "later", json!({BIND_COMPLETED: "yes"}), "v");
    let objects =
        vec![data, claim("new", "later", Value::Null, ""), class("d"), disk("v"), disk("w")];
    for (attached, used, expected) in [
        ("", "", "a"),
        ("v", "data", "a"),
        ("w", "", "max volume count"),
        ("", "new", "max volume count"),
    ] {
        let mut cluster = cluster(objects.clone());
        cluster.remove_node("b");
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": used}}]);
        cluster.upsert_pod(Arc::new(PodInfo {
            node: Some("a".into()),
            ..pod("q", json!({"volumes": volumes}))
        }));
        let csi = &mut cluster.volumes_mut().csi;
        let drivers = json!([{"name": "d", "allocatable": {"count": 1}}]);
        csi.apply(CsiChange::Node(put(
            json!({"metadata": {"name": "a"}, "spec": {"drivers": drivers}}),
        )));
        csi.apply(CsiChange::Attachment(put(
            json!({"spec": {"nodeName": "a", "source": {"persistentVolumeName": attached}}}),
        )));
        let placed = place(&user("p"), &cluster).unwrap_or_else(|why| why.to_string());
        assert!(placed.trim_end_matches('.').ends_with(expected), "{attached} {used}: {placed}");
    }
}

#[test]
fn a_new_volume_needs_published_capacity() {
    let mut cluster = cluster(vec![claim("data", "later", Value::Null, ""), class("d")]);
    let cases = [
        (false, "1Mi", None, "a"),
        (true, "1Gi", None, "b"),
        (true, "1Ti", Some("1Mi"), "enough free storage."),
    ];
    for (publishes, free, largest, expected) in cases {
        let csi = &mut cluster.volumes_mut().csi;
        csi.apply(CsiChange::Driver(put(
            json!({"metadata": {"name": "d"}, "spec": {"storageCapacity": publishes}}),
        )));
        csi.apply(CsiChange::Capacity(put(json!({
            "storageClassName": "later", "capacity": free, "maximumVolumeSize": largest,
            "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": "b"}},
        }))));
        let placed = place(&user("p"), &cluster).unwrap_or_else(|why| why.to_string());
        assert!(placed.ends_with(expected), "{free}: {placed}");
    }
}

#[test]
fn a_stranded_local_volume_has_a_way_out() {
    let down =
        json!({"taints": [{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}]});
    let cases = [
        ("b", json!({}), "none"),
        (
            "b",
            json!({"unschedulable": true}),
            "move the volume (skiffctl volume move data --to a -n default)",
        ),
        ("b", down, "start b"),
        (
            "gone",
            json!({}),
            "let that node join again, or run `skiff restore BACKUP --volume default/data --node",
        ),
    ];
    for (host, spec, expected) in cases {
        let mut local = volume("v", host);
        local["metadata"]["annotations"] =
            json!({"pv.kubernetes.io/provisioned-by": LOCAL_PROVISIONER});
        let mut cluster =
            cluster(vec![claim("data", "later", json!({BIND_COMPLETED: "yes"}), "v"), local]);
        cluster.upsert_node(&node(
            "a",
            json!({"metadata": {"annotations": {LOCAL_VOLUMES_DIR: "/v"}}}),
        ));
        cluster.upsert_node(&node("b", json!({"spec": spec})));
        let found = cluster.volumes().obstacle(&user("p"), cluster.nodes(), Default::default());
        let fix = found.as_ref().map_or("none", |found| found.fix.as_str());
        assert!(fix.starts_with(expected), "{fix}");
    }
}

#[test]
fn a_warning_ends_when_provisioning_begins_but_not_when_it_is_repeated() {
    let mut cluster = cluster(vec![claim("data", "later", Value::Null, ""), class("d")]);
    let failed = ("Warning", "ProvisioningFailed");
    let begun = ("Normal", "Provisioning");
    let events = [(failed, true), (begun, false), (failed, true), (begun, true)];
    for (revision, ((severity, reason), is_told)) in events.into_iter().enumerate() {
        let event: Event = typed(json!({
            "metadata": {"namespace": "default", "resourceVersion": revision.to_string()},
            "involvedObject": {"name": "data", "uid": "data"}, "type": severity, "reason": reason,
        }));
        cluster.volumes_mut().record_event(&skiff_client::Change::Put(event));
        let found = cluster.volumes().obstacle(&user("p"), cluster.nodes(), Default::default());
        assert_eq!(found.is_some(), is_told, "{revision}");
    }
}
