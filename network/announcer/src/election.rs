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

const HEARTBEAT: Duration = Duration::from_millis(300);
/// Silence after which a candidate takes over, plus up to 255 ms by its rank.
const SILENCE: Duration = Duration::from_secs(1);
/// Number of announcements after a move. Any of them can be lost.
const ANNOUNCEMENTS: u64 = 3;
/// Heartbeats between later announcements. During a partition, neighbours may have
/// learnt another holder that this one never hears of.
const REMINDER: u64 = 10;

#[derive(Debug)]
pub(crate) struct Election {
    own: Mac,
    roles: BTreeMap<IpAddr, Role>,
    next_heartbeat: Instant,
}

#[derive(Debug, Clone, Copy)]
enum Role {
    Candidate {
        takeover: Instant,
    },
    /// `beats` counts heartbeats since the last move or conflict.
    Holder {
        beats: u64,
    },
}

/// Packets to send.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Addresses for a heartbeat to other nodes.
    pub(crate) held: Vec<IpAddr>,
    /// Addresses for which neighbours must update their caches.
    pub(crate) announced: Vec<IpAddr>,
}

impl Election {
    pub(crate) fn new(own: Mac, now: Instant) -> Self {
        Self { own, roles: BTreeMap::new(), next_heartbeat: now }
    }

    /// Sets the addresses for which this node is a candidate.
    pub(crate) fn stand_for(&mut self, addresses: &BTreeSet<IpAddr>, now: Instant) {
        self.roles.retain(|address, _| addresses.contains(address));
        for &address in addresses {
            self.roles.entry(address).or_insert_with(|| candidate(self.own, address, now));
        }
    }

    pub(crate) fn holds(&self, address: IpAddr) -> bool {
        matches!(self.roles.get(&address), Some(Role::Holder { .. }))
    }

    /// Takes another node's heartbeat.
    pub(crate) fn receive_heartbeat(
        &mut self,
        from: Mac,
        addresses: &[IpAddr],
        now: Instant,
    ) -> Output {
        let mut output = Output::default();
        for &address in addresses.iter().filter(|_| from != self.own) {
            let Some(role) = self.roles.get_mut(&address) else { continue };
            if let Role::Holder { beats } = role {
                if rank(self.own, address) < rank(from, address) {
                    *beats = 0;
                    continue;
                }
                // A last heartbeat makes the winner correct the neighbours' caches.
                output.held.push(address);
            }
            *role = candidate(self.own, address, now);
        }
        output
    }

    /// The time of the next tick.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let deadline = |role: &Role| match role {
            Role::Candidate { takeover } => *takeover,
            Role::Holder { .. } => self.next_heartbeat,
        };
        self.roles.values().map(deadline).min()
    }

    pub(crate) fn tick(&mut self, now: Instant) -> Output {
        let mut output = Output::default();
        for (&address, role) in &mut self.roles {
            if matches!(role, Role::Candidate { takeover } if *takeover <= now) {
                *role = Role::Holder { beats: 0 };
            }
            if let Role::Holder { beats } = role {
                output.held.push(address);
                let announces = *beats < ANNOUNCEMENTS || beats.is_multiple_of(REMINDER);
                output.announced.extend(announces.then_some(address));
                *beats = beats.saturating_add(1);
            }
        }
        self.next_heartbeat = skiff_clock::after(now, HEARTBEAT);
        output
    }
}

fn candidate(own: Mac, address: IpAddr, now: Instant) -> Role {
    let skew = Duration::from_millis(rank(own, address)[0].into());
    Role::Candidate { takeover: skiff_clock::after(now, SILENCE.saturating_add(skew)) }
}

/// A hash, so that addresses spread over the nodes.
fn rank(node: Mac, address: IpAddr) -> [u8; 32] {
    Sha256::new().chain_update(node).chain_update(address.to_string()).finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    /// Runs connected nodes for 1.5 seconds. Returns the holders, and the node that
    /// announced last.
    fn run(nodes: &mut [Election], now: &mut Instant) -> (Vec<Mac>, Option<Mac>) {
        let mut announcer = None;
        for _ in 0..150 {
            *now += Duration::from_millis(10);
            let due = nodes.iter_mut().filter(|node| node.deadline().unwrap() <= *now);
            let mut sent: Vec<_> = due.map(|node| (node.own, node.tick(*now))).collect();
            while let Some((from, output)) = sent.pop() {
                announcer = output.announced.first().map(|_| from).or(announcer);
                for node in nodes.iter_mut().filter(|_| !output.held.is_empty()) {
                    sent.push((node.own, node.receive_heartbeat(from, &output.held, *now)));
                }
            }
        }
        (nodes.iter().filter(|node| node.holds(ADDRESS)).map(|node| node.own).collect(), announcer)
    }

    #[test]
    fn one_node_holds_an_address_through_partition_and_restart() {
        let mut now = Instant::now();
        let start = |mac, now| {
            let mut node = Election::new(mac, now);
            node.stand_for(&[ADDRESS].into(), now);
            node
        };
        let mut macs = [[2; 6], [4; 6], [6; 6]];
        macs.sort_by_key(|mac| rank(*mac, ADDRESS));
        let [best, second, _] = macs;
        let mut nodes = macs.map(|mac| start(mac, now));
        assert_eq!(run(&mut nodes, &mut now), (vec![best], Some(best)));
        run(&mut nodes, &mut now);
        assert_eq!(run(&mut nodes[1..], &mut now), (vec![second], Some(second)), "partitioned");
        assert_eq!(run(&mut nodes, &mut now), (vec![best], Some(best)), "healed");
        run(&mut nodes[1..], &mut now);
        nodes[0] = start(best, now);
        assert_eq!(run(&mut nodes, &mut now).0, [second], "a restarted node does not preempt");
        let reminders = [(); 2].map(|()| run(&mut nodes, &mut now).1);
        assert!(reminders.contains(&Some(second)), "the holder announces itself again");
    }
}
