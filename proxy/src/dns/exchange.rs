//! Sends one query to another name server, and receives the response. The query is sent over UDP,
//! and again over TCP if the response is truncated.
//!
//! Each query has its own socket and a random ID, so that a response is hard to forge.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use hickory_proto::op::{Edns, Header, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_proto::serialize::binary::BinDecodable;
use skiff_util::ip::Family;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::forward::Reply;

/// The UDP payload size in bytes that queries announce with EDNS. It is the largest size that
/// common networks deliver without fragmentation.
const MAX_UDP_PAYLOAD: u16 = 1232;
/// If no UDP datagram arrives within this time, the query is considered lost and is sent again.
const RESEND_INTERVAL: Duration = Duration::from_millis(700);

/// The parts of a DNS query that determine the response. A question is also the key in the cache of
/// responses.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct DnsQuestion {
    pub(super) name: Name,
    pub(super) kind: RecordType,
    /// Whether the client wants DNSSEC records (the DO flag).
    pub(super) dnssec_ok: bool,
    /// Whether the client asks the server to skip DNSSEC validation (the CD flag).
    pub(super) checking_disabled: bool,
}

impl DnsQuestion {
    pub(super) fn without_dnssec(name: Name, kind: RecordType) -> Self {
        Self { name, kind, dnssec_ok: false, checking_disabled: false }
    }
}

/// A DNS reply, together with the result of its DNSSEC validation.
#[derive(Clone)]
pub(super) struct DnsResponse {
    pub(super) reply: Reply,
    /// Whether the server that sent the reply has validated it with DNSSEC (the AD flag).
    pub(super) is_authentic: bool,
}

impl From<Reply> for DnsResponse {
    fn from(reply: Reply) -> Self {
        Self { reply, is_authentic: false }
    }
}

impl From<ResponseCode> for DnsResponse {
    fn from(code: ResponseCode) -> Self {
        Reply { code, ..Reply::default() }.into()
    }
}

impl DnsResponse {
    /// Returns `true` if the response reports success or a nonexistent name. In both cases, no
    /// other server needs to be asked.
    pub(super) fn is_success_or_nxdomain(&self) -> bool {
        matches!(self.reply.code, ResponseCode::NoError | ResponseCode::NXDomain)
    }

    pub(super) fn all_records_mut(&mut self) -> impl Iterator<Item = &mut Record> {
        let Reply { answers, authorities, additionals, .. } = &mut self.reply;
        answers.iter_mut().chain(authorities).chain(additionals)
    }
}

/// Sends `question` to `server`, and returns the response with all its records. This function
/// retries forever if the server is silent, so the caller must set a timeout.
pub(super) async fn query_name_server(
    server: SocketAddr,
    question: &DnsQuestion,
) -> anyhow::Result<DnsResponse> {
    let mut query = Message::query();
    query.add_query(Query::query(question.name.clone(), question.kind));
    query.queries[0].name.set_fqdn(true);
    query.metadata.recursion_desired = true;
    query.metadata.authentic_data = true;
    query.metadata.checking_disabled = question.checking_disabled;
    let edns = query.edns.insert(Edns::new());
    edns.set_max_payload(MAX_UDP_PAYLOAD).set_dnssec_ok(question.dnssec_ok);
    let mut message = send_over_udp_or_tcp(server, &query).await?;
    // Some old routers reject queries with EDNS, so repeat a rejected query without EDNS.
    if matches!(message.response_code, ResponseCode::FormErr | ResponseCode::NotImp) {
        query.edns = None;
        message = send_over_udp_or_tcp(server, &query).await?;
    }
    let Message { metadata, answers, authorities, additionals, .. } = message;
    let code = metadata.response_code;
    let authoritative = metadata.authoritative;
    let reply = Reply { code, authoritative, answers, authorities, additionals };
    Ok(DnsResponse { reply, is_authentic: metadata.authentic_data })
}

/// Parses `bytes` as a DNS message. Returns `None` unless the message is a response to `query`.
fn parse_response_to(query: &Message, bytes: &[u8]) -> Option<Message> {
    let message = Message::from_vec(bytes).ok()?;
    if message.id != query.id || message.message_type != MessageType::Response {
        return None;
    }

    // A DNS response must repeat the name and record type that the query asked for. Only a response
    // that rejects the query may leave them out.
    let is_rejection =
        !matches!(message.response_code, ResponseCode::NoError | ResponseCode::NXDomain);
    let is_rejection_without_question = is_rejection && message.queries.is_empty();
    let matches_query = is_rejection_without_question || message.queries == query.queries;
    matches_query.then_some(message)
}

/// Sends `query` over UDP until a matching response arrives. If that response is truncated, the
/// query is repeated over TCP.
async fn send_over_udp_or_tcp(server: SocketAddr, query: &Message) -> anyhow::Result<Message> {
    let bytes = query.to_vec()?;
    let mut buffer = vec![0; 4096];
    let socket = UdpSocket::bind((Family::of(server.ip()).unspecified(), 0)).await?;
    socket.connect(server).await?;
    socket.send(&bytes).await?;

    loop {
        let Ok(length) = timeout(RESEND_INTERVAL, socket.recv(&mut buffer)).await else {
            socket.send(&bytes).await?;
            continue;
        };
        let datagram = &buffer[..length?];

        // Either the server has truncated the response, or the response may not fit the buffer.
        let is_truncated =
            Header::from_bytes(datagram).is_ok_and(|header| header.metadata.truncation);
        let fills_buffer = datagram.len() == buffer.len();
        if is_truncated || fills_buffer {
            break;
        }

        // Datagrams that do not match the query are ignored.
        if let Some(message) = parse_response_to(query, datagram) {
            return Ok(message);
        }
    }

    // Close the UDP socket before opening the TCP connection. The number of sockets is limited, and
    // the caller has a permit for only one.
    drop(socket);

    // Over TCP, each message begins with its length in two bytes.
    let mut stream = TcpStream::connect(server).await?;
    let length_prefix = u16::try_from(bytes.len())?.to_be_bytes();
    stream.write_all(&[&length_prefix[..], &bytes].concat()).await?;
    let response_length = stream.read_u16().await?;
    buffer.resize(response_length.into(), 0);
    stream.read_exact(&mut buffer).await?;
    parse_response_to(query, &buffer)
        .context("the name server's response over TCP does not match the query")
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::RData;
    use hickory_proto::rr::rdata::{A, CNAME, NULL};

    use super::*;

    #[tokio::test]
    async fn a_response_arrives_whole_after_loss_forgery_and_truncation() {
        let bind = |_| crate::dns::bind_udp_and_tcp(([127, 0, 0, 1], 0).into()).ok();
        let (udp, tcp, address) = (0..9).find_map(bind).unwrap();
        let name = Name::from_ascii("_sip._tcp.example.onion.").unwrap();
        let signature = RData::Unknown { code: RecordType::RRSIG, rdata: NULL::with(vec![7; 99]) };
        let sections =
            [RData::CNAME(CNAME(name.base_name())), signature, RData::A(A::new(192, 0, 2, 1))]
                .map(|data| vec![Record::from_rdata(name.clone(), 9, data)]);
        let serve = async {
            let mut buffer = [0; 512];
            udp.recv(&mut buffer).await.unwrap();
            let (length, client) = udp.recv_from(&mut buffer).await.unwrap();
            let mut message = Message::from_vec(&buffer[..length]).unwrap();
            assert!(message.edns.as_ref().unwrap().flags().dnssec_ok && message.checking_disabled);
            message.metadata.message_type = MessageType::Response;
            let [mut other_id, mut other_name, mut without_question, mut truncated] =
                [(); 4].map(|()| message.clone());
            other_id.metadata.id ^= 1;
            other_name.queries[0].set_name(Name::root());
            without_question.queries.clear();
            truncated.metadata.truncation = true;
            for datagram in [other_id, other_name, without_question, truncated] {
                udp.send_to(&datagram.to_vec().unwrap(), client).await.unwrap();
            }
            let mut stream = tcp.accept().await.unwrap().0;
            stream.read_exact(&mut buffer[..length + 2]).await.unwrap();
            message.metadata.response_code = ResponseCode::NXDomain;
            [message.answers, message.authorities, message.additionals] = sections.clone();
            let bytes = message.to_vec().unwrap();
            stream.write_u16(bytes.len().try_into().unwrap()).await.unwrap();
            stream.write_all(&bytes).await.unwrap();
        };
        let question =
            DnsQuestion { name, kind: RecordType::SRV, dnssec_ok: true, checking_disabled: true };
        let ask = async {
            let DnsResponse { reply, is_authentic } =
                query_name_server(address, &question).await.unwrap();
            assert_eq!((reply.code, is_authentic), (ResponseCode::NXDomain, true));
            assert_eq!([reply.answers, reply.authorities, reply.additionals], sections);
        };
        tokio::join!(serve, ask);
    }
}
