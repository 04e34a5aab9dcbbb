//! Sends queries to other (upstream) name servers, with failover between the servers and a small
//! cache.
//!
//! The servers are queried in their configured order. The next server is queried as soon as the
//! previous server has failed or is slow. A server that does not respond is marked as silent, and
//! moves to the end of the order. From time to time, a silent server gets a copy of a query as a
//! probe. No client waits for this probe. When the server responds again, it returns to its
//! original position.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hickory_proto::op::ResponseCode;
use parking_lot::Mutex;
use skiff_util::panics::{Work, guard};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::exchange::{DnsQuestion, DnsResponse, query_name_server};
use super::places::ClientQuota;

/// If a name server has not responded within this time, the query is also sent to the next server.
const FAILOVER_DELAY: Duration = Duration::from_secs(1);
/// The timeout for a query to one name server. It is shorter than the clients' timeout of five
/// seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// The minimum time between two probes that test whether a silent name server responds again.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum TTL of forwarded records in seconds, which limits how long clients cache them.
/// CoreDNS has the same limit in a kubeadm cluster.
const MAX_TTL: u32 = 30;
/// A response is served from the cache for at most this many seconds. The time is short, because
/// the machine may move to another network. The same name server address may then give different
/// answers.
const MAX_CACHE_AGE_SECONDS: u32 = 5;
/// The maximum number of cached responses for each name server. When the cache is full, it is
/// emptied completely.
const MAX_CACHED_RESPONSES: usize = 256;
/// A response that has more than this number of records is not cached.
const MAX_RECORDS_PER_CACHED_RESPONSE: usize = 32;

/// Sends `question` to the `servers` one after another, until a server resolves the name or reports
/// that the name does not exist. If all servers fail, the last failure is returned.
///
/// Each query that is waiting for a server uses one permit from the client's quota of `sockets`.
pub(super) async fn query_with_failover(
    servers: &[Arc<UpstreamServer>],
    question: &DnsQuestion,
    sockets: &ClientQuota,
) -> DnsResponse {
    let (silent, healthy): (Vec<_>, Vec<_>) =
        servers.iter().partition(|server| server.silent_since.lock().is_some());

    // A name server that has failed to respond is tried last, so queries rarely reach it while
    // another server works. Send it a test query in the background, to notice when it recovers.
    if !healthy.is_empty() {
        for server in &silent {
            server.probe_if_due(question, sockets);
        }
    }

    let mut remaining_servers = healthy.into_iter().chain(silent);
    let mut pending_queries = FuturesUnordered::new();
    let mut last_failure = DnsResponse::from(ResponseCode::ServFail);
    loop {
        // Send the query to the next name server too. The queries to earlier servers keep running.
        let newest_server = remaining_servers.next();
        if let Some(server) = newest_server {
            pending_queries.push(server.query_or_use_cache(question, sockets));
        }
        tokio::select! {
            biased;
            response = pending_queries.next() => match response {
                Some(response) if response.is_success_or_nxdomain() => return response,
                Some(response) => last_failure = response,
                // All servers were tried, and all have failed.
                None => return last_failure,
            },
            () = sleep(FAILOVER_DELAY) => {
                if let Some(server) = newest_server {
                    server.mark_unresponsive();
                }
            }
        }
    }
}

/// An upstream name server that receives forwarded queries, with a cache of its responses.
pub(super) struct UpstreamServer {
    pub(super) address: SocketAddr,
    /// The server's recent responses, each with the time at which it arrived.
    cache: Mutex<HashMap<DnsQuestion, (Instant, DnsResponse)>>,
    /// The time when the server last failed to respond or was last probed. It is `None` if the
    /// server has responded since then.
    silent_since: Mutex<Option<Instant>>,
}

impl UpstreamServer {
    pub(super) fn new(address: SocketAddr) -> Arc<Self> {
        Arc::new(Self { address, cache: Mutex::default(), silent_since: Mutex::default() })
    }

    /// Returns the cached response to `question`, or sends the question to this server. Returns
    /// SERVFAIL if no socket is available, or if the server does not respond.
    async fn query_or_use_cache(
        &self,
        question: &DnsQuestion,
        sockets: &ClientQuota,
    ) -> DnsResponse {
        if let Some(response) = self.cached_response(question) {
            return response;
        }
        let Some(_permit) = sockets.try_acquire() else {
            debug!(
                address = %self.address,
                "cannot query an upstream name server, because too many sockets are open"
            );
            return ResponseCode::ServFail.into();
        };
        let result = timeout(QUERY_TIMEOUT, query_name_server(self.address, question)).await;
        let Ok(Ok(mut response)) = result else {
            debug!(
                address = %self.address,
                "a query to an upstream name server failed or timed out"
            );
            self.mark_unresponsive();
            return ResponseCode::ServFail.into();
        };
        *self.silent_since.lock() = None;

        for record in response.all_records_mut() {
            record.ttl = record.ttl.min(MAX_TTL);
        }

        // A response without records has no TTL, so it is not cached.
        let record_count = response.all_records_mut().count();
        let has_cacheable_size = (1..=MAX_RECORDS_PER_CACHED_RESPONSE).contains(&record_count);
        if response.is_success_or_nxdomain() && has_cacheable_size {
            let mut cache = self.cache.lock();
            if cache.len() >= MAX_CACHED_RESPONSES {
                cache.clear();
            }
            cache.insert(question.clone(), (Instant::now(), response.clone()));
        }
        response
    }

    /// Returns the cached response to `question`, with TTLs that are reduced by its age. Returns
    /// `None` if no response is cached, or if one of its records has expired.
    fn cached_response(&self, question: &DnsQuestion) -> Option<DnsResponse> {
        let (arrived_at, mut response) = self.cache.lock().get(question)?.clone();
        let age_seconds = u32::try_from(arrived_at.elapsed().as_secs()).ok()?;
        for record in response.all_records_mut() {
            let has_expired = age_seconds >= record.ttl.min(MAX_CACHE_AGE_SECONDS);
            if has_expired {
                return None;
            }
            record.ttl -= age_seconds;
        }
        Some(response)
    }

    /// Tests whether this name server works again after it has failed to respond. The test sends a
    /// copy of `question` in a background task, which ends within `QUERY_TIMEOUT`. Does nothing if
    /// the last failure or test was too recent.
    fn probe_if_due(self: &Arc<Self>, question: &DnsQuestion, sockets: &ClientQuota) {
        let is_due =
            self.silent_since.lock().is_some_and(|since| since.elapsed() >= PROBE_INTERVAL);
        if !is_due {
            return;
        }

        // Set `silent_since` to the current time, so that other queries do not test this server
        // again at once.
        self.mark_unresponsive();
        // Empty the cache, because a cached response would not show whether the server works again.
        self.cache.lock().clear();
        let server = self.clone();
        let question = question.clone();
        let sockets = sockets.clone();
        let probe = async move { server.query_or_use_cache(&question, &sockets).await };
        let guarded_probe = guard(Work::Request, || "trial of a name server".into(), probe);
        tokio::spawn(guarded_probe.map(drop).boxed());
    }

    fn mark_unresponsive(&self) {
        *self.silent_since.lock() = Some(Instant::now());
    }
}

#[cfg(test)]
pub(super) mod tests {
    use hickory_proto::op::{Message, MessageType};
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{Name, RData, Record, RecordType};
    use skiff_test_needs::scaled;
    use tokio::net::UdpSocket;
    use tokio::sync::watch;

    use super::*;
    use crate::dns::places::PerClientLimiter;

    /// Returns a quota that allows more sockets than any test needs.
    pub(in super::super) fn large_socket_quota() -> ClientQuota {
        PerClientLimiter::default().quota_for([10, 244, 0, 7].into())
    }

    /// Starts a fake name server that responds with the DNS response `code`. If the code is
    /// NOERROR, the server resolves every name to `address`. If the code is `None`, the server does
    /// not respond. A test can change the code through the returned sender.
    pub(in super::super) async fn start_fake_server(
        address: [u8; 4],
        code: Option<ResponseCode>,
    ) -> (Arc<UpstreamServer>, watch::Sender<Option<ResponseCode>>) {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = UpstreamServer::new(socket.local_addr().unwrap());
        let (code_tx, code_rx) = watch::channel(code);
        tokio::spawn(async move {
            let mut buffer = [0; 1500];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                let Some(code) = *code_rx.borrow() else { continue };
                let mut message = Message::from_vec(&buffer[..length]).unwrap();
                message.metadata.message_type = MessageType::Response;
                message.metadata.response_code = code;
                if code == ResponseCode::NoError {
                    let name = message.queries[0].name().clone();
                    message.answers.push(Record::from_rdata(
                        name,
                        // A local resolver gives the loopback addresses from `/etc/hosts` a TTL of
                        // 0.
                        if matches!(address, [127, 0, _, 1]) { 0 } else { 3600 },
                        RData::A(A(address.into())),
                    ));
                }
                socket.send_to(&message.to_vec().unwrap(), client).await.unwrap();
            }
        });
        (server, code_tx)
    }

    async fn resolve_example_org(servers: &[Arc<UpstreamServer>]) -> Result<String, ResponseCode> {
        let question =
            DnsQuestion::without_dnssec(Name::from_ascii("example.org.").unwrap(), RecordType::A);
        let reply = query_with_failover(servers, &question, &large_socket_quota()).await.reply;
        assert!(reply.answers.iter().all(|record| record.ttl <= MAX_TTL));
        reply.answers.first().map(|record| record.data.to_string()).ok_or(reply.code)
    }

    #[tokio::test]
    async fn only_a_failure_leads_to_the_next_server() {
        use ResponseCode::{NXDomain, NoError, Refused, ServFail};
        for (first, second, expected) in [
            (NoError, ServFail, Ok("192.0.2.1")),
            (ServFail, NoError, Ok("192.0.2.2")),
            (Refused, NoError, Ok("192.0.2.2")),
            (NXDomain, NoError, Err(NXDomain)),
            (Refused, Refused, Err(Refused)),
        ] {
            let servers = [
                start_fake_server([192, 0, 2, 1], Some(first)).await.0,
                start_fake_server([192, 0, 2, 2], Some(second)).await.0,
            ];
            assert_eq!(
                resolve_example_org(&servers).await,
                expected.map(String::from),
                "{first}, {second}"
            );
        }
    }

    #[tokio::test]
    async fn answers_are_cached_for_a_short_time_and_failures_never() {
        let (server, code_tx) =
            start_fake_server([192, 0, 2, 1], Some(ResponseCode::Refused)).await;
        let servers = [server];
        assert_eq!(resolve_example_org(&servers).await, Err(ResponseCode::Refused));
        for code in [ResponseCode::NoError, ResponseCode::NXDomain] {
            code_tx.send_replace(Some(code));
            assert_eq!(resolve_example_org(&servers).await.unwrap(), "192.0.2.1");
        }
        for entry in servers[0].cache.lock().values_mut() {
            entry.0 -= Duration::from_secs(MAX_CACHE_AGE_SECONDS.into());
        }
        assert_eq!(resolve_example_org(&servers).await, Err(ResponseCode::NXDomain));
    }

    #[tokio::test]
    async fn a_silent_server_is_left_out_until_it_answers() {
        let (first, code_tx) = start_fake_server([192, 0, 2, 1], None).await;
        let servers =
            [first, start_fake_server([192, 0, 2, 2], Some(ResponseCode::NoError)).await.0];
        assert_eq!(resolve_example_org(&servers).await.unwrap(), "192.0.2.2");
        code_tx.send_replace(Some(ResponseCode::NoError));
        assert_eq!(resolve_example_org(&servers).await.unwrap(), "192.0.2.2");
        let first_server_recovers = async {
            while resolve_example_org(&servers).await.unwrap() != "192.0.2.1" {
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(scaled(Duration::from_secs(60)), first_server_recovers).await.unwrap();
    }

    #[tokio::test]
    async fn a_client_whose_sockets_wait_for_a_silent_server_does_not_block_others() {
        let silent = [start_fake_server([192, 0, 2, 1], None).await.0];
        let healthy = [start_fake_server([192, 0, 2, 2], Some(ResponseCode::NoError)).await.0];
        let question =
            DnsQuestion::without_dnssec(Name::from_ascii("example.org.").unwrap(), RecordType::A);
        let limiter = PerClientLimiter::new(4, 1);
        let greedy = limiter.quota_for([10, 244, 0, 1].into());
        let other = limiter.quota_for([10, 244, 0, 2].into());

        let mut waiting = Box::pin(query_with_failover(&silent, &question, &greedy));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(
            query_with_failover(&healthy, &question, &greedy).await.reply.code,
            ResponseCode::ServFail
        );
        assert!(healthy[0].silent_since.lock().is_none(), "the server is not to blame");
        assert_eq!(
            query_with_failover(&healthy, &question, &other).await.reply.code,
            ResponseCode::NoError
        );
        drop(waiting);
        assert!(greedy.try_acquire().is_some(), "the socket was given back");
    }
}
