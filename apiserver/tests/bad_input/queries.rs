//! Tests invalid or expensive query parameters: selectors, numbers and continue tokens.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use super::{
    JSON, MAPS, PODS, assert_refused, assert_still_serving, parse_response, send_get,
    send_raw_bytes, send_request,
};
use crate::common::{configmap, deployment, pod, start};

#[tokio::test]
async fn expensive_selectors() {
    let server = start().await;
    for number in 0..200 {
        let mut map = configmap(&format!("m{number}"));
        map["metadata"]["labels"] = json!({"a": "b", "c": "d"});
        server.post(MAPS, map).await.expect(201);
    }
    let join_up_to_length = |separator: &str, item: &dyn Fn(usize) -> String, length: usize| {
        let mut text = String::new();
        for number in 0.. {
            let next = item(number);
            if text.len() + next.len() + separator.len() > length {
                return text;
            }
            if number > 0 {
                text.push_str(separator);
            }
            text.push_str(&next);
        }
        text
    };
    let long = 50_000;
    let valid_queries = [
        format!("labelSelector={}", join_up_to_length(",", &|n| format!("!x{n}"), long)),
        format!("labelSelector={}", join_up_to_length(",", &|n| format!("a!=x{n}"), long)),
        format!("labelSelector=a%20in%20({})", join_up_to_length(",", &|n| format!("x{n}"), long)),
        format!(
            "labelSelector=a%20notin%20({})",
            join_up_to_length(",", &|n| format!("x{n}"), long)
        ),
        format!(
            "fieldSelector={}",
            join_up_to_length(",", &|n| format!("metadata.name!=x{n}"), long)
        ),
    ];
    for query in valid_queries {
        let (code, body) = send_get(&server, &format!("{MAPS}?{query}")).await;
        assert_eq!(code, 200, "{body}");
    }
    let invalid_queries = [
        format!("labelSelector={}", "(".repeat(long)),
        format!("labelSelector=a%20in%20{}", "(".repeat(long)),
        format!("labelSelector={}", "%20".repeat(long / 3) + "="),
        format!("labelSelector={}", "!".repeat(long)),
        format!("labelSelector={}=b", "a".repeat(long)),
        format!("labelSelector=a={}", "b".repeat(long)),
        "labelSelector=a%00b".to_owned(),
        "labelSelector=a%20in%20(b".to_owned(),
        "labelSelector=%ff%fe".to_owned(),
        format!("fieldSelector={}", "=".repeat(long)),
        format!("fieldSelector={}=x", "a.".repeat(long / 2)),
        "fieldSelector=metadata.name".to_owned(),
    ];
    for query in invalid_queries {
        let case_name = query.chars().take(40).collect::<String>();
        assert_refused(&case_name, &send_get(&server, &format!("{MAPS}?{query}")).await, 400);
        assert_refused(
            &case_name,
            &send_get(&server, &format!("{MAPS}?watch=1&{query}")).await,
            400,
        );
    }
    assert_still_serving(&server).await;
}

#[tokio::test]
async fn negative_and_too_large_numbers() {
    let server = start().await;
    server.post(MAPS, configmap("there")).await.expect(201);
    server.post(PODS, pod("p")).await.expect(201);
    let huge = "99999999999999999999999";
    for (uri, code) in [
        // As in Kubernetes, a negative `limit` means that the list has no limit.
        (format!("{MAPS}?limit=-1"), 200),
        (format!("{MAPS}?limit=-9223372036854775808"), 200),
        (format!("{MAPS}?limit={huge}"), 400),
        (format!("{MAPS}?limit=1e3"), 400),
        (format!("{MAPS}?resourceVersion=-1"), 400),
        (format!("{MAPS}?resourceVersion={huge}"), 400),
        (format!("{MAPS}?resourceVersion=18446744073709551615"), 504),
        (format!("{MAPS}?watch=1&resourceVersion=-5"), 400),
        (format!("{MAPS}?watch=1&timeoutSeconds={huge}"), 400),
        (format!("{PODS}/p/log?tailLines=-1"), 422),
        (format!("{PODS}/p/log?limitBytes=-1"), 422),
        (format!("{PODS}/p/log?sinceSeconds=-1"), 422),
        (format!("{PODS}/p/log?tailLines={huge}"), 400),
    ] {
        let answer = send_get(&server, &uri).await;
        if code == 200 {
            assert_eq!(answer.0, 200, "{uri}: {}", answer.1);
        } else {
            assert_refused(&uri, &answer, code);
        }
    }
    let mut negative = pod("n");
    negative["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "-1"}});
    let mut deadline = pod("d");
    deadline["spec"]["activeDeadlineSeconds"] = json!(-1);
    let mut replicas = deployment("r");
    replicas["spec"]["replicas"] = json!(-1);
    let mut float = deployment("f");
    float["spec"]["replicas"] = json!(1e300);
    for (what, uri, object, code) in [
        ("a limit", PODS, negative, 422),
        ("a deadline", PODS, deadline, 422),
        ("replicas", "/apis/apps/v1/namespaces/default/deployments", replicas, 422),
        ("replicas beyond", "/apis/apps/v1/namespaces/default/deployments", float, 400),
    ] {
        let answer = send_request(&server, "POST", uri, JSON, object.to_string().as_bytes()).await;
        assert_refused(what, &answer, code);
    }
    assert_still_serving(&server).await;
}

#[tokio::test]
async fn forged_continue_tokens() {
    let server = start().await;
    for name in ["a", "b", "c"] {
        server.post(MAPS, configmap(name)).await.expect(201);
    }
    let (_, page) = send_get(&server, &format!("{MAPS}?limit=1")).await;
    let real_token = page["metadata"]["continue"].as_str().unwrap();
    let decoded: Value =
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(real_token).unwrap()).unwrap();
    let token_with = |key: &str, value: Value| {
        let mut token = decoded.clone();
        token[key] = value;
        URL_SAFE_NO_PAD.encode(token.to_string())
    };
    let deep = URL_SAFE_NO_PAD.encode("[".repeat(30_000));
    let forged = [
        "x".to_owned(),
        "%25%25".to_owned(),
        real_token[..real_token.len() - 2].to_owned(),
        URL_SAFE_NO_PAD.encode("{}"),
        URL_SAFE_NO_PAD.encode([0xff, 0xfe]),
        deep,
        token_with("v", json!("v0")),
        token_with("rv", json!(0)),
        token_with("rv", json!(-7)),
        token_with("rv", json!(i64::MAX)),
        token_with("rv", json!(1e300)),
        token_with("rv", json!("1")),
        token_with("start", json!("")),
        token_with("start", json!("/core/secrets/kube-system/x")),
        token_with("start", json!("../../secrets/x")),
        token_with("start", json!(7)),
    ];
    for token in forged {
        let case_name = token.chars().take(60).collect::<String>();
        let answer = send_get(&server, &format!("{MAPS}?limit=1&continue={token}")).await;
        assert_refused(&case_name, &answer, 400);
    }
    // A continue token whose start key lies after the end of the list gives an empty page, and no
    // access to other objects.
    let beyond_the_end = token_with("start", json!("\u{10ffff}"));
    let (code, page) =
        send_get(&server, &format!("{MAPS}?limit=1&continue={beyond_the_end}")).await;
    assert_eq!((code, page["items"].as_array().map(Vec::len)), (200, Some(0)), "{page}");
    let (code, page) = send_get(&server, &format!("{MAPS}?limit=1&continue={real_token}")).await;
    assert_eq!((code, page["items"][0]["metadata"]["name"].as_str()), (200, Some("b")));
}

#[tokio::test]
async fn long_urls_and_headers() {
    let server = start().await;
    let get_with_headers = async |uri: &str, headers: &str| {
        let request =
            format!("GET {uri} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}\r\n");
        parse_response(&send_raw_bytes(&server, request.into_bytes()).await)
    };
    let long_uri =
        |bytes: usize| format!("{MAPS}?labelSelector=a%3D{}&x={}", "b", "x".repeat(bytes));
    assert_eq!(get_with_headers(&long_uri(65_000), "").await.0, 200);
    // The HTTP library refuses these requests itself, so the responses have no `Status`.
    assert_eq!(get_with_headers(&long_uri(66_000), "").await.0, 414);
    assert_eq!(get_with_headers(MAPS, &"X-Many: x\r\n".repeat(101)).await.0, 431);
    let header = |bytes: usize| format!("X-Long: {}\r\n", "x".repeat(bytes));
    assert_eq!(get_with_headers(MAPS, &header(900_000)).await.0, 200);
    assert_eq!(get_with_headers(MAPS, &header(1_100_000)).await.0, 431);
    assert_still_serving(&server).await;
}
