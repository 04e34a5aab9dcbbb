//! Tests fixed responses, the conversion between JSON and SOAP, compression, and the request counts
//! for each consumer.

use crate::harness::*;

fn gateway_without_backends(spec: &str) -> Gateway {
    let route = Route { backends: Vec::new(), ..route("/", &[]) };
    Gateway::new([with_policy(route, spec, &[("auth", b"ann:{PLAIN}x"), ("app", b"key")])])
}

#[tokio::test]
async fn fixed_responses_need_no_backend_and_obey_access_rules() {
    for (fields, status, body) in [
        ("{status: 201, body: {id: '${body.id}'}}", 201, r#"{"id":7}"#),
        ("{status: 503, text: '<p>$arg_a', headers: {Content-Type: text/html}}", 503, "<p>&lt;"),
        ("{body: '<p>$arg_a', headers: {content-type: text/html}}", 200, "<p>&lt;"),
        ("{body: $arg_a, headers: {content-type: text/html}}", 200, "&lt;"),
        ("{body: '[1, 2]'}", 200, "[1, 2]"),
        ("{body: [$5, $19.90, $0.5]}", 200, r#"["$5","$19.90","$0.5"]"#),
        ("{status: 204}", 204, ""),
        ("{text: a, body: b}", 500, "500 Internal Server Error\n"),
        ("{text: a}, apiKey: {secretRef: {name: data}}", 401, "401 Unauthorized\n"),
    ] {
        let gateway = gateway_without_backends(&format!("{{fixedResponse: {fields}}}"));
        let answer = gateway.send_request("POST /?a=%3C\n\n{\"id\": 7}").await;
        assert_eq!((answer.status, &*answer.body), (status, body), "{fields}");
    }
}

#[tokio::test]
async fn a_get_becomes_a_soap_call_and_its_answer_json() {
    let example = include_str!("../../../../examples/gateway-api/soap.yaml");
    let spec = example.rsplit("\nspec:\n").next().unwrap();
    let request = "GET /price?item=%3C/Item%3E%26";
    assert_eq!(
        gateway_without_backends(spec).send_request(request).await.json(),
        json!({"item": "</Item>&", "price": 4.5})
    );

    let spec = spec.split("  fixedResponse:").next().unwrap();
    let gateway = Gateway::new([with_policy(route("/", &[echo_backend().await]), spec, &[])]);
    let answer = gateway.send_request("GET /").await;
    assert_eq!(
        ["got", "got-content-type", "content-type"].map(|name| answer.header(name)),
        ["POST /", "text/xml; charset=utf-8", "application/json"]
    );
    assert_eq!(gateway.send_request("GET /?item=%00").await.status, 400);
    let page = gateway_without_backends(&format!("{spec}  fixedResponse: {{xml: <html/>}}"));
    assert_eq!(page.send_request("GET /").await.status, 502);
}

#[tokio::test]
async fn policies_see_the_normalized_target() {
    let server = echo_backend().await;
    let spec = format!(
        "externalAuth: {{url: 'http://{server}/check$request_uri', responseHeaders: [got]}}\n\
         rateLimits: [{{requests: 1, per: 1h, key: $request_uri}}]\n\
         fixedResponse: {{text: $http_got $request_uri}}"
    );
    let gateway = gateway_without_backends(&spec);
    assert_eq!(gateway.send_request("GET //%61dmin?a").await.body, "GET /check/admin?a /admin?a");
    assert_eq!(gateway.send_request("GET /public/../admin?a").await.status, 429);
}

#[tokio::test]
async fn a_body_that_no_variable_reads_may_have_any_encoding() {
    let gateway = gateway_without_backends("{request: {body: 7}, fixedResponse: {body: $body}}");
    assert_eq!(gateway.send_request("POST /\ncontent-encoding: br\n\nx").await.body, "7");
}

#[tokio::test]
async fn soap_faults_become_json_errors() {
    let spec = "response: {fault: '${body.code}: ${body.message}'}";
    let gateway = Gateway::new([with_policy(route("/", &[echo_backend().await]), spec, &[])]);
    let fault = |inner| format!("<Envelope><Body><Fault>{inner}</Fault></Body></Envelope>");
    let old = fault("<faultcode>s:Client.Id</faultcode><faultstring>no</faultstring>");
    let new = fault(
        "<Code><Value>s:Receiver</Value></Code><Reason><Text xml:lang='en'>no</Text></Reason>",
    );
    for (sent, xml, status, body) in [
        (500, &*old, 400, r#""Client.Id: no""#),
        (401, &*old, 401, r#""Client.Id: no""#),
        (200, &*new, 500, r#""Receiver: no""#),
        (200, "<a>1</a>", 200, r#"{"a":"1"}"#),
        (503, "<a>", 503, "<a>"),
        (200, "<a>", 502, "502 Bad Gateway\n"),
    ] {
        let request = format!("POST /\nstatuses: {sent}\nreply-content-type: text/xml\n\n{xml}");
        let answer = gateway.send_request(&request).await;
        assert_eq!((answer.status, &*answer.body), (status, body), "{xml}");
    }
}

#[tokio::test]
async fn only_suitable_responses_are_compressed() {
    let gateway =
        Gateway::new([with_policy(route("/", &[echo_backend().await]), "compression: {}", &[])]);
    for (accepted, content_type, length, encoding, varies) in [
        ("br, GZIP;q=0.5", "text/html; charset=utf-8", 999, "gzip", true),
        ("*", "application/problem+json", 256, "gzip", true),
        ("*, gzip;q=0", "text/html", 999, "", true),
        ("gzip", "text/html", 255, "", false),
        ("gzip", "image/png", 999, "", false),
        ("gzip", "text/html\nstatuses: 206", 999, "", false),
        ("gzip", "text/html\nreply-content-encoding: br", 999, "br", false),
        ("gzip", "text/html\nreply-cache-control: no-transform", 999, "", false),
    ] {
        let head = format!("accept-encoding: {accepted}\nreply-content-type: {content_type}");
        let request = format!("POST /\n{head}\nreply-etag: \"1\"\n\n{}", "a".repeat(length));
        let answer = gateway.send_request(&request).await;
        assert_eq!(answer.header("content-encoding"), encoding, "{head}");
        assert_eq!(answer.header("vary") == "Accept-Encoding", varies, "{head}");
        let changes = [answer.body.len() < length, answer.header("etag") == "W/\"1\""];
        assert_eq!(changes, [encoding == "gzip"; 2], "{head}");
    }
}

#[tokio::test]
async fn names_of_users_need_the_token_unless_a_policy_publishes_them() {
    for (fields, open, with_token) in [
        ("apiKey: {secretRef: {name: data}}", "app", "app"),
        ("basicAuth: {secretRef: {name: data}}", "<private>", "ann"),
        ("basicAuth: {secretRef: {name: data}}, consumer: u-$remote_user", "u-ann", "u-ann"),
    ] {
        let gateway = gateway_without_backends(&format!("{{fixedResponse: {{}}, {fields}}}"));
        let admin = gateway.proxy.serve_admin(ANY_PORT, "token".into()).unwrap();
        for credentials in ["", "X-API-Key: key\r\nAuthorization: Basic YW5uOng=\r\n"] {
            gateway.send_raw(&format!("GET / HTTP/1.0\r\n{credentials}\r\n")).await;
        }
        let metrics = gateway.metrics().await;
        assert!(metrics.contains(&format!("consumer=\"{open}\",code=\"2xx\"}} 1")), "{metrics}");
        assert_eq!(metrics.matches("consumer=").count(), 1);
        let report = send_request_to(admin, "GET /consumers\nx-skiff-gateway-token: token").await;
        assert_eq!(report.json()[0]["consumer"], with_token);
    }
}
