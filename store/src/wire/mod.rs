//! Binary encoding of transactions in log entries, of entries and events on
//! disk, and of messages between members.
//!
//! Everything on disk is a *frame*: a version byte, a kind byte, the body, and
//! a CRC-32 over all of it. Numbers are little-endian. Texts and byte strings
//! have a 32-bit length, which is checked against the remaining bytes before
//! memory is allocated, so a damaged frame causes an error and never a large
//! allocation. Values marked `encrypted` are encrypted inside the body.
//!
//! A log entry holds one *batch*: all transactions that were waiting when it
//! was created. The proposer's number in it identifies the requests to answer
//! when the batch is applied.
//!
//! `frame` has the common frame of all records; `txn` encodes batches, `entry`
//! stored entries and events.

mod frame;

mod entry;
mod txn;

pub(crate) use entry::{
    decode_draft, decode_entry, decode_event, decode_plain_entry, encode_draft, encode_entry,
    encode_event, entry_frame_len,
};
pub(crate) use frame::{
    Kind, Reader, WireError, frame, open_frame, put_bytes, put_u32, put_u64, put_u128,
};
pub(crate) use txn::{decode_batch, decode_txn, encode_batch, encode_txn};
