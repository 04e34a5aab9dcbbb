//! Passes the requests of simulated clients to the members, and passes the members' answers back to
//! the clients.

use anyhow::bail;

use super::{SimEvent, SimulatedRaftMember, SimulatedWorld};
use crate::checker::Outcome;
use crate::core::{RequestOutcome, Ticket};
use crate::sim::planted::{PlantedBug, is_bug_injected};
use crate::types::{KeyRange, StoreError};

/// A request that waits for a member's answer: a client's call, or a membership change.
pub(super) enum PendingRequest {
    Call { caller: usize, call: usize },
    Membership,
}

impl SimulatedWorld {
    /// Sends the next request of a client to a random active member. If no member is active, the
    /// client tries again later.
    pub(super) fn send_next_request(&mut self, caller: usize) -> anyhow::Result<()> {
        let mut active_ids = self.active_member_ids();
        if self.are_faults_over {
            // After the faults have stopped, send requests only to members that the leader still
            // lists. A removed member may still be running because it does not know about its
            // removal, but it cannot answer.
            let group = self
                .leader_process()
                .map(|process| process.shared.view.read().applied.members.clone());
            active_ids.retain(|id| group.as_ref().is_none_or(|members| members.contains(*id)));
        }
        let Some(id) = self.pick_random_id(&active_ids) else {
            self.schedule_within(200, SimEvent::SendRequest { caller });
            return Ok(());
        };
        self.send_request_to_member(caller, id)
    }

    fn send_request_to_member(&mut self, caller: usize, id: u64) -> anyhow::Result<()> {
        let Some(process) = self.members.get_mut(&id).and_then(|member| member.process.as_mut())
        else {
            return Ok(());
        };
        let leadership = *process.shared.leadership_tx.borrow();
        let (call, txn) =
            self.callers[caller].begin_random_request(&mut self.rng, &mut self.history, leadership);
        self.next_ticket += 1;
        let ticket = self.next_ticket;
        self.pending_requests.insert((id, ticket), PendingRequest::Call { caller, call });
        match txn {
            Some(txn) => {
                let txn = crate::wire::encode_txn(&txn, &self.cipher)?;
                process.core.propose(vec![(ticket, txn)]);
            }
            None if is_bug_injected(PlantedBug::SkipReadIndex) => {
                process.outbox.output.answers.push((ticket, Ok(RequestOutcome::Readable)));
            }
            // A leader that is the only member reads its local state directly, as
            // `Store::snapshot_latest` does.
            None => match process.shared.snapshot_if_only_voter() {
                Ok(Some(_)) => {
                    process.outbox.output.answers.push((ticket, Ok(RequestOutcome::Readable)))
                }
                Ok(None) => process.core.queue_client_reads(vec![ticket]),
                Err(error) => process.outbox.output.answers.push((ticket, Err(error))),
            },
        }
        self.run_or_schedule_member_work(id)
    }

    /// Handles the answer to a request that was sent to the simulated member `id`. For a client's
    /// read or write, records the outcome. For a request that has added a member, starts that new
    /// member.
    pub(super) fn handle_answer(
        &mut self,
        id: u64,
        ticket: Ticket,
        answer: Result<RequestOutcome, StoreError>,
    ) -> anyhow::Result<()> {
        let Some(request) = self.pending_requests.remove(&(id, ticket)) else {
            bail!(
                "member {id} answered the request with ticket {ticket} twice, but each request \
                 must get only one answer"
            );
        };
        let (caller, call) = match request {
            PendingRequest::Call { caller, call } => (caller, call),
            PendingRequest::Membership => {
                if let Ok(RequestOutcome::Changed(new_id)) = answer
                    && !self.members.contains_key(&new_id)
                    && !self.has_new_member_wrong_address(id, new_id)
                {
                    let member = SimulatedRaftMember::new(new_id, &mut self.rng, &self.plan, None);
                    self.members.insert(new_id, member);
                    self.start_member(new_id)?;
                }
                return Ok(());
            }
        };
        let outcome = match answer {
            Ok(RequestOutcome::Committed(committed)) => Outcome::Written {
                changed: !(committed.entries.is_empty() && committed.deleted.is_empty()),
                revision: committed.revision.0,
            },
            Ok(RequestOutcome::Readable) => {
                let Some(process) =
                    self.members.get(&id).and_then(|member| member.process.as_ref())
                else {
                    return Ok(());
                };
                let snapshot = process.shared.view.read().snapshot.clone();
                let entries = snapshot
                    .range(&KeyRange::all())
                    .map(|entry| (entry.key.to_string(), entry.modified.0, entry.value.to_vec()));
                Outcome::Read { revision: snapshot.revision().0, entries: entries.collect() }
            }
            Err(StoreError::Conflict { key, current }) => Outcome::Conflict {
                key: key.to_string(),
                modified: current.map(|entry| entry.modified.0),
            },
            Err(StoreError::Deposed { .. }) => Outcome::Deposed,
            Err(StoreError::Unavailable(_)) => Outcome::Unknown,
            other => {
                bail!(
                    "the simulated client's call {call} received an unexpected answer: {other:?}"
                );
            }
        };
        self.finish_client_request(caller, call, outcome);
        Ok(())
    }

    /// Records the outcome of the request `call` of the simulated client `caller`, and schedules
    /// that client's next request.
    pub(super) fn finish_client_request(&mut self, caller: usize, call: usize, outcome: Outcome) {
        self.callers[caller].update_known_revisions(&outcome);
        self.history.complete(call, outcome);
        self.schedule_within(250, SimEvent::SendRequest { caller });
    }

    /// Returns whether the new member `new_id` was registered with an address that belongs to
    /// another member id. `through` is the id of the member that has handled the request to add it.
    ///
    /// The simulation derives a new member's address from the id that it expects. If `through` had
    /// an outdated list of members, the new member gets a different id, so its address does not
    /// match. Nobody starts such a member, just as if the answer to its join request had been lost.
    fn has_new_member_wrong_address(&self, through: u64, new_id: u64) -> bool {
        let process = self.members.get(&through).and_then(|member| member.process.as_ref());
        let recorded = process.and_then(|process| process.core.members().contacts.get(&new_id));
        recorded.is_some_and(|recorded| {
            recorded.address != super::process::contact_of_member(new_id).address
        })
    }
}
