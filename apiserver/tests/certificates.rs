//! Tests CertificateSigningRequests, from their creation until the certificate is issued.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::Method;
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};
use skiff_apiserver::pki::ca;
use skiff_apiserver::user::UserInfo;

use crate::common::{Server, start};

const SIGNING_REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

/// Builds a CertificateSigningRequest. It requests a client certificate if `addresses` is empty,
/// and otherwise a node's serving certificate.
pub(crate) fn signing_request(
    name: &str,
    user: &str,
    groups: &[&str],
    addresses: Vec<String>,
) -> Value {
    let (signer, usage) = match addresses.is_empty() {
        true => ("kubernetes.io/kube-apiserver-client", "client auth"),
        false => ("kubernetes.io/kubelet-serving", "server auth"),
    };
    let mut params = CertificateParams::new(addresses).unwrap();
    params.distinguished_name.push(DnType::CommonName, user);
    let spellings = [DnType::OrganizationName, DnType::CustomDnType(vec![2, 5, 4, 10])];
    for (kind, group) in spellings.into_iter().zip(groups) {
        params.distinguished_name.push(kind, *group);
    }
    let pem = params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
        .unwrap();
    let spec =
        json!({"request": BASE64_STANDARD.encode(pem), "signerName": signer, "usages": [usage]});
    json!({"metadata": {"name": name}, "spec": spec})
}

/// Waits until the CertificateSigningRequest `name` is signed, and returns the certificate as PEM.
pub(crate) async fn wait_for_certificate(server: &Server, name: &str) -> Vec<u8> {
    let path = format!("{SIGNING_REQUESTS}?watch=true&fieldSelector=metadata.name={name}");
    let mut events = server.watch(&path).await;
    loop {
        if let Some(pem) = events.next().await.unwrap()["object"]["status"]["certificate"].as_str()
        {
            return BASE64_STANDARD.decode(pem).unwrap();
        }
    }
}

async fn issue_certificate_to_jane(server: &Server) -> Vec<u8> {
    server
        .post(SIGNING_REQUESTS, signing_request("jane", "jane", &["dev", "ops"], vec![]))
        .await
        .expect(201);
    let approval = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    server
        .patch(&format!("{SIGNING_REQUESTS}/jane/approval"), "merge-patch", approval)
        .await
        .expect(200);
    wait_for_certificate(server, "jane").await
}

#[tokio::test]
async fn every_group_of_a_request_counts() {
    let server = start().await;
    let chain = skiff_http::x509::read_certificates(&issue_certificate_to_jane(&server).await);
    server.server.pki().verifier().verify(&chain, jiff::Timestamp::now()).unwrap();
    assert_eq!(ca::subject(&ca::parse(&chain[0]).unwrap()).unwrap().organizations, ["dev", "ops"]);
    server
        .post(SIGNING_REQUESTS, signing_request("m", "m", &["system:masters", "dev"], vec![]))
        .await
        .expect(403);
}

#[tokio::test]
async fn a_serving_request_is_signed_once_its_node_reports_the_address() {
    let server = start().await;
    server.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await.expect(201);
    let body = signing_request("n", "system:node:n", &["system:nodes"], vec!["192.0.2.1".into()]);
    let node = UserInfo::new("system:node:n", ["system:nodes"]);
    let media = [("content-type", "application/json")];
    let other = UserInfo::new("system:node:other", ["system:nodes"]);
    server
        .send_as(other, Method::POST, SIGNING_REQUESTS, &media, body.to_string())
        .await
        .expect(403);
    server
        .send_as(node, Method::POST, SIGNING_REQUESTS, &media, body.to_string())
        .await
        .expect(201);
    // The signer handles requests in order. So when Jane has her certificate, the signer has also
    // seen the node's earlier request.
    issue_certificate_to_jane(&server).await;
    assert!(
        server.get(&format!("{SIGNING_REQUESTS}/n")).await.body["status"]["conditions"].is_null()
    );
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
    server.patch("/api/v1/nodes/n/status", "merge-patch", status).await.expect(200);
    wait_for_certificate(&server, "n").await;
}
