//! Small TCP and UDP servers and clients for the connectivity tests. A server responds with its
//! pod's name and the client's address. A client must run on a thread in the network namespace from
//! which the connection should come.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use skiff_tests::{Sandbox, scaled};
use tokio::io::AsyncWriteExt;
use tokio::runtime::Runtime;

pub(crate) const PORT: u16 = 8080;

/// The timeout of one attempt to connect or to read. Callers repeat an attempt that fails.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// Starts a TCP and a UDP server in each pod. The servers run until the returned runtime is
/// dropped.
pub(crate) fn start_servers<'a>(
    pods: impl Iterator<Item = (&'static str, &'a Sandbox)>,
) -> Runtime {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    for (name, pod) in pods {
        let bind = async {
            let tcp = tokio::net::TcpListener::bind(("::", PORT)).await.unwrap();
            (tcp, tokio::net::UdpSocket::bind(("::", PORT)).await.unwrap())
        };
        let (tcp, udp) = pod.run(|| runtime.block_on(bind));
        let answer = move |client: SocketAddr| format!("{name} {}", client.ip().to_canonical());
        runtime.spawn(async move {
            while let Ok((mut stream, client)) = tcp.accept().await {
                // The response is padded to fill whole packets, so that a wrong MTU makes the test
                // fail. A write error is ignored, because the client reports the failure.
                let _ = stream.write_all(format!("{:4000}", answer(client)).as_bytes()).await;
            }
        });
        runtime.spawn(async move {
            while let Ok((_, client)) = udp.recv_from(&mut [0]).await {
                let _ = udp.send_to(answer(client).as_bytes(), client).await;
            }
        });
    }
    runtime
}

pub(crate) fn query_tcp(to: SocketAddr) -> io::Result<String> {
    send_tcp_request(to, "")
}

pub(crate) fn send_tcp_request(to: SocketAddr, text: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&to, scaled(ATTEMPT_TIMEOUT))?;
    stream.set_read_timeout(Some(scaled(ATTEMPT_TIMEOUT)))?;
    stream.write_all(text.as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.trim_end().to_owned())
}

pub(crate) fn query_udp(to: SocketAddr) -> io::Result<String> {
    Ok(String::from_utf8(send_and_receive(&udp_client(to)?, b"?")?).unwrap())
}

pub(crate) fn udp_client(to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.set_read_timeout(Some(scaled(ATTEMPT_TIMEOUT)))?;
    socket.connect(to)?;
    Ok(socket)
}

pub(crate) fn send_and_receive(socket: &UdpSocket, question: &[u8]) -> io::Result<Vec<u8>> {
    socket.send(question)?;
    let mut answer = [0; 1500];
    let length = socket.recv(&mut answer)?;
    Ok(answer[..length].to_vec())
}

/// Sends a DNS query to `server`, and returns the data of each record in the response.
pub(crate) fn resolve(server: IpAddr, name: Name, kind: RecordType) -> io::Result<Vec<String>> {
    let mut question = Message::new(7, MessageType::Query, OpCode::Query);
    question.add_query(Query::query(name, kind));
    let answer = send_and_receive(&udp_client((server, 53).into())?, &question.to_vec().unwrap())?;
    let answer = Message::from_vec(&answer).unwrap();
    Ok(answer.answers.iter().map(|record| record.data.to_string()).collect())
}
