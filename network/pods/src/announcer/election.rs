//! Elects the node that announces each load balancer address. The candidates are nodes on the same
//! Ethernet link, and the elected node is called the address's holder.
//!
//! As in VRRP, the holder broadcasts heartbeats. A candidate that receives no heartbeats takes over
//! the address. The API server is not involved, so an address also moves when its holder was the
//! only master.
//!
//! A holder keeps its address when a better candidate appears, because moving an address breaks
//! open connections. If two nodes both act as the holder, the node with the lower rank wins.
//!
//! An agent that starts while the API server is down knows no addresses, so it cannot take over.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::Instant;

use crate::announcer::packets::Mac;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(300);
/// Only one node announces each load balancer address, and that node sends heartbeats. If another
/// node receives no heartbeat for this long, it takes over the address. Each node waits up to 255
/// ms longer, depending on a hash, so that the nodes do not all take over at once.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// A node announces a load balancer address this many times, right after it becomes responsible for
/// the address. One announcement is not enough, because packets can be lost.
const INITIAL_ANNOUNCEMENTS: u64 = 3;
/// A node regularly announces its addresses again. This is the interval in heartbeats.
///
/// The repetition is needed after a network partition. During a partition, neighbours may have
/// cached another node's MAC address, and this node would not notice.
const REANNOUNCE_INTERVAL_BEATS: u64 = 10;

/// The nodes on one Ethernet network elect one node to announce each load balancer address. This
/// type is the local node's state in those elections.
#[derive(Debug)]
pub(crate) struct Election {
    own_mac: Mac,
    roles: BTreeMap<IpAddr, ElectionRole>,
    next_heartbeat: Instant,
}

#[derive(Debug, Clone, Copy)]
enum ElectionRole {
    Candidate {
        takeover_at: Instant,
    },
    /// This node announces the address. `beats` counts the heartbeats that it has sent since it
    /// took over the address, or since it last won a conflict with another node.
    Holder {
        beats: u64,
    },
}

/// The packets that this node must send to take part in the elections. Each election chooses the
/// node that announces one load balancer address.
#[derive(Debug, Default)]
pub(crate) struct PacketsToSend {
    /// The load balancer addresses that this node claims for itself. It lists them in a heartbeat
    /// packet to the other nodes.
    pub(crate) held: Vec<IpAddr>,
    /// The addresses to announce, so that neighbours update their ARP or NDP caches.
    pub(crate) announced: Vec<IpAddr>,
}

impl Election {
    pub(crate) fn new(own_mac: Mac, now: Instant) -> Self {
        Self { own_mac, roles: BTreeMap::new(), next_heartbeat: now }
    }

    /// Sets the load balancer addresses that this node may announce. For each address, the node
    /// competes with other nodes in an election.
    pub(crate) fn set_announceable_addresses(
        &mut self,
        addresses: &BTreeSet<IpAddr>,
        now: Instant,
    ) {
        self.roles.retain(|address, _| addresses.contains(address));
        for &address in addresses {
            self.roles
                .entry(address)
                .or_insert_with(|| new_candidate_role(self.own_mac, address, now));
        }
    }

    pub(crate) fn is_holder_of(&self, address: IpAddr) -> bool {
        matches!(self.roles.get(&address), Some(ElectionRole::Holder { .. }))
    }

    /// Handles a heartbeat in which the node `from` claims `addresses`. Returns the packets that
    /// this node must send in response.
    pub(crate) fn receive_heartbeat(
        &mut self,
        from: Mac,
        addresses: &[IpAddr],
        now: Instant,
    ) -> PacketsToSend {
        let mut output = PacketsToSend::default();
        for &address in addresses.iter().filter(|_| from != self.own_mac) {
            let Some(role) = self.roles.get_mut(&address) else { continue };
            if let ElectionRole::Holder { beats } = role {
                if election_rank(self.own_mac, address) < election_rank(from, address) {
                    *beats = 0;
                    continue;
                }
                // This node and the heartbeat's sender claim the same address, and the sender wins.
                // Send one last heartbeat, so that the sender notices the double claim. The sender
                // then corrects the ARP and NDP caches of the other machines.
                output.held.push(address);
            }
            *role = new_candidate_role(self.own_mac, address, now);
        }
        output
    }

    /// Returns when [`Self::tick`] must next be called, either to send a heartbeat or to take over
    /// a load balancer address. Returns `None` if this node has no address that it may announce.
    pub(crate) fn next_tick_time(&self) -> Option<Instant> {
        let deadline = |role: &ElectionRole| match role {
            ElectionRole::Candidate { takeover_at: takeover } => *takeover,
            ElectionRole::Holder { .. } => self.next_heartbeat,
        };
        self.roles.values().map(deadline).min()
    }

    /// Takes over a load balancer address if no other node has sent a heartbeat for it in time.
    /// Returns the packets that this node must now send: a heartbeat, and the ARP or NDP
    /// announcements that are due.
    pub(crate) fn tick(&mut self, now: Instant) -> PacketsToSend {
        let mut output = PacketsToSend::default();
        for (&address, role) in &mut self.roles {
            if matches!(role, ElectionRole::Candidate { takeover_at: takeover } if *takeover <= now)
            {
                *role = ElectionRole::Holder { beats: 0 };
            }
            if let ElectionRole::Holder { beats } = role {
                output.held.push(address);
                let should_announce = *beats < INITIAL_ANNOUNCEMENTS
                    || beats.is_multiple_of(REANNOUNCE_INTERVAL_BEATS);
                output.announced.extend(should_announce.then_some(address));
                *beats = beats.saturating_add(1);
            }
        }
        self.next_heartbeat = skiff_util::clock::after(now, HEARTBEAT_INTERVAL);
        output
    }
}

fn new_candidate_role(own_mac: Mac, address: IpAddr, now: Instant) -> ElectionRole {
    let skew = Duration::from_millis(election_rank(own_mac, address)[0].into());
    ElectionRole::Candidate {
        takeover_at: skiff_util::clock::after(now, TAKEOVER_TIMEOUT.saturating_add(skew)),
    }
}

/// Ranks a node in the election for `address`, where the lowest rank wins. The rank is a hash, so
/// that different addresses go to different nodes.
fn election_rank(node: Mac, address: IpAddr) -> [u8; 32] {
    Sha256::new().chain_update(node).chain_update(address.to_string()).finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    /// Simulates 1.5 seconds in which `nodes` receive each other's heartbeats. Returns the nodes
    /// that then have the address, and the node that announced it last.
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
            node.set_announceable_addresses(&[ADDRESS].into(), now);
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
