//! The mesh's certificates, and the reads of its account.

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::{Value, json};
use skiff_api::untyped::{items, text};
use skiff_api::{gateway, mesh};
use skiff_apiserver::pki::ca::parse;
use skiff_apiserver::user::UserInfo;
use x509_parser::extensions::GeneralName;

use super::{as_node, ask, over_tls};
use crate::common::{self, Server};

const SYSTEM: &str = "/api/v1/namespaces/kube-system";

/// Node n1 runs the mesh, the gateway and `web`; n2 runs `db`. Each has an account of its name.
async fn start() -> Server {
    let server = common::start().await;
    for (name, node) in [(mesh::NAME, "n1"), (gateway::NAME, "n1"), ("web", "n1"), ("db", "n2")] {
        let account = json!({"metadata": {"name": name}});
        server.post(&format!("{SYSTEM}/serviceaccounts"), account).await.expect(201);
        let mut pod = common::pod(name);
        pod["spec"]["nodeName"] = json!(node);
        pod["spec"]["serviceAccountName"] = json!(name);
        server.post(&format!("{SYSTEM}/pods"), pod).await.expect(201);
    }
    server
}

async fn client_in_pod(server: &Server, name: &str) -> kube::Client {
    let asked =
        json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name}}});
    let issued = server.post(&format!("{SYSTEM}/serviceaccounts/{name}/token"), asked).await;
    over_tls(server, issued.expect(201)["status"]["token"].as_str())
}

/// A request for more than it may get.
fn request() -> Value {
    let mut params = CertificateParams::new(["kubernetes".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let request = params.serialize_request(&KeyPair::generate().unwrap()).unwrap();
    json!({"request": request.pem().unwrap()})
}

async fn sign(client: &kube::Client, account: &str, body: Value) -> Result<Value, u16> {
    let post = http::Request::post(format!("{SYSTEM}/serviceaccounts/{account}/meshcertificate"));
    match client.request(post.body(body.to_string().into_bytes()).unwrap()).await {
        Err(kube::Error::Api(status)) => Err(status.code),
        answer => Ok(answer.unwrap()),
    }
}

#[tokio::test]
async fn a_node_gets_certificates_only_for_its_pods() {
    let server = start().await;
    let process = client_in_pod(&server, mesh::NAME).await;
    let edge = client_in_pod(&server, gateway::NAME).await;
    let unbound = server.server.client(UserInfo::new(mesh::USER, []));
    for (name, client, account, refusal) in [
        ("a pod of its node", &process, "web", None),
        ("the mesh itself", &process, mesh::NAME, None),
        ("a pod of another node", &process, "db", Some(403)),
        ("the gateway itself", &edge, gateway::NAME, None),
        ("the gateway's neighbour", &edge, "web", Some(403)),
        ("a token without a pod", &unbound, "web", Some(403)),
        ("the application", &client_in_pod(&server, "web").await, "web", Some(403)),
        ("the agent", &server.server.client(as_node("n1")), "web", Some(403)),
        ("the administrator", &server.admin(), "web", Some(403)),
    ] {
        assert_eq!(sign(client, account, request()).await.err(), refusal, "{name}");
    }
    for body in [json!([]), json!({"request": 1}), json!({"request": "-----BEGIN"})] {
        assert_eq!(sign(&process, "web", body).await, Err(400));
    }
    server
        .delete(&format!("{SYSTEM}/pods/web"), json!({"gracePeriodSeconds": 0}))
        .await
        .expect(200);
    assert_eq!(sign(&process, "web", request()).await, Err(403));
}

#[tokio::test]
async fn a_certificate_has_one_name_and_is_no_user_of_the_api() {
    let server = start().await;
    let process = client_in_pod(&server, mesh::NAME).await;
    server.post(&format!("{SYSTEM}/configmaps"), common::configmap(mesh::NAME)).await.expect(201);
    let roots = sign(&process, "web", request()).await.unwrap()["roots"].clone();
    for (setting, seconds) in [("null", 86400), ("1h30m", 5400), ("-1h", 86400), ("soon", 86400)] {
        let uri = format!("{SYSTEM}/configmaps/{}", mesh::NAME);
        let patch = format!("data: {{certificate-lifetime: {setting}}}");
        ask(&server, &UserInfo::loopback(), "PATCH", &uri, &patch).await.expect(200);
        let answer = sign(&process, "web", request()).await.unwrap();
        assert_eq!(answer["roots"], roots);
        let chain = [&answer["certificate"], &roots]
            .map(|pem| CertificateDer::from_pem_slice(text(pem).as_bytes()).unwrap());
        let [leaf, root] = chain.each_ref().map(|der| parse(der).unwrap());
        leaf.verify_signature(Some(root.public_key())).unwrap();
        let names = &leaf.subject_alternative_name().unwrap().unwrap().value.general_names;
        assert_eq!(names, &[GeneralName::URI("spiffe://cluster.local/ns/kube-system/sa/web")]);
        assert!(!leaf.is_ca());
        let issued = leaf.validity().not_before.timestamp() + 86400;
        assert_eq!(leaf.validity().not_after.timestamp() - issued, seconds, "{setting}");
        assert!(server.server.pki().verifier().verify(&chain, skiff_clock::now()).is_err());
    }
}

#[tokio::test]
async fn the_mesh_reads_its_settings_but_not_the_gateways() {
    let server = start().await;
    let user = UserInfo::new(mesh::USER, []);
    for name in [mesh::NAME, gateway::NAME] {
        server.post(&format!("{SYSTEM}/configmaps"), common::configmap(name)).await.expect(201);
    }
    let maps = ask(&server, &user, "GET", "/api/v1/configmaps", "").await.expect(200);
    assert_eq!(
        Vec::from_iter(items(&maps["items"]).iter().map(skiff_api::meta::name)),
        [mesh::NAME]
    );
    let secrets = "/api/v1/secrets?fieldSelector=type!%3Dhelm.sh%2Frelease.v1";
    ask(&server, &user, "GET", secrets, "").await.expect(403);
}
