//! Tests the signers' rules with tables of cases, and checks that failed API calls are retried.

use std::sync::atomic::{AtomicU32, Ordering};

use kube::client::Body;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

use super::plan::{MIN_VALIDITY, NODE_CLIENT, USER_CLIENT};
use super::*;
use crate::pki::ca::{CertificateAuthority, LEAF_VALIDITY};
use crate::pki::{AGENT_CLIENT_USER, Leaf, PEER_USER, PkiConfig};
use crate::request::user::{MASTERS, NODES};
use tokio::sync::mpsc;

fn requested_identity(
    name: &str,
    organization: &str,
    dns_names: &[&str],
    addresses: &[&str],
) -> RequestedIdentity {
    RequestedIdentity {
        common_name: name.to_owned(),
        organizations: vec![organization.to_owned()],
        dns_names: dns_names.iter().map(|name| (*name).to_owned()).collect(),
        addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
        other_names: false,
    }
}

fn signing_request(
    signer: &str,
    user: &str,
    group: &str,
    usage: &str,
    conditions: &[&str],
) -> CertificateSigningRequest {
    let mut request = CertificateSigningRequest::default();
    request.spec.signer_name = signer.to_owned();
    request.spec.username = Some(user.to_owned());
    request.spec.groups = Some(vec![group.to_owned()]);
    request.spec.usages = Some(vec!["digital signature".to_owned(), usage.to_owned()]);
    request.status.get_or_insert_default().conditions =
        Some(conditions.iter().map(|kind| new_true_condition(kind, "", "")).collect());
    request
}

#[test]
fn requests_are_checked_by_signer() {
    let node_names = NamesAndAddresses {
        dns_names: ["n1", "hook.a.svc"].map(str::to_owned).into(),
        addresses: ["192.0.2.1".parse().unwrap()].into(),
    };
    let reserved = NamesAndAddresses {
        dns_names: ["kubernetes", "API.example.com"].map(str::to_owned).into(),
        addresses: ["192.0.2.10".parse().unwrap()].into(),
    };
    let node = |name: &str| requested_identity(name, NODES, &[], &[]);
    let serving =
        |dns: &[&str], ips: &[&str]| requested_identity("system:node:n1", NODES, dns, ips);
    let boot = ("system:bootstrap:abcdef", BOOTSTRAPPERS);
    let n1 = ("system:node:n1", NODES);
    let jane = ("jane", "dev");
    #[rustfmt::skip]
    let cases = [
        ("a bootstrapper becomes a node", NODE_CLIENT, boot, node("system:node:n9"), "client auth", "approve"),
        ("a node renews", NODE_CLIENT, n1, node("system:node:n1"), "client auth", "approve"),
        ("a node as another", NODE_CLIENT, n1, node("system:node:n2"), "client auth", "wait"),
        ("a user as a node", NODE_CLIENT, jane, node("system:node:n1"), "client auth", "wait"),
        ("a user with a node's name", NODE_CLIENT, ("system:node:n1", "dev"), node("system:node:n1"), "client auth", "wait"),
        ("a bootstrapper as master", NODE_CLIENT, boot, requested_identity("system:node:n1", MASTERS, &[], &[]), "client auth", "fail"),
        ("a bootstrapper as a user", NODE_CLIENT, boot, node("admin"), "client auth", "fail"),
        ("a client that serves", NODE_CLIENT, boot, node("system:node:n1"), "server auth", "fail"),
        ("a client with names", NODE_CLIENT, boot, serving(&["n1"], &[]), "client auth", "fail"),
        ("own name and address", NODE_SERVING, n1, serving(&["n1"], &["192.0.2.1"]), "server auth", "approve"),
        ("another's name", NODE_SERVING, n1, serving(&["n2"], &[]), "server auth", "wait"),
        ("another's address", NODE_SERVING, n1, serving(&["n1"], &["192.0.2.2"]), "server auth", "await node"),
        ("the API server's name", NODE_SERVING, n1, serving(&["kubernetes"], &[]), "server auth", "fail"),
        ("the API server's address", NODE_SERVING, n1, serving(&["n1"], &["192.0.2.10"]), "server auth", "fail"),
        ("that name in capitals", NODE_SERVING, n1, serving(&["Kubernetes"], &[]), "server auth", "fail"),
        ("that name with a dot", NODE_SERVING, n1, serving(&["kubernetes."], &[]), "server auth", "fail"),
        ("a name configured in capitals", NODE_SERVING, n1, serving(&["api.example.com"], &[]), "server auth", "fail"),
        ("a wildcard for it", NODE_SERVING, n1, serving(&["*.example.com"], &[]), "server auth", "fail"),
        ("that address as IPv6", NODE_SERVING, n1, serving(&["n1"], &["::ffff:192.0.2.10"]), "server auth", "fail"),
        ("a Service's name", NODE_SERVING, n1, serving(&["hook.a.svc"], &[]), "server auth", "wait"),
        ("a node in capitals", NODE_CLIENT, boot, node("system:node:N1"), "client auth", "fail"),
        ("a wildcard as a node", NODE_CLIENT, boot, node("system:node:*.default.svc"), "client auth", "fail"),
        ("no name", NODE_SERVING, n1, serving(&[], &[]), "server auth", "fail"),
        ("a bootstrapper serves", NODE_SERVING, boot, serving(&["n1"], &[]), "server auth", "wait"),
        ("a user without approval", USER_CLIENT, jane, requested_identity("jane", "dev", &[], &[]), "client auth", "wait"),
        ("a user in system:masters", USER_CLIENT, jane, requested_identity("jane", MASTERS, &[], &[]), "client auth", "fail if approved"),
        ("a user named as the API server", USER_CLIENT, jane, requested_identity(AGENT_CLIENT_USER, "dev", &[], &[]), "client auth", "fail if approved"),
        ("a user named as a master's store", USER_CLIENT, jane, requested_identity(PEER_USER, "dev", &[], &[]), "client auth", "fail if approved"),
        ("a user that serves", USER_CLIENT, jane, requested_identity("jane", "dev", &[], &[]), "server auth", "fail if approved"),
        ("another signer", "example.com/mine", jane, requested_identity("jane", "dev", &[], &[]), "client auth", "wait"),
    ];
    for (name, signer, (user, group), requested, usage, expected) in cases {
        let plan = |conditions: &[&str]| {
            let request = signing_request(signer, user, group, usage, conditions);
            plan_signing_step(&request, Ok(requested.clone()), &node_names, &reserved)
        };
        let step = match plan(&[]) {
            SigningStep::Wait if matches!(plan(&["Approved"]), SigningStep::Fail(_)) => {
                "fail if approved"
            }
            SigningStep::AwaitNode(_) => "await node",
            SigningStep::Wait => "wait",
            SigningStep::Approve(_) => "approve",
            SigningStep::Sign(_) => "sign",
            SigningStep::Fail(_) => "fail",
        };
        assert_eq!(step, expected, "{name}");
    }
}

#[test]
fn only_approved_requests_are_signed() {
    let none = NamesAndAddresses::default();
    let requested = requested_identity("jane", "dev", &[], &[]);
    let plan = |conditions: &[&str]| {
        let request = signing_request(USER_CLIENT, "jane", "dev", "client auth", conditions);
        plan_signing_step(&request, Ok(requested.clone()), &none, &none)
    };
    let SigningStep::Sign(leaf) = plan(&["Approved"]) else { panic!("not signed") };
    assert_eq!(leaf, Leaf::client("jane", &["dev"]));
    for conditions in [&["Denied"][..], &["Approved", "Denied"], &["Approved", "Failed"], &[]] {
        assert_eq!(plan(conditions), SigningStep::Wait, "{conditions:?}");
    }
}

#[test]
fn requested_validity_is_limited() {
    let none = NamesAndAddresses::default();
    for (requested_seconds, expected_validity) in [
        (None, LEAF_VALIDITY),
        (Some(60), MIN_VALIDITY),
        (Some(7200), Duration::from_secs(7200)),
        (Some(i32::MAX), LEAF_VALIDITY),
    ] {
        let mut request = signing_request(USER_CLIENT, "jane", "dev", "client auth", &["Approved"]);
        request.spec.expiration_seconds = requested_seconds;
        let requested = requested_identity("jane", "dev", &[], &[]);
        let SigningStep::Sign(leaf) = plan_signing_step(&request, Ok(requested), &none, &none)
        else {
            panic!()
        };
        assert_eq!(leaf.validity, expected_validity);
    }
}

#[test]
fn requests_are_parsed_and_signed() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec!["n1".to_owned()]).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, NODES);
    params.distinguished_name.push(DnType::CommonName, "system:node:n1");
    let pem = params.serialize_request(&key).unwrap().pem().unwrap();
    let parsed = SigningRequest::from_pem(pem.as_bytes()).unwrap();
    assert_eq!(
        read_requested_identity(&parsed),
        requested_identity("system:node:n1", NODES, &["n1"], &[])
    );

    let made = CertificateAuthority::generate(Timestamp::now()).unwrap();
    let ca = CertificateAuthority::from_pem(&made.certificate_pem, &made.key_pem).unwrap();
    let leaf = Leaf { dns_names: vec!["n1".into()], ..Leaf::client("system:node:n1", &[NODES]) };
    let signed = issue::issue_certificate(&ca, &parsed, &leaf, &[], Timestamp::now()).unwrap();
    assert_eq!(ca.renewal_reason(&signed, &leaf, Timestamp::now()), None);
}

fn open_pki_in(dir: &tempfile::TempDir) -> Arc<Pki> {
    let config = PkiConfig {
        data_dir: dir.path().to_owned(),
        advertise: [127, 0, 0, 1].into(),
        service_ip: [10, 96, 0, 1].into(),
        cluster_domain: "cluster.local".to_owned(),
        names: Vec::new(),
    };
    Arc::new(Pki::open(config, &[]).unwrap())
}

#[test]
fn the_addresses_of_every_master_are_reserved() {
    let dir = tempfile::tempdir().unwrap();
    let other = "192.0.2.11".parse().unwrap();
    let reserved = names_forbidden_in_node_certificates(&open_pki_in(&dir), vec![other], false);
    let node_names =
        NamesAndAddresses { addresses: [other].into(), ..NamesAndAddresses::default() };
    let requested = requested_identity("system:node:n1", NODES, &[], &["192.0.2.11"]);
    let request = signing_request(NODE_SERVING, "system:node:n1", NODES, "server auth", &[]);
    let step = plan_signing_step(&request, Ok(requested), &node_names, &reserved);
    assert_eq!(step, SigningStep::Fail("192.0.2.11 is an address of the API server".to_owned()));
}

#[test]
fn the_host_name_is_only_for_a_node_on_the_master() {
    let dir = tempfile::tempdir().unwrap();
    let pki = open_pki_in(&dir);
    let host = crate::pki::host_name().unwrap();
    let local_boot_id = std::fs::read_to_string(BOOT_ID_FILE).unwrap();
    for (boot, refused) in
        [(None, true), (Some("other"), true), (Some(local_boot_id.trim()), false)]
    {
        let mut request = CertificateSigningRequest::default();
        request.metadata.annotations = boot.map(|boot| [(BOOT_ID.into(), boot.into())].into());
        let reserved =
            names_forbidden_in_node_certificates(&pki, Vec::new(), is_from_this_machine(&request));
        assert_eq!(reserved.dns_names.contains(&host), refused, "{boot:?}");
    }
}

#[test]
fn shared_addresses_belong_to_no_node() {
    let node = |name: &str, addresses: &[&str]| -> Node {
        let addresses: Vec<_> = (addresses.iter())
            .map(|address| serde_json::json!({"type": "InternalIP", "address": address}))
            .collect();
        let node =
            serde_json::json!({"metadata": {"name": name}, "status": {"addresses": addresses}});
        serde_json::from_value(node).unwrap()
    };
    let nodes = [node("n1", &["192.0.2.1", "192.0.2.2"]), node("n2", &["192.0.2.2"])];
    let names = names_owned_by_node("n1", &nodes);
    assert_eq!(names.addresses, ["192.0.2.1".parse().unwrap()].into());
    assert_eq!(names.dns_names, ["n1".to_owned()].into());
    assert_eq!(names_owned_by_node("n3", &nodes).addresses, HashSet::new());
}

#[test]
fn pauses_grow_up_to_a_minute() {
    let pauses = [0, 1, 2, 6, 7, 40].map(|failures| retry_delay(failures).as_millis());
    assert_eq!(pauses, [500, 1000, 2000, 32_000, 60_000, 60_000]);
}

#[tokio::test(start_paused = true)]
async fn failed_writes_are_retried() {
    let mut approved_request =
        signing_request(USER_CLIENT, "jane", "dev", "client auth", &["Approved"]);
    approved_request.metadata.name = Some("janes".to_owned());
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "jane");
    let pem = params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
        .unwrap();
    approved_request.spec.request = ByteString(pem.into_bytes());

    // A fake API server that has one signing request. The first two writes fail, and the third
    // succeeds.
    let (wrote_tx, mut wrote_rx) = mpsc::unbounded_channel();
    let writes = Arc::new(AtomicU32::new(0));
    let service = tower::service_fn(move |http_request: http::Request<Body>| {
        let approved_request = approved_request.clone();
        let wrote_tx = wrote_tx.clone();
        let writes = Arc::clone(&writes);
        async move {
            let path = http_request.uri().path().to_owned();
            let watches = http_request.uri().query().is_some_and(|query| query.contains("watch"));
            let (code, body) = match (http_request.method().as_str(), path.rsplit('/').next()) {
                ("GET", Some("certificatesigningrequests")) if watches => {
                    std::future::pending().await
                }
                ("GET", Some("certificatesigningrequests")) => {
                    let list = serde_json::json!({
                        "metadata": { "resourceVersion": "1" }, "items": [approved_request],
                    });
                    (200, list.to_string())
                }
                ("GET", Some("janes")) => (200, serde_json::to_string(&approved_request).unwrap()),
                ("PUT", Some("status")) if writes.fetch_add(1, Ordering::Relaxed) < 2 => {
                    (500, "no space left".to_owned())
                }
                ("PUT", Some("status")) => {
                    let body = http_request.into_body().collect_bytes().await.unwrap();
                    let _ = wrote_tx.send(body.clone());
                    (200, String::from_utf8(body.to_vec()).unwrap())
                }
                _ => panic!("{} {path}", http_request.method()),
            };
            let response =
                http::Response::builder().status(code).body(Body::from(body.into_bytes()));
            Ok::<_, std::io::Error>(response.unwrap())
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let signing =
        tokio::spawn(run_signer(open_pki_in(&dir), Vec::new, Client::new(service, "default")));
    let wrote = wrote_rx.recv().await.unwrap();
    let wrote: CertificateSigningRequest = serde_json::from_slice(&wrote).unwrap();
    assert!(wrote.status.unwrap().certificate.is_some());
    signing.abort();
}

#[test]
fn no_request_gets_a_certificate_from_the_future() {
    let now = "2027-01-01T00:00:00Z";
    let earlier = "2026-01-01T00:00:00Z";
    for (stated, expected) in
        [(None, now), (Some(earlier), earlier), (Some("9999-01-01T00:00:00Z"), now)]
    {
        let mut request = CertificateSigningRequest::default();
        request.spec.extra = stated.map(|time| [(ISSUED_KEY.into(), vec![time.into()])].into());
        assert_eq!(time_of_issue(&request, now.parse().unwrap()).to_string(), expected);
    }
}
