//! Entry point for fuzzing: records from disk, a backup or a peer.
//!
//! Checksums are added here, so that inputs get past them: a record with a right
//! checksum may still come from a broken or newer member.

use crate::encryption::Cipher;
use crate::members::Proposal;
use crate::messages::peer::PeerMessage;
use crate::wire::{self, Kind};

/// The body of one record. The first byte selects its type.
pub fn record(data: &[u8]) {
    let [kind, body @ ..] = data else { return };
    let Ok(cipher) = Cipher::new(&[7; 32]) else { return };
    let framed = |kind| wire::frame(kind, |out| out.extend_from_slice(body));
    match kind % 6 {
        0 => drop(wire::decode_batch(&framed(Kind::Batch), &cipher)),
        1 => drop(wire::decode_entry(&framed(Kind::Entry), &cipher)),
        2 => drop(wire::decode_event(&framed(Kind::Event), &cipher)),
        3 => drop(wire::decode_draft("key", &framed(Kind::Draft), &cipher)),
        4 => drop(Proposal::decode(&framed(Kind::Change))),
        _ => {
            if let Ok(message) = PeerMessage::decode(&framed(Kind::Peer)) {
                let decoded_again = PeerMessage::decode(&message.encode());
                assert!(decoded_again.is_ok(), "a message that was read is not read again");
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
            // Small numbers are counts, lengths and tags that a reader believes.
            let body: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
            super::record(&[&[kind], &body[..], &bytes[..]].concat());
        }
    }
}
