//! Defines and encodes the messages between members. Besides Raft's own messages, there are
//! messages that forward proposals and transfer snapshots.
//!
//! Raft's types are encoded field by field, so that the Protobuf library never parses bytes from
//! another machine.

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType, Snapshot};

use crate::log::LogPosition;
use crate::members::{Members, Refusal};
use crate::wire::{
    Kind, Reader, WireError, frame, put_bytes, put_u32, put_u64, verify_frame_and_read_body,
};

/// A message from one member to another.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum PeerMessage {
    /// A message of the Raft protocol. Raft's snapshot message contains only a summary of the
    /// state, and not the data.
    Raft(Box<Message>),
    /// A proposal that a follower forwards to the leader.
    Forward(Forward),
    /// The leader's response that it has refused a forwarded membership change.
    Refused { seq: u64, refusal: Refusal },
    /// Requests the next chunk of a snapshot. The chunk begins after the key `after`, or at the
    /// first key if `after` is `None`.
    Pull { position: LogPosition, after: Option<String> },
    /// A chunk of a snapshot, in response to a `Pull`. `records` contains encoded entries in key
    /// order, or is `None` if the leader no longer has the snapshot.
    Chunk { position: LogPosition, after: Option<String>, records: Option<Vec<Bytes>>, last: bool },
    /// Asks whether the sender, which has no leader, still belongs to the
    /// group.
    MembershipQuery,
    /// Tells the receiver that it was removed from the group. The sender has applied the log up to
    /// `position`.
    Removed { position: LogPosition },
}

/// A proposal forwarded to the leader.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Forward {
    /// The follower has sent this proposal for this Raft term. Only the leader of that term may
    /// append it to the log. So if the log reaches a later term without the proposal, the follower
    /// can safely send it again.
    pub(crate) term: u64,
    /// A random number that identifies the sender's process. Together with the increasing `number`,
    /// it identifies this message, so that a repeated message is not proposed twice.
    pub(crate) run: u64,
    pub(crate) number: u64,
    /// The sequence number that the sender's process gave to the batch or the membership change.
    pub(crate) seq: u64,
    pub(crate) payload: ProposalPayload,
}

/// The content of a proposal, which is either transactions or a membership change.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ProposalPayload {
    /// An encoded batch of transactions.
    Batch(Bytes),
    /// An encoded membership change; see `MembershipProposal` in the module `members`.
    Change(Bytes),
}

impl PeerMessage {
    /// Encodes the message as a frame with a checksum.
    pub(crate) fn encode(&self) -> Vec<u8> {
        frame(Kind::Peer, |out| match self {
            Self::Raft(message) => {
                out.push(1);
                put_raft_message(out, message);
            }
            Self::Forward(forward) => {
                out.push(2);
                for number in [forward.term, forward.run, forward.number, forward.seq] {
                    put_u64(out, number);
                }
                let (tag, data) = match &forward.payload {
                    ProposalPayload::Batch(data) => (1, data),
                    ProposalPayload::Change(data) => (2, data),
                };
                out.push(tag);
                put_bytes(out, data);
            }
            Self::Refused { seq, refusal } => {
                out.push(3);
                put_u64(out, *seq);
                put_bytes(out, refusal.why.as_bytes());
                out.push(u8::from(refusal.is_transient));
            }
            Self::Pull { position, after } => {
                out.push(4);
                put_position(out, *position);
                put_optional_text(out, after.as_deref());
            }
            Self::Chunk { position, after, records, last } => {
                out.push(5);
                put_position(out, *position);
                put_optional_text(out, after.as_deref());
                out.push(u8::from(records.is_some()));
                let records = records.as_deref().unwrap_or_default();
                put_u32(out, records.len() as u32);
                records.iter().for_each(|record| put_bytes(out, record));
                out.push(u8::from(*last));
            }
            Self::MembershipQuery => out.push(6),
            Self::Removed { position } => {
                out.push(7);
                put_position(out, *position);
            }
        })
    }

    /// Reads what [`PeerMessage::encode`] wrote.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut reader = verify_frame_and_read_body(Kind::Peer, bytes)?;
        let message = match reader.u8()? {
            1 => Self::Raft(Box::new(read_raft_message(&mut reader)?)),
            2 => {
                let term = reader.u64()?;
                let run = reader.u64()?;
                let number = reader.u64()?;
                let seq = reader.u64()?;
                let payload = match reader.u8()? {
                    1 => ProposalPayload::Batch(read_owned_bytes(&mut reader)?),
                    2 => ProposalPayload::Change(read_owned_bytes(&mut reader)?),
                    _ => {
                        return Err(WireError::Invalid(
                            "the forwarded proposal has an unknown type; a follower may forward \
                             only transactions or a membership change to the leader",
                        ));
                    }
                };
                Self::Forward(Forward { term, run, number, seq, payload })
            }
            3 => Self::Refused {
                seq: reader.u64()?,
                refusal: Refusal { why: reader.text()?, is_transient: reader.flag()? },
            },
            4 => Self::Pull {
                position: read_position(&mut reader)?,
                after: read_optional_text(&mut reader)?,
            },
            5 => {
                let position = read_position(&mut reader)?;
                let after = read_optional_text(&mut reader)?;
                let has_records = reader.flag()?;
                let records = (0..reader.count()?)
                    .map(|_| read_owned_bytes(&mut reader))
                    .collect::<Result<Vec<_>, _>>()?;
                let records = has_records.then_some(records);
                Self::Chunk { position, after, records, last: reader.flag()? }
            }
            6 => Self::MembershipQuery,
            7 => Self::Removed { position: read_position(&mut reader)? },
            _ => {
                return Err(WireError::Invalid(
                    "the message from another member has an unknown type",
                ));
            }
        };
        reader.expect_end()?;
        Ok(message)
    }
}

/// The types of Raft messages that are sent to other members, each with the number that encodes it.
/// All other types are used only inside one process.
const PEER_MESSAGE_TYPES: [(u8, MessageType); 12] = [
    (1, MessageType::MsgAppend),
    (2, MessageType::MsgAppendResponse),
    (3, MessageType::MsgRequestVote),
    (4, MessageType::MsgRequestVoteResponse),
    (5, MessageType::MsgSnapshot),
    (6, MessageType::MsgHeartbeat),
    (7, MessageType::MsgHeartbeatResponse),
    (8, MessageType::MsgTimeoutNow),
    (9, MessageType::MsgReadIndex),
    (10, MessageType::MsgReadIndexResp),
    (11, MessageType::MsgRequestPreVote),
    (12, MessageType::MsgRequestPreVoteResponse),
];

/// Returns whether Raft messages of this type are sent to other members. All other types are used
/// only inside one process.
pub(crate) fn is_sent_to_peers(kind: MessageType) -> bool {
    PEER_MESSAGE_TYPES.iter().any(|(_, other)| *other == kind)
}

fn put_raft_message(out: &mut Vec<u8>, message: &Message) {
    // A message type that must not be sent to peers is encoded as zero, which every decoder
    // rejects.
    let kind = PEER_MESSAGE_TYPES.iter().find(|(_, kind)| *kind == message.get_msg_type());
    out.push(kind.map_or(0, |(tag, _)| *tag));
    for number in [
        message.to,
        message.from,
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.request_snapshot,
        message.reject_hint,
    ] {
        put_u64(out, number);
    }
    out.push(u8::from(message.reject));
    put_u64(out, message.priority.cast_unsigned());
    put_bytes(out, &message.context);
    put_u32(out, message.entries.len() as u32);
    for entry in message.entries.iter() {
        put_log_entry(out, entry);
    }
    let snapshot = message.get_snapshot();
    out.push(u8::from(!snapshot.is_empty()));
    if !snapshot.is_empty() {
        let metadata = snapshot.get_metadata();
        put_u64(out, metadata.index);
        put_u64(out, metadata.term);
        Members::from(metadata.get_conf_state()).encode(out);
        put_bytes(out, &snapshot.data);
    }
}

fn read_raft_message(reader: &mut Reader<'_>) -> Result<Message, WireError> {
    let tag = reader.u8()?;
    let (_, kind) = PEER_MESSAGE_TYPES
        .iter()
        .find(|(number, _)| *number == tag)
        .ok_or(WireError::Invalid("unknown kind of Raft message"))?;
    let mut message = Message::default();
    message.set_msg_type(*kind);
    for field in [
        &mut message.to,
        &mut message.from,
        &mut message.term,
        &mut message.log_term,
        &mut message.index,
        &mut message.commit,
        &mut message.commit_term,
        &mut message.request_snapshot,
        &mut message.reject_hint,
    ] {
        *field = reader.u64()?;
    }
    message.reject = reader.flag()?;
    message.priority = reader.u64()?.cast_signed();
    message.context = read_owned_bytes(reader)?;
    let entries =
        (0..reader.count()?).map(|_| read_log_entry(reader)).collect::<Result<Vec<_>, _>>()?;
    message.set_entries(entries.into());
    if reader.flag()? {
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = reader.u64()?;
        metadata.term = reader.u64()?;
        metadata.set_conf_state(ConfState::from(&Members::decode(reader)?));
        snapshot.data = read_owned_bytes(reader)?;
        message.set_snapshot(snapshot);
    }
    Ok(message)
}

fn put_log_entry(out: &mut Vec<u8>, entry: &Entry) {
    out.push(match entry.get_entry_type() {
        EntryType::EntryNormal => 0,
        EntryType::EntryConfChange => 1,
        EntryType::EntryConfChangeV2 => 2,
    });
    put_u64(out, entry.term);
    put_u64(out, entry.index);
    put_bytes(out, &entry.data);
    put_bytes(out, &entry.context);
}

fn read_log_entry(reader: &mut Reader<'_>) -> Result<Entry, WireError> {
    let mut entry = Entry::default();
    entry.set_entry_type(match reader.u8()? {
        0 => EntryType::EntryNormal,
        // Type 1 is Raft's old `EntryConfChange`. Skiff never creates such entries, so type 1 is
        // rejected.
        2 => EntryType::EntryConfChangeV2,
        _ => return Err(WireError::Invalid("unknown kind of log entry")),
    });
    entry.term = reader.u64()?;
    entry.index = reader.u64()?;
    entry.data = read_owned_bytes(reader)?;
    entry.context = read_owned_bytes(reader)?;
    Ok(entry)
}

fn read_owned_bytes(reader: &mut Reader<'_>) -> Result<Bytes, WireError> {
    Ok(Bytes::copy_from_slice(reader.bytes()?))
}

fn put_position(out: &mut Vec<u8>, position: LogPosition) {
    put_u64(out, position.index);
    put_u64(out, position.term);
}

fn read_position(reader: &mut Reader<'_>) -> Result<LogPosition, WireError> {
    Ok(LogPosition { index: reader.u64()?, term: reader.u64()? })
}

fn put_optional_text(out: &mut Vec<u8>, text: Option<&str>) {
    out.push(u8::from(text.is_some()));
    put_bytes(out, text.unwrap_or_default().as_bytes());
}

fn read_optional_text(reader: &mut Reader<'_>) -> Result<Option<String>, WireError> {
    let is_present = reader.flag()?;
    let text = reader.text()?;
    Ok(is_present.then_some(text))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn raft_message(
        tag: usize,
        numbers: [u64; 6],
        entries: &[(u64, Vec<u8>)],
        reject: bool,
    ) -> Message {
        let mut message = Message::default();
        let (_, kind) = PEER_MESSAGE_TYPES[tag % PEER_MESSAGE_TYPES.len()];
        message.set_msg_type(kind);
        [message.to, message.from, message.term, message.log_term, message.index, message.commit] =
            numbers;
        message.reject = reject;
        message.priority = -1;
        message.context = Bytes::from_static(b"context");
        let entries: Vec<_> = entries
            .iter()
            .map(|(index, data)| {
                let mut entry = Entry { index: *index, term: 3, ..Entry::default() };
                entry.data = Bytes::from(data.clone());
                if index % 2 == 0 {
                    entry.set_entry_type(EntryType::EntryConfChangeV2);
                }
                entry
            })
            .collect();
        message.set_entries(entries.into());
        if kind == MessageType::MsgSnapshot {
            let metadata = message.mut_snapshot().mut_metadata();
            metadata.index = 9;
            metadata.term = 2;
            metadata.set_conf_state(ConfState::from(&Members::with_single_voter(4)));
            message.mut_snapshot().data = Bytes::from_static(b"summary");
        }
        message
    }

    fn arbitrary_messages() -> impl Strategy<Value = PeerMessage> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..20);
        let after = || prop::option::of("[a-z/]{0,9}");
        let position =
            || (any::<u64>(), any::<u64>()).prop_map(|(index, term)| LogPosition { index, term });
        let entries = prop::collection::vec((any::<u64>(), bytes()), 0..4);
        prop_oneof![
            (0..PEER_MESSAGE_TYPES.len(), any::<[u64; 6]>(), entries, any::<bool>()).prop_map(
                |(tag, numbers, entries, reject)| {
                    PeerMessage::Raft(Box::new(raft_message(tag, numbers, &entries, reject)))
                }
            ),
            (any::<[u64; 4]>(), bytes(), any::<bool>()).prop_map(
                |([term, run, number, seq], data, batch)| {
                    let data = Bytes::from(data);
                    let payload = if batch {
                        ProposalPayload::Batch(data)
                    } else {
                        ProposalPayload::Change(data)
                    };
                    PeerMessage::Forward(Forward { term, run, number, seq, payload })
                }
            ),
            (any::<u64>(), "[a-z ]{0,9}", any::<bool>()).prop_map(|(seq, why, is_transient)| {
                PeerMessage::Refused { seq, refusal: Refusal { why, is_transient } }
            }),
            Just(PeerMessage::MembershipQuery),
            position().prop_map(|position| PeerMessage::Removed { position }),
            (position(), after())
                .prop_map(|(position, after)| PeerMessage::Pull { position, after }),
            (
                position(),
                after(),
                prop::option::of(prop::collection::vec(bytes(), 0..3)),
                any::<bool>()
            )
                .prop_map(|(position, after, records, last)| {
                    let records =
                        records.map(|records| records.into_iter().map(Bytes::from).collect());
                    PeerMessage::Chunk { position, after, records, last }
                }),
        ]
    }

    proptest! {
        #[test]
        fn messages_survive_encoding(message in arbitrary_messages()) {
            prop_assert_eq!(PeerMessage::decode(&message.encode()), Ok(message));
        }

        #[test]
        fn damaged_messages_are_refused(message in arbitrary_messages(), at: prop::sample::Index, bit in 0..8u8, cut: prop::sample::Index) {
            let bytes = message.encode();
            let mut flipped = bytes.clone();
            flipped[at.index(bytes.len())] ^= 1 << bit;
            prop_assert!(PeerMessage::decode(&flipped).is_err());
            prop_assert!(PeerMessage::decode(&bytes[..cut.index(bytes.len())]).is_err());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(body in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = PeerMessage::decode(&frame(Kind::Peer, |out| out.extend_from_slice(&body)));
        }
    }

    #[test]
    fn local_raft_messages_are_never_sent() {
        for kind in [MessageType::MsgHup, MessageType::MsgPropose, MessageType::MsgSnapStatus] {
            let mut message = Message::default();
            message.set_msg_type(kind);
            let bytes = PeerMessage::Raft(Box::new(message)).encode();
            assert_eq!(
                PeerMessage::decode(&bytes),
                Err(WireError::Invalid("unknown kind of Raft message"))
            );
            assert!(!is_sent_to_peers(kind));
        }
    }
}
