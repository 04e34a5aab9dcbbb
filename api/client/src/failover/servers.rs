//! Decides the order in which a load balancer tries the masters.
//!
//! The master that last accepted a connection comes first, followed by the cluster's other masters.
//! Last come the addresses from the command line that the cluster does not publish. An example is
//! the address of an external load balancer.
//!
//! A master that fails moves to the end of the list. If all masters fail, switching between them
//! does not help, so the pause between two failovers grows.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The minimum time between two failovers. This pause doubles while failovers keep happening.
const INITIAL_PAUSE: Duration = Duration::from_secs(1);

/// The longest pause that is enforced between two failovers.
const MAX_PAUSE: Duration = Duration::from_secs(20);

/// After this long without a failover, the pause between failovers returns to `INITIAL_PAUSE`. A
/// failover is a switch to another master. The load balancer enforces the pause as a minimum, and
/// doubles it with each failover.
const PAUSE_RESET_AFTER: Duration = Duration::from_secs(60);

/// Known masters, in the order in which they are tried.
#[derive(Debug, Default)]
pub(super) struct ServerList {
    /// Addresses from the command line.
    given: Vec<SocketAddr>,
    order: Vec<SocketAddr>,
    /// The time of the last failover, and the pause that must pass before the next failover.
    last_failover: Option<(Instant, Duration)>,
}

impl ServerList {
    /// Creates a list that contains only the addresses from the command line.
    pub(super) fn new(given: Vec<SocketAddr>) -> Self {
        Self { order: given.clone(), given, last_failover: None }
    }

    /// Returns the addresses of all known masters. The load balancer tries to connect to them in
    /// this order.
    pub(super) fn in_preferred_order(&self) -> &[SocketAddr] {
        &self.order
    }

    /// Updates the list to the masters that the cluster publishes. Known masters keep their order.
    /// New masters follow, and then the other addresses from the command line.
    pub(super) fn update_published_masters(&mut self, published: &[SocketAddr]) {
        let mut order: Vec<_> =
            self.order.iter().copied().filter(|known| published.contains(known)).collect();
        for master in published.iter().chain(&self.given) {
            if !order.contains(master) {
                order.push(*master);
            }
        }
        self.order = order;
    }

    /// Moves a master that has accepted a connection to the front, so that it is tried first.
    pub(super) fn move_to_front(&mut self, master: SocketAddr) {
        if let Some(position) = self.order.iter().position(|other| *other == master) {
            self.order[..=position].rotate_right(1);
        }
    }

    /// Moves a failing master to the end of the list. Returns true if the master was moved. The
    /// caller should then close its connections. Returns false if the master is unknown, it is the
    /// only master, or the last failover was too recent.
    pub(super) fn try_move_master_to_end_of_list(
        &mut self,
        master: SocketAddr,
        now: Instant,
    ) -> bool {
        let pause = match self.last_failover {
            Some((failover_time, pause)) if now.duration_since(failover_time) < pause => {
                return false;
            }
            Some((failover_time, pause))
                if now.duration_since(failover_time) < PAUSE_RESET_AFTER =>
            {
                pause.saturating_mul(2).min(MAX_PAUSE)
            }
            _ => INITIAL_PAUSE,
        };
        let Some(position) = self.order.iter().position(|other| *other == master) else {
            return false;
        };
        if self.order.len() == 1 {
            return false;
        }
        self.order[position..].rotate_left(1);
        self.last_failover = Some((now, pause));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses_with_ports(ports: &[u16]) -> Vec<SocketAddr> {
        ports.iter().map(|port| ([10, 0, 0, 1], *port).into()).collect()
    }

    #[test]
    fn the_clusters_list_wins_over_the_command_line() {
        let cases = [
            ("nothing published yet", &[1, 2][..], &[][..], &[1, 2][..]),
            ("one more", &[1], &[1, 2], &[1, 2]),
            ("the one in use stays first", &[3], &[1, 2, 3], &[3, 1, 2]),
            ("a load balancer comes last", &[9], &[1, 2], &[1, 2, 9]),
            ("one that has left comes last if it was named", &[1, 2], &[2, 3], &[2, 3, 1]),
        ];
        for (name, given, published, expected) in cases {
            let mut servers = ServerList::new(addresses_with_ports(given));
            servers.update_published_masters(&addresses_with_ports(published));
            assert_eq!(servers.in_preferred_order(), addresses_with_ports(expected), "{name}");
        }
        let mut servers = ServerList::new(addresses_with_ports(&[1]));
        servers.update_published_masters(&addresses_with_ports(&[1, 2, 3]));
        servers.update_published_masters(&addresses_with_ports(&[1, 3]));
        assert_eq!(
            servers.in_preferred_order(),
            addresses_with_ports(&[1, 3]),
            "one that was only published is forgotten"
        );
    }

    #[test]
    fn masters_without_quorum_are_tried_last() {
        let [master_1, master_2, master_3] = [1, 2, 3].map(|port| addresses_with_ports(&[port])[0]);
        let now = Instant::now();
        let mut servers = ServerList::new(vec![master_1, master_2, master_3]);
        assert!(servers.try_move_master_to_end_of_list(master_1, now));
        assert_eq!(servers.in_preferred_order(), [master_2, master_3, master_1]);
        assert!(
            !servers.try_move_master_to_end_of_list(
                addresses_with_ports(&[4])[0],
                now + PAUSE_RESET_AFTER
            ),
            "an unknown master"
        );
        let mut alone = ServerList::new(vec![master_1]);
        assert!(!alone.try_move_master_to_end_of_list(master_1, now), "there is no other");
    }

    #[test]
    fn the_pause_grows_while_no_master_has_a_quorum() {
        let mut servers = ServerList::new(addresses_with_ports(&[1, 2, 3]));
        let start = Instant::now();
        let moves = |servers: &mut ServerList, seconds: std::ops::Range<u64>| {
            // Once per second, the master at the front of the list reports that it has no quorum.
            let moved = |second: &u64| {
                servers.try_move_master_to_end_of_list(
                    servers.in_preferred_order()[0],
                    start + Duration::from_secs(*second),
                )
            };
            seconds.filter(moved).collect::<Vec<_>>()
        };
        assert_eq!(moves(&mut servers, 0..100), [0, 1, 3, 7, 15, 31, 51, 71, 91]);
        assert_eq!(moves(&mut servers, 200..204), [200, 201, 203], "a new failure");
    }
}
