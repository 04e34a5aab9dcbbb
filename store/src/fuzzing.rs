//! The entry point for fuzzing the decoders of records. Records come from the disk, a backup or
//! another member.
//!
//! This module adds a valid checksum to each input, so that the input reaches the decoder. That is
//! realistic, because a faulty or newer member can send an invalid record with a valid checksum.

use crate::encryption::Cipher;
use crate::members::MembershipProposal;
use crate::messages::peer::PeerMessage;
use crate::wire::{self, Kind};

/// A fuzz target, which checks that no input makes the store's record decoders panic. The first
/// byte of `data` selects the record's type, and the other bytes are the record's body.
pub fn record(data: &[u8]) {
    let [kind, body @ ..] = data else { return };
    let Ok(cipher) = Cipher::new(&[7; 32]) else { return };
    let framed = |kind| wire::frame(kind, |out| out.extend_from_slice(body));
    match kind % 6 {
        0 => drop(wire::decode_batch(&framed(Kind::Batch), &cipher)),
        1 => drop(wire::decode_entry(&framed(Kind::Entry), &cipher)),
        2 => drop(wire::decode_event(&framed(Kind::Event), &cipher)),
        3 => drop(wire::decode_etcd_value("key", &framed(Kind::Draft), &cipher)),
        4 => drop(MembershipProposal::decode(&framed(Kind::Change))),
        _ => {
            if let Ok(message) = PeerMessage::decode(&framed(Kind::Peer)) {
                let decoded_again = PeerMessage::decode(&message.encode());
                assert!(
                    decoded_again.is_ok(),
                    "a decoded message cannot be decoded again after it was encoded"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn records(kind: u8, numbers in proptest::collection::vec(0_u32..5, 0..12), bytes: Vec<u8>) {
            // Start the input with small numbers, because the decoders accept those as counts,
            // lengths and tags.
            let body: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
            super::record(&[&[kind], &body[..], &bytes[..]].concat());
        }
    }
}
