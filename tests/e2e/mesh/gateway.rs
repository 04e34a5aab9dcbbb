//! Tests that the gateway is a mesh member: it reaches pods that require mutual TLS, and it uses
//! its own identity.

use serde_json::json;
use skiff_tests::{eventually, fetch, step};

use super::world::{LIMIT, MeshLab, WEB_PORT, wait_for_refusal};

#[test]
fn the_gateway_reaches_a_strict_member() {
    let world = MeshLab::get();
    let outsider = world.pod_network("outsider");
    let edge = (world.machine_network_and_ip("node-1").1, 80).into();
    let admit = |account: &str| {
        let authorization = json!({"allow": [{"serviceAccounts": [account]}]});
        world.apply_traffic_policy(json!({"mutualTLS": "Strict", "authorization": authorization}));
    };
    admit("kube-system/skiff-gateway");
    wait_for_refusal(&outsider, world.service_addresses("server", WEB_PORT)[0], "");

    step("a member by its endpoint, a member by its cluster IP, and a pod outside the mesh");
    let before = world.plain_packets();
    world.kubectl("create ingress direct --rule=test/=server:8080");
    let url = format!("http://{}/", world.service_addresses("server", WEB_PORT)[0]);
    world.kubectl(&format!(
        "create ingress asking --rule=test/index.html=outsider:8080 \
         --annotation=nginx.ingress.kubernetes.io/auth-url={url}"
    ));
    for (path, name) in [("/", "server\n"), ("/index.html", "outsider\n")] {
        eventually(path, LIMIT, || {
            let page = outsider.run(|| fetch(edge, path))?;
            if page == name { Ok(()) } else { Err(page) }
        });
    }
    assert_eq!(world.plain_packets(), before);

    step("a policy that does not name the gateway");
    admit("client");
    wait_for_refusal(&outsider, edge, "403");
    let refusal = outsider.run(|| fetch(edge, "/index.html")).unwrap_err();
    assert!(refusal.contains("403"), "{refusal}");
    world.kubectl("delete ingresses --all");
}
