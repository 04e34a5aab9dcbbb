//! Relays queries to other name servers, with failover and a small cache.
//!
//! The servers are asked in their order, the next one as soon as the last has failed or is slow.
//! One that stayed silent goes to the end. Now and then it gets a copy of a query for which
//! nobody waits, and its first answer brings it back.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hickory_proto::op::ResponseCode;
use parking_lot::Mutex;
use skiff_panics::{Work, guard};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::exchange::{Question, Response, exchange};
use super::places::Share;

/// Time after which the next server is asked as well.
const PATIENCE: Duration = Duration::from_secs(1);
/// Time-out of one server. Clients wait for five seconds.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Least time between two trials of a silent server.
const TRIAL_PAUSE: Duration = Duration::from_secs(2);
/// Longest time in seconds for which clients keep an answer, as with kubeadm's CoreDNS.
const MAX_TTL: u32 = 30;
/// Longest time in seconds in the cache. On a new network the same address has other answers.
const CACHE_TTL: u32 = 5;
/// Responses in the cache of a server. A full cache is emptied.
const CACHED: usize = 256;
/// Records in the largest cached response.
const CACHED_RECORDS: usize = 32;

/// Asks the servers until one knows the name, or knows that it does not exist.
/// Each server that is being asked takes one of the client's `sockets`.
pub(super) async fn ask_any(
    servers: &[Arc<Server>],
    question: &Question,
    sockets: &Share,
) -> Response {
    let (silent, healthy): (Vec<_>, Vec<_>) =
        servers.iter().partition(|server| server.silent_at.lock().is_some());
    if !healthy.is_empty() {
        silent.iter().for_each(|server| server.try_again(question, sockets));
    }
    let mut order = healthy.into_iter().chain(silent);
    let mut asked = FuturesUnordered::new();
    let mut failure = Response::from(ResponseCode::ServFail);
    loop {
        let latest = order.next();
        if let Some(server) = latest {
            asked.push(server.ask(question, sockets));
        }
        tokio::select! {
            biased;
            reply = asked.next() => match reply {
                Some(reply) if reply.is_final() => return reply,
                Some(reply) => failure = reply,
                None => return failure,
            },
            () = sleep(PATIENCE) => latest.into_iter().for_each(|server| server.mark_silent()),
        }
    }
}

/// A name server with the cache of its answers.
pub(super) struct Server {
    pub(super) address: SocketAddr,
    /// Responses with the time of their arrival.
    cache: Mutex<HashMap<Question, (Instant, Response)>>,
    /// The time of its last failure or trial, unless it has answered since.
    silent_at: Mutex<Option<Instant>>,
}

impl Server {
    pub(super) fn new(address: SocketAddr) -> Arc<Self> {
        Arc::new(Self { address, cache: Mutex::default(), silent_at: Mutex::default() })
    }

    async fn ask(&self, question: &Question, sockets: &Share) -> Response {
        if let Some(response) = self.cached(question) {
            return response;
        }
        let Some(_socket) = sockets.take() else {
            debug!(address = %self.address, "too many sockets are open to ask a name server");
            return ResponseCode::ServFail.into();
        };
        let answered = timeout(TIMEOUT, exchange(self.address, question)).await;
        let Ok(Ok(mut response)) = answered else {
            debug!(address = %self.address, "a name server does not answer");
            self.mark_silent();
            return ResponseCode::ServFail.into();
        };
        *self.silent_at.lock() = None;
        response.records().for_each(|record| record.ttl = record.ttl.min(MAX_TTL));
        if response.is_final() && (1..=CACHED_RECORDS).contains(&response.records().count()) {
            let mut cache = self.cache.lock();
            if cache.len() >= CACHED {
                cache.clear();
            }
            cache.insert(question.clone(), (Instant::now(), response.clone()));
        }
        response
    }

    fn cached(&self, question: &Question) -> Option<Response> {
        let (arrived_at, mut response) = self.cache.lock().get(question)?.clone();
        let age = u32::try_from(arrived_at.elapsed().as_secs()).ok()?;
        for record in response.records() {
            record.ttl = (age < record.ttl.min(CACHE_TTL)).then(|| record.ttl - age)?;
        }
        Some(response)
    }

    /// Sends a copy of a query, if a trial is due. Its task ends within `TIMEOUT`.
    fn try_again(self: &Arc<Self>, question: &Question, sockets: &Share) {
        if self.silent_at.lock().is_none_or(|at| at.elapsed() < TRIAL_PAUSE) {
            return;
        }
        self.mark_silent();
        // A cached answer would prove nothing.
        self.cache.lock().clear();
        let server = self.clone();
        let question = question.clone();
        let sockets = sockets.clone();
        let trial = async move { server.ask(&question, &sockets).await };
        let trial = guard(Work::Request, || "trial of a name server".into(), trial);
        tokio::spawn(trial.map(drop).boxed());
    }

    fn mark_silent(&self) {
        *self.silent_at.lock() = Some(Instant::now());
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
    use crate::dns::places::Places;

    /// More sockets than any test needs.
    pub(in super::super) fn sockets() -> Share {
        Places::default().share_of([10, 244, 0, 7].into())
    }

    /// A server that gives every name this address. `None` silences it.
    pub(in super::super) async fn fake(
        address: [u8; 4],
        code: Option<ResponseCode>,
    ) -> (Arc<Server>, watch::Sender<Option<ResponseCode>>) {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let server = Server::new(socket.local_addr().unwrap());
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
                        // As from `/etc/hosts`.
                        if matches!(address, [127, 0, _, 1]) { 0 } else { 3600 },
                        RData::A(A(address.into())),
                    ));
                }
                socket.send_to(&message.to_vec().unwrap(), client).await.unwrap();
            }
        });
        (server, code_tx)
    }

    async fn resolve(servers: &[Arc<Server>]) -> Result<String, ResponseCode> {
        let question = Question::plain(Name::from_ascii("example.org.").unwrap(), RecordType::A);
        let reply = ask_any(servers, &question, &sockets()).await.reply;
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
                fake([192, 0, 2, 1], Some(first)).await.0,
                fake([192, 0, 2, 2], Some(second)).await.0,
            ];
            assert_eq!(resolve(&servers).await, expected.map(String::from), "{first}, {second}");
        }
    }

    #[tokio::test]
    async fn answers_are_cached_for_a_short_time_and_failures_never() {
        let (server, code_tx) = fake([192, 0, 2, 1], Some(ResponseCode::Refused)).await;
        let servers = [server];
        assert_eq!(resolve(&servers).await, Err(ResponseCode::Refused));
        for code in [ResponseCode::NoError, ResponseCode::NXDomain] {
            code_tx.send_replace(Some(code));
            assert_eq!(resolve(&servers).await.unwrap(), "192.0.2.1");
        }
        for entry in servers[0].cache.lock().values_mut() {
            entry.0 -= Duration::from_secs(CACHE_TTL.into());
        }
        assert_eq!(resolve(&servers).await, Err(ResponseCode::NXDomain));
    }

    #[tokio::test]
    async fn a_silent_server_is_left_out_until_it_answers() {
        let (first, code_tx) = fake([192, 0, 2, 1], None).await;
        let servers = [first, fake([192, 0, 2, 2], Some(ResponseCode::NoError)).await.0];
        assert_eq!(resolve(&servers).await.unwrap(), "192.0.2.2");
        code_tx.send_replace(Some(ResponseCode::NoError));
        assert_eq!(resolve(&servers).await.unwrap(), "192.0.2.2");
        let back = async {
            while resolve(&servers).await.unwrap() != "192.0.2.1" {
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(scaled(Duration::from_secs(60)), back).await.unwrap();
    }

    #[tokio::test]
    async fn a_client_whose_sockets_wait_for_a_silent_server_does_not_block_others() {
        let silent = [fake([192, 0, 2, 1], None).await.0];
        let healthy = [fake([192, 0, 2, 2], Some(ResponseCode::NoError)).await.0];
        let question = Question::plain(Name::from_ascii("example.org.").unwrap(), RecordType::A);
        let places = Places::new(4, 1);
        let greedy = places.share_of([10, 244, 0, 1].into());
        let other = places.share_of([10, 244, 0, 2].into());

        let mut waiting = Box::pin(ask_any(&silent, &question, &greedy));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(ask_any(&healthy, &question, &greedy).await.reply.code, ResponseCode::ServFail);
        assert!(healthy[0].silent_at.lock().is_none(), "the server is not to blame");
        assert_eq!(ask_any(&healthy, &question, &other).await.reply.code, ResponseCode::NoError);
        drop(waiting);
        assert!(greedy.take().is_some(), "the socket was given back");
    }
}
