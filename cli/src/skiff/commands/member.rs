//! `skiff member`: lists, adds, removes and promotes the masters of a cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use kube::Client;
use skiff_apiserver::join::{self, Purpose};
use skiff_apiserver::members::Group;
use skiff_lifecycle::advertised::join_command;
use skiff_lifecycle::peers;

use super::token;
use crate::skiff::access;
use crate::skiff::args::MembershipCommand;

/// How long to wait for a master's response. A master responds even if its Raft group has no
/// leader.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The error message for a cluster that stores its state in etcd, and so has no Raft members.
const STATE_IN_ETCD_ERROR: &str = "the cluster's state is in etcd; use `etcdctl member` to list and change etcd's members. To \
     add a master, start it with the same `--store` and `pki`";

/// The message that tells the user how to recover from a lost quorum.
pub(super) const NO_QUORUM_ADVICE: &str = "this master has no quorum; start the other masters. If they are gone for good, run \
     `skiff member recover`; if their addresses have changed, run \
     `skiff member set-address ID=ADDRESS`";

/// Lists or changes the masters through the API of the master on this machine.
pub(crate) async fn run(command: MembershipCommand, dir: &Path) -> anyhow::Result<()> {
    let client = access::admin_client(dir)?;
    match command {
        MembershipCommand::List => print!(
            "{}",
            format_member_table(&need_built_in_store(
                send_members_request(&client, "GET", "").await?
            )?)
        ),
        MembershipCommand::Add => {
            need_built_in_store(send_members_request(&client, "GET", "").await?)?;
            let pin = access::ca_certificate_hash(dir)?;
            let ttl = join::DEFAULT_TTL;
            let new_token = join::create_token(&client, &pin, Purpose::Master, ttl).await?;
            eprintln!(
                "skiff: created token {}, with which masters join the cluster in {}",
                new_token.id,
                dir.display()
            );
            let fix = format!("after use, run `skiff token delete {}`", new_token.id);
            eprintln!("skiff: anybody who has this token can take over the cluster; {fix}");
            println!(
                "On the new machine run this within a day (replace `server` with `up` to run \
                 pods too):\n"
            );
            println!("  {}", join_command(&client, Purpose::Master, &new_token.to_string()).await);
        }
        MembershipCommand::Remove { id } => {
            eprintln!("skiff: removing master {id} from the cluster in {}", dir.display());
            change_membership(&client, "DELETE", &format!("/{id}")).await?;
            println!("skiff: master {id} is removed");
        }
        MembershipCommand::Promote { id } => {
            change_membership(&client, "POST", &format!("/{id}/promote")).await?;
            println!("skiff: master {id} has a vote now");
        }
    }
    Ok(())
}

/// Returns `group` unchanged, or fails if the cluster stores its state in etcd and so has no
/// members.
fn need_built_in_store(group: Group) -> anyhow::Result<Group> {
    ensure!(!is_state_in_etcd(&group), STATE_IN_ETCD_ERROR);
    Ok(group)
}

/// Returns whether the cluster stores its state in etcd. Such masters report the member id 0, while
/// the ids of Raft members start at 1.
pub(crate) fn is_state_in_etcd(group: &Group) -> bool {
    group.member == 0
}

/// Asks a master for the status of its Raft group. `dir` is the master's data directory, or the
/// directory of a test cluster that `skiff lab` has created.
pub(crate) async fn fetch_raft_group(dir: &Path) -> anyhow::Result<Group> {
    send_members_request(&access::admin_client(dir)?, "GET", "").await
}

/// Removes the master `id` from the Raft group. The request goes to the master or lab in `dir`.
pub(crate) async fn remove_master_from_raft_group(dir: &Path, id: u64) -> anyhow::Result<()> {
    send_members_request(&access::admin_client(dir)?, "DELETE", &format!("/{id}")).await.map(drop)
}

async fn send_members_request(
    client: &Client,
    method: &str,
    path_suffix: &str,
) -> anyhow::Result<Group> {
    peers::members(client, method, path_suffix).await.map_err(token::explain_connection_error)
}

/// Sends a request that changes the members. If it fails because there is no quorum, the error
/// explains how to recover.
async fn change_membership(client: &Client, method: &str, path_suffix: &str) -> anyhow::Result<()> {
    let Err(error) = send_members_request(client, method, path_suffix).await else { return Ok(()) };
    let status = peers::group_status(client).await;
    ensure!(!status.is_ok_and(|status| status.has_quorum == Some(false)), NO_QUORUM_ADVICE);
    Err(error)
}

pub(crate) fn format_member_table(group: &Group) -> String {
    let mut text =
        format!("{:<4} {:<16} {:<22} {:<8} {:<7} LAG\n", "ID", "NAME", "ADDRESS", "ROLE", "LEADER");
    for member in &group.members {
        let role = if member.voter { "voter" } else { "learner" };
        let lag = match (member.matched_index, member.active) {
            (_, Some(false)) => "silent".to_owned(),
            (Some(matched), _) => group.applied_index.saturating_sub(matched).to_string(),
            (None, _) => "-".to_owned(),
        };
        text.push_str(&format!(
            "{:<4} {:<16} {:<22} {role:<8} {:<7} {lag}\n",
            member.id, member.name, member.address, member.leader
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use skiff_apiserver::members::Member;

    use super::*;

    #[test]
    fn the_table_shows_the_lag() {
        let member = |id: u64, matched_index, active| Member {
            id,
            name: format!("m{id}"),
            address: format!("10.0.0.{id}:6443"),
            voter: id < 3,
            leader: id == 1,
            matched_index,
            active,
        };
        let members = vec![
            member(1, None, None),
            member(2, Some(7), Some(true)),
            member(3, Some(1), Some(false)),
        ];
        let group = Group {
            member: 1,
            term: 2,
            applied_index: 9,
            revision: 5,
            log_bytes: 0,
            state_bytes: 0,
            syncs: 0,
            sync_micros: 0,
            members,
        };
        let text = format_member_table(&need_built_in_store(group.clone()).unwrap());
        let in_etcd = need_built_in_store(Group { member: 0, members: Vec::new(), ..group });
        assert!(in_etcd.unwrap_err().to_string().contains("`etcdctl member`"));
        let rows: Vec<Vec<&str>> =
            text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[1], ["1", "m1", "10.0.0.1:6443", "voter", "true", "-"]);
        assert_eq!(rows[2][5], "2");
        assert_eq!((rows[3][3], rows[3][5]), ("learner", "silent"));
    }
}
