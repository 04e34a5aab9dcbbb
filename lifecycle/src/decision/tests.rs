//! Checks the decision for every intent and every combination of facts.

use super::*;

fn all_facts() -> Vec<Facts> {
    use Store::*;
    let stores = [
        Absent, Unfinished, Joining, Unreadable, Damaged, Removed, Foreign, Older, Outdated, Alone,
        Member, Serving,
    ];
    let all_peers = {
        use Peers::*;
        [None, Unknown, Silent, Minority, Waiting, Ahead, Quorum, Foreign, Successor]
    };
    let mut all = Vec::new();
    for recorded in [Recorded::Nothing, Recorded::Unknown, Recorded::BuiltIn, Recorded::Etcd] {
        for (store, peers) in stores.iter().flat_map(|store| all_peers.map(|peers| (*store, peers)))
        {
            for bits in 0..16 {
                let [has_joined, has_keys, has_pods, is_copy] =
                    [1, 2, 4, 8].map(|bit| bits & bit != 0);
                all.push(Facts { recorded, store, has_joined, has_keys, has_pods, is_copy, peers });
            }
        }
    }
    all
}

fn all_flags() -> impl Iterator<Item = Flags> {
    let switches = [(false, false), (false, true), (true, false), (true, true)];
    let joins = [Join::No, Join::WithoutToken, Join::Leftover, Join::New].into_iter();
    joins
        .flat_map(move |join| switches.map(|(forces, uses_etcd)| Flags { join, forces, uses_etcd }))
}

fn all_inputs() -> impl Iterator<Item = (Intent, Facts)> {
    let restores = [false, true].map(|replaces| Intent::Restore { replaces });
    let intents =
        all_flags().map(Intent::Start).chain([Intent::Rejoin, Intent::Recover]).chain(restores);
    intents.flat_map(|intent| all_facts().into_iter().map(move |facts| (intent, facts)))
}

#[test]
fn no_plan_breaks_an_invariant() {
    for (intent, facts) in all_inputs() {
        let Facts { recorded, store, peers, .. } = facts;
        let is_sound = matches!(store, Store::Alone | Store::Member | Store::Serving);
        let is_new = (recorded, store) == (Recorded::Nothing, Store::Absent);
        let holds = match (decide(intent, facts), intent) {
            (Err(_), _) => true,
            // A new cluster must not replace an existing cluster, and must not delete the pods of a
            // node.
            (Ok(Plan::Found), Intent::Start(flags)) => {
                is_new
                    && flags.join == Join::No
                    && !facts.has_joined
                    && (facts.has_keys || !facts.has_pods)
            }
            // A start must not replace any state, and must not serve an outdated state.
            (Ok(Plan::Join), Intent::Start(_)) => {
                matches!(store, Store::Absent | Store::Joining | Store::Unfinished)
            }
            (Ok(Plan::Resume), _) => {
                is_sound && peers != Peers::Successor
                    || store == Store::Joining
                    || is_new && facts.has_joined
            }
            // A master may give up its state only if the other masters have a quorum.
            (Ok(Plan::Join), Intent::Rejoin) => peers >= Peers::Quorum && !facts.is_copy,
            // No new Raft group may begin while other masters have a quorum or a newer log.
            (Ok(Plan::Force), Intent::Recover | Intent::Start(Flags { forces: true, .. })) => {
                peers < Peers::Ahead
                    && (is_sound || matches!(store, Store::Older | Store::Outdated))
            }
            (Ok(Plan::Restore), Intent::Restore { replaces }) => {
                peers < Peers::Quorum
                    && (replaces || matches!(store, Store::Absent | Store::Unfinished))
            }
            (Ok(_), _) => false,
        };
        assert!(holds, "{intent:?} {facts:?}: {:?}", decide(intent, facts));
    }
}

/// Whether a master of release 0.1.4 starts with these flags and facts. This repeats the checks of
/// that release in their order.
fn old_release_starts(flags: Flags, facts: Facts) -> bool {
    let Facts { recorded, store, peers, .. } = facts;
    if flags.join != Join::No && !facts.has_joined {
        let has_etcd = flags.uses_etcd || recorded == Recorded::Etcd;
        return !has_etcd && store == Store::Absent && flags.join != Join::WithoutToken;
    }
    let forces = flags.forces && !flags.uses_etcd;
    let is_stale = peers == Peers::Successor || peers == Peers::Foreign && flags.join == Join::New;
    match store {
        _ if recorded == if flags.uses_etcd { Recorded::BuiltIn } else { Recorded::Etcd } => false,
        Store::Absent => recorded == Recorded::Nothing,
        Store::Joining => true,
        Store::Older => facts.has_keys && forces,
        Store::Alone | Store::Member | Store::Serving => facts.has_keys && (forces || !is_stale),
        _ => false,
    }
}

#[test]
fn only_starts_that_destroy_data_differ_from_the_release() {
    for (intent, facts) in all_inputs() {
        let Intent::Start(flags) = intent else { continue };
        let is_same = match (decide(intent, facts), old_release_starts(flags, facts)) {
            (Ok(plan), starts) => starts || (plan, facts.store) == (Plan::Join, Store::Unfinished),
            (Err(_), false) => true,
            (Err(refusal), true) => {
                matches!(refusal.problem, Problem::NodeOfCluster | Problem::Copy)
                    || flags.forces && facts.peers >= Peers::Ahead
            }
        };
        assert!(is_same, "{flags:?} {facts:?}: {:?}", decide(intent, facts));
    }
}

/// Returns the next command of a user who follows the advice, and the facts at that time. Returns
/// `None` if the advice needs something that only the user can supply.
fn follow_advice(advice: Advice, intent: Intent, facts: Facts) -> Option<(Intent, Facts)> {
    let restore = Intent::Restore { replaces: true };
    let with = |peers| Facts { peers, ..facts };
    Some(match advice {
        Advice::CorrectFlags | Advice::RepairEtcd => return None,
        Advice::Start => (Intent::Start(Flags::default()), facts),
        Advice::Rejoin => (Intent::Rejoin, facts),
        Advice::GetKeys if facts.peers >= Peers::Quorum => (Intent::Rejoin, facts),
        Advice::RejoinWithToken => (Intent::Rejoin, with(Peers::Foreign)),
        Advice::RecoverThere => (Intent::Rejoin, with(Peers::Successor)),
        Advice::Recover | Advice::RejoinOrRecover => (Intent::Recover, facts),
        Advice::Restore | Advice::RejoinOrRestore | Advice::GetKeys => (restore, facts),
        Advice::StopOthers => (intent, with(Peers::Silent)),
    })
}

#[test]
fn advice_leads_to_a_plan_within_three_commands() {
    for first in all_inputs() {
        let next = |&(intent, facts): &(Intent, Facts)| {
            follow_advice(decide(intent, facts).err()?.advice, intent, facts)
        };
        let commands = Vec::from_iter(std::iter::successors(Some(first), next).take(5));
        assert!(commands.len() < 5, "{commands:#?}");
    }
}

#[test]
fn an_interrupted_replacement_blocks_starts_and_can_be_repeated() {
    for (intent, facts) in all_inputs() {
        let interrupted = decide(intent, Facts { store: Store::Unfinished, ..facts });
        match (intent, decide(intent, facts)) {
            (Intent::Start(_), _) => {
                assert!(matches!(interrupted, Err(_) | Ok(Plan::Join)), "{intent:?} {facts:?}")
            }
            (_, plan @ Ok(Plan::Join | Plan::Restore)) => assert_eq!(interrupted, plan),
            _ => {}
        }
    }
}

#[test]
fn messages_have_one_line_and_move_or_erase_nothing() {
    let mut seen = Vec::new();
    for refusal in all_inputs().filter_map(|(intent, facts)| decide(intent, facts).err()) {
        if seen.contains(&refusal) {
            continue;
        }
        seen.push(refusal);
        let data_dir = "/a b".as_ref();
        let detail = "";
        let peer = "10.0.0.2:6443";
        let backup = "BACKUP";
        let names =
            MessageContext { data_dir, uses_etcd: false, has_keys: true, detail, peer, backup };
        let text = refusal.into_error(&names).to_string();
        assert!(
            !["\n", "move ", "purge", "uninstall"].iter().any(|word| text.contains(word)),
            "{text}"
        );
        let is_here = |command: &&str| command.contains("rejoin") || command.contains("restore");
        for command in text.split('`').skip(1).step_by(2).filter(is_here) {
            assert!(command.ends_with(" --data-dir '/a b'"), "{text}");
        }
    }
}

#[test]
fn a_master_leaves_etcd_only_for_a_restore_of_its_cluster() {
    for facts in all_facts().into_iter().filter(|facts| facts.recorded == Recorded::Etcd) {
        let may_rejoin = facts.peers == Peers::Successor && !facts.is_copy;
        assert_eq!(decide(Intent::Rejoin, facts).is_ok(), may_rejoin, "{facts:?}");
    }
}
