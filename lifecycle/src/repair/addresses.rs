//! Implements `skiff member set-address`, which tells a master the new addresses of the other
//! masters.
//!
//! The command is needed after most masters have changed their addresses. It changes only the
//! record `store.json`. At its next start, the master connects to the new addresses, and passes
//! them on to the Raft group.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context, ensure};

use super::{Master, Outcome, is_local_address};
use crate::disk::record::Record;
use crate::join;
use crate::peers::{self, Query};
use crate::survey::ObservedMasterState;

/// Returns the member id of the master in `data_dir`, or `None` if that master has never had a
/// cluster.
pub fn own_id(data_dir: &Path) -> Option<u64> {
    Record::read(data_dir).map(|record| record.member)
}

/// Records new addresses of masters. Each entry of `given` has a member id, an IP address and an
/// optional port. If no port is given, that master keeps its old port.
pub async fn set_addresses(
    master: Master<'_>,
    given: &[(u64, IpAddr, Option<u16>)],
) -> anyhow::Result<Outcome> {
    let Master { data_dir, is_running } = master;
    let Some(ObservedMasterState { own_record, keys, .. }) =
        ObservedMasterState::inspect_local_master_for_repair(data_dir, is_running).await
    else {
        return Ok(Outcome::NeedsStop);
    };
    let mut moved = BTreeMap::new();
    let mut lines = Vec::new();
    for &(id, ip, port) in given {
        let old = own_record.members.get(&id).with_context(|| {
            let members = own_record.members.iter().map(|(id, address)| format!("{id}={address}"));
            format!("there is no master {id}; the group has {}", Vec::from_iter(members).join(" "))
        })?;
        let old_port = old.parse().map_or(join::DEFAULT_PORT, |old: SocketAddr| old.port());
        let new = SocketAddr::new(ip, port.unwrap_or(old_port)).to_string();
        if id == own_record.member {
            ensure!(
                is_local_address(ip),
                "this machine is master {id}, but does not have the address {ip}; give an IP \
                 address of this machine for master {id}"
            );
        } else {
            moved.insert(id, new);
        }
    }
    let keys = keys.context("this master's keys are missing")?;
    let responses =
        peers::query_masters(&keys, &moved.values().cloned().collect(), Query::Thorough).await;
    for (id, new) in &moved {
        let Some(response) = responses.iter().find(|response| response.address() == new) else {
            lines.push(format!(
                "master {id} does not answer at {new} yet; if its settings contain its old \
                 address, run this command there too, with its own id"
            ));
            continue;
        };
        ensure!(
            response.is_in_same_raft_group(&own_record),
            "the master at {new} belongs to another cluster or Raft group than this master"
        );
        let actual_id = response.member_id().unwrap_or(*id);
        ensure!(actual_id == *id, "the master at {new} has the id {actual_id}, not {id}");
        lines.push(format!("master {id} is at {new}"));
    }
    if is_running {
        return Ok(Outcome::NeedsStop);
    }
    let mut record =
        Record { members: own_record.members, ..Record::read(data_dir).unwrap_or_default() };
    record.moved.append(&mut moved);
    record.save(data_dir)?;

    lines.push(
        "if a node knows none of the masters' new addresses, run \
         `skiff install agent --server URL` on that node"
            .into(),
    );
    Ok(Outcome::Done(lines))
}
