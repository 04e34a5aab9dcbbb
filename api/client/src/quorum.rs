//! Detects an API server that is running, but has lost its quorum or fails in another way.
//!
//! Such a server still accepts connections, and its watches just deliver no events. Its clients
//! would therefore stay connected until the network partition ends. Only the server's responses
//! reveal the problem, so this module inspects them. The owner of the connection then decides
//! whether to close it.

use std::net::SocketAddr;
use std::sync::Arc;

use hyper_util::client::legacy::connect::HttpInfo;
use kube::Client;
use kube::client::Body;
use kube::core::Status;

/// The reason that appears in `details.causes` of a `Status` if the server has no quorum.
const NO_QUORUM_CAUSE: &str = "NoQuorum";

/// Wraps a client so that it detects a failing server. A response may show a failure that another
/// server might not have. The wrapper then calls `lost` with the local address of the connection.
/// The caller still gets the response.
pub fn on_lost_quorum(client: Client, lost: impl Fn(SocketAddr) + Send + Sync + 'static) -> Client {
    let lost = Arc::new(lost);
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let client = client.clone();
        let lost = Arc::clone(&lost);
        async move {
            let response = client.send(request).await?;
            if !matches!(response.status().as_u16(), 401 | 500..=504) {
                return Ok(response);
            }
            let local_address = response.extensions().get::<HttpInfo>().map(HttpInfo::local_addr);
            let (head, body) = response.into_parts();
            let body = body.collect_bytes().await?;
            if let Some(local_address) = local_address
                && is_server_specific_failure(head.status.as_u16(), &body)
            {
                lost(local_address);
            }
            Ok::<_, kube::Error>(http::Response::from_parts(head, Body::from(body.to_vec())))
        }
    });
    Client::new(service, "default")
}

/// Whether an error response shows a failure of this particular server, so that another server
/// might succeed.
fn is_server_specific_failure(code: u16, body: &[u8]) -> bool {
    match code {
        504 => reports_lost_quorum(body),
        // A cluster can have several API servers, and another server may succeed where this one
        // failed. That is true even for a 401, because a server with a wrong clock rejects valid
        // credentials. The exception is a failing webhook, which affects all API servers.
        _ => !String::from_utf8_lossy(body).contains("webhook"),
    }
}

fn reports_lost_quorum(body: &[u8]) -> bool {
    // A request can also time out for other reasons, such as a list that waits for a revision. So
    // check the cause in the response.
    let details = serde_json::from_slice::<Status>(body).ok().and_then(|status| status.details);
    details
        .is_some_and(|details| details.causes.iter().any(|cause| cause.reason == NO_QUORUM_CAUSE))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn client_with_fixed_response(
        code: u16,
        body: &'static str,
    ) -> (Client, mpsc::Receiver<SocketAddr>) {
        let service = tower::service_fn(move |_: http::Request<Body>| async move {
            let mut response = http::Response::new(Body::from(body.as_bytes().to_vec()));
            *response.status_mut() = http::StatusCode::from_u16(code).unwrap();
            Ok::<_, kube::Error>(response)
        });
        let (lost_tx, lost_rx) = mpsc::channel();
        let client = Client::new(service, "default");
        (on_lost_quorum(client, move |address| lost_tx.send(address).unwrap()), lost_rx)
    }

    #[test]
    fn other_responses_do_not_match() {
        let cases = [
            (r#"{"details":{"causes":[{"reason":"NoQuorum","message":"m"}]}}"#, true),
            (r#"{"details":{"causes":[{"reason":"ResourceVersionTooLarge"}]}}"#, false),
            (r#"{"reason":"NoQuorum"}"#, false),
            ("NoQuorum", false),
            ("", false),
        ];
        for (body, expected) in cases {
            assert_eq!(is_server_specific_failure(504, body.as_bytes()), expected, "{body}");
        }
        assert!(
            is_server_specific_failure(401, b"")
                && is_server_specific_failure(500, b"the store failed")
        );
        assert!(!is_server_specific_failure(500, b"failed calling webhook"));
    }

    #[tokio::test]
    async fn the_caller_gets_the_response_too() {
        let body = r#"{"status":"Failure","code":504,"reason":"Timeout","message":"no quorum",
            "details":{"causes":[{"reason":"NoQuorum","message":"m"}]}}"#;
        let (client, lost) = client_with_fixed_response(504, body);
        let request = || http::Request::get("/").body(Vec::new()).unwrap();
        let error = client.request_text(request()).await.unwrap_err();
        assert!(matches!(error, kube::Error::Api(status) if status.message == "no quorum"));
        // The fake client has no connection whose address could be reported.
        assert!(lost.try_recv().is_err());
        let (client, _) = client_with_fixed_response(200, "ok");
        assert_eq!(client.request_text(request()).await.unwrap(), "ok");
    }
}
