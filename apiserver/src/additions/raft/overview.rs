//! Combines what each master says about itself into one line of the stream `/skiff/raft`.
//!
//! The masters can disagree. For example, a leader that is cut off from the others needs a moment
//! to notice this. Each master is shown as it sees itself, and the newest term decides who leads.

use std::collections::BTreeMap;

use serde::Serialize;
use skiff_store::MemberStatus;

use crate::additions::members::GroupStatus;

/// The state of all masters. Every authenticated user may read it.
#[derive(Debug, Serialize)]
pub(super) struct Overview {
    state: GroupState,
    /// The member id of the leader.
    leader: Option<u64>,
    masters: Vec<Master>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
enum GroupState {
    HasLeader,
    /// No leader is known, but enough voters answer to elect one.
    Electing,
    /// No leader is known, and too few voters answer.
    NoMajority,
    /// etcd keeps the data, so the masters form no Raft group.
    Etcd,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Master {
    id: u64,
    name: String,
    is_voter: bool,
    /// Whether this master sends the stream.
    is_serving: bool,
    #[serde(flatten)]
    observation: Observation,
}

/// What is known about one master.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Observation {
    /// Whether the master has answered the latest request.
    answers: bool,
    /// The master's latest answer, or `None` if it has not answered since the observation began.
    raft: Option<RaftState>,
}

/// One master's own view of its place in the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RaftState {
    role: Role,
    term: u64,
    /// The member id of the leader that this master knows.
    leader: Option<u64>,
    /// The index of the newest entry in the master's log.
    last_index: u64,
    /// The index of the newest committed entry that the master has applied.
    applied_index: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
enum Role {
    Leader,
    Follower,
    /// A voter that knows no leader. It asks for votes, or it has just voted for another master.
    Electing,
    Learner,
}

impl Overview {
    pub(super) const ON_ETCD: Self =
        Self { state: GroupState::Etcd, leader: None, masters: Vec::new() };
}

impl Observation {
    /// Records the result of a request. A master that does not answer keeps its last known state.
    pub(super) fn update(&mut self, answer: Option<RaftState>) {
        self.answers = answer.is_some();
        self.raft = answer.or(self.raft);
    }

    fn current_state(&self) -> Option<RaftState> {
        self.raft.filter(|_| self.answers)
    }
}

impl RaftState {
    /// Reads the answer of the member `id`. Returns `None` if another master has answered at that
    /// member's address.
    pub(super) fn of(id: u64, status: &GroupStatus) -> Option<Self> {
        let group = &status.group;
        if group.member != id {
            return None;
        }
        let leader = group.members.iter().find(|member| member.leader).map(|member| member.id);
        let is_voter = group.members.iter().any(|member| member.id == id && member.voter);
        let role = match leader {
            Some(leader) if leader == id => Role::Leader,
            _ if !is_voter => Role::Learner,
            Some(_) => Role::Follower,
            None => Role::Electing,
        };
        // The master reads the two indexes one after the other, and its log may grow in between.
        let last_index = status.last_index.max(group.applied_index);
        Some(Self {
            role,
            term: group.term,
            leader,
            last_index,
            applied_index: group.applied_index,
        })
    }
}

/// Describes the group for the clients of the master `own_id`. Returns `None` while a member has
/// not been asked yet, because that member would wrongly appear to be silent.
pub(super) fn plan_overview(
    own_id: u64,
    members: &[MemberStatus],
    observations: &BTreeMap<u64, Observation>,
) -> Option<Overview> {
    let mut masters = Vec::new();
    for member in members {
        masters.push(Master {
            id: member.id,
            name: name_of(member),
            is_voter: member.voter,
            is_serving: member.id == own_id,
            observation: *observations.get(&member.id)?,
        });
    }

    // A learner takes no part in elections, so it keeps naming a leader that is long gone.
    let voters = Vec::from_iter(masters.iter().filter(|master| master.is_voter));
    let answers =
        Vec::from_iter(voters.iter().filter_map(|master| master.observation.current_state()));
    let newest_term = answers.iter().map(|answer| answer.term).max();
    let leader = answers
        .iter()
        .filter(|answer| Some(answer.term) == newest_term)
        .find_map(|answer| answer.leader);

    let state = if leader.is_some() {
        GroupState::HasLeader
    } else if answers.len() > voters.len() / 2 {
        GroupState::Electing
    } else {
        GroupState::NoMajority
    };
    Some(Overview { state, leader, masters })
}

/// Returns the name by which people know a master.
pub(super) fn name_of(member: &MemberStatus) -> String {
    match member.contact.name.as_str() {
        "" => format!("member {}", member.id),
        name => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_store::Contact;

    use super::*;

    /// Returns the voters 1 to 3, and the learner 4.
    fn members() -> Vec<MemberStatus> {
        let member = |id| MemberStatus {
            id,
            contact: Contact {
                address: format!("10.0.0.{id}:6443"),
                name: format!("master-{id}"),
                promote: false,
            },
            voter: id <= 3,
            leader: false,
            matched_index: None,
            active: None,
        };
        (1..=4).map(member).collect()
    }

    fn answering(term: u64, leader: Option<u64>) -> Observation {
        let role = Role::Follower;
        let state = RaftState { role, term, leader, last_index: 9, applied_index: 8 };
        Observation { answers: true, raft: Some(state) }
    }

    fn silent(mut observation: Observation) -> Observation {
        observation.update(None);
        observation
    }

    fn overview_of(observations: &[Observation]) -> Option<Overview> {
        plan_overview(2, &members(), &(1..).zip(observations.iter().copied()).collect())
    }

    #[test]
    fn the_newest_term_of_the_answering_voters_decides() {
        use GroupState::{Electing, HasLeader, NoMajority};
        let old = answering(2, Some(1));
        let new = answering(3, Some(3));
        let lost = answering(2, None);
        let cases = [
            ("all agree", [old, old, old, old], HasLeader, Some(1)),
            ("the leader has just died", [silent(old), old, old, old], HasLeader, Some(1)),
            ("its followers have noticed", [silent(old), lost, lost, old], Electing, None),
            ("the old leader is cut off", [old, new, new, old], HasLeader, Some(3)),
            (
                "a learner makes no majority",
                [silent(old), lost, silent(new), old],
                NoMajority,
                None,
            ),
        ];
        for (name, observations, state, leader) in cases {
            let overview = overview_of(&observations).unwrap();
            assert_eq!((overview.state, overview.leader), (state, leader), "{name}");
        }
        assert!(overview_of(&[old, old, old]).is_none(), "one master has not been asked yet");
    }

    #[test]
    fn a_silent_master_keeps_its_values_and_shows_no_address() {
        let overview = overview_of(&[silent(answering(2, Some(3))); 4]).unwrap();
        let expected = json!({
            "id": 2, "name": "master-2", "isVoter": true, "isServing": true, "answers": false,
            "raft": {
                "role": "Follower", "term": 2, "leader": 3, "lastIndex": 9, "appliedIndex": 8,
            },
        });
        assert_eq!(json!(overview.masters[1]), expected);
    }

    #[test]
    fn a_master_reports_its_own_role() {
        let status = |member: u64, leader: u64| -> GroupStatus {
            let members = [1, 2, 3].map(|id| {
                let is_leader = id == leader;
                json!({"id": id, "name": "", "address": "", "voter": id < 3, "leader": is_leader})
            });
            let status = json!({
                "member": member, "term": 2, "appliedIndex": 8, "revision": 5, "logBytes": 0,
                "stateBytes": 0, "syncs": 0, "syncMicros": 0, "members": members, "lastIndex": 9,
                "lastTerm": 2,
            });
            serde_json::from_value(status).unwrap()
        };
        let cases = [
            (1, 1, Role::Leader),
            (2, 1, Role::Follower),
            (2, 0, Role::Electing),
            (3, 1, Role::Learner),
            (3, 0, Role::Learner),
        ];
        for (id, leader, role) in cases {
            let state = RaftState::of(id, &status(id, leader)).unwrap();
            assert_eq!((state.role, state.last_index, state.applied_index), (role, 9, 8));
        }
        assert_eq!(RaftState::of(1, &status(2, 1)), None, "another master has the address");
    }
}
