//! Validates DNS requests and sends responses. A response is shortened to the size that the client
//! accepts.

use hickory_proto::op::{Edns, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Record, RecordType};
use hickory_proto::serialize::binary::BinEncoder;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{Request, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use skiff_client::chain;
use tracing::warn;

use super::exchange::{DnsQuestion, DnsResponse};
use super::forward::Reply;

/// The largest UDP response in bytes that the server sends. The limit is high because fragmentation
/// is harmless within a node. Also, clients such as HAProxy request large datagrams instead of
/// retrying over TCP.
const MAX_PAYLOAD: u16 = 65_507;

/// The number of bytes that an EDNS record without options adds to a response.
const EDNS_BYTES: u16 = 11;

/// An empty list for the separate SOA argument of hickory's response builder. SOA records are
/// already part of the authority section.
const NO_SOA: [&Record; 0] = [];

/// Returns the question in a DNS request. If the request is invalid or unsupported, the error is
/// the response code that rejects the request.
pub(super) fn parse_question(request: &Request) -> Result<DnsQuestion, ResponseCode> {
    if request.metadata.op_code != OpCode::Query {
        return Err(ResponseCode::NotImp);
    }
    if request.version() != 0 {
        return Err(ResponseCode::BADVERS);
    }
    let request_info = request.request_info().map_err(|_| ResponseCode::FormErr)?;
    let query = request_info.query.original();
    let is_zone_transfer = matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR);
    if is_zone_transfer || query.query_class() != DNSClass::IN {
        return Err(ResponseCode::Refused);
    }
    let name = query.name().clone();
    let kind = query.query_type();
    let checking_disabled = request.metadata.checking_disabled;
    Ok(DnsQuestion { name, kind, dnssec_ok: wants_dnssec(request), checking_disabled })
}

fn wants_dnssec(request: &Request) -> bool {
    request.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok)
}

/// Sends the response to `request`. Records that exceed the client's size limit are left out, and
/// the response is then marked as truncated.
pub(super) async fn send_response_within_limit(
    request: &Request,
    DnsResponse { mut reply, is_authentic }: DnsResponse,
    mut responses: impl ResponseHandler,
) -> ResponseInfo {
    let mut metadata = Metadata::response_from_request(&request.metadata);
    metadata.response_code = reply.code;
    metadata.authoritative = reply.authoritative;
    metadata.recursion_available = true;
    metadata.authentic_data =
        is_authentic && (request.metadata.authentic_data || wants_dnssec(request));
    // Find out how many bytes are available. If the request uses EDNS, the response needs an EDNS
    // record too.
    let max_udp_payload = request.max_payload().min(MAX_PAYLOAD);
    let mut available_bytes =
        if request.protocol() == Protocol::Udp { max_udp_payload } else { u16::MAX };
    let mut edns = Edns::new();
    edns.set_max_payload(max_udp_payload).set_dnssec_ok(wants_dnssec(request));
    let mut builder = MessageResponseBuilder::from_message_request(request);
    if request.edns.is_some() {
        builder.edns(&edns);
        available_bytes -= EDNS_BYTES;
    }
    metadata.truncation = remove_records_beyond_limit(&mut reply, request, available_bytes);
    let response =
        builder.build(metadata, &reply.answers, &reply.authorities, NO_SOA, &reply.additionals);
    responses.send_response(response).await.unwrap_or_else(|err| {
        warn!(
            error = chain(&err),
            client = %request.src(),
            "cannot send a DNS response to the client"
        );
        hickory_proto::op::Header { metadata, counts: Default::default() }.into()
    })
}

/// Removes the records of `reply` that do not fit into `available_bytes`. Returns `true` if the
/// response must be marked as truncated.
///
/// Without this step, the hickory library would send an incomplete record and leave out the EDNS
/// record.
fn remove_records_beyond_limit(reply: &mut Reply, request: &Request, available_bytes: u16) -> bool {
    // Encode the response once as a trial, to find out how many records fit.
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(available_bytes);
    let metadata = Metadata::response_from_request(&request.metadata);
    let trial = MessageResponseBuilder::from_message_request(request)
        .build(metadata, &reply.answers, &reply.authorities, NO_SOA, &reply.additionals)
        .destructive_emit(&mut encoder);
    // If the response cannot be encoded, leave its records unchanged. Encoding will fail again when
    // the response is sent, and the client then gets SERVFAIL.
    let Ok(fitted) = trial else { return false };
    reply.answers.truncate(fitted.counts().answers.into());
    reply.authorities.truncate(fitted.counts().authorities.into());
    reply.additionals.truncate(fitted.counts().additionals.into());
    fitted.truncation
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use hickory_proto::op::{Message, MessageType, Query};
    use hickory_proto::rr::rdata::A;
    use hickory_proto::rr::{Name, RData};
    use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
    use hickory_server::net::BufDnsStreamHandle;
    use hickory_server::server::ResponseHandle;

    use super::*;

    fn service_name() -> Name {
        Name::from_ascii("db.shop.svc.cluster.local.").unwrap()
    }

    fn modified_request(protocol: Protocol, change: impl FnOnce(&mut Message)) -> Request {
        let mut message = Message::new(1, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(service_name(), RecordType::A));
        change(&mut message);
        Request::from_bytes(message.to_vec().unwrap(), ([127, 0, 0, 1], 1).into(), protocol)
            .unwrap()
    }

    #[test]
    fn only_plain_queries_are_answered() {
        let code = |change: fn(&mut Message)| {
            parse_question(&modified_request(Protocol::Udp, change)).err()
        };
        assert_eq!(code(|_| {}), None);
        assert_eq!(
            code(|message| message.metadata.op_code = OpCode::Update),
            Some(ResponseCode::NotImp)
        );
        assert_eq!(
            code(|message| _ = message.edns.insert(Edns::new()).set_version(1)),
            Some(ResponseCode::BADVERS)
        );
        assert_eq!(
            code(|message| message.queries[0] = Query::query(service_name(), RecordType::AXFR)),
            Some(ResponseCode::Refused)
        );
    }

    #[tokio::test]
    async fn a_response_has_the_whole_records_that_the_client_accepts() {
        for (protocol, payload, min_answers) in [
            (Protocol::Udp, None, 25),
            (Protocol::Udp, Some(512), 25),
            (Protocol::Udp, Some(8192), 100),
            (Protocol::Tcp, Some(512), 100),
        ] {
            let edns = payload.map(|size| Edns::new().set_max_payload(size).clone());
            let request = modified_request(protocol, |message| message.edns = edns);
            let record =
                |last| Record::from_rdata(service_name(), 5, RData::A(A::new(10, 244, 0, last)));
            let reply = Reply { answers: (0..100).map(record).collect(), ..Reply::default() };
            let (sent_tx, mut sent_rx) = BufDnsStreamHandle::new(request.src());
            send_response_within_limit(
                &request,
                reply.into(),
                ResponseHandle::new(request.src(), sent_tx, protocol),
            )
            .await;
            let sent = sent_rx.next().await.unwrap();
            let mut decoder = BinDecoder::new(sent.bytes());
            let message = Message::read(&mut decoder).unwrap();
            assert!(message.answers.len() >= min_answers, "{protocol} {payload:?}");
            assert_eq!(message.metadata.truncation, min_answers < 100);
            assert_eq!(message.edns.is_some(), payload.is_some());
            assert!(decoder.is_empty(), "trailing bytes");
        }
    }
}
