//! Elects one node for each address, among the candidates on a link.
//!
//! As in VRRP, the holder broadcasts heartbeats, and a candidate that hears none takes
//! over. The API server has no part in it, so an address also moves when its node was
//! the only master. A holder keeps its address when a better candidate appears, because
//! a move breaks open connections. Of two holders, the one with the lower rank stays.
//!
//! An agent that starts while the API server is down knows no addresses, so it cannot take over.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::packets::Mac;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(300);
/// Silence after which a candidate takes over, plus up to 255 ms by its rank.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of announcements after a move. Any of them can be lost.
const INITIAL_ANNOUNCEMENTS: u64 = 3;
/// Heartbeats between later announcements. During a partition, neighbours may have
/// learnt another holder that this one never hears of.
const REANNOUNCE_INTERVAL_BEATS: u64 = 10;

#[derive(Debug)]
pub(crate) struct Election {
    own_mac: Mac,
    roles: BTreeMap<IpAddr, Role>,
    next_heartbeat: Instant,
}

#[derive(Debug, Clone, Copy)]
enum Role {
    Candidate {
        takeover_at: Instant,
    },
    /// `beats` counts heartbeats since the last move or conflict.
    Holder {
        beats: u64,
    },
}

/// Packets to send.
#[derive(Debug, Default)]
pub(crate) struct PacketsToSend {
    /// Addresses for a heartbeat to other nodes.
    pub(crate) held: Vec<IpAddr>,
    /// Addresses for which neighbours must update their caches.
    pub(crate) announced: Vec<IpAddr>,
}

impl Election {
    pub(crate) fn new(own_mac: Mac, now: Instant) -> Self {
        Self { own_mac, roles: BTreeMap::new(), next_heartbeat: now }
    }

    /// Sets the addresses for which this node is a candidate.
    pub(crate) fn set_candidate_addresses(&mut self, addresses: &BTreeSet<IpAddr>, now: Instant) {
        self.roles.retain(|address, _| addresses.contains(address));
        for &address in addresses {
            self.roles
                .entry(address)
                .or_insert_with(|| new_candidate_role(self.own_mac, address, now));
        }
    }

    pub(crate) fn is_holder_of(&self, address: IpAddr) -> bool {
        matches!(self.roles.get(&address), Some(Role::Holder { .. }))
    }

    /// Takes another node's heartbeat.
    pub(crate) fn receive_heartbeat(
        &mut self,
        from: Mac,
        addresses: &[IpAddr],
        now: Instant,
    ) -> PacketsToSend {
        let mut output = PacketsToSend::default();
        for &address in addresses.iter().filter(|_| from != self.own_mac) {
            let Some(role) = self.roles.get_mut(&address) else { continue };
            if let Role::Holder { beats } = role {
                if election_rank(self.own_mac, address) < election_rank(from, address) {
                    *beats = 0;
                    continue;
                }
                // A last heartbeat makes the winner correct the neighbours' caches.
                output.held.push(address);
            }
            *role = new_candidate_role(self.own_mac, address, now);
        }
        output
    }

    /// The time of the next tick.
    pub(crate) fn next_tick_time(&self) -> Option<Instant> {
        let deadline = |role: &Role| match role {
            Role::Candidate { takeover_at: takeover } => *takeover,
            Role::Holder { .. } => self.next_heartbeat,
        };
        self.roles.values().map(deadline).min()
    }

    pub(crate) fn tick(&mut self, now: Instant) -> PacketsToSend {
        let mut output = PacketsToSend::default();
        for (&address, role) in &mut self.roles {
            if matches!(role, Role::Candidate { takeover_at: takeover } if *takeover <= now) {
                *role = Role::Holder { beats: 0 };
            }
            if let Role::Holder { beats } = role {
                output.held.push(address);
                let should_announce = *beats < INITIAL_ANNOUNCEMENTS
                    || beats.is_multiple_of(REANNOUNCE_INTERVAL_BEATS);
                output.announced.extend(should_announce.then_some(address));
                *beats = beats.saturating_add(1);
            }
        }
        self.next_heartbeat = skiff_clock::after(now, HEARTBEAT_INTERVAL);
        output
    }
}

fn new_candidate_role(own_mac: Mac, address: IpAddr, now: Instant) -> Role {
    let skew = Duration::from_millis(election_rank(own_mac, address)[0].into());
    Role::Candidate { takeover_at: skiff_clock::after(now, TAKEOVER_TIMEOUT.saturating_add(skew)) }
}

/// A hash, so that addresses spread over the nodes.
fn election_rank(node: Mac, address: IpAddr) -> [u8; 32] {
    Sha256::new().chain_update(node).chain_update(address.to_string()).finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    /// Runs connected nodes for 1.5 seconds. Returns the holders, and the node that
    /// announced last.
    fn simulate_election(nodes: &mut [Election], now: &mut Instant) -> (Vec<Mac>, Option<Mac>) {
        let mut announcer = None;
        for _ in 0..150 {
            *now += Duration::from_millis(10);
            let due = nodes.iter_mut().filter(|node| node.next_tick_time().unwrap() <= *now);
            let mut sent: Vec<_> = due.map(|node| (node.own_mac, node.tick(*now))).collect();
            while let Some((from, output)) = sent.pop() {
                announcer = output.announced.first().map(|_| from).or(announcer);
                for node in nodes.iter_mut().filter(|_| !output.held.is_empty()) {
                    sent.push((node.own_mac, node.receive_heartbeat(from, &output.held, *now)));
                }
            }
        }
        (
            nodes
                .iter()
                .filter(|node| node.is_holder_of(ADDRESS))
                .map(|node| node.own_mac)
                .collect(),
            announcer,
        )
    }

    #[test]
    fn one_node_holds_an_address_through_partition_and_restart() {
        let mut now = Instant::now();
        let start = |mac, now| {
            let mut node = Election::new(mac, now);
            node.set_candidate_addresses(&[ADDRESS].into(), now);
            node
        };
        let mut macs = [[2; 6], [4; 6], [6; 6]];
        macs.sort_by_key(|mac| election_rank(*mac, ADDRESS));
        let [best, second, _] = macs;
        let mut nodes = macs.map(|mac| start(mac, now));
        assert_eq!(simulate_election(&mut nodes, &mut now), (vec![best], Some(best)));
        simulate_election(&mut nodes, &mut now);
        assert_eq!(
            simulate_election(&mut nodes[1..], &mut now),
            (vec![second], Some(second)),
            "partitioned"
        );
        assert_eq!(simulate_election(&mut nodes, &mut now), (vec![best], Some(best)), "healed");
        simulate_election(&mut nodes[1..], &mut now);
        nodes[0] = start(best, now);
        assert_eq!(
            simulate_election(&mut nodes, &mut now).0,
            [second],
            "a restarted node does not preempt"
        );
        let reminders = [(); 2].map(|()| simulate_election(&mut nodes, &mut now).1);
        assert!(reminders.contains(&Some(second)), "the holder announces itself again");
    }
}
