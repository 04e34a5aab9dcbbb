//! Tests client certificates, P-521 keys and private certificate authorities.
//!
//! In the tests that need a TLS client, a second gateway in front of the tested gateway acts as
//! that client.

use rcgen::{CertificateParams, CertifiedIssuer, DistinguishedName, DnType, KeyPair};
use skiff_gateway_dataplane::table::policy::ClientCertificate;
use skiff_gateway_dataplane::table::snippet::{Compiler, Context};

use crate::harness::*;

type Authority = CertifiedIssuer<'static, KeyPair>;

#[tokio::test]
async fn the_route_judges_a_client_certificate() {
    let root = new_authority("root", None);
    let foreign = new_authority("foreign", None);
    let first = new_authority("first", Some(&root));
    let second = new_authority("second", Some(&first));
    let [ann, eve] = [&root, &foreign].map(|issuer| Some(issue_certificate("ann, é", &[issuer])));
    let deep = Some(issue_certificate("bob", &[&first]));
    let deeper = Some(issue_certificate("bob", &[&second, &first]));
    let front = Gateway::new([]);
    let inner = Gateway::new([]);
    let echo = echo_backend().await;
    for (setting, sni, client, expected) in [
        ("", "shop.test", &ann, r"200 SUCCESS CN=ann\, \C3\A9,O=Shop"),
        ("", "other.test", &ann, "421"),
        ("", "shop.test", &eve, "400"),
        ("", "shop.test", &None, "400"),
        ("", "shop.test", &deep, "200 SUCCESS CN=bob,O=Shop"),
        ("", "shop.test", &deeper, "400"),
        ("", "shop.test", &Some(issue_certificate("bob", &[&first, &root, &foreign])), "200"),
        ("bundle", "shop.test", &deep, "200"),
        ("bundle", "shop.test", &deeper, "400"),
        ("return 201;", "shop.test", &None, "400"),
        ("if ($ssl_client_serial = 626F62) { return 201; }", "shop.test", &deep, "201"),
        ("if ($ssl_client_s_dn !~ bob) { return 403; }", "shop.test", &ann, "403"),
        ("if ($ssl_client_verify != SUCCESS) { return 403; }", "shop.test", &ann, "200"),
        ("optional", "shop.test", &None, "200 NONE"),
        ("optional", "shop.test", &eve, "400"),
        ("any issuer", "shop.test", &eve, "200 FAILED:"),
        ("subject", "shop.test", &ann, "403"),
        ("subject", "shop.test", &deep, "200"),
        ("page", "shop.test", &eve, "302"),
        ("list", "shop.test", &ann, "200"),
        ("list", "shop.test", &Some(issue_certificate("lost", &[&root])), "400"),
        ("list", "shop.test", &deep, "400"),
        ("old list", "shop.test", &ann, "400"),
    ] {
        let list = match setting {
            "list" => revocation_list_pem("lost", &root, 3000),
            "old list" => revocation_list_pem("lost", &root, 2001),
            _ => String::new(),
        };
        let bundle =
            if setting == "bundle" { [first.pem(), root.pem()].concat() } else { root.pem() };
        let mut check = ClientCertificate::new(
            Authorities::new(bundle.as_bytes(), list.as_bytes(), 1).unwrap(),
        );
        check.is_optional = setting == "optional";
        check.admits_unknown_issuers = setting == "any issuer";
        check.subject =
            (setting == "subject").then(|| Box::new(Pattern::anywhere("^CN=bob,").unwrap()));
        check.error_page =
            (setting == "page").then(|| Template::parse("https://help.test").unwrap());
        let mut route = route_with_certificate_check(check, echo);
        if setting.contains("return") {
            let snippet = Compiler::default().compile_text(setting, Context::Location);
            Arc::make_mut(&mut route.policies[0]).edits.snippets.push(snippet.into());
        }
        let address =
            inner.replace_table(https_protocol(issue_certificate("shop", &[&root]), route));
        let answer = request_through_tls_client(
            &front,
            address,
            ClientTls::new(sni, Trust::Any, vec![], client.clone()),
        )
        .await;
        assert!(answer.starts_with(expected), "{setting} {sni}: {answer}, not {expected}");
    }
    inner.replace_table(http_protocol([route_with_certificate_check(
        check_for_issuer(&root),
        echo,
    )]));
    assert_eq!(inner.send_request("GET /\nssl-client-verify: SUCCESS").await.status, 400);
}

#[tokio::test]
async fn each_side_verifies_the_issuer_of_the_other_side() {
    let root = new_authority("root", None);
    let foreign = new_authority("foreign", None);
    let front = Gateway::new([]);
    let inner = Gateway::new([]);
    let echo = echo_backend().await;
    for (server_issuer, client_issuer, expected) in [
        (&foreign, &foreign, "502"),
        (&root, &foreign, "400"),
        (&root, &root, "200 SUCCESS CN=ann,O=Shop"),
    ] {
        let route = route_with_certificate_check(check_for_issuer(&root), echo);
        let address =
            inner.replace_table(https_protocol(issue_certificate("shop", &[server_issuer]), route));
        let client = issue_certificate("ann", &[client_issuer]);
        let tls = ClientTls::new("shop.test", Trust::Pem(root.pem().into()), vec![], Some(client));
        assert_eq!(request_through_tls_client(&front, address, tls).await, expected);
    }
}

/// The key and its certificate were generated with Python's library `cryptography`.
#[tokio::test]
async fn both_sides_may_have_a_p521_key() {
    let pem = include_bytes!("data/p521.pem");
    let certificate = Certificate::from_pem(pem, pem).unwrap();
    let check = ClientCertificate::new(Authorities::new(pem, b"", 1).unwrap());
    let inner = Gateway::with_options(
        test_options(),
        https_protocol(
            certificate.clone(),
            route_with_certificate_check(check, echo_backend().await),
        ),
    );
    let tls = ClientTls::new("shop.test", Trust::Any, vec![], Some(certificate));
    assert_eq!(
        request_through_tls_client(&Gateway::new([]), inner.address, tls).await,
        "200 SUCCESS CN=shop.test"
    );
}

#[tokio::test]
async fn key_sets_and_services_may_have_a_private_authority() {
    let root = new_authority("root", None);
    let foreign = new_authority("foreign", None);
    let keys =
        route("/", &[scripted_backend("HTTP/1.0 200 OK\r\n\r\n{\"keys\": []}", false).await]);
    let service = Gateway::with_options(
        test_options(),
        https_protocol(issue_certificate("login", &[&root]), keys),
    );
    let gateway = Gateway::new([]);
    let echo = echo_backend().await;
    let url = format!("https://{}", service.address);
    for (method, trusted, status) in [
        ("externalAuth", &root, 200),
        ("externalAuth", &foreign, 500),
        ("jwt", &root, 401),
        ("jwt", &foreign, 503),
    ] {
        let spec =
            json!({method: {"url": url, "jwksURL": url, "caCertificateRefs": [{"name": "data"}]}});
        gateway.replace_table(http_protocol([with_policy(
            route("/", &[echo]),
            &spec.to_string(),
            &[("ca.crt", trusted.pem().as_bytes())],
        )]));
        assert_eq!(
            gateway.send_request("GET /\nauthorization: Bearer x").await.status,
            status,
            "{method}"
        );
    }
}

/// Sends a request through the gateway `front`, which connects to `to` with the settings `tls`.
/// Returns the status, followed by the headers that describe the client certificate to the backend.
async fn request_through_tls_client(
    front: &Gateway,
    to: SocketAddr,
    tls: ConfigResult<Arc<ClientTls>>,
) -> String {
    let backends = vec![backend(Upstream { tls: Some(tls.unwrap()), ..upstream(&[to]) })];
    front.replace_table(http_protocol([Route { backends, ..route("/", &[]) }]));
    let answer = front.send_request("GET /").await;
    let certificate_headers =
        ["got-ssl-client-verify", "got-ssl-client-subject-dn"].map(|name| answer.header(name));
    format!("{} {}", answer.status, certificate_headers.join(" ")).trim().to_owned()
}

fn https_protocol(certificate: Certificate, route: Route) -> Protocol {
    let tls = Some(ServerTls::new(vec![(String::new(), certificate)], None).unwrap());
    Protocol::Tls(vec![Listener { tls, ..listener("", vec![route]) }])
}

fn route_with_certificate_check(check: ClientCertificate, backend: SocketAddr) -> Route {
    with_edited_policy(route("/", &[backend]), |policy| {
        policy.access.client_certificate = Some(check)
    })
}

fn check_for_issuer(issuer: &Authority) -> ClientCertificate {
    ClientCertificate::new(Authorities::new(issuer.pem().as_bytes(), b"", 1).unwrap())
}

/// Returns the parameters of a test certificate. `name` is both its common name and its serial
/// number.
fn certificate_params(name: &str) -> CertificateParams {
    let mut params =
        CertificateParams::new(["shop.test".to_owned(), "127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Shop");
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(name.as_bytes().to_vec().into());
    params
}

fn new_authority(name: &str, issuer: Option<&Authority>) -> Authority {
    let mut params = certificate_params(name);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    match issuer {
        Some(issuer) => CertifiedIssuer::signed_by(params, key, issuer).unwrap(),
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
    }
}

fn issue_certificate(name: &str, issuers: &[&Authority]) -> Certificate {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut chain = certificate_params(name).signed_by(&key, issuers[0]).unwrap().pem();
    chain.extend(issuers.iter().rev().map(|issuer| issuer.pem()));
    Certificate::from_pem(chain.as_bytes(), key.serialize_pem().as_bytes()).unwrap()
}

fn revocation_list_pem(name: &str, issuer: &Authority, until_year: i32) -> String {
    let [start, end] = [2000, until_year].map(|year| rcgen::date_time_ymd(year, 1, 1));
    let revoked = rcgen::RevokedCertParams {
        serial_number: name.as_bytes().to_vec().into(),
        revocation_time: start,
        reason_code: None,
        invalidity_date: None,
    };
    let list = rcgen::CertificateRevocationListParams {
        this_update: start,
        next_update: end,
        crl_number: 1_u64.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    list.signed_by(issuer).unwrap().pem().unwrap()
}
