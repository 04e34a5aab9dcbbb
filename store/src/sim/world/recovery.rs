//! Checks that the simulated Raft group works again after the simulation has stopped injecting
//! faults, such as crashes and network partitions.

use anyhow::{anyhow, bail};

use super::{PendingRequest, SimEvent, SimulatedRaftMember, SimulatedWorld, Ticket};
use crate::sim::callers::Workload;

/// The group must work again within this many milliseconds after the last fault.
const RECOVERY_TIMEOUT_MS: u64 = 40_000;

/// When the simulation stops injecting faults, the requests that are still open must be answered
/// within this many milliseconds. The limit allows for a paused member, followed by a request
/// timeout.
const OLD_REQUEST_TIMEOUT_MS: u64 = 10_000;

impl SimulatedWorld {
    /// Stops all faults, and checks that the group recovers. The group must elect a leader and
    /// accept writes through its members, and all members must reach the same state.
    pub(super) fn stop_faults_and_check_recovery(&mut self) -> anyhow::Result<()> {
        self.are_faults_over = true;
        self.cut_links.clear();
        self.queue
            .retain(|_, event| !matches!(event, SimEvent::Fault(_) | SimEvent::Restart { .. }));
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in &ids {
            if let Some(member) = self.members.get_mut(id) {
                member.disk.disable_faults();
                member.paused_until = self.now;
            }
            self.send_delayed_output(*id)?;
            self.start_member(*id)?;
        }
        let deadline = self.now + RECOVERY_TIMEOUT_MS * self.plan.timeout_factor();
        let mut why = anyhow!("the leader was never checked");
        while self.now < deadline {
            self.run_until(self.now + 500)?;
            match self.check_all_follow_one_leader() {
                Ok(()) => return self.check_writes_reach_all_members(),
                Err(reason) => why = reason,
            }
        }
        Err(anyhow!(
            "in the Raft simulation, the group did not recover after the faults: {why}\n{}",
            self.describe_members_and_requests()
        ))
    }

    /// Describes each member and each pending request in one line, for failure messages.
    fn describe_members_and_requests(&self) -> String {
        let describe_member = |(id, member): (&u64, &SimulatedRaftMember)| match &member.process {
            None => format!(
                "member {id}: not running, permanently stopped: {}\n",
                member.is_permanently_stopped
            ),
            Some(process) => {
                let view = process.shared.view.read();
                let leadership = *process.shared.leadership_tx.borrow();
                let applied = &view.applied;
                let core = &process.core;
                let published = view.snapshot.revision();
                format!("member {id}: {leadership:?}, {applied:?}, {published:?}, {core:?}\n")
            }
        };
        let describe_request =
            |((member, _), request): (&(u64, Ticket), &PendingRequest)| match request {
                PendingRequest::Call { call, .. } => {
                    let operation = self.history.operation(*call);
                    format!("call {call} waits at member {member}: {operation:?}\n")
                }
                PendingRequest::Membership => {
                    format!("a membership change waits at member {member}\n")
                }
            };
        let request_lines = self.pending_requests.iter().map(describe_request);
        self.members.iter().map(describe_member).chain(request_lines).collect()
    }

    /// Checks that the group has exactly one leader, and that all running members follow this
    /// leader.
    fn check_all_follow_one_leader(&self) -> anyhow::Result<()> {
        let group = || self.members.iter().filter(|(_, member)| !member.is_in_other_group);
        let running_members =
            || group().filter_map(|(id, member)| Some((*id, member.process.as_ref()?)));
        let leaders: Vec<_> = running_members()
            .filter(|(_, process)| process.shared.leadership_tx.borrow().is_leader)
            .collect();
        let [(leader, process)] = leaders[..] else {
            bail!("in the Raft simulation, the group has {} leaders instead of one", leaders.len());
        };
        let members = process.shared.view.read().applied.members.clone();
        for (id, other) in running_members().filter(|(id, _)| members.contains(*id)) {
            if other.shared.leadership_tx.borrow().leader != Some(leader) {
                bail!("member {id} does not follow the leader, which is member {leader}");
            }
        }
        Ok(())
    }

    /// Checks that the simulated Raft group accepts writes after the faults have stopped. Then
    /// allows only reads for a while, and finally checks that all members have the same data.
    fn check_writes_reach_all_members(&mut self) -> anyhow::Result<()> {
        // First wait for the answers to all requests that were sent during the faults. A client
        // sends one request at a time. So an unanswered request could keep the only client from
        // sending the test writes below.
        let old_requests: Vec<_> = self.pending_requests.keys().copied().collect();
        // `timeout_factor` extends the deadline in runs with slow disks. It is squared here,
        // because a request then waits for more ticks of Raft's clock, and each tick also takes
        // longer.
        let deadline = self.now + OLD_REQUEST_TIMEOUT_MS * self.plan.timeout_factor().pow(2);
        while old_requests.iter().any(|ticket| self.pending_requests.contains_key(ticket)) {
            if self.now > deadline {
                bail!(
                    "a request from the phase with faults was never answered, even after the \
                     simulation stopped injecting faults\n{}",
                    self.describe_members_and_requests()
                );
            }
            self.run_until(self.now + 100)?;
        }
        self.callers.iter_mut().for_each(|caller| caller.workload = Workload::Writes);
        let before = self.history.acknowledged();
        self.run_until(self.now + 5_000 * self.plan.timeout_factor())?;
        if self.history.acknowledged() == before {
            bail!(
                "the simulated Raft group has a leader again after the faults, but the \
                 recovered group accepts no writes\n{}",
                self.describe_members_and_requests()
            );
        }
        self.queue.retain(|_, event| !matches!(event, SimEvent::SendRequest { .. }));
        self.callers.iter_mut().for_each(|caller| caller.workload = Workload::Reads);
        self.run_until(self.now + 6_000 * self.plan.timeout_factor())?;
        let newest = self.history.newest();
        let Some(leader) = self.leader_process() else {
            bail!("in the Raft simulation, the recovered group has lost its leader again");
        };
        let (members, position, digest) = {
            let view = leader.shared.view.read();
            (view.applied.members.clone(), view.applied.position, view.digest)
        };
        for (id, member) in self.members.iter().filter(|(_, member)| !member.is_in_other_group) {
            let Some(process) = &member.process else { continue };
            let view = process.shared.view.read();
            if !members.contains(*id) {
                // A removed member must find out about its removal by asking the remaining members,
                // and must then stop. It may keep running only if it knows none of the remaining
                // members.
                let knows_remaining_member =
                    view.applied.members.ids().iter().any(|id| members.contains(*id));
                if knows_remaining_member {
                    bail!("member {id} was removed, but it was never told and is still running");
                }
                continue;
            }
            let recorded = members.contacts.get(id).map(|contact| &contact.address);
            if recorded != Some(&member.address) {
                bail!(
                    "member {id} has the address {}, but the group has recorded {recorded:?} in \
                     Raft's list of members",
                    member.address
                );
            }
            if (view.applied.position, view.digest) != (position, digest) {
                bail!(
                    "the state of member {id} at position {:?} differs from the leader's state \
                     at position {position:?}",
                    view.applied.position
                );
            }
            if view.snapshot.revision().0 != newest {
                bail!(
                    "member {id} has only reached revision {}, but revision {newest} was \
                     published, which means that another member has shown it to clients",
                    view.snapshot.revision()
                );
            }
        }
        Ok(())
    }
}
