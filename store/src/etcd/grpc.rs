//! A gRPC channel to an etcd cluster. It has one HTTP/2 connection to one of etcd's members.
//!
//! The channel tries the cluster's endpoints one after another. If a connection breaks or its
//! member fails, the next call connects to the next endpoint. A request that may have reached a
//! server is never sent twice.

use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioTimer;
use prost::Message;
use skiff_http::Stream;
use skiff_http::grpc::{self, Answers, Client, Code, Request};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

/// The interval and the timeout of HTTP/2 keep-alive pings. Without pings, a watch would wait
/// forever for a dead server.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The time allowed for connecting to one endpoint. After it, the next endpoint is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The time allowed for an etcd member's first response. After it, the next member is tried.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// The gRPC status codes with which etcd refuses a request. Every etcd member would respond in the
/// same way. `ResourceExhausted` means that the database is full.
const REFUSAL_CODES: [Code; 4] =
    [Code::InvalidArgument, Code::PermissionDenied, Code::ResourceExhausted, Code::Unauthenticated];

#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum CallError {
    /// etcd refused the request, so the request had no effect.
    #[error("etcd refused the request: {0}")]
    Refused(String),
    /// The call failed, or its outcome is unknown.
    #[error("etcd: {0}")]
    Failed(String),
}

fn call_failed(error: impl std::fmt::Display) -> CallError {
    CallError::Failed(error.to_string())
}

impl From<grpc::Error> for CallError {
    fn from(error: grpc::Error) -> Self {
        use grpc::Error::{Broken, Malformed, Status};
        match error {
            Status(status) if REFUSAL_CODES.contains(&status.code()) => {
                Self::Refused(status.message().into())
            }
            Status(status) => {
                call_failed(format!("{} (code {})", status.message(), status.code() as i32))
            }
            Malformed(http_status, _) if http_status != 200 => {
                call_failed(format!("HTTP status {http_status}"))
            }
            Malformed(_, status) if status.code() == Code::Unknown => {
                call_failed("the response has no gRPC status")
            }
            Malformed(_, status) | Broken(status) => call_failed(status.message()),
        }
    }
}

/// A channel to an etcd cluster. It knows all endpoints, and is connected to at most one of them.
pub(super) struct Channel {
    endpoints: Vec<String>,
    tls: Option<Arc<rustls::ClientConfig>>,
    state: Mutex<ChannelState>,
    /// Signals that the channel is switching to another etcd server after a failure, so that open
    /// gRPC streams reconnect too.
    pub(super) endpoint_changed: Notify,
}

#[derive(Default)]
struct ChannelState {
    /// Index of the endpoint to connect to next.
    next_endpoint: usize,
    connection: Option<Connection>,
}

#[derive(Clone)]
struct Connection {
    client: Client,
    endpoint: usize,
    opened_at: Instant,
}

impl Channel {
    /// Creates a channel to `endpoints`, each `HOST:PORT`, without connecting.
    pub(super) fn new(endpoints: Vec<String>, tls: Option<Arc<rustls::ClientConfig>>) -> Self {
        Self { endpoints, tls, state: Mutex::default(), endpoint_changed: Notify::new() }
    }

    /// Sends a request to etcd and returns the response.
    pub(super) async fn call_etcd_method<A: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let request = Request::new(request.encode_to_vec());
        let responses = self.ensure_connection().await?.client.call(method, request).await?;
        responses.single().await?.ok_or_else(|| call_failed("the response contains no message"))
    }

    /// Sends a request to etcd and returns the stream of responses.
    pub(super) async fn open_stream(
        &self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<Answers, CallError> {
        let mut request = Request::new(request.encode_to_vec());
        // This header tells an etcd member to close the stream if the member has had no leader for
        // several election timeouts. Otherwise the stream would stay open, but deliver no events.
        request.metadata_mut().insert("hasleader", grpc::MetadataValue::from_static("true"));
        Ok(self.ensure_connection().await?.client.call_and_keep_open(method, request).await?)
    }

    /// Returns the current connection. If there is no working connection, connects to the next
    /// endpoint that is reachable.
    async fn ensure_connection(&self) -> Result<Connection, CallError> {
        let mut state = self.state.lock().await;
        if let Some(connection) = state.connection.take()
            && !connection.client.sender.is_closed()
        {
            state.connection = Some(connection.clone());
            return Ok(connection);
        }
        let mut last_error = call_failed("no endpoints are configured");
        for _ in 0..self.endpoints.len() {
            let endpoint = state.next_endpoint % self.endpoints.len();
            // Advance the index before connecting. Then the next attempt uses another endpoint,
            // even if this call is cancelled.
            state.next_endpoint = endpoint + 1;
            match self.connect(&self.endpoints[endpoint]).await {
                Ok(client) => {
                    let connection = Connection { client, endpoint, opened_at: Instant::now() };
                    state.connection = Some(connection.clone());
                    return Ok(connection);
                }
                Err(CallError::Failed(error) | CallError::Refused(error)) => {
                    last_error = call_failed(format!("{}: {error}", self.endpoints[endpoint]));
                }
            }
        }
        Err(last_error)
    }

    async fn connect(&self, endpoint: &str) -> Result<Client, CallError> {
        tokio::time::timeout(CONNECT_TIMEOUT, self.handshake(endpoint))
            .await
            .unwrap_or_else(|_| Err(call_failed("the attempt to connect timed out")))
    }

    async fn handshake(&self, endpoint: &str) -> Result<Client, CallError> {
        let tcp = TcpStream::connect(endpoint).await.map_err(call_failed)?;
        tcp.set_nodelay(true).map_err(call_failed)?;
        let (scheme, stream): (_, Box<dyn Stream>) = match &self.tls {
            None => ("http", Box::new(tcp)),
            Some(tls) => {
                let host = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host);
                let name = skiff_http::server_name(host).map_err(call_failed)?;
                let stream = skiff_http::connect_tls(tls.clone(), name, tcp).await;
                ("https", Box::new(stream.map_err(call_failed)?))
            }
        };
        let connecting = skiff_http::connect_http2(stream, |settings| {
            settings.timer(TokioTimer::new()).adaptive_window(true).keep_alive_while_idle(true);
            settings.keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_TIMEOUT);
        });
        let (sender, _) = connecting.await.map_err(call_failed)?;
        let origin = format!("{scheme}://{endpoint}").parse().map_err(call_failed)?;
        // Do not limit the size of responses, because a page of keys or a batch of events can have
        // any size.
        Ok(Client { sender, origin, max_answer_bytes: usize::MAX })
    }

    /// Drops the connection to etcd, so that the next call connects to the next etcd server in the
    /// list.
    pub(super) async fn drop_connection(&self) {
        self.state.lock().await.connection = None;
    }

    /// Drops the connection after a request has failed, so that the next call uses another etcd
    /// member. A connection that is newer than the request is kept. So if many requests fail
    /// together, the channel switches members only once.
    pub(super) fn switch_endpoint_after_failure(&self, request_started_at: Instant) {
        // Do not wait for the lock. It is held for long only while a new connection is being made,
        // and then the failed connection is already gone.
        if self.endpoints.len() > 1
            && let Ok(mut state) = self.state.try_lock()
            && state
                .connection
                .take_if(|connection| connection.opened_at <= request_started_at)
                .is_some()
        {
            self.endpoint_changed.notify_waiters();
        }
    }

    /// Tries the endpoints one after another, until `check` succeeds on an etcd member. The last
    /// remaining endpoint is used without a check.
    pub(super) async fn select_working_endpoint<T, C>(
        &self,
        check: impl Fn() -> C,
    ) -> Result<(), CallError>
    where
        C: Future<Output = Result<T, CallError>>,
    {
        for _ in 1..self.endpoints.len() {
            let endpoint = &self.endpoints[self.ensure_connection().await?.endpoint];
            if matches!(tokio::time::timeout(CHECK_TIMEOUT, check()).await, Ok(Ok(_))) {
                break;
            }
            tracing::warn!(endpoint, "this etcd member does not respond; trying the next member");
            self.drop_connection().await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use grpc::Status;

    use super::*;

    #[test]
    fn trailers_have_the_status() {
        let error_for_status =
            |code, why| CallError::from(grpc::Error::Status(Status::new(code, why)));
        let refused = error_for_status(Code::InvalidArgument, "too large");
        assert!(matches!(refused, CallError::Refused(why) if why == "too large"));
        let full = error_for_status(Code::ResourceExhausted, "space exceeded");
        assert!(matches!(full, CallError::Refused(_)));
        let failed = error_for_status(Code::Unavailable, "no leader");
        assert!(matches!(failed, CallError::Failed(why) if why == "no leader (code 14)"));
    }

    #[test]
    fn only_etcd_itself_can_refuse() {
        let malformed =
            |http: u16, status| grpc::Error::Malformed(http.try_into().unwrap(), status);
        let cases = [
            (malformed(200, Status::unknown("")), "the response has no gRPC status"),
            (malformed(403, Status::permission_denied("")), "HTTP status 403 Forbidden"),
            (grpc::Error::Broken(Status::resource_exhausted("reset")), "reset"),
        ];
        for (error, expected) in cases {
            assert!(
                matches!(error.into(), CallError::Failed(why) if why == expected),
                "{expected}"
            );
        }
    }
}
