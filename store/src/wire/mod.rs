//! Defines the store's binary format: for transactions in log entries, for entries and events on
//! disk, and for messages between members.
//!
//! Every record on disk is a *frame*. A frame consists of a version byte, a kind byte, the body,
//! and a CRC-32 of all these. Numbers are little-endian. Texts and byte strings are prefixed with a
//! 32-bit length. That length is compared with the remaining bytes before memory is allocated. So a
//! damaged frame causes an error, and never a large allocation. Values marked `encrypted` are
//! encrypted inside the body.
//!
//! A log entry contains one *batch*, which consists of all transactions that were waiting when the
//! entry was created. The batch also has a number from its proposer. When the batch is applied, the
//! proposer uses that number to find the requests that wait for a response.
//!
//! The module `frame` defines the frame that all records share. The module `txn` encodes batches,
//! and the module `entry` encodes stored entries and events.

mod frame;

mod entry;
mod txn;

pub(crate) use entry::{
    decode_entry, decode_etcd_value, decode_event, decode_raw_entry, encode_entry,
    encode_etcd_value, encode_event, entry_frame_len,
};
pub(crate) use frame::{
    Kind, Reader, WireError, frame, put_bytes, put_u32, put_u64, put_u128,
    verify_frame_and_read_body,
};
pub(crate) use txn::{decode_batch, decode_txn, encode_batch, encode_txn};
