//! Tests who can get a certificate for the service mesh, and what the mesh's ServiceAccount can
//! read.

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::{Value, json};
use skiff_api::untyped::{items, text};
use skiff_api::{gateway, mesh};
use skiff_apiserver::pki::ca::parse;
use skiff_apiserver::user::UserInfo;
use x509_parser::extensions::GeneralName;

use super::{node_user, send_yaml_as, tls_client};
use crate::common::{self, Server};

const SYSTEM_NAMESPACE: &str = "/api/v1/namespaces/kube-system";

/// Starts a server with four pods: the mesh proxy, the gateway and `web` on the node `n1`, and `db`
/// on the node `n2`. Each pod uses a ServiceAccount with the same name as the pod.
async fn start_with_pods() -> Server {
    let server = common::start().await;
    for (name, node) in [(mesh::NAME, "n1"), (gateway::NAME, "n1"), ("web", "n1"), ("db", "n2")] {
        let account = json!({"metadata": {"name": name}});
        server.post(&format!("{SYSTEM_NAMESPACE}/serviceaccounts"), account).await.expect(201);
        let mut pod = common::pod(name);
        pod["spec"]["nodeName"] = json!(node);
        pod["spec"]["serviceAccountName"] = json!(name);
        server.post(&format!("{SYSTEM_NAMESPACE}/pods"), pod).await.expect(201);
    }
    server
}

/// Returns a client that authenticates with a ServiceAccount token that is bound to the pod `name`.
async fn client_in_pod(server: &Server, name: &str) -> kube::Client {
    let token_request =
        json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name}}});
    let issued = server
        .post(&format!("{SYSTEM_NAMESPACE}/serviceaccounts/{name}/token"), token_request)
        .await;
    tls_client(server, issued.expect(201)["status"]["token"].as_str())
}

/// Builds a certificate request for more than the server may grant: a CA certificate with the DNS
/// name `kubernetes`.
fn excessive_certificate_request() -> Value {
    let mut params = CertificateParams::new(["kubernetes".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let request = params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap();
    json!({"request": request.pem().unwrap()})
}

/// Requests a mesh certificate for the ServiceAccount `account`. Returns the response, or the
/// status code if the server rejects the request.
async fn request_mesh_certificate(
    client: &kube::Client,
    account: &str,
    body: Value,
) -> Result<Value, u16> {
    let post = http::Request::post(format!(
        "{SYSTEM_NAMESPACE}/serviceaccounts/{account}/meshcertificate"
    ));
    match client.request(post.body(body.to_string().into_bytes()).unwrap()).await {
        Err(kube::Error::Api(status)) => Err(status.code),
        answer => Ok(answer.unwrap()),
    }
}

#[tokio::test]
async fn a_node_gets_certificates_only_for_its_pods() {
    let server = start_with_pods().await;
    let mesh_client = client_in_pod(&server, mesh::NAME).await;
    let gateway_client = client_in_pod(&server, gateway::NAME).await;
    let unbound = server.server.client(UserInfo::new(mesh::USER, []));
    for (name, client, account, refusal) in [
        ("a pod of its node", &mesh_client, "web", None),
        ("the mesh itself", &mesh_client, mesh::NAME, None),
        ("a pod of another node", &mesh_client, "db", Some(403)),
        ("the gateway itself", &gateway_client, gateway::NAME, None),
        ("the gateway's neighbour", &gateway_client, "web", Some(403)),
        ("a token without a pod", &unbound, "web", Some(403)),
        ("the application", &client_in_pod(&server, "web").await, "web", Some(403)),
        ("the agent", &server.server.client(node_user("n1")), "web", Some(403)),
        ("the administrator", &server.admin(), "web", Some(403)),
    ] {
        assert_eq!(
            request_mesh_certificate(client, account, excessive_certificate_request()).await.err(),
            refusal,
            "{name}"
        );
    }
    for body in [json!([]), json!({"request": 1}), json!({"request": "-----BEGIN"})] {
        assert_eq!(request_mesh_certificate(&mesh_client, "web", body).await, Err(400));
    }
    server
        .delete(&format!("{SYSTEM_NAMESPACE}/pods/web"), json!({"gracePeriodSeconds": 0}))
        .await
        .expect(200);
    assert_eq!(
        request_mesh_certificate(&mesh_client, "web", excessive_certificate_request()).await,
        Err(403)
    );
}

#[tokio::test]
async fn a_certificate_has_one_name_and_is_no_user_of_the_api() {
    let server = start_with_pods().await;
    let mesh_client = client_in_pod(&server, mesh::NAME).await;
    server
        .post(&format!("{SYSTEM_NAMESPACE}/configmaps"), common::configmap(mesh::NAME))
        .await
        .expect(201);
    let roots = request_mesh_certificate(&mesh_client, "web", excessive_certificate_request())
        .await
        .unwrap()["roots"]
        .clone();
    for (setting, seconds) in [("null", 86400), ("1h30m", 5400), ("-1h", 86400), ("soon", 86400)] {
        let uri = format!("{SYSTEM_NAMESPACE}/configmaps/{}", mesh::NAME);
        let patch = format!("data: {{certificate-lifetime: {setting}}}");
        send_yaml_as(&server, &UserInfo::loopback(), "PATCH", &uri, &patch).await.expect(200);
        let answer = request_mesh_certificate(&mesh_client, "web", excessive_certificate_request())
            .await
            .unwrap();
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
        assert!(server.server.pki().verifier().verify(&chain, skiff_util::clock::now()).is_err());
    }
}

#[tokio::test]
async fn the_mesh_reads_its_settings_but_not_the_gateways() {
    let server = start_with_pods().await;
    let user = UserInfo::new(mesh::USER, []);
    for name in [mesh::NAME, gateway::NAME] {
        server
            .post(&format!("{SYSTEM_NAMESPACE}/configmaps"), common::configmap(name))
            .await
            .expect(201);
    }
    let maps = send_yaml_as(&server, &user, "GET", "/api/v1/configmaps", "").await.expect(200);
    assert_eq!(
        Vec::from_iter(items(&maps["items"]).iter().map(skiff_api::meta::name)),
        [mesh::NAME]
    );
    let secrets = "/api/v1/secrets?fieldSelector=type!%3Dhelm.sh%2Frelease.v1";
    send_yaml_as(&server, &user, "GET", secrets, "").await.expect(403);
}
