//! Injects faults into the simulated processes, machines, networks and disks. Also adds and removes
//! members while clients use the group.

use rand::RngExt as _;

use super::{
    PendingRequest, SimEvent, SimulatedFaultKind, SimulatedRaftMember, SimulatedWorld,
    contact_of_member,
};
use crate::members::{Change, Contact, Members};
use crate::sim::disk::DiskPart;

impl SimulatedWorld {
    pub(super) fn inject_fault(&mut self, fault: SimulatedFaultKind) -> anyhow::Result<()> {
        let active_ids = self.active_member_ids();
        let Some(id) = self.pick_random_id(&active_ids) else { return Ok(()) };
        match fault {
            SimulatedFaultKind::Crash => {
                self.crash_member(id);
                self.maybe_damage_disk(id);
                self.schedule_within(4_000, SimEvent::Restart { member: id });
            }
            SimulatedFaultKind::Pause => {
                // Suspend the member's process for a random time, which can be very short, or
                // longer than an election takes.
                let until = self.now + self.rng.random_range(50..4_000);
                if let Some(member) = self.members.get_mut(&id) {
                    member.paused_until = member.paused_until.max(until);
                }
            }
            SimulatedFaultKind::Partition => {
                let ids: Vec<u64> = self.members.keys().copied().collect();
                let inside: Vec<bool> = ids.iter().map(|_| self.rng.random_bool(0.5)).collect();
                let both_ways = self.rng.random_bool(0.6);
                let mut cut = Vec::new();
                for (a, a_inside) in ids.iter().zip(&inside) {
                    for (b, b_inside) in ids.iter().zip(&inside) {
                        if *a_inside && !*b_inside {
                            cut.push((*a, *b));
                            if both_ways {
                                cut.push((*b, *a));
                            }
                        }
                    }
                }
                self.cut_links.extend(&cut);
                self.schedule_within(5_000, SimEvent::HealPartition { cut });
            }
            SimulatedFaultKind::FullDisk => {
                let completely = self.rng.random_bool(0.5);
                if let Some(member) = self.members.get(&id) {
                    member.disk.use_up_space(completely);
                }
                self.schedule_within(3_000, SimEvent::FreeDiskSpace { member: id });
            }
            SimulatedFaultKind::MembershipChange => {
                return self.request_random_membership_change(id);
            }
            SimulatedFaultKind::AddressChange => self.change_address(),
            SimulatedFaultKind::NewGroup => return self.simulate_quorum_loss(id),
            SimulatedFaultKind::VanishedStore => self.erase_data_of_first_member(),
        }
        Ok(())
    }

    /// Restarts the last of the initial members with a different network address. Only this one
    /// member ever changes its address. If several members did so at once, they could not find each
    /// other without an administrator.
    fn change_address(&mut self) {
        let id = self.plan.member_count;
        self.crash_member(id);
        let subnet = self.rng.random_range(1..255);
        if let Some(member) = self.members.get_mut(&id) {
            member.address = format!("10.{subnet}.0.{id}:1");
        }
        self.schedule_within(4_000, SimEvent::Restart { member: id });
    }

    /// Simulates the loss of all members except `survivor`. An administrator then forces a new
    /// group, with `survivor` as its first member. Some of the lost members return later, and still
    /// belong to the old group.
    fn simulate_quorum_loss(&mut self, survivor: u64) -> anyhow::Result<()> {
        // Only the member `survivor` keeps its data, so any write that it lacks would be lost, and
        // the checks would fail. Therefore postpone the loss of the other members until `survivor`
        // has applied every write.
        let Some(member) = self.members.get(&survivor) else { return Ok(()) };
        let applied = member.process.as_ref().map(|process| {
            let view = process.shared.view.read();
            (view.applied.position.index, view.snapshot.revision().0)
        });
        if applied != Some((member.disk.last_index(), self.history.newest())) {
            self.schedule_within(500, SimEvent::Fault(SimulatedFaultKind::NewGroup));
            return Ok(());
        }
        let ids: Vec<u64> = self.members.keys().copied().collect();
        ids.iter().for_each(|id| self.crash_member(*id));
        // Some of the crashed members start again later. Keep them fewer than half of all members,
        // because they could otherwise form a majority of the old Raft group.
        let max_returning = (self.plan.member_count as usize - 1) / 2;
        for (index, id) in ids.into_iter().filter(|id| *id != survivor).enumerate() {
            if let Some(member) = self.members.get_mut(&id) {
                member.is_in_other_group = true;
                member.is_permanently_stopped = index >= max_returning;
            }
            self.schedule_within(4_000, SimEvent::Restart { member: id });
        }
        let random = self.rng.random();
        if let Some(member) = self.members.get(&survivor) {
            let index = member.disk.recover_from_lost_quorum(survivor, &self.cipher, random)?;
            self.oracle.reset_for_new_group(index);
        }
        for _ in 0..4 {
            self.schedule_within(6_000, SimEvent::Fault(SimulatedFaultKind::MembershipChange));
        }
        self.start_member(survivor)
    }

    /// Replaces the first member's store by an empty store. When the member restarts, it bootstraps
    /// a separate group.
    fn erase_data_of_first_member(&mut self) {
        let id = 1;
        self.crash_member(id);
        let contacts = [(id, contact_of_member(id))].into();
        let group = self.rng.random_range(2..u64::MAX);
        let members = Members { group, contacts, ..Members::with_single_voter(id) };
        let mut member = SimulatedRaftMember::new(id, &mut self.rng, &self.plan, Some(&members));
        member.is_in_other_group = true;
        // Keep the old member's `incarnation`, which counts how often its process has started.
        // Scheduled events contain this number, so events for the old process do not reach the new
        // process.
        member.incarnation = self.members.get(&id).map_or(0, |old| old.incarnation);
        self.members.insert(id, member);
        self.schedule_within(4_000, SimEvent::Restart { member: id });
    }

    /// Damages the disk of a crashed member, with the probability `damage_probability`. Raft needs
    /// a majority of its members, so the damage keeps at most a minority from starting.
    fn maybe_damage_disk(&mut self, id: u64) {
        if !self.rng.random_bool(self.plan.damage_probability) {
            return;
        }
        let parts = [DiskPart::Tree, DiskPart::Snapshot, DiskPart::TreeAndSnapshot, DiskPart::Log];
        let part = parts[self.rng.random_range(0..parts.len())];
        let is_lost = |member: &&SimulatedRaftMember| {
            member.is_permanently_stopped || member.disk.is_log_damaged()
        };
        let lost = self.members.values().filter(is_lost).count();
        let can_lose = self.plan.membership_change_rate == 0.0
            && (lost as u64 + 1) * 2 < self.plan.member_count;
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.disk.can_start_without(part) || part == DiskPart::Log && can_lose {
            member.disk.damage(part);
        } else if can_lose {
            // The member would be left without a usable copy of its data, and a real member would
            // then refuse to start. So keep it stopped permanently.
            member.is_permanently_stopped = true;
        }
    }

    /// Asks the member `through` to add a learner, or to remove a random member.
    fn request_random_membership_change(&mut self, through: u64) -> anyhow::Result<()> {
        let Some(process) = self.members.get(&through).and_then(|member| member.process.as_ref())
        else {
            return Ok(());
        };
        let members = process.shared.view.read().applied.members.clone();
        let member_ids: Vec<u64> = members.ids();
        let should_add = members.voters.len() < 3 || self.rng.random_bool(0.4);
        let change = if should_add && self.members.len() < 7 {
            // Derive the new member's address from the id that the member will get if this change
            // succeeds.
            let contact = Contact { promote: true, ..contact_of_member(members.last_id + 1) };
            Change::AddLearner { id: 0, contact }
        } else if members.voters.len() > 1 {
            let Some(id) = self.pick_random_id(&member_ids) else { return Ok(()) };
            Change::Remove { id }
        } else {
            return Ok(());
        };
        self.next_ticket += 1;
        let ticket = self.next_ticket;
        self.pending_requests.insert((through, ticket), PendingRequest::Membership);
        if let Some(process) =
            self.members.get_mut(&through).and_then(|member| member.process.as_mut())
        {
            process.core.propose_membership_change(Some(ticket), change);
        }
        self.run_member_work(through)
    }
}
