//! Checks that the group works again after the faults.

use super::{Event, Member, Ticket, Waiting, World};
use crate::sim::callers::Workload;

/// Milliseconds after the faults within which the group must work again.
const RECOVERY_MS: u64 = 40_000;

/// Milliseconds that an earlier request may still take: its member may be
/// paused for a while, and then waits for its time-out.
const OLD_CALLS_MS: u64 = 10_000;

impl World {
    /// Ends all faults. The group must then elect a leader, take writes through
    /// all members and agree.
    pub(super) fn recover(&mut self) -> Result<(), String> {
        self.calm = true;
        self.cut.clear();
        self.queue.retain(|_, event| !matches!(event, Event::Fault(_) | Event::Restart { .. }));
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in &ids {
            if let Some(member) = self.members.get_mut(id) {
                member.disk.calm_down();
                member.paused_until = self.now;
            }
            self.release(*id)?;
            self.start(*id)?;
        }
        let deadline = self.now + RECOVERY_MS * self.plan.patience();
        let mut why = String::from("no attempt was made");
        while self.now < deadline {
            self.until(self.now + 500)?;
            match self.works() {
                Ok(()) => return self.settle(),
                Err(reason) => why = reason,
            }
        }
        Err(format!("the group does not recover: {why}\n{}", self.describe()))
    }

    /// Describes each member in one line, for failure messages.
    fn describe(&self) -> String {
        let line = |(id, member): (&u64, &Member)| match &member.process {
            None => format!("member {id}: no process, ended: {}\n", member.ended),
            Some(process) => {
                let view = process.shared.view.read();
                let leadership = *process.shared.leadership_tx.borrow();
                let applied = &view.applied;
                let core = &process.core;
                let published = view.snapshot.revision();
                format!("member {id}: {leadership:?}, {applied:?}, {published:?}, {core:?}\n")
            }
        };
        let waiting = |((member, _), waiting): (&(u64, Ticket), &Waiting)| match waiting {
            Waiting::Call { call, .. } => {
                let asked = self.history.operation(*call);
                format!("call {call} waits at member {member}: {asked:?}\n")
            }
            Waiting::Membership => format!("a change waits at member {member}\n"),
        };
        let waiting = self.tickets.iter().map(waiting);
        self.members.iter().map(line).chain(waiting).collect()
    }

    /// Whether there is one leader that all members follow.
    fn works(&self) -> Result<(), String> {
        let group = || self.members.iter().filter(|(_, member)| !member.estranged);
        let lives = || group().filter_map(|(id, member)| Some((*id, member.process.as_ref()?)));
        let leaders: Vec<_> = lives()
            .filter(|(_, process)| process.shared.leadership_tx.borrow().is_leader)
            .collect();
        let [(leader, process)] = leaders[..] else {
            return Err(format!("{} members lead", leaders.len()));
        };
        let members = process.shared.view.read().applied.members.clone();
        for (id, other) in lives().filter(|(id, _)| members.contains(*id)) {
            if other.shared.leadership_tx.borrow().leader != Some(leader) {
                return Err(format!("member {id} does not follow {leader}"));
            }
        }
        Ok(())
    }

    /// Checks writes, then reads, and finally that all members agree.
    fn settle(&mut self) -> Result<(), String> {
        // Requests from the time of the faults end first: a single caller makes
        // no others meanwhile.
        let old: Vec<_> = self.tickets.keys().copied().collect();
        // On a slow disk a request waits for more ticks, and each of them takes longer.
        let deadline = self.now + OLD_CALLS_MS * self.plan.patience().pow(2);
        while old.iter().any(|ticket| self.tickets.contains_key(ticket)) {
            if self.now > deadline {
                return Err(format!("a call is never answered\n{}", self.describe()));
            }
            self.until(self.now + 100)?;
        }
        self.callers.iter_mut().for_each(|caller| caller.workload = Workload::Writes);
        let before = self.history.acknowledged();
        self.until(self.now + 5_000 * self.plan.patience())?;
        if self.history.acknowledged() == before {
            return Err(format!("the mended group takes no writes\n{}", self.describe()));
        }
        self.queue.retain(|_, event| !matches!(event, Event::Call { .. }));
        self.callers.iter_mut().for_each(|caller| caller.workload = Workload::Reads);
        self.until(self.now + 6_000 * self.plan.patience())?;
        let newest = self.history.newest();
        let Some(leader) = self.leader() else {
            return Err("the mended group has lost its leader again".into());
        };
        let (members, position, digest) = {
            let view = leader.shared.view.read();
            (view.applied.members.clone(), view.applied.position, view.digest)
        };
        for (id, member) in self.members.iter().filter(|(_, member)| !member.estranged) {
            let Some(process) = &member.process else { continue };
            let view = process.shared.view.read();
            if !members.contains(*id) {
                // A member that knows none of the remaining ones cannot ask
                // them.
                let knows = view.applied.members.ids().iter().any(|id| members.contains(*id));
                if knows {
                    return Err(format!("member {id} was removed and is not told"));
                }
                continue;
            }
            let recorded = members.contacts.get(id).map(|contact| &contact.address);
            if recorded != Some(&member.address) {
                return Err(format!("member {id} is at {}, not at {recorded:?}", member.address));
            }
            if (view.applied.position, view.digest) != (position, digest) {
                return Err(format!(
                    "member {id} is at {:?}, the leader at {position:?}",
                    view.applied.position
                ));
            }
            if view.snapshot.revision().0 != newest {
                return Err(format!(
                    "member {id} ends at revision {}, {newest} was published",
                    view.snapshot.revision()
                ));
            }
        }
        Ok(())
    }
}
