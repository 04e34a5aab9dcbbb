//! Records the Event `LeaderElected` when this master wins an election.
//!
//! A master is not an object of the API. So the Event refers to the Service `default/kubernetes`,
//! whose endpoints are the masters. The recorder's rate limit keeps a series of elections from
//! flooding the store, and the Events expire like all others.
//!
//! Left out: a single master that elects itself at each start, and masters that use etcd.

use k8s_openapi::api::core::v1::ObjectReference;
use skiff_api::meta;
use skiff_client::{Recorder, RecorderOptions, Severity};
use skiff_store::{Leadership, MemberStatus, Store};

use super::overview::name_of;
use crate::stored::{object, object_keys};

const COMPONENT: &str = "skiff-apiserver";
const REASON: &str = "LeaderElected";

/// Records an Event for each term in which this master leads.
pub(crate) async fn record_won_elections(store: &Store, client: kube::Client) {
    if store.is_etcd() {
        return;
    }
    let options = RecorderOptions { is_rate_limited: true, ..RecorderOptions::default() };
    let (recorder, write_events) = Recorder::new(client, options);
    tokio::join!(follow_leadership(store, recorder), write_events);
}

async fn follow_leadership(store: &Store, recorder: Recorder) {
    let mut leadership_rx = store.leadership();
    let mut previous_leader = None;
    let mut last_won_term = None;
    loop {
        let Leadership { term, leader, is_leader } = *leadership_rx.borrow_and_update();
        let own_id = store.stats().member;
        if is_leader && last_won_term != Some(term) {
            if let Some(message) = plan_message(own_id, term, previous_leader, &store.members()) {
                let service = kubernetes_service(store);
                recorder.record(COMPONENT, &service, Severity::Normal, REASON, message);
            }
            last_won_term = Some(term);
            previous_leader = Some(own_id);
        } else if leader.is_some_and(|leader| leader != own_id) {
            previous_leader = leader;
        }
        if leadership_rx.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the Event's message, or `None` if the election is no news. `previous` is the last leader
/// that this master has seen since its start.
fn plan_message(
    winner: u64,
    term: u64,
    previous: Option<u64>,
    members: &[MemberStatus],
) -> Option<String> {
    let is_only_voter = members.iter().all(|member| member.id == winner || !member.voter);
    if is_only_voter && previous.is_none_or(|previous| previous == winner) {
        return None;
    }
    let name = |id: u64| members.iter().find(|member| member.id == id).map(name_of);
    let elected = format!("{} was elected leader for term {term}", name(winner)?);
    Some(match previous {
        None => elected,
        Some(previous) if previous == winner => {
            format!("{elected}; it was also the previous leader")
        }
        Some(previous) => match name(previous) {
            Some(name) => format!("{elected}; the previous leader was {name}"),
            None => format!("{elected}; the previous leader has left the cluster"),
        },
    })
}

fn kubernetes_service(store: &Store) -> ObjectReference {
    let key = object_keys::object("", "services", "default", "kubernetes");
    let service = store.snapshot().get(&key).and_then(|entry| object::decode_entry(&entry).ok());
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Service".into()),
        namespace: Some("default".into()),
        name: Some("kubernetes".into()),
        // `kubectl describe` shows only the Events that have the object's UID.
        uid: service.map(|service| meta::uid(&service).to_owned()),
        ..ObjectReference::default()
    }
}

#[cfg(test)]
mod tests {
    use skiff_store::Contact;

    use super::*;

    /// Returns the members 1 and 2. The members up to the id `voters` can vote.
    fn members(voters: u64) -> [MemberStatus; 2] {
        [1, 2].map(|id| MemberStatus {
            id,
            contact: Contact { name: format!("m{id}"), ..Contact::default() },
            voter: id <= voters,
            leader: id == 1,
            matched_index: None,
            active: None,
        })
    }

    #[test]
    fn an_election_is_news_unless_the_only_voter_elects_itself() {
        let cases = [
            (1, None, None),
            (1, Some(1), None),
            (1, Some(7), Some("; the previous leader has left the cluster")),
            (2, None, Some("")),
            (2, Some(1), Some("; it was also the previous leader")),
            (2, Some(2), Some("; the previous leader was m2")),
        ];
        for (voters, previous, ending) in cases {
            let expected = ending.map(|end| format!("m1 was elected leader for term 5{end}"));
            assert_eq!(plan_message(1, 5, previous, &members(voters)), expected);
        }
    }
}
