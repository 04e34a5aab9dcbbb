//! Tests of the gateway's membership in the mesh. The API server never responds, and the tests fill
//! the directory of pods themselves.

use serde_json::json;
use skiff_client::Change;

use super::*;
use crate::tests::Cluster;

/// Returns the addresses of a pod, of the pod's Service, and of a server outside the cluster.
fn sample_addresses() -> [SocketAddr; 3] {
    ["10.244.0.2:8080", "10.96.0.7:80", "192.0.2.9:80"].map(|address| address.parse().unwrap())
}

fn announce_mesh(objects: &mut WatchedObjects, is_running: bool) -> &WatchedObjects {
    let annotations = if is_running { json!({RUNNING: "true"}) } else { json!({}) };
    let namespace = json!({"metadata": {"name": NAMESPACE, "annotations": annotations}});
    objects.apply_event(Kind::Namespace, Change::Put(namespace));
    objects
}

fn join_test_mesh() -> (WatchedObjects, Membership, MeshDialler) {
    let Cluster { mut objects, .. } = Cluster::new();
    let service = "{metadata: {name: s}, spec: {clusterIPs: [10.96.0.7], ports: [{port: 80}]}}";
    let slice = "{metadata: {labels: {kubernetes.io/service-name: s}},
        ports: [{port: 8080}], endpoints: [{addresses: [10.244.0.2]}]}";
    let node = "spec: {podCIDRs: [10.244.0.0/24]}";
    for (kind, yaml) in [(Kind::Node, node), (Kind::Service, service), (Kind::EndpointSlice, slice)]
    {
        objects.apply_event(kind, Change::Put(skiff_text::yaml::read(yaml).unwrap()));
    }
    let silent = tower::service_fn(|_| {
        std::future::pending::<io::Result<http::Response<kube::client::Body>>>()
    });
    let mut membership = Membership::new(Client::new(silent, "default"));
    assert!(
        membership
            .apply_changes_and_join_mesh_if_started(announce_mesh(&mut objects, false))
            .is_none()
    );
    let mut joining = membership
        .apply_changes_and_join_mesh_if_started(announce_mesh(&mut objects, true))
        .unwrap();
    let (member, tasks) = membership.joined.as_mut().unwrap();
    // Stop the directory's watch, because it would start a new list and interfere with the test.
    tasks.abort_all();
    let member = member.clone();
    assert!((&mut joining).now_or_never().is_none(), "an empty directory would refuse every pod");
    member.directory.apply(Change::Listed([].into()));
    assert!(joining.now_or_never().is_some());
    (objects, membership, member)
}

fn set_pod_mesh_condition(member: &MeshDialler, status: &str) {
    let conditions = json!([{"type": skiff_api::mesh::CONDITION, "status": status}]);
    member.directory.apply(Change::Put(json!({
        "spec": {"serviceAccountName": "web"},
        "status": {"podIPs": [{"ip": "10.244.0.2"}], "conditions": conditions},
    })));
}

#[tokio::test(start_paused = true)]
async fn no_member_and_no_unknown_pod_gets_plain_text() {
    let (_, _membership, member) = join_test_mesh();
    let [pod, service, outside] = sample_addresses();
    assert!(member.ready(pod).await.is_err() && member.identity(pod).is_err());
    assert!(member.ready(outside).await.is_ok() && member.identity(outside).unwrap().is_none());
    for (status, is_member, dialled) in [("False", false, service), ("True", true, pod)] {
        set_pod_mesh_condition(&member, status);
        assert_eq!(member.identity(pod).unwrap().is_some(), is_member);
        assert_eq!(member.ready(pod).await.is_err(), is_member, "no certificate has come");
        assert_eq!(member.redirect(service), dialled);
    }
}

#[tokio::test]
async fn a_lost_annotation_ends_the_membership_only_after_the_last_member() {
    let (mut objects, mut membership, member) = join_test_mesh();
    set_pod_mesh_condition(&member, "True");
    assert!(
        membership
            .apply_changes_and_join_mesh_if_started(announce_mesh(&mut objects, false))
            .is_none()
    );
    assert!(membership.leave_mesh_when_it_stops().now_or_never().is_none());
    set_pod_mesh_condition(&member, "False");
    assert!(membership.leave_mesh_when_it_stops().now_or_never().is_some());
    assert!(
        membership
            .apply_changes_and_join_mesh_if_started(announce_mesh(&mut objects, true))
            .is_some(),
        "it joins again"
    );
}
