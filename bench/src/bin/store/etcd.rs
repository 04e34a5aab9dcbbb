//! Starts Debian's etcd, and calls it with a minimal gRPC client.
//!
//! A unary gRPC call is one HTTP/2 request whose body is a length followed by a message. So `hyper`
//! and a few `prost` messages are enough. A generated client would need the Protobuf compiler on
//! every build machine.
//!
//! Ten clients share each connection, as they do in etcd's own benchmark.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::load::{self, Client, Measured, PREFIX, Row, Watch};

const CLIENTS_PER_CONNECTION: usize = 10;
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The message `etcdserverpb.PutRequest`, with only the fields that the benchmark uses. The other
/// messages in this file also omit their unused fields.
#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// A request to read one key from etcd. By default the read is linearizable, which means that it
/// sees all completed writes.
#[derive(Clone, PartialEq, Message)]
struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    #[prost(int64, tag = "4")]
    count: i64,
}

#[derive(Clone, PartialEq, Message)]
struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create: Option<WatchCreateRequest>,
}

#[derive(Clone, PartialEq, Message)]
struct WatchCreateRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    range_end: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct WatchResponse {
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(message, repeated, tag = "11")]
    events: Vec<EmptyMessage>,
}

/// A Protobuf message without fields. Decoding a message as this type ignores all of its fields.
#[derive(Clone, PartialEq, Message)]
struct EmptyMessage {}

#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// A gRPC client with one HTTP/2 connection to etcd. All clones of the client share this
/// connection.
#[derive(Clone)]
struct EtcdClient {
    connection: SendRequest<Full<Bytes>>,
    authority: String,
}

impl EtcdClient {
    async fn connect(address: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (connection, driver) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(1 << 20)
            .initial_connection_window_size(8 << 20)
            .handshake(TokioIo::new(stream))
            .await?;
        // This task drives the connection, and exits when the connection closes. Its errors can be
        // ignored, because the requests then fail too.
        tokio::spawn(driver);
        Ok(Self { connection, authority: address.to_owned() })
    }

    /// Sends one message to the gRPC method `path`, such as `KV/Put`. Returns the HTTP response
    /// without reading its body.
    async fn send_grpc_request(
        &mut self,
        path: &str,
        message: &impl Message,
    ) -> anyhow::Result<http::Response<Incoming>> {
        // A gRPC frame has one byte for the compression flag (0 means uncompressed), four bytes for
        // the length, and then the message.
        let mut body = BytesMut::with_capacity(5 + message.encoded_len());
        body.put_u8(0);
        body.put_u32(message.encoded_len() as u32);
        message.encode(&mut body)?;
        let request = http::Request::post(format!("http://{}/etcdserverpb.{path}", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::new(body.freeze()))?;
        self.connection.ready().await?;
        Ok(self.connection.send_request(request).await?)
    }

    /// Makes a unary gRPC call, which sends one message and returns the one message of the
    /// response.
    async fn call_unary<A: Message + Default>(
        &mut self,
        path: &str,
        message: &impl Message,
    ) -> anyhow::Result<A> {
        let response = self.send_grpc_request(path, message).await?;
        // The gRPC status is normally in the trailers. An error response without a body has the
        // status in its headers instead.
        let header_status = response.headers().get("grpc-status").cloned();
        let body = response.into_body().collect().await?;
        let trailer_status =
            body.trailers().and_then(|trailers| trailers.get("grpc-status")).cloned();
        match trailer_status.or(header_status) {
            Some(status) if status == "0" => {
                let mut received = BytesMut::from(&*body.to_bytes());
                take_grpc_message(&mut received)?.context("etcd's response contains no message")
            }
            status => bail!("etcd rejected the call {path} with gRPC status {status:?}"),
        }
    }
}

/// Removes the first gRPC message from `received`, and decodes it. Returns `None` if the message
/// has not arrived completely yet.
fn take_grpc_message<A: Message + Default>(received: &mut BytesMut) -> anyhow::Result<Option<A>> {
    // The frame's header has five bytes: the compression flag, and a big-endian length.
    let Some(length_bytes) = received.get(1..5) else { return Ok(None) };
    let message_length =
        length_bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
    let frame_length = 5 + message_length;
    if received.len() < frame_length {
        return Ok(None);
    }
    let mut message = received.split_to(frame_length);
    message.advance(5);
    Ok(Some(A::decode(message)?))
}

impl Client for EtcdClient {
    type Watch = EtcdWatch;

    async fn write(&mut self, key: String, value: Vec<u8>) -> anyhow::Result<()> {
        let put = PutRequest { key: key.into_bytes(), value };
        self.call_unary::<EmptyMessage>("KV/Put", &put).await?;
        Ok(())
    }

    async fn read(&mut self, key: String) -> anyhow::Result<()> {
        let range = RangeRequest { key: key.clone().into_bytes() };
        let response: RangeResponse = self.call_unary("KV/Range", &range).await?;
        ensure!(response.count == 1, "the key {key} does not exist in etcd");
        Ok(())
    }

    async fn watch(&mut self) -> anyhow::Result<EtcdWatch> {
        // etcd needs the first key after the watched range. That key is the prefix with its last
        // byte incremented by one.
        let mut range_end = PREFIX.as_bytes().to_vec();
        *range_end.last_mut().context("cannot watch the keys, because their prefix is empty")? += 1;
        let create = WatchCreateRequest { key: PREFIX.into(), range_end };
        let response =
            self.send_grpc_request("Watch/Watch", &WatchRequest { create: Some(create) }).await?;
        let mut watch = EtcdWatch { body: response.into_body(), received: BytesMut::new() };
        ensure!(
            watch.next_response().await?.created,
            "etcd did not confirm the creation of a watch"
        );
        Ok(watch)
    }
}

/// The stream of responses that etcd sends for one watch request.
struct EtcdWatch {
    body: Incoming,
    received: BytesMut,
}

impl EtcdWatch {
    async fn next_response(&mut self) -> anyhow::Result<WatchResponse> {
        loop {
            if let Some(response) = take_grpc_message::<WatchResponse>(&mut self.received)? {
                ensure!(!response.canceled, "etcd cancelled a watch during the measurement");
                return Ok(response);
            }
            let frame =
                self.body.frame().await.context(
                    "etcd closed the response stream of a watch during the measurement",
                )??;
            self.received.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
        }
    }
}

impl Watch for EtcdWatch {
    async fn next(&mut self) -> anyhow::Result<u64> {
        Ok(self.next_response().await?.events.len() as u64)
    }
}

/// Starts an etcd cluster with its data in `dir`, measures the workload that `row` describes, and
/// stops the cluster.
pub(crate) async fn measure_etcd(etcd: &Path, dir: &Path, row: Row) -> anyhow::Result<Measured> {
    let address = || format!("127.0.0.1:{}", skiff_tests::free_port());
    let addresses: Vec<_> = (0..row.members).map(|_| (address(), address())).collect();
    let mut group = Vec::new();
    for number in 0..row.members {
        group.push((
            start_etcd_member(etcd, dir, &addresses, number)?,
            addresses[number].0.as_str(),
        ));
    }
    let measured = run_load_on_leader(&mut group, row).await;
    for (mut server, _) in group {
        server.kill().await.context("cannot stop etcd")?;
    }
    measured
}

/// Waits until all etcd members are ready, and measures the workload with clients of the leader.
/// `group` contains the process and the client address of each member.
async fn run_load_on_leader(group: &mut [(Child, &str)], row: Row) -> anyhow::Result<Measured> {
    let mut leader = None;
    for (number, (server, address)) in group.iter_mut().enumerate() {
        if wait_for_member_and_check_leader(server, address).await? {
            leader = Some(number);
        }
    }
    // The load generator expects the leader's process first.
    group.swap(0, leader.context("etcd has no leader")?);
    let mut connections = Vec::new();
    for _ in 0..row.clients.max(row.watchers).div_ceil(CLIENTS_PER_CONNECTION) {
        connections.push(EtcdClient::connect(group[0].1).await?);
    }
    let pids = group.iter().map(|(server, _)| {
        server.id().context("an etcd process exited before the measurement began")
    });
    let pids = pids.collect::<anyhow::Result<Vec<_>>>()?;
    let clients = connections.iter().cycle().take(row.clients).cloned().collect();
    load::measure_workload(clients, row, &pids).await
}

/// Starts the etcd member with the index `number`. `addresses` contains two addresses for each
/// member: the first for clients, and the second for the other members.
fn start_etcd_member(
    etcd: &Path,
    dir: &Path,
    addresses: &[(String, String)],
    number: usize,
) -> anyhow::Result<Child> {
    let name = |number: usize| format!("bench-{number}");
    let (client, peer) = &addresses[number];
    let client = format!("http://{client}");
    let peer = format!("http://{peer}");
    let group: Vec<String> = (addresses.iter().enumerate())
        .map(|(number, (_, peer))| format!("{}=http://{peer}", name(number)))
        .collect();
    Command::new(etcd)
        .args(["--name", &name(number), "--log-level", "error", "--data-dir"])
        .arg(dir.join(format!("etcd-{number}")))
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &group.join(",")])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| {
            format!("cannot start {}; etcd is in the Debian package etcd-server", etcd.display())
        })
}

/// Waits until the etcd member accepts a write. Returns true if this member is the leader.
async fn wait_for_member_and_check_leader(
    server: &mut Child,
    address: &str,
) -> anyhow::Result<bool> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        if let Some(status) = server.try_wait()? {
            bail!("etcd exited during its start: {status}");
        }
        let attempt = async {
            let mut client = EtcdClient::connect(address).await?;
            client.write("ready".into(), Vec::new()).await?;
            let status: StatusResponse =
                client.call_unary("Maintenance/Status", &EmptyMessage {}).await?;
            let header = status.header.context("etcd's status response has no header")?;
            anyhow::Ok(status.leader == header.member_id)
        };
        match attempt.await {
            Ok(is_leader) => return Ok(is_leader),
            Err(error) => {
                ensure!(Instant::now() < deadline, "etcd did not become ready in time: {error:#}")
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_taken_when_complete() {
        let range = RangeResponse { count: 300 }.encode_to_vec();
        let mut encoded = BytesMut::new();
        for _ in 0..2 {
            encoded.put_u8(0);
            encoded.put_u32(range.len() as u32);
            encoded.extend_from_slice(&range);
        }
        let mut received = BytesMut::new();
        let mut counts = Vec::new();
        for byte in encoded {
            received.put_u8(byte);
            counts.extend(
                take_grpc_message::<RangeResponse>(&mut received).unwrap().map(|range| range.count),
            );
        }
        assert_eq!((counts, received.len()), (vec![300, 300], 0));
    }
}
