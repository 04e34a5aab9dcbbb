//! Passes requests of simulated clients to members, and their answers back.

use super::{Member, SimEvent, SimulatedWorld};
use crate::checker::Outcome;
use crate::core::{RequestOutcome, Ticket};
use crate::sim::planted::{PlantedBug, is_planted};
use crate::types::{KeyRange, StoreError};

/// Request behind a ticket.
pub(super) enum PendingRequest {
    Call { caller: usize, call: usize },
    Membership,
}

impl SimulatedWorld {
    /// Makes the next request of a client, through a random member.
    pub(super) fn send_next_request(&mut self, caller: usize) -> Result<(), String> {
        let mut active_ids = self.active_member_ids();
        if self.are_faults_over {
            // A member that was removed without knowing it cannot answer.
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

    fn send_request_to_member(&mut self, caller: usize, id: u64) -> Result<(), String> {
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
                let txn = crate::wire::encode_txn(&txn, &self.cipher)
                    .map_err(|error| error.to_string())?;
                process.core.propose(vec![(ticket, txn)]);
            }
            None if is_planted(PlantedBug::SkipReadIndex) => {
                process.outbox.output.answers.push((ticket, Ok(RequestOutcome::Readable)));
            }
            // Like `Store::snapshot_latest`: a leader without other members
            // reads locally.
            None => match process.shared.sole_leader_snapshot() {
                Ok(Some(_)) => {
                    process.outbox.output.answers.push((ticket, Ok(RequestOutcome::Readable)))
                }
                Ok(None) => process.core.request_reads(vec![ticket]),
                Err(error) => process.outbox.output.answers.push((ticket, Err(error))),
            },
        }
        self.run_or_schedule_turn(id)
    }

    pub(super) fn handle_answer(
        &mut self,
        id: u64,
        ticket: Ticket,
        answer: Result<RequestOutcome, StoreError>,
    ) -> Result<(), String> {
        let Some(request) = self.pending_requests.remove(&(id, ticket)) else {
            return Err(format!("member {id} answers ticket {ticket} twice"));
        };
        let (caller, call) = match request {
            PendingRequest::Call { caller, call } => (caller, call),
            PendingRequest::Membership => {
                if let Ok(RequestOutcome::Changed(new_id)) = answer
                    && !self.members.contains_key(&new_id)
                    && !self.has_address_of_other_id(id, new_id)
                {
                    let member = Member::new(new_id, &mut self.rng, &self.plan, None);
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
            other => return Err(format!("call {call} is answered {other:?}")),
        };
        self.complete_call(caller, call, outcome);
        Ok(())
    }

    pub(super) fn complete_call(&mut self, caller: usize, call: usize, outcome: Outcome) {
        self.callers[caller].update_known_revisions(&outcome);
        self.history.complete(call, outcome);
        self.schedule_within(250, SimEvent::SendRequest { caller });
    }

    /// Whether `through` knows `new_id` at the address of another id. A member that lags asks for an
    /// id that is already used up; nobody runs that learner, as after a lost answer.
    fn has_address_of_other_id(&self, through: u64, new_id: u64) -> bool {
        let process = self.members.get(&through).and_then(|member| member.process.as_ref());
        let recorded = process.and_then(|process| process.core.members().contacts.get(&new_id));
        recorded.is_some_and(|recorded| {
            recorded.address != super::process::contact_of_member(new_id).address
        })
    }
}
