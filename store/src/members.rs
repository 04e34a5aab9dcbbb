//! The list of the Raft group's members, and the changes to that list.
//!
//! The list is a part of the applied state, so it changes only through entries in the log.
//!
//! [`Members`] copies the five fields of Raft's configuration (for joint consensus), so that the
//! store's own encoding can write them to disk. It also has the address of each member. The group
//! assigns the members' ids and never reuses an id. So a member that has lost its disk cannot
//! return and vote twice.
//!
//! [`Members::plan_change`] decides whether a [`Change`] may be proposed.
//! [`Members::after_conf_change`] returns the members after a change was committed. Both are pure
//! functions.

use std::collections::BTreeMap;

use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState};

use crate::types::StoreError;
use crate::wire::{self, Kind, Reader, WireError, put_bytes, put_u32, put_u64};

/// The maximum number of voters in a group. More voters would only make each write wait for more
/// disks.
pub const MAX_VOTERS: usize = 5;

/// Address and name of a member.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Contact {
    /// The `HOST:PORT` that the other members connect to.
    pub address: String,
    /// A human-readable name for the member, such as its hostname.
    pub name: String,
    /// Whether the leader should promote this learner to a voter as soon as the learner has caught
    /// up with the log.
    pub promote: bool,
}

/// The members of the group at one position of the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Members {
    pub(crate) voters: Vec<u64>,
    pub(crate) learners: Vec<u64>,
    /// The voters of the old configuration while a change of voters is under way (joint consensus).
    /// The list is empty at all other times.
    pub(crate) voters_outgoing: Vec<u64>,
    /// The voters that will become learners when the current membership change is complete.
    pub(crate) learners_next: Vec<u64>,
    /// Whether Raft leaves the joint configuration automatically, without a further proposal.
    pub(crate) auto_leave: bool,
    /// A random number that identifies this Raft group. If a member is forced to start a new group
    /// after a lost quorum, the new group gets a different number.
    pub(crate) group: u64,
    /// The highest member id that the group has ever assigned.
    pub(crate) last_id: u64,
    /// The address and name that each member has published, by member id.
    pub(crate) contacts: BTreeMap<u64, Contact>,
}

/// A change to the members of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a learner, which is a member that receives all log entries but does not vote.
    AddLearner {
        /// The id of the new member. A request passes zero, and the leader assigns the next unused
        /// id.
        id: u64,
        /// The new member's address and name.
        contact: Contact,
    },
    /// Makes a learner a voter. If `replaces` is set, that voter is removed in the same step.
    Promote {
        /// Id of the learner.
        id: u64,
        /// The id of the voter that is removed when the learner is promoted, if any.
        replaces: Option<u64>,
    },
    /// Removes a member from the group permanently.
    Remove {
        /// The id of the member that is removed from the Raft group.
        id: u64,
    },
    /// Changes the address or name of a member.
    Contact {
        /// The id of the member whose address or name changes.
        id: u64,
        /// The member's new address and name.
        contact: Contact,
    },
}

/// A proposed membership [`Change`], as it is stored in a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MembershipProposal {
    /// A random number that identifies the process that proposed this membership change. Proposed
    /// batches of transactions contain the same number.
    pub(crate) origin: u64,
    pub(crate) seq: u64,
    pub(crate) change: Change,
}

impl Change {
    /// Returns the id of the Raft member that this change adds, promotes, removes or updates. The
    /// id is zero for a new member that has not been assigned an id yet.
    pub(crate) fn member_id(&self) -> u64 {
        match self {
            Self::AddLearner { id, .. }
            | Self::Promote { id, .. }
            | Self::Remove { id }
            | Self::Contact { id, .. } => *id,
        }
    }
}

/// The reason why a change of members is refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) why: String,
    /// Whether the refusal is only temporary, so that the same membership change may succeed a
    /// little later.
    pub(crate) is_transient: bool,
}

impl Refusal {
    pub(crate) fn transient(why: impl Into<String>) -> Self {
        Self { why: why.into(), is_transient: true }
    }
}

impl From<String> for Refusal {
    fn from(why: String) -> Self {
        Self { why, is_transient: false }
    }
}

impl From<Refusal> for StoreError {
    fn from(Refusal { why, is_transient }: Refusal) -> Self {
        if is_transient { Self::MembershipBusy(why) } else { Self::Membership(why) }
    }
}

impl Members {
    /// Creates a group whose only member is the voter `id`.
    pub(crate) fn with_single_voter(id: u64) -> Self {
        Self { voters: vec![id], last_id: id, ..Self::default() }
    }

    /// Whether there is one voter and no change of voters is under way.
    pub(crate) fn has_single_voter(&self) -> bool {
        self.voters.len() == 1 && self.voters_outgoing.is_empty()
    }

    /// Whether a change of voters is under way (joint consensus).
    pub(crate) fn is_changing_voters(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Ids of all members, sorted, without duplicates.
    pub(crate) fn ids(&self) -> Vec<u64> {
        let lists = [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next];
        let mut ids: Vec<u64> = lists.into_iter().flatten().copied().collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Whether `id` belongs to the group.
    pub(crate) fn contains(&self, id: u64) -> bool {
        self.ids().binary_search(&id).is_ok()
    }

    /// Returns whether `id` was a member and has been removed. An id above all assigned ids does
    /// not count as removed. It may belong to a new member, and this member may not have applied
    /// that addition yet.
    pub(crate) fn has_removed(&self, id: u64) -> bool {
        id <= self.last_id && !self.contains(id)
    }

    /// Checks whether `change` is allowed. If so, returns the change together with the matching
    /// configuration change for Raft. For a new learner, the returned change contains the assigned
    /// id.
    pub(crate) fn plan_change(&self, change: Change) -> Result<(Change, ConfChangeV2), Refusal> {
        if self.is_changing_voters() {
            return Err(Refusal::transient("another membership change is under way"));
        }
        let is_voter = |id: u64| self.voters.contains(&id);
        let is_learner = |id: u64| self.learners.contains(&id);
        let require_member = |id: u64| {
            if is_voter(id) || is_learner(id) {
                Ok(())
            } else {
                Err(format!("there is no member {id}"))
            }
        };
        let (change, steps) = match change {
            Change::AddLearner { contact, .. } => {
                if let Some((id, _)) =
                    self.contacts.iter().find(|(_, other)| other.address == contact.address)
                {
                    let address = contact.address;
                    return Err(format!(
                        "member {id} already has the address {address}; remove that member first"
                    )
                    .into());
                }
                let highest_current_id = self.ids().last().copied().unwrap_or(0);
                let id = self.last_id.max(highest_current_id) + 1;
                let step = (ConfChangeType::AddLearnerNode, id);
                (Change::AddLearner { id, contact }, vec![step])
            }
            Change::Promote { id, replaces } => {
                require_member(id)?;
                if is_voter(id) {
                    return Err(format!("member {id} is a voter already").into());
                }
                let mut steps = vec![(ConfChangeType::AddNode, id)];
                if let Some(replaced_id) = replaces {
                    if !is_voter(replaced_id) {
                        return Err(format!("there is no voter {replaced_id} to replace").into());
                    }
                    steps.push((ConfChangeType::RemoveNode, replaced_id));
                } else if self.voters.len() >= MAX_VOTERS {
                    return Err(format!(
                        "the group has {MAX_VOTERS} voters already, which is the maximum"
                    )
                    .into());
                }
                (change, steps)
            }
            Change::Remove { id } => {
                require_member(id)?;
                if self.voters == [id] {
                    return Err(
                        format!("member {id} is the only voter, so it cannot be removed").into()
                    );
                }
                (change, vec![(ConfChangeType::RemoveNode, id)])
            }
            // A member's address or name changes, but Raft has no change type for that. So add the
            // member again in its current role (voter or learner), which leaves Raft's
            // configuration as it is.
            Change::Contact { id, .. } => {
                require_member(id)?;
                let add_in_same_role = if is_voter(id) {
                    ConfChangeType::AddNode
                } else {
                    ConfChangeType::AddLearnerNode
                };
                (change, vec![(add_in_same_role, id)])
            }
        };
        let steps: Vec<_> = steps
            .into_iter()
            .map(|(kind, node_id)| {
                let mut step = ConfChangeSingle { node_id, ..ConfChangeSingle::default() };
                step.set_change_type(kind);
                step
            })
            .collect();
        let mut conf_change = ConfChangeV2::default();
        conf_change.set_changes(steps.into());
        Ok((change, conf_change))
    }

    /// Returns the members after Raft has switched to the configuration `conf`. `change` is the
    /// change that caused the switch. Raft replaces a voter in two steps (joint consensus), and
    /// `change` is `None` for the automatic second step.
    pub(crate) fn after_conf_change(&self, conf: &ConfState, change: Option<&Change>) -> Self {
        let mut members = Self {
            group: self.group,
            last_id: self.last_id,
            contacts: self.contacts.clone(),
            ..Self::from(conf)
        };
        match change {
            Some(Change::AddLearner { id, contact } | Change::Contact { id, contact }) => {
                members.contacts.insert(*id, contact.clone());
            }
            Some(Change::Promote { id, .. }) => {
                if let Some(contact) = members.contacts.get_mut(id) {
                    contact.promote = false;
                }
            }
            Some(Change::Remove { .. }) | None => {}
        }
        let ids = members.ids();
        members.contacts.retain(|id, _| ids.binary_search(id).is_ok());
        members.last_id = members.last_id.max(ids.last().copied().unwrap_or(0));
        members
    }

    /// Appends the members to a record. The fields `group`, `last_id` and `contacts` are left out
    /// if they all have the values that the decoder assumes.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for ids in [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next] {
            put_u32(out, ids.len() as u32);
            ids.iter().for_each(|id| put_u64(out, *id));
        }
        let highest_id = self.ids().last().copied().unwrap_or(0);
        let has_extra_fields =
            !self.contacts.is_empty() || self.group != 0 || self.last_id > highest_id;
        let mut flags = u8::from(self.auto_leave);
        if has_extra_fields {
            flags |= EXTRA_FIELDS_FLAG;
        }
        out.push(flags);
        if has_extra_fields {
            put_u64(out, self.group);
            put_u64(out, self.last_id);
            put_u32(out, self.contacts.len() as u32);
            for (id, contact) in &self.contacts {
                put_u64(out, *id);
                contact.encode(out);
            }
        }
    }

    /// Decodes the list of the Raft group's members from the bytes that [`Members::encode`] wrote.
    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, WireError> {
        let mut read_ids = || -> Result<Vec<u64>, WireError> {
            (0..reader.count()?).map(|_| reader.u64()).collect()
        };
        let voters = read_ids()?;
        let learners = read_ids()?;
        let voters_outgoing = read_ids()?;
        let learners_next = read_ids()?;
        let flags = reader.u8()?;
        if flags > EXTRA_FIELDS_FLAG | 1 {
            return Err(WireError::Invalid(
                "the list of members has unknown flags, so the members of the store's Raft \
                 group cannot be decoded",
            ));
        }
        let auto_leave = flags & 1 != 0;
        let mut members = Self {
            voters,
            learners,
            voters_outgoing,
            learners_next,
            auto_leave,
            ..Self::default()
        };
        members.last_id = members.ids().last().copied().unwrap_or(0);
        if flags & EXTRA_FIELDS_FLAG != 0 {
            members.group = reader.u64()?;
            members.last_id = reader.u64()?;
            for _ in 0..reader.count()? {
                members.contacts.insert(reader.u64()?, Contact::decode(reader)?);
            }
        }
        Ok(members)
    }
}

/// The binary form of [`Members`] contains a byte of flags. If this bit is set in that byte, the
/// fields `group`, `last_id` and `contacts` follow.
const EXTRA_FIELDS_FLAG: u8 = 2;

impl Contact {
    /// Appends the member's address, name and `promote` flag to `out` in binary form.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.address.as_bytes());
        put_bytes(out, self.name.as_bytes());
        out.push(u8::from(self.promote));
    }

    /// Decodes a member's address, name and `promote` flag from the bytes that [`Contact::encode`]
    /// wrote.
    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, WireError> {
        let address = reader.text()?;
        let name = reader.text()?;
        Ok(Self { address, name, promote: reader.flag()? })
    }
}

impl MembershipProposal {
    /// Encodes this proposed membership change for the `context` field of a Raft log entry.
    pub(crate) fn encode(&self) -> Vec<u8> {
        wire::frame(Kind::Change, |out| {
            put_u64(out, self.origin);
            put_u64(out, self.seq);
            let (tag, id) = match &self.change {
                Change::AddLearner { id, .. } => (1, id),
                Change::Promote { id, .. } => (2, id),
                Change::Remove { id } => (3, id),
                Change::Contact { id, .. } => (4, id),
            };
            out.push(tag);
            put_u64(out, *id);
            match &self.change {
                Change::AddLearner { contact, .. } | Change::Contact { contact, .. } => {
                    contact.encode(out);
                }
                Change::Promote { replaces, .. } => put_u64(out, replaces.unwrap_or(0)),
                Change::Remove { .. } => {}
            }
        })
    }

    /// Reads what `MembershipProposal::encode` wrote.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut reader = wire::verify_frame_and_read_body(Kind::Change, bytes)?;
        let origin = reader.u64()?;
        let seq = reader.u64()?;
        let tag = reader.u8()?;
        let id = reader.u64()?;
        let change = match tag {
            1 => Change::AddLearner { id, contact: Contact::decode(&mut reader)? },
            2 => Change::Promote { id, replaces: Some(reader.u64()?).filter(|id| *id != 0) },
            3 => Change::Remove { id },
            4 => Change::Contact { id, contact: Contact::decode(&mut reader)? },
            _ => return Err(WireError::Invalid("the membership change has an unknown type")),
        };
        reader.expect_end()?;
        Ok(Self { origin, seq, change })
    }
}

impl From<&Members> for ConfState {
    fn from(members: &Members) -> Self {
        let mut conf = ConfState::default();
        conf.set_voters(members.voters.clone());
        conf.set_learners(members.learners.clone());
        conf.set_voters_outgoing(members.voters_outgoing.clone());
        conf.set_learners_next(members.learners_next.clone());
        conf.set_auto_leave(members.auto_leave);
        conf
    }
}

impl From<&ConfState> for Members {
    fn from(conf: &ConfState) -> Self {
        Self {
            voters: conf.get_voters().to_vec(),
            learners: conf.get_learners().to_vec(),
            voters_outgoing: conf.get_voters_outgoing().to_vec(),
            learners_next: conf.get_learners_next().to_vec(),
            auto_leave: conf.get_auto_leave(),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contact(address: &str) -> Contact {
        Contact { address: address.into(), name: "m".into(), promote: true }
    }

    fn three_voters_and_a_learner() -> Members {
        Members {
            voters: vec![1, 2, 3],
            learners: vec![5],
            last_id: 7,
            contacts: [(1, contact("a:1")), (5, contact("e:1"))].into(),
            ..Members::default()
        }
    }

    #[test]
    fn changes_are_planned_or_refused() {
        let add = |address: &str| Change::AddLearner { id: 0, contact: contact(address) };
        let five_voters = Members { voters: vec![1, 2, 3, 4, 6], ..three_voters_and_a_learner() };
        let joint = Members { voters_outgoing: vec![1, 2], ..three_voters_and_a_learner() };
        let cases = [
            ("ids are never used again", three_voters_and_a_learner(), add("n:1"), Ok((8, 1))),
            (
                "an address is used once",
                three_voters_and_a_learner(),
                add("a:1"),
                Err("member 1 already has the address a:1; remove that member first"),
            ),
            (
                "promote",
                three_voters_and_a_learner(),
                Change::Promote { id: 5, replaces: None },
                Ok((5, 1)),
            ),
            (
                "replace",
                three_voters_and_a_learner(),
                Change::Promote { id: 5, replaces: Some(2) },
                Ok((5, 2)),
            ),
            (
                "replace nobody",
                three_voters_and_a_learner(),
                Change::Promote { id: 5, replaces: Some(9) },
                Err("there is no voter 9 to replace"),
            ),
            (
                "promote a voter",
                three_voters_and_a_learner(),
                Change::Promote { id: 2, replaces: None },
                Err("member 2 is a voter already"),
            ),
            (
                "promote nobody",
                three_voters_and_a_learner(),
                Change::Promote { id: 4, replaces: None },
                Err("there is no member 4"),
            ),
            (
                "a sixth voter",
                five_voters.clone(),
                Change::Promote { id: 5, replaces: None },
                Err("the group has 5 voters already, which is the maximum"),
            ),
            (
                "replace in five",
                five_voters,
                Change::Promote { id: 5, replaces: Some(1) },
                Ok((5, 2)),
            ),
            ("remove", three_voters_and_a_learner(), Change::Remove { id: 3 }, Ok((3, 1))),
            (
                "remove the last",
                Members::with_single_voter(1),
                Change::Remove { id: 1 },
                Err("member 1 is the only voter, so it cannot be removed"),
            ),
            (
                "two at once",
                joint,
                Change::Remove { id: 3 },
                Err("another membership change is under way"),
            ),
        ];
        for (name, members, change, expected) in cases {
            let observed = members
                .plan_change(change)
                .map(|(change, conf)| (change.member_id(), conf.get_changes().len()));
            let is_transient = name == "two at once";
            let refusal = |why: &str| Refusal { why: why.to_owned(), is_transient };
            assert_eq!(observed, expected.map_err(refusal), "{name}");
        }
    }

    #[test]
    fn only_former_members_are_removed() {
        let cases = [
            ("a voter", 3, false),
            ("a learner", 5, false),
            ("one that left", 4, true),
            ("the last id ever given out", 7, true),
            ("one whose addition is still on its way", 8, false),
        ];
        for (name, id, expected) in cases {
            assert_eq!(three_voters_and_a_learner().has_removed(id), expected, "{name}");
        }
        let leaving = Members { voters_outgoing: vec![1, 2, 3, 4], ..three_voters_and_a_learner() };
        assert!(!leaving.has_removed(4), "the change is not complete");
        assert!(!Members::default().has_removed(2), "no members are known yet");
    }

    #[test]
    fn contacts_follow_their_members() {
        let members = three_voters_and_a_learner();
        let mut conf = ConfState::from(&members);
        let (change, _) =
            members.plan_change(Change::Promote { id: 5, replaces: Some(1) }).unwrap();
        conf.set_voters(vec![2, 3, 5]);
        conf.set_learners(vec![]);
        let after = members.after_conf_change(&conf, Some(&change));
        assert_eq!(after.contacts.keys().collect::<Vec<_>>(), [&5]);
        assert!(!after.contacts[&5].promote);
        assert_eq!(after.last_id, 7);
    }

    #[test]
    fn members_and_changes_survive_encoding() {
        for members in [
            Members::with_single_voter(1),
            three_voters_and_a_learner(),
            Members { group: 9, ..Members::with_single_voter(4) },
        ] {
            let bytes = wire::frame(Kind::Bootstrap, |out| members.encode(out));
            let mut reader = wire::verify_frame_and_read_body(Kind::Bootstrap, &bytes).unwrap();
            assert_eq!(Members::decode(&mut reader).unwrap(), members);
        }
        let changes = [
            Change::AddLearner { id: 4, contact: contact("n:1") },
            Change::Promote { id: 4, replaces: Some(2) },
            Change::Promote { id: 4, replaces: None },
            Change::Remove { id: 2 },
            Change::Contact { id: 1, contact: contact("x:2") },
        ];
        for change in changes {
            let proposal = MembershipProposal { origin: 3, seq: 4, change };
            assert_eq!(MembershipProposal::decode(&proposal.encode()), Ok(proposal));
        }
    }
}
