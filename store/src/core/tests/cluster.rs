//! A Raft group for tests. Its cores exchange messages without a real clock, network or disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::checkpointer::MemoryCheckpointer;
use crate::log::FIRST_POSITION;
use crate::log::memory::MemoryLog;
use crate::members::Change;
use crate::types::{Draft, Key, Revision, Write};
use crate::view::ReadableStoreState;
use crate::view::history::WatchEventHistory;

/// Collects the messages that a core sends to other members, and its answers to clients.
#[derive(Default)]
pub(super) struct Outbox {
    pub(super) messages: VecDeque<(u64, PeerMessage)>,
    pub(super) answers: BTreeMap<Ticket, Result<RequestOutcome, StoreError>>,
}

impl RaftMemberEffects for Outbox {
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn send(&mut self, to: u64, message: PeerMessage) {
        self.messages.push_back((to, message));
    }

    fn answer_client_request(
        &mut self,
        ticket: Ticket,
        result: Result<RequestOutcome, StoreError>,
    ) {
        assert!(
            self.answers.insert(ticket, result).is_none(),
            "each request must get only one answer"
        );
    }
}

/// The number of bytes of the log that each member keeps, so that slow members can catch up.
pub(super) const KEPT_LOG_BYTES: u64 = 100 << 10;

/// One second, expressed as a number of Raft ticks.
pub(super) const SECOND: usize = 10;

pub(super) struct Member {
    pub(super) core: RaftMemberCore<MemoryLog>,
    pub(super) shared: Arc<SharedStoreState>,
    pub(super) outbox: Outbox,
}

/// A Raft group whose messages arrive at once, unless the sender or the receiver is cut off.
pub(super) struct Cluster {
    pub(super) members: BTreeMap<u64, Member>,
    /// Members that stopped because they were removed.
    pub(super) removed: BTreeSet<u64>,
    /// The members that are cut off from the network. All messages from or to them are lost.
    pub(super) cut_off: BTreeSet<u64>,
    pub(super) next_ticket: Ticket,
}

pub(super) fn test_cipher() -> Arc<Cipher> {
    Arc::new(Cipher::new(&[3; 32]).unwrap())
}

pub(super) fn contact_of_member(id: u64) -> Contact {
    Contact { address: format!("10.0.0.{id}:1"), name: format!("m{id}"), promote: false }
}

/// Starts a member with a new log. If `members` is empty, the member waits to join an existing
/// group. Otherwise, the member belongs to a new group of these members.
pub(super) fn start_new_member(id: u64, members: &Members) -> Member {
    let mut log = MemoryLog::default();
    let mut applied =
        AppliedLogState { position: LogPosition::default(), members: Arc::new(members.clone()) };
    if !members.voters.is_empty() {
        log.initialize(members).unwrap();
        applied.position = FIRST_POSITION;
    }
    start_member_from_log(id, log, applied)
}

/// Returns the arguments for `RaftMemberCore::new`, for a member with this log and this applied position.
pub(super) fn core_parts(
    id: u64,
    log: MemoryLog,
    applied: AppliedLogState,
) -> RaftMemberSetup<MemoryLog> {
    let machine = StateMachine::default();
    let shared = Arc::new(SharedStoreState::new(ReadableStoreState {
        snapshot: Snapshot::new(machine.entries().clone(), machine.revision()),
        digest: 0,
        bytes: 0,
        applied: applied.clone(),
        history: WatchEventHistory::new(Revision(0), Duration::from_secs(300), 1 << 20),
    }));
    RaftMemberSetup {
        member: id,
        run: id * 100,
        seed: 7,
        election_timeout: timing::DEFAULT_ELECTION_TIMEOUT,
        timeout_ticks: 50,
        contact: Some(contact_of_member(id)),
        log,
        machine,
        applied,
        checkpointer: Box::new(MemoryCheckpointer),
        kept_log_bytes: KEPT_LOG_BYTES,
        cipher: test_cipher(),
        shared,
    }
}

/// Starts a member with this log and applied position.
pub(super) fn start_member_from_log(id: u64, log: MemoryLog, applied: AppliedLogState) -> Member {
    let parts = core_parts(id, log, applied);
    let shared = parts.shared.clone();
    let mut member =
        Member { core: RaftMemberCore::new(parts).unwrap(), shared, outbox: Outbox::default() };
    member.core.start(&mut member.outbox).unwrap();
    member
}

impl Cluster {
    pub(super) fn new(size: u64) -> Self {
        let contacts = (1..=size).map(|id| (id, contact_of_member(id))).collect();
        let members =
            Members { voters: (1..=size).collect(), last_id: size, contacts, ..Members::default() };
        let members = (1..=size).map(|id| (id, start_new_member(id, &members))).collect();
        Self { members, removed: BTreeSet::new(), cut_off: BTreeSet::new(), next_ticket: 0 }
    }

    /// Runs all members until no messages are left.
    pub(super) fn deliver_all_messages(&mut self) {
        loop {
            let mut was_message_sent = false;
            let ids: Vec<u64> = self.members.keys().copied().collect();
            for id in ids {
                let member = self.members.get_mut(&id).unwrap();
                let turn_result = member.core.process_pending_work(&mut member.outbox);
                let messages = std::mem::take(&mut member.outbox.messages);
                if turn_result == Err(StoreError::Removed) {
                    self.members.remove(&id);
                    self.removed.insert(id);
                } else {
                    turn_result.unwrap();
                }
                for (to, message) in messages {
                    was_message_sent = true;
                    // Encode and decode every message, so that the tests also cover the wire
                    // format.
                    let message = PeerMessage::decode(&message.encode()).unwrap();
                    if self.cut_off.contains(&id) || self.cut_off.contains(&to) {
                        continue;
                    }
                    if let Some(peer) = self.members.get_mut(&to) {
                        peer.core.receive_peer_message(id, message);
                    }
                }
            }
            if !was_message_sent {
                return;
            }
        }
    }

    /// Advances the clock of every member by `times` ticks, and delivers all messages after each
    /// tick.
    pub(super) fn run_ticks(&mut self, times: usize) {
        for _ in 0..times {
            self.members.values_mut().for_each(|member| member.core.tick());
            self.deliver_all_messages();
        }
    }

    /// Runs ticks until all reachable members follow the same reachable leader. Returns the
    /// leader's id.
    pub(super) fn wait_for_leader(&mut self) -> u64 {
        for _ in 0..60 {
            self.run_ticks(1);
            let leaders: BTreeSet<_> = (self.members.iter())
                .filter(|(id, _)| !self.cut_off.contains(id))
                .map(|(_, member)| member.core.election.leadership.leader)
                .collect();
            if let [Some(leader)] = leaders.into_iter().collect::<Vec<_>>()[..]
                && !self.cut_off.contains(&leader)
                && self.core(leader).election.leadership.is_leader
            {
                return leader;
            }
        }
        panic!("no leader was elected within six simulated seconds");
    }

    pub(super) fn core(&self, id: u64) -> &RaftMemberCore<MemoryLog> {
        &self.members[&id].core
    }

    pub(super) fn propose_put(&mut self, id: u64, key: &str, compares: Vec<Compare>) -> Ticket {
        let draft =
            Draft { bytes: Bytes::from(vec![b'v'; 100]), revision_at: None, encrypted: true };
        let txn = Txn { compares, writes: vec![Write::Put(Key::from(key), draft)] };
        let txn = wire::encode_txn(&txn, &test_cipher()).unwrap();
        self.next_ticket += 1;
        self.members.get_mut(&id).unwrap().core.propose(vec![(self.next_ticket, txn)]);
        self.next_ticket
    }

    pub(super) fn request_read(&mut self, id: u64) -> Ticket {
        self.next_ticket += 1;
        self.members.get_mut(&id).unwrap().core.queue_client_reads(vec![self.next_ticket]);
        self.next_ticket
    }

    pub(super) fn request_membership_change(&mut self, id: u64, change: Change) -> Ticket {
        self.next_ticket += 1;
        self.members
            .get_mut(&id)
            .unwrap()
            .core
            .propose_membership_change(Some(self.next_ticket), change);
        self.next_ticket
    }

    /// Returns the answer that member `id` gave to a request, or `None` if the request still waits.
    pub(super) fn answer_to_request(
        &self,
        id: u64,
        ticket: Ticket,
    ) -> Option<&Result<RequestOutcome, StoreError>> {
        self.members[&id].outbox.answers.get(&ticket)
    }

    /// Returns the revision at which a write was committed, or `None` if the write still waits.
    /// Panics if the write has failed.
    pub(super) fn committed_revision(&self, id: u64, ticket: Ticket) -> Option<u64> {
        match self.answer_to_request(id, ticket)? {
            Ok(RequestOutcome::Committed(committed)) => Some(committed.revision.0),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn assert_members_agree(&self) {
        let states: BTreeSet<_> = (self.members.values())
            .map(|member| (member.core.applied.position.index, member.core.machine.digest()))
            .collect();
        assert_eq!(states.len(), 1, "{states:?}");
    }
}
