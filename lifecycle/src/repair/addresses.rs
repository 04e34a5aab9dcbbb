//! `skiff member set-address`: tells a master where the others are, after most of them have moved.
//!
//! Only the record changes. The next start dials these addresses, and gives them to the group.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context, ensure};

use super::{Master, Outcome, is_local};
use crate::disk::record::Record;
use crate::survey::Survey;
use crate::{join, peers};

/// The id of the master in `data_dir`.
pub fn own_id(data_dir: &Path) -> Option<u64> {
    Record::read(data_dir).map(|record| record.member)
}

/// Records addresses by id. A master without a given port keeps its own.
pub async fn set_addresses(
    master: Master<'_>,
    given: &[(u64, IpAddr, Option<u16>)],
) -> anyhow::Result<Outcome> {
    let Master { data_dir, is_running } = master;
    let Some(Survey { own, keys, .. }) = Survey::of_master(data_dir, is_running).await else {
        return Ok(Outcome::NeedsStop);
    };
    let mut moved = BTreeMap::new();
    let mut lines = Vec::new();
    for &(id, ip, port) in given {
        let old = own.members.get(&id).with_context(|| {
            let known = own.members.iter().map(|(id, address)| format!("{id}={address}"));
            format!("there is no master {id}; the group has {}", Vec::from_iter(known).join(" "))
        })?;
        let old_port = old.parse().map_or(join::PORT, |old: SocketAddr| old.port());
        let new = SocketAddr::new(ip, port.unwrap_or(old_port)).to_string();
        if id == own.member {
            ensure!(
                is_local(ip),
                "this machine is master {id}, and does not have the address {ip}"
            );
        } else {
            moved.insert(id, new);
        }
    }
    let keys = keys.context("the keys are missing")?;
    let answers = peers::ask_all(&keys, &moved.values().cloned().collect(), true).await;
    for (id, new) in &moved {
        let Some(answer) = answers.iter().find(|answer| answer.address() == new) else {
            lines.push(format!("master {id} does not answer at {new} yet; if its settings name its old address, run this command there too, with its own id"));
            continue;
        };
        ensure!(answer.is_in(&own), "the master at {new} is of another cluster or group");
        let found = answer.member().unwrap_or(*id);
        ensure!(found == *id, "the master at {new} has the id {found}, not {id}");
        lines.push(format!("master {id} is at {new}"));
    }
    if is_running {
        return Ok(Outcome::NeedsStop);
    }
    let mut record = Record { members: own.members, ..Record::read(data_dir).unwrap_or_default() };
    record.moved.append(&mut moved);
    record.save(data_dir)?;

    lines.push(
        "a node that knows none of the masters' addresses needs `skiff install agent --server URL`"
            .into(),
    );
    Ok(Outcome::Done(lines))
}
