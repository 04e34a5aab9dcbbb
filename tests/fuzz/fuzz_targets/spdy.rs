#![cfg_attr(not(test), no_main)]

use bytes::BytesMut;
use skiff_agent::server::spdy::frame::{self, Frame};
use skiff_agent::server::spdy::headers::Decoder;

// The input is the SPDY data that an older kubectl sends on a connection for exec, attach or
// port-forward.
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut buffer = BytesMut::from(data);
    let mut headers = Decoder::default();
    while let Ok(Some(frame)) = frame::decode(&mut buffer) {
        if let Frame::SynStream { block, .. } = frame
            && headers.decode(&block).is_err()
        {
            return;
        }
    }
});
