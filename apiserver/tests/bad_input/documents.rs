//! Tests request bodies and patches that expand to a huge size, are nested too deeply, are too
//! large, or are not valid text.

use serde_json::{Value, json};

use super::{
    JSON, MAPS, PODS, YAML, assert_refused, assert_still_serving, parse_response, send_get,
    send_raw_bytes, send_request,
};
use crate::common::{configmap, pod, start};

#[tokio::test]
async fn expanding_and_deeply_nested_documents() {
    let server = start().await;
    server.post(MAPS, configmap("there")).await.expect(201);
    let configmap_uri = format!("{MAPS}/there");
    let mut bomb = "a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n".to_owned();
    for level in 1..12 {
        let refs = vec![format!("*a{}", level - 1); 10].join(",");
        bomb.push_str(&format!("a{level}: &a{level} [{refs}]\n"));
    }
    let wide = format!("a: &a [{}]\nb: [{}]\n", "x,".repeat(250_000), "*a,".repeat(300_000));
    let text = format!("a: &a {}\nb: [{}]\n", "x".repeat(1 << 20), "*a,".repeat(300_000));
    let lists = "[".repeat(10_000) + &"]".repeat(10_000);
    let maps = "{\"a\":".repeat(10_000) + "1" + &"}".repeat(10_000);
    let inside = format!(
        "{{\"apiVersion\":\"v1\",\"kind\":\"ConfigMap\",\"metadata\":{{\"name\":\"x\"}},\"data\":{lists}}}"
    );
    let apply = format!("{configmap_uri}?fieldManager=x");
    let cases = [
        ("aliases of aliases", "POST", MAPS, YAML, bomb.as_str()),
        ("a wide alias", "POST", MAPS, YAML, &wide),
        ("a long alias", "POST", MAPS, YAML, &text),
        ("an endless alias", "POST", MAPS, YAML, "a: &a [*a]"),
        ("deep JSON lists", "POST", MAPS, JSON, &lists),
        ("deep JSON maps", "POST", MAPS, JSON, &maps),
        ("deep inside", "POST", MAPS, JSON, &inside),
        ("deep YAML lists", "POST", MAPS, YAML, &lists),
        ("deep YAML maps", "PUT", &configmap_uri, YAML, &maps),
        ("deep YAML maps that look closed", "PUT", &configmap_uri, YAML, &"{'}': ".repeat(1 << 18)),
        ("a million open lists", "POST", MAPS, YAML, &"[".repeat(1 << 20)),
        ("very many dashes", "POST", MAPS, YAML, &"- ".repeat(1 << 18)),
        ("very many questions", "POST", MAPS, YAML, &"? ".repeat(1 << 18)),
        ("a deep merge patch", "PATCH", &configmap_uri, "application/merge-patch+json", &maps),
        (
            "a deep strategic patch",
            "PATCH",
            &configmap_uri,
            "application/strategic-merge-patch+json",
            &maps,
        ),
        ("a deep JSON patch", "PATCH", &configmap_uri, "application/json-patch+json", &lists),
        ("a deep apply", "PATCH", &apply, "application/apply-patch+yaml", &maps),
        ("an apply that grows", "PATCH", &apply, "application/apply-patch+yaml", &bomb),
        ("deep delete options", "DELETE", &configmap_uri, JSON, &maps),
    ];
    for (what, method, uri, media, body) in cases {
        assert_refused(
            what,
            &send_request(&server, method, uri, media, body.as_bytes()).await,
            400,
        );
    }
    assert_still_serving(&server).await;
}

#[tokio::test]
async fn bodies_over_three_megabytes() {
    let server = start().await;
    server.post(MAPS, configmap("there")).await.expect(201);
    let configmap_uri = format!("{MAPS}/there");
    let mut large = configmap("large");
    large["data"]["k"] = json!("x".repeat(3 << 20));
    let large = large.to_string();
    let cases = [
        ("POST", MAPS, JSON),
        ("POST", MAPS, YAML),
        ("PUT", &configmap_uri, JSON),
        ("PATCH", &configmap_uri, "application/merge-patch+json"),
        ("PATCH", &configmap_uri, "application/json-patch+json"),
        ("DELETE", &configmap_uri, JSON),
    ];
    for (method, uri, media) in cases {
        let answer = send_request(&server, method, uri, media, large.as_bytes()).await;
        assert_refused(&format!("{method} {media}"), &answer, 413);
        assert_eq!(answer.1["reason"], "RequestEntityTooLarge");
    }
    // The size limit also applies to a chunked body, which has no `Content-Length` header.
    let mut chunked = format!(
        "POST {MAPS} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: {JSON}\r\nTransfer-Encoding: chunked\r\n\r\n"
    )
    .into_bytes();
    for piece in large.as_bytes().chunks(50_000) {
        chunked.extend_from_slice(format!("{:x}\r\n", piece.len()).as_bytes());
        chunked.extend_from_slice(piece);
        chunked.extend_from_slice(b"\r\n");
    }
    chunked.extend_from_slice(b"0\r\n\r\n");
    assert_refused("chunked", &parse_response(&send_raw_bytes(&server, chunked).await), 413);
    assert_still_serving(&server).await;
}

#[tokio::test]
async fn patches_of_ten_thousand_operations() {
    let server = start().await;
    // Give the ConfigMap many entries, so that each operation that moves or copies all its data is
    // expensive.
    let mut map = configmap("there");
    for number in 0..10_000 {
        map["data"][format!("k{number}")] = json!("v");
    }
    server.post(MAPS, map).await.expect(201);
    let mut pod_with_many_args = pod("listed");
    pod_with_many_args["spec"]["containers"][0]["args"] = vec![json!(""); 100_000].into();
    server.post(PODS, pod_with_many_args).await.expect(201);
    let operations = |count: usize, make: &dyn Fn(usize) -> Value| -> String {
        json!((0..count).map(make).collect::<Vec<_>>()).to_string()
    };
    let media = "application/json-patch+json";
    let configmap_uri = format!("{MAPS}/there");
    let pod_uri = format!("{PODS}/listed");
    let args = "/spec/containers/0/args";
    let test = json!({"op": "test", "path": "/metadata/name", "value": "there"});
    let too_many = operations(10_001, &|_| test.clone());
    assert_refused(
        "one too many",
        &send_request(&server, "PATCH", &configmap_uri, media, too_many.as_bytes()).await,
        413,
    );
    let at_the_limit = operations(10_000, &|_| test.clone());
    assert_eq!(
        send_request(&server, "PATCH", &configmap_uri, media, at_the_limit.as_bytes()).await.0,
        200
    );
    let cases = [
        (
            "doubling",
            &configmap_uri,
            operations(
                10_000,
                &|n| json!({"op": "copy", "from": "/metadata", "path": format!("/metadata/x{n}")}),
            ),
        ),
        (
            "copying",
            &configmap_uri,
            operations(
                10_000,
                &|n| json!({"op": "copy", "from": "/data", "path": format!("/x{n}")}),
            ),
        ),
        (
            "moving all",
            &configmap_uri,
            operations(10_000, &|n| match n % 2 {
                0 => json!({"op": "move", "from": "/data", "path": "/moved"}),
                _ => json!({"op": "move", "from": "/moved", "path": "/data"}),
            }),
        ),
        (
            "in front",
            &pod_uri,
            operations(
                10_000,
                &|_| json!({"op": "add", "path": format!("{args}/0"), "value": "x"}),
            ),
        ),
        (
            "from the front",
            &pod_uri,
            operations(10_000, &|_| json!({"op": "remove", "path": format!("{args}/0")})),
        ),
    ];
    for (what, uri, patch) in cases {
        assert_refused(
            what,
            &send_request(&server, "PATCH", uri, media, patch.as_bytes()).await,
            413,
        );
    }
    // A strategic merge patch merges list items by their key. For a long list, this must not take
    // quadratic time.
    let items: Vec<Value> =
        (0..10_000).map(|n| json!({"name": format!("e{n}"), "value": "x"})).collect();
    let merge = json!({"spec": {"containers": [{"name": "c", "env": items}]}}).to_string();
    let strategic = "application/strategic-merge-patch+json";
    let answer = send_request(&server, "PATCH", &pod_uri, strategic, merge.as_bytes()).await;
    assert_refused("a pod's environment", &answer, 422);
    assert_still_serving(&server).await;
}

#[tokio::test]
async fn invalid_utf8_and_http() {
    let server = start().await;
    let body = |media: &'static str, bytes: &'static [u8]| (media, bytes);
    let cases = [
        body(JSON, b"{\"metadata\":{\"name\":\xff\xfe}}"),
        body(JSON, b"\xff\xfe{\x00}\x00"),
        body(JSON, b"{\"metadata\":{\"name\":\"\\ud8\"}}"),
        body(JSON, b"\x00"),
        body(YAML, b"metadata: {name: \"\xc3\x28\"}"),
        body(YAML, b"\xff\xfe\x00\xd8a"),
        body("application/vnd.kubernetes.protobuf", b"k8s\x00\xff\xff\xff\xff\xff"),
        body("application/vnd.kubernetes.protobuf", b"k8s\x00"),
    ];
    for (media, bytes) in cases {
        let what = format!("{media} {}", String::from_utf8_lossy(bytes));
        assert_refused(&what, &send_request(&server, "POST", MAPS, media, bytes).await, 400);
    }
    for (uri, code) in [
        (format!("{MAPS}/%ff%fe"), 404),
        (format!("{MAPS}/a%2f..%2fb"), 400),
        (format!("{MAPS}/%00"), 404),
        ("/api/v1/namespaces/%ff/configmaps/x".to_owned(), 404),
        ("/apis/%ff/v1/things".to_owned(), 404),
    ] {
        assert_refused(&uri, &send_get(&server, &uri).await, code);
    }
    // If a request is not valid HTTP, the HTTP library rejects it, so the response has no `Status`
    // body.
    let raw: [&[u8]; 4] = [
        b"GET /api/v1/\xff HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: x\r\n\xff: y\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nxy",
    ];
    for request in raw {
        let (code, _) = parse_response(&send_raw_bytes(&server, request.to_vec()).await);
        assert_eq!(code, 400, "{}", String::from_utf8_lossy(request));
    }
    assert_still_serving(&server).await;
}
