use std::net::Ipv4Addr;

use serde_json::json;
use skiff_api::mesh;

use super::*;

const IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 244, 1, 2));

fn pod(name: &str, member_status: &str) -> Value {
    json!({
        "metadata": {"namespace": "shop", "name": name},
        "spec": {"serviceAccountName": name},
        "status": {
            "phase": "Running", "podIPs": [{"ip": IP}], "hostIPs": [{"ip": "192.0.2.1"}],
            "conditions": [{"type": mesh::CONDITION, "status": member_status}],
        },
    })
}

fn synced_directory(pods: &[Value]) -> Directory {
    let directory = Directory::default();
    directory.apply(Change::Listing);
    pods.iter().for_each(|pod| directory.apply(Change::Put(pod.clone())));
    directory.apply(Change::Listed([].into()));
    directory
}

#[test]
fn an_address_belongs_to_the_latest_member_that_claims_it() {
    let directory = synced_directory(&[pod("old", "True")]);
    let mut finished = pod("new", "True");
    finished["status"]["phase"] = "Succeeded".into();
    let steps = [
        (Change::Put(pod("plain", "False")), Some("old"), true),
        (Change::Put(pod("new", "True")), Some("new"), true),
        (Change::Put(pod("old", "True")), Some("new"), false),
        (Change::Delete(pod("old", "True")), Some("new"), true),
        (Change::Put(finished), Some("plain"), true),
        (Change::Listing, Some("plain"), false),
        (Change::Put(pod("listed", "True")), Some("plain"), false),
        (Change::Listed([].into()), Some("listed"), true),
        (Change::Delete(pod("listed", "True")), None, true),
    ];
    for (step, (change, holder, is_signalled)) in steps.into_iter().enumerate() {
        let changes = directory.changes();
        directory.apply(change);
        assert_eq!(directory.get(IP).as_ref().map(|pod| &*pod.name), holder, "step {step}");
        assert_eq!(changes.has_changed().unwrap(), is_signalled, "step {step}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_address_waits_for_the_watch() {
    let directory = synced_directory(&[]);
    assert_eq!(directory.wait_for(IP).await.unwrap_err().kind(), io::ErrorKind::HostUnreachable);
    let (found, ()) = tokio::join!(directory.wait_for(IP), async {
        tokio::time::sleep(PATIENCE / 2).await;
        directory.apply(Change::Put(pod("web", "True")));
    });
    assert_eq!(found.unwrap().spiffe_id(), "spiffe://cluster.local/ns/shop/sa/web");
}

#[test]
fn host_ports_claim_only_tcp_on_the_own_node() {
    let mut web = pod("web", "True");
    web["spec"]["containers"] = json!([{"ports": [
        {"containerPort": 8080, "hostPort": 80},
        {"containerPort": 8080, "hostPort": 81, "protocol": "UDP"},
        {"containerPort": 8080, "hostPort": 82, "hostIP": "192.0.2.2"},
    ]}]);
    let directory = synced_directory(&[web]);
    let behind = ["192.0.2.1:80", "192.0.2.1:81", "192.0.2.1:82", "192.0.2.2:82"]
        .map(|to| directory.behind_host_port(to.parse().unwrap()));
    assert_eq!(behind, [Some((IP, 8080).into()), None, None, None]);
}

#[test]
fn a_deployment_owns_the_pods_of_its_replica_sets() {
    for (kind, name, expected) in [
        ("ReplicaSet", "web-5d4", ("Deployment", "web")),
        ("ReplicaSet", "web", ("ReplicaSet", "web")),
        ("Job", "web-5d4", ("Job", "web-5d4")),
    ] {
        let pod = json!({"metadata": {
            "labels": {"pod-template-hash": "5d4"},
            "ownerReferences": [{"kind": kind, "name": name, "controller": true}],
        }});
        let pod = Workload::of(&pod).unwrap();
        assert_eq!((&*pod.owner_kind, &*pod.owner), expected);
    }
}

#[test]
fn processes_are_the_ready_pods_of_the_meshs_account() {
    let process = |namespace: &str, name: &str, created: &str, ready: &str| {
        let mut pod = pod(mesh::NAME, ready);
        pod["metadata"] =
            json!({"namespace": namespace, "name": name, "creationTimestamp": created});
        pod["status"]["conditions"][0]["type"] = "Ready".into();
        pod
    };
    let directory = synced_directory(&[
        process(mesh::NAMESPACE, "a", "2026", "True"),
        process(mesh::NAMESPACE, "b", "2025", "True"),
        process(mesh::NAMESPACE, "lost", "2024", "False"),
        process("shop", "namesake", "2024", "True"),
    ]);
    assert_eq!(
        Vec::from_iter(directory.processes().into_iter().map(|proxy| proxy.name)),
        ["b", "a"]
    );
}

#[test]
fn the_fields_of_a_pod_are_read_and_a_wrong_type_gives_no_identity() {
    let mut web = pod("web", "True");
    web["metadata"]["uid"] = "1".into();
    web["spec"]["nodeName"] = "node".into();
    web["spec"]["initContainers"] = json!([{"ports": [{"name": "http", "containerPort": 80}]}]);
    let workload = Workload::of(&web).unwrap();
    assert_eq!((&*workload.uid, &*workload.node), ("1", "node"));
    assert_eq!(workload.ports, [("http".to_owned(), 80)]);

    for host_network in [json!(true), json!("true")] {
        let directory = synced_directory(&[pod("web", "True")]);
        web["spec"]["hostNetwork"] = host_network;
        directory.apply(Change::Put(web.clone()));
        assert_eq!(directory.get(IP), None);
    }
}
