#![cfg_attr(not(test), no_main)]

use hickory_proto::op::Message;
use hickory_proto::serialize::binary::{BinDecodable, BinEncodable};
use skiff_proxy::dns::answer::{Zone, answer};
use skiff_proxy::view::View;

// The input is a packet that a pod sends to the cluster's DNS server.
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Ok(message) = Message::from_bytes(data) else { return };
    let range = |first| ipnet::IpNet::new_assert([10, first, 0, 0].into(), 16).into();
    let zone = Zone::new("cluster.local", [10, 96, 0, 10].into(), range(244), range(96));
    for query in &message.queries {
        let _ = answer(query.name(), query.query_type(), &zone, &View::default());
    }
    let _ = message.to_bytes();
});
