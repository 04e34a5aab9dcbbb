//! Tests authentication with passwords, API keys, JSON Web Tokens and external authentication
//! services.

use base64::prelude::*;
use ring::hmac;
use skiff_gateway_dataplane::table::snippet::{Compiler, Context, Text};

use crate::harness::*;

#[tokio::test]
async fn passwords_and_api_keys_identify_the_user() {
    let basic = |pair| format!("/\nauthorization: Basic {}", BASE64_STANDARD.encode(pair));
    let passwords =
        [(basic("ann:secret"), 200), (basic("ann:wrong"), 401), (basic("bob:secret"), 401)];
    let keys = [
        ("/\nx-api-key: secret".into(), 200),
        ("/?key=secret".into(), 200),
        ("/?key=".into(), 401),
    ];
    let data: [(_, &[u8]); 3] =
        [("auth", b"ann:{PLAIN}secret"), ("ann", b"secret\n"), ("empty", b"")];
    for (method, cases) in [("basicAuth", passwords), ("apiKey", keys)] {
        let spec = json!({method: {"secretRef": {"name": "data"}, "queryParameter": "key"}, "request": {"headers": {"x-user": "$remote_user"}}});
        let gateway = Gateway::new([with_policy(
            route("/", &[echo_backend().await]),
            &spec.to_string(),
            &data,
        )]);
        assert_eq!(gateway.send_request("GET /").await.status, 401);
        for (request, status) in cases {
            let answer =
                gateway.send_request(&format!("GET {request}\nx-user: root\nx_user: root")).await;
            let user = if status == 200 { "ann" } else { "" };
            assert_eq!(
                (answer.status, answer.header("got-x-user"), answer.header("got-x_user")),
                (status, user, ""),
                "{request}"
            );
        }
    }
}

#[tokio::test]
async fn a_filter_without_a_list_takes_all_headers_of_its_service() {
    let reply = "HTTP/1.1 200 OK\r\nx-user: ann\r\ncontent-type: a/b\r\ncontent-length: 0\r\n\r\n";
    let filters = vec![Filter::ExternalAuth(Box::new(ExternalAuth {
        upstream: upstream(&[scripted_backend(reply, false).await]),
        target: AuthTarget::Prefix(String::new()),
        request_headers: None,
        response_headers: Vec::new(),
        signin: None,
        options: Default::default(),
    }))];
    let gateway = Gateway::new([Route { filters, ..route("/", &[echo_backend().await]) }]);
    let answer = gateway.send_request("GET /\nx-user: root\ncontent-type: c/d").await;
    assert_eq!((answer.header("got-x-user"), answer.header("got-content-type")), ("ann", "c/d"));
}

#[tokio::test]
async fn a_route_with_a_missing_secret_rejects_requests() {
    let route =
        with_policy(route("/", &[echo_backend().await]), "apiKey: {secretRef: {name: gone}}", &[]);
    assert!(
        route.policies[0].invalid.as_ref().unwrap().message.starts_with("apiKey: Secret \"gone\"")
    );
    assert_eq!(Gateway::new([route]).send_request("GET /").await.status, 500);
}

#[tokio::test]
async fn claims_decide_access() {
    let spec = "jwt: {secretRef: {name: data}, issuer: us, audiences: [shop], require: [
        {claim: realm.roles, values: [staff]}, {claim: scope, values: [write], methods: [POST]}]}";
    let gateway = Gateway::new([with_policy(
        route("/", &[echo_backend().await]),
        spec,
        &[("hmac", &[7; 32])],
    )]);
    for (method, claim, value, status) in [
        ("GET", "exp", json!(1e11), 200),
        ("GET", "exp", json!(1), 401),
        ("GET", "exp", json!("never"), 401),
        ("GET", "nbf", json!(1e11), 401),
        ("GET", "iss", json!("them"), 401),
        ("GET", "aud", json!("bank"), 401),
        ("GET", "realm", json!({"roles": "not staff"}), 403),
        ("POST", "scope", json!("read"), 403),
        ("POST", "scope", json!("read write"), 200),
    ] {
        let token = sign_jwt(
            "HS256",
            &[7; 32],
            &json!({"iss": "us", "aud": ["shop"], "realm": {"roles": ["staff"]}, claim: value}),
        );
        assert_eq!(
            gateway
                .send_request(&format!("{method} /\nauthorization: Bearer {token}"))
                .await
                .status,
            status,
            "{claim} {value}"
        );
    }
}

/// The tokens and keys in the test data were generated with Python's library PyJWT.
#[tokio::test]
async fn public_keys_come_from_a_secret_or_a_url() {
    let gateway = Gateway::new([]);
    let echo = echo_backend().await;
    for case in serde_json::from_str::<Vec<Value>>(include_str!("data/tokens.json")).unwrap() {
        let pem = case["pem"].as_str().unwrap().as_bytes();
        let token = case["token"].as_str().unwrap();
        let issuer = scripted_backend(
            &format!("HTTP/1.0 200 OK\r\n\r\n{}", json!({"keys": [case["jwk"]]})),
            false,
        )
        .await;
        for spec in
            ["jwt: {secretRef: {name: data}}", &format!("jwt: {{jwksURL: 'http://{issuer}/keys'}}")]
        {
            gateway.replace_table(http_protocol([with_policy(
                route("/", &[echo]),
                spec,
                &[("key.pem", pem)],
            )]));
            let altered = token.replace(token.split('.').nth(1).unwrap(), "e30");
            for (token, status) in [
                (token, 200),
                (&altered, 401),
                (&sign_jwt("HS256", pem, &json!({})), 401),
                (&sign_jwt("none", pem, &json!({})), 401),
            ] {
                assert_eq!(
                    gateway
                        .send_request(&format!("GET /\nauthorization: Bearer {token}"))
                        .await
                        .status,
                    status,
                    "{spec} {token}"
                );
            }
        }
    }
}

#[tokio::test]
async fn an_external_service_decides() {
    for (reply, status, header, expected) in [
        ("200 OK\r\nUser: ann", 200, "got-user", "ann"),
        ("200 OK", 200, "got-user", ""),
        ("401 No", 302, "location", "https://shop.test/login?rd=http%3A%2F%2Fshop.test%2Fcart"),
        ("403 No", 403, "got", ""),
        ("nonsense", 500, "got", ""),
    ] {
        let url = format!(
            "http://{}",
            scripted_backend(&format!("HTTP/1.0 {reply}\r\n\r\n"), false).await
        );
        let spec = json!({"externalAuth": {"url": url, "signinURL": "https://$host/login", "responseHeaders": ["user"]}});
        let answer = Gateway::new([with_policy(
            route("/", &[echo_backend().await]),
            &spec.to_string(),
            &[],
        )])
        .send_request("GET /cart\nuser: root")
        .await;
        assert_eq!((answer.status, answer.header(header)), (status, expected), "{reply}");
    }
}

#[tokio::test]
async fn an_external_service_behind_its_own_route_is_asked_only_a_few_times() {
    let gateway = Gateway::new([route("/", &[echo_backend().await])]);
    let spec = json!({"externalAuth": {"url": format!("http://{}/auth", gateway.address)}});
    gateway.replace_table(http_protocol([with_policy(
        route("/", &[echo_backend().await]),
        &spec.to_string(),
        &[],
    )]));
    assert_eq!(gateway.send_request("GET /cart").await.status, 500);
    // The gateway counts a request only after it has sent the response, so the metrics may still
    // lack the latest requests.
    let metrics = gateway.metrics().await;
    let counted = metrics.lines().find_map(|line| line.split_once(r#"code="5xx"} "#));
    assert!(matches!(counted, Some((_, "1" | "2" | "3" | "4"))), "{metrics}");
}

#[tokio::test]
async fn the_return_url_of_a_login_can_use_the_format_of_ingress_nginx() {
    let options = policy::SubrequestOptions {
        escapes_only_target: true,
        redirect_parameter: Some("to".into()),
        ..Default::default()
    };
    let mut policy = external_auth_policy(
        scripted_backend("HTTP/1.0 401 No\r\n\r\n", false).await,
        "user",
        options,
    );
    let external = policy.access.external.as_mut().unwrap();
    external.signin = Template::parse("https://sso.test/").ok();
    let policies = vec![Arc::new(policy)];
    let gateway = Gateway::new([Route { policies, ..route("/", &[echo_backend().await]) }]);
    let answer = gateway.send_request("GET /?a=1&b").await;
    assert_eq!(answer.header("location"), "https://sso.test/?to=http://shop.test%2F%3Fa%3D1%26b");
}

#[tokio::test]
async fn any_one_method_may_suffice() {
    let gateway = Gateway::new([]);
    let echo = echo_backend().await;
    for (allowed, password, reply, status, user) in [
        ("127.0.0.0/8", "", "403 No", 200, ""),
        ("192.0.2.0/24", "secret", "403 No", 200, ""),
        ("192.0.2.0/24", "wrong", "200 OK\r\nUser: bob", 200, "bob"),
        ("192.0.2.0/24", "wrong", "403 No", 401, ""),
        ("192.0.2.0/24", "wrong", "nonsense", 500, ""),
    ] {
        let service = scripted_backend(&format!("HTTP/1.0 {reply}\r\n\r\n"), false).await;
        let mut policy = external_auth_policy(service, "user", Default::default());
        policy.basic_auth = Some(BasicAuth::from_htpasswd("", "ann:{PLAIN}secret").unwrap().0);
        policy.access.satisfy_any.get_or_insert_default().allow = vec![allowed.parse().unwrap()];
        gateway.replace_table(http_protocol([Route {
            policies: vec![Arc::new(policy)],
            ..route("/", &[echo])
        }]));
        let pair = BASE64_STANDARD.encode(format!("ann:{password}"));
        let answer =
            gateway.send_request(&format!("GET /\nuser: root\nauthorization: Basic {pair}")).await;
        assert_eq!(
            (answer.status, answer.header("got-user")),
            (status, user),
            "{password} {reply}"
        );
    }
}

#[tokio::test]
async fn answers_are_reused_for_the_same_key_and_credentials() {
    let key = Text::parse("$cookie_a$cookie_b$http_api_key").unwrap();
    let cache = Some(policy::AuthCache::new(key, vec![(None, Duration::MAX)]));
    let options = policy::SubrequestOptions { cache, ..Default::default() };
    let policies = vec![Arc::new(external_auth_policy(echo_backend().await, "count", options))];
    let gateway = Gateway::new([Route { policies, ..route("/", &[echo_backend().await]) }]);
    for (headers, count) in [
        ("cookie: a=1", "1"),
        ("cookie: a=1; c=2", "1"),
        ("cookie: b=1", "2"),
        ("cookie: a=1\nauthorization: x", "3"),
        ("reply-set-cookie: a=1", "4"),
        ("reply-cache-control: no-store", "5"),
        ("reply-cache-control: max-age=0", "6"),
        ("cookie: c=1", "7"),
        ("cookie: A=2", "8"),
        ("api_key: 1", "9"),
    ] {
        assert_eq!(
            gateway.send_request(&format!("GET /\n{headers}")).await.header("got-count"),
            count,
            "{headers}"
        );
    }
}

#[tokio::test]
async fn headers_for_the_service_have_the_variables_of_snippets() {
    let text = Text::parse("$server_protocol $ssl_client_verify $cookie_a").unwrap();
    let headers = vec![("about".parse().unwrap(), text)];
    let options = policy::SubrequestOptions { headers, ..Default::default() };
    let policies = vec![Arc::new(external_auth_policy(echo_backend().await, "got-about", options))];
    let gateway = Gateway::new([Route { policies, ..route("/", &[echo_backend().await]) }]);
    let answer = gateway.send_request("GET /\ncookie: a=1\nssl-client-verify: SUCCESS").await;
    assert_eq!(answer.header("got-got-about"), "HTTP/1.1 NONE 1");
}

#[tokio::test]
async fn the_service_judges_the_original_url_with_the_edited_headers() {
    let key = Text::parse("$http_token").unwrap();
    let cache = Some(policy::AuthCache::new(key, vec![(None, Duration::MAX)]));
    let options = policy::SubrequestOptions { cache, ..Default::default() };
    let mut policy = external_auth_policy(echo_backend().await, "got-x-original-url", options);
    let text = "more_set_input_headers 'Token: $arg_t'; rewrite ^/admin(.*) $1 break;";
    let snippet = Compiler::default().compile_text(text, Context::Location);
    policy.edits.snippets.push(snippet.into());
    let policies = vec![Arc::new(policy)];
    let gateway = Gateway::new([Route { policies, ..route("/", &[echo_backend().await]) }]);
    for target in ["/admin/a?t=1", "/admin/a"] {
        let answer = gateway.send_request(&format!("GET {target}")).await;
        assert_eq!(answer.header("got-got-x-original-url"), format!("http://shop.test{target}"));
    }
}

/// Builds a policy that authenticates each request with an external service, and copies `header`
/// from the service's response into the request.
fn external_auth_policy(
    service: SocketAddr,
    header: &str,
    options: policy::SubrequestOptions,
) -> Policy {
    let service = ExternalAuth {
        upstream: Upstream { name: "login".into(), ..upstream(&[service]) },
        target: AuthTarget::Fixed(Template::parse("/").unwrap()),
        request_headers: None,
        response_headers: vec![header.parse().unwrap()],
        signin: None,
        options,
    };
    let mut policy = Policy::default();
    policy.access.external = Some(Box::new(service));
    policy
}

fn sign_jwt(algorithm: &str, secret: &[u8], claims: &Value) -> String {
    let signed = [&json!({"alg": algorithm}), claims]
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), signed.as_bytes());
    format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
}
