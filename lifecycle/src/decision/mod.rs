//! Decides whether a master bootstraps a new cluster, joins a cluster, resumes with its store, or
//! refuses to start. The same rules decide whether a repair may run.
//!
//! If a master starts with the wrong store, the nodes remove their pods, or the master votes twice
//! in a Raft election. So it is an error if an earlier store is now missing. Only a repair may
//! replace a store.
//!
//! A master may start even if other masters do not respond. The cluster must be able to run after
//! those masters are lost.

mod facts;
mod refusal;
#[cfg(test)]
mod tests;

pub use facts::{Facts, Join, Peers, Recorded, Store};
pub(crate) use facts::{Flags, Intent};
pub(crate) use refusal::MessageContext;
pub use refusal::Refused;
pub(crate) use refusal::{Advice, Problem, Refusal};

/// Says how a master gets its store. This applies to a start, and to commands such as
/// `skiff restore` or `skiff member rejoin`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plan {
    /// Bootstrap a new cluster: create a built-in store, or use an etcd for the first time.
    Found,
    /// Request a member id and the cluster's keys from another master. An existing store is first
    /// moved to the directory `former`.
    Join,
    /// Continue with the existing store, without changing it.
    Resume,
    /// Make the existing store the only member of a new Raft group.
    Force,
    /// Create a store from a backup. An existing store is first moved to the directory `former`.
    Restore,
}

/// Decides what the user's command does with this master's store. For example, it may resume with
/// the store, or replace it by joining a cluster. If the command must be refused, returns the
/// problem and advice.
pub(crate) fn decide(intent: Intent, facts: Facts) -> Result<Plan, Refusal> {
    let plan = match intent {
        Intent::Start(flags) => plan_start(flags, facts),
        Intent::Rejoin => plan_member_rejoin_command(facts),
        Intent::Recover => plan_member_recover_command(facts),
        Intent::Restore { replaces } => plan_restore(replaces, facts),
    };
    plan.map_err(|problem| Refusal {
        problem,
        advice: choose_advice_for_refusal(problem, intent, facts),
    })
}

fn plan_start(flags: Flags, facts: Facts) -> Result<Plan, Problem> {
    let Facts { recorded, store, peers, .. } = facts;
    // A master that joins for the first time needs no existing store, and must not replace one.
    if flags.join != Join::No && !facts.has_joined {
        return match flags.join {
            _ if flags.uses_etcd || recorded == Recorded::Etcd => Err(Problem::JoinOnEtcd),
            Join::WithoutToken if store == Store::Unfinished => Err(Problem::Unfinished),
            _ if !matches!(store, Store::Absent | Store::Unfinished) => Err(Problem::OwnCluster),
            Join::WithoutToken => Err(Problem::NoToken),
            _ => Ok(Plan::Join),
        };
    }
    let has_token = matches!(flags.join, Join::Leftover | Join::New) && !flags.uses_etcd;
    match (recorded, store) {
        (Recorded::Etcd, _) if !flags.uses_etcd => return Err(Problem::InEtcd),
        (Recorded::BuiltIn, _) if flags.uses_etcd => return Err(Problem::NotInEtcd),
        // This master has begun to join a cluster, but the leader has never sent it any data.
        // Perhaps the join had a wrong address. So join again if there is a token.
        (_, Store::Joining) => return Ok(if has_token { Plan::Join } else { Plan::Resume }),
        (Recorded::Nothing, Store::Absent) => {
            return match facts {
                Facts { has_joined: true, .. } => Ok(Plan::Resume),
                Facts { has_pods: true, has_keys: false, .. } => Err(Problem::NodeOfCluster),
                _ => Ok(Plan::Found),
            };
        }
        // A copy has the same member id as its original. Two masters with one id would vote twice,
        // and the leader would stop the master that lags behind.
        _ if facts.is_copy => return Err(Problem::Copy),
        _ => require_usable_store(facts)?,
    }
    match (store, peers) {
        (Store::Outdated, _) | (_, Peers::Successor) => Err(Problem::Outdated),
        (_, Peers::Foreign) if flags.join == Join::New => Err(Problem::OtherGroup),
        _ if flags.forces && !flags.uses_etcd => plan_new_group(peers),
        (Store::Older, _) => Err(Problem::Older),
        _ => Ok(Plan::Resume),
    }
}

fn plan_member_rejoin_command(facts: Facts) -> Result<Plan, Problem> {
    match (facts.store, facts.peers) {
        // A restore moves a cluster from etcd to the built-in store. Its other masters can follow.
        (_, peers) if facts.recorded == Recorded::Etcd && peers != Peers::Successor => {
            Err(Problem::JoinOnEtcd)
        }
        _ if facts.is_copy => Err(Problem::Copy),
        (_, Peers::Successor | Peers::Foreign) => Ok(Plan::Join),
        (Store::Serving, _) => Ok(Plan::Resume),
        (_, Peers::Quorum) => Ok(Plan::Join),
        (_, Peers::Minority | Peers::Waiting | Peers::Ahead) => Err(Problem::NoQuorum),
        (_, Peers::None | Peers::Unknown | Peers::Silent) => Err(Problem::NoAnswer),
    }
}

fn plan_member_recover_command(facts: Facts) -> Result<Plan, Problem> {
    if facts.recorded == Recorded::Etcd {
        return Err(Problem::JoinOnEtcd);
    }
    require_usable_store(facts)?;
    match (facts.store, facts.peers) {
        (_, Peers::Successor) => Err(Problem::Outdated),
        (Store::Serving | Store::Member, Peers::Waiting) => Err(Problem::LivingQuorum),
        (Store::Serving | Store::Alone, peers) if peers < Peers::Quorum => Ok(Plan::Resume),
        (_, peers) => plan_new_group(peers),
    }
}

fn plan_restore(replaces: bool, facts: Facts) -> Result<Plan, Problem> {
    match facts.store {
        _ if facts.peers >= Peers::Quorum => Err(Problem::LivingQuorum),
        Store::Absent | Store::Unfinished => Ok(Plan::Restore),
        _ if replaces => Ok(Plan::Restore),
        _ => Err(Problem::Occupied),
    }
}

/// Decides whether this master may form a new Raft group on its own. The masters of the old group
/// stop as soon as they notice a newer group, and their newer writes are lost. So this is refused
/// if other masters have a quorum or newer data.
fn plan_new_group(peers: Peers) -> Result<Plan, Problem> {
    match peers {
        Peers::Quorum | Peers::Foreign | Peers::Successor => Err(Problem::LivingQuorum),
        Peers::Ahead => Err(Problem::PeerAhead),
        _ => Ok(Plan::Force),
    }
}

/// Fails unless the store can be opened and contains a state of this master's cluster.
fn require_usable_store(master_state: Facts) -> Result<(), Problem> {
    match master_state.store {
        Store::Unfinished => Err(Problem::Unfinished),
        Store::Absent | Store::Joining => Err(Problem::Missing),
        _ if !master_state.has_keys => Err(Problem::NoKeys),
        Store::Unreadable => Err(Problem::Unreadable),
        Store::Damaged => Err(Problem::Damaged),
        Store::Removed => Err(Problem::Removed),
        Store::Foreign => Err(Problem::Foreign),
        Store::Older | Store::Outdated | Store::Alone | Store::Member | Store::Serving => Ok(()),
    }
}

fn choose_advice_for_refusal(problem: Problem, intent: Intent, master_state: Facts) -> Advice {
    let has_state = require_usable_store(master_state).is_ok();
    let is_healthy_member = matches!(master_state.store, Store::Member | Store::Serving);
    // If the store must be replaced, recommend copying the data from the other masters
    // (`skiff member rejoin`) rather than restoring a backup. The other masters have newer data
    // than any backup.
    let replace_store = match master_state.peers {
        _ if master_state.recorded == Recorded::Etcd => Advice::RepairEtcd,
        _ if !master_state.has_keys => Advice::GetKeys,
        Peers::None => Advice::Restore,
        Peers::Unknown => Advice::RejoinOrRestore,
        _ => Advice::Rejoin,
    };
    match problem {
        Problem::Unfinished
        | Problem::Missing
        | Problem::NoKeys
        | Problem::Unreadable
        | Problem::Damaged
        | Problem::Foreign => replace_store,
        Problem::Older if master_state.peers < Peers::Silent => Advice::Recover,
        Problem::Older | Problem::Removed | Problem::Outdated => Advice::Rejoin,
        Problem::OwnCluster | Problem::OtherGroup => Advice::RejoinWithToken,
        Problem::LivingQuorum if matches!(intent, Intent::Restore { .. }) => Advice::StopOthers,
        Problem::LivingQuorum if is_healthy_member => Advice::Start,
        Problem::LivingQuorum => Advice::Rejoin,
        Problem::NoQuorum if is_healthy_member && master_state.peers == Peers::Waiting => {
            Advice::Start
        }
        Problem::NoQuorum if has_state && master_state.peers != Peers::Ahead => Advice::Recover,
        Problem::NoQuorum | Problem::PeerAhead => Advice::RecoverThere,
        Problem::NoAnswer if has_state => Advice::RejoinOrRecover,
        Problem::NoAnswer if master_state.has_keys => Advice::RejoinOrRestore,
        Problem::NoAnswer => Advice::GetKeys,
        Problem::Occupied => Advice::Restore,
        Problem::InEtcd
        | Problem::NotInEtcd
        | Problem::JoinOnEtcd
        | Problem::NoToken
        | Problem::NodeOfCluster
        | Problem::Copy => Advice::CorrectFlags,
    }
}
