//! Runs the `postStart` and `preStop` lifecycle hooks of containers.
//!
//! Unlike with the kubelet, the Event about a failed hook contains the error.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::{Container, LifecycleHandler};

use crate::pause::PauseBlocker;
use crate::probe::exec::{begin, ended};
use crate::probe::http;
use crate::runtime::Runtime;

/// Runs one lifecycle hook for the container with this `id`. The function has no timeout, so the
/// caller must set one. For an HTTP hook, any response counts as success.
///
/// If an HTTPS hook gets a plain HTTP response, the request is repeated without TLS. In that case
/// the result is `Ok(Some(message))`, and the message is meant for an Event. Any other success is
/// `Ok(None)`.
///
/// `blocker` is released as soon as the hook has begun, because a hook may run forever.
pub(super) async fn run(
    runtime: &dyn Runtime,
    id: &str,
    hook: &LifecycleHandler,
    host: Option<IpAddr>,
    container: &Container,
    blocker: PauseBlocker,
) -> anyhow::Result<Option<String>> {
    if let Some(exec) = &hook.exec {
        let command = exec.command.clone().unwrap_or_default();
        let run = async {
            let session = begin(runtime, id, &command).await?;
            let session_id = session.id.clone();
            blocker.release_when_started(runtime, &session_id, ended(runtime, session)).await
        };
        let (code, output) = run.await?;
        return match code {
            0 => Ok(None),
            _ => {
                // The command's output may contain secrets, so it is only logged and never put into
                // an Event.
                tracing::warn!(
                    container = container.name,
                    code,
                    output,
                    "the command of a lifecycle hook failed"
                );
                Err(anyhow!("command '{}' exited with {code}", command.join(" ")))
            }
        };
    }
    drop(blocker);
    if let Some(http_get) = &hook.http_get {
        let request = http::Request::of(http_get, host, container, http::Purpose::Hook)?;
        return match http::get_following_redirects(&request, Duration::MAX).await {
            Ok(_) => Ok(None),
            Err(error) if matches!(error.cause, http::HttpGetErrorCause::PlainHttpResponse) => {
                let authority = request.authority();
                http::get_following_redirects(&request.in_plain(), Duration::MAX)
                    .await
                    .map_err(|_| error)?;
                Ok(Some(format!(
                    "request to HTTPS lifecycle hook {authority} got HTTP response, retry with \
                     HTTP succeeded"
                )))
            }
            Err(error) => Err(error.into()),
        };
    }
    let sleep = hook.sleep.as_ref().context("invalid handler: use exec, httpGet or sleep")?;
    let seconds = u64::try_from(sleep.seconds).unwrap_or_default();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok(None)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::runtime::fake::FakeRuntime;

    /// Starts a server that responds to every connection with status 500 in plain HTTP. Returns the
    /// server's port, and a channel that contains the last request.
    async fn start_plain_http_server() -> (u16, tokio::sync::watch::Receiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (request_tx, request_rx) = tokio::sync::watch::channel(String::new());
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; 2048];
                let read = stream.read(&mut request).await.unwrap();
                request_tx.send_replace(String::from_utf8_lossy(&request[..read]).to_lowercase());
                let response = b"HTTP/1.1 500 Oops\r\ncontent-length: 0\r\n\r\n";
                stream.write_all(response).await.unwrap();
            }
        });
        (port, request_rx)
    }

    async fn run_http_hook(get: serde_json::Value) -> anyhow::Result<Option<String>> {
        let hook = serde_json::from_value(json!({"httpGet": get})).unwrap();
        let host = Some(IpAddr::from([127, 0, 0, 1]));
        let blocker = crate::pause::PauseGate::default().block_pauses().await;
        run(&FakeRuntime::new(), "a", &hook, host, &Container::default(), blocker).await
    }

    #[tokio::test]
    async fn any_http_response_completes_a_hook() {
        let (port, request_rx) = start_plain_http_server().await;
        assert_eq!(run_http_hook(json!({"port": port, "path": "/stop"})).await.unwrap(), None);
        let request = request_rx.borrow().clone();
        assert!(request.starts_with("get /stop http/1.1"), "{request}");
        assert!(request.contains("user-agent: kube-lifecycle/1.35"), "{request}");
        assert!(run_http_hook(json!({"port": "nope"})).await.is_err());
    }

    #[tokio::test]
    async fn a_hook_falls_back_to_plain_http_without_its_credentials() {
        let (port, request_rx) = start_plain_http_server().await;
        let headers = json!([
            {"name": "Authorization", "value": "Bearer x"}, {"name": "X-A", "value": "b"},
        ]);
        let get = json!({"port": port, "scheme": "HTTPS", "httpHeaders": headers});
        let message = run_http_hook(get).await.unwrap().unwrap();
        assert!(message.contains(&format!("127.0.0.1:{port} got HTTP response")), "{message}");
        let request = request_rx.borrow().clone();
        assert!(request.contains("x-a: b") && !request.contains("bearer"), "{request}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_http_hook_has_no_time_limit_of_its_own() {
        let draining = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let run = run_http_hook(json!({"port": draining.local_addr().unwrap().port()}));
        assert!(tokio::time::timeout(Duration::from_secs(3600), run).await.is_err());
    }
}
