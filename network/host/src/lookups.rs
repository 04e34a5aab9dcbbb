//! Remembers the host names that each pod has recently looked up in DNS.
//!
//! These names tell `skiffctl trace` which Services a pod calls, and which names the pod gets wrong.
//! The node's DNS server writes this journal, and the agent's server reads it. A process runs only
//! one node, so the journal is a global variable.
//!
//! The journal is only in memory, and its size is limited. It keeps one entry for each client and
//! name, so a repeated query needs no additional memory.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A lookup is forgotten after this time.
const RETENTION: Duration = Duration::from_secs(300);
/// The maximum number of clients. Beyond it, the client that has been silent the longest is
/// forgotten.
const MAX_CLIENTS: usize = 512;
/// The maximum number of names for one client. Beyond it, the oldest lookup is forgotten. One host
/// name can need five entries, because a resolver tries the name with each search domain.
const MAX_NAMES_PER_CLIENT: usize = 64;

static JOURNAL: LazyLock<Mutex<Journal>> = LazyLock::new(Mutex::default);

/// The most recent query of one client for the addresses of one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookup {
    /// The name in the query, in lower case and without the final dot.
    pub name: String,
    /// The time of the most recent query.
    pub time: Instant,
    /// The time since which all queries for the name have failed. It is `None` if the most recent
    /// query got an address.
    pub failing_since: Option<Instant>,
}

/// Records that `client` has asked for the addresses of `name`, and whether it got an address.
pub fn record(client: IpAddr, name: String, has_address: bool) {
    JOURNAL.lock().record(client, name, has_address, Instant::now());
}

/// Returns the recent lookups of `client`, oldest first.
pub fn recent_lookups_of(client: IpAddr) -> Vec<Lookup> {
    JOURNAL.lock().recent_lookups_of(client, Instant::now())
}

#[derive(Default)]
struct Journal {
    /// The lookups of each client, oldest first.
    clients: HashMap<IpAddr, VecDeque<Lookup>>,
}

impl Journal {
    fn record(&mut self, client: IpAddr, name: String, has_address: bool, now: Instant) {
        if !self.clients.contains_key(&client) {
            self.make_room_for_client(now);
        }
        let lookups = self.clients.entry(client).or_default();

        // The new entry replaces the earlier entry for the same name.
        let position = lookups.iter().position(|lookup| lookup.name == name);
        let earlier = position.and_then(|position| lookups.remove(position));
        if lookups.len() == MAX_NAMES_PER_CLIENT {
            lookups.pop_front();
        }

        let earlier_failure =
            earlier.filter(|lookup| is_recent(lookup, now)).and_then(|lookup| lookup.failing_since);
        let failing_since = if has_address { None } else { earlier_failure.or(Some(now)) };
        lookups.push_back(Lookup { name, time: now, failing_since });
    }

    /// Forgets the clients that have no recent lookup. Because new pods trigger this clean-up, the
    /// journal needs no timer.
    fn make_room_for_client(&mut self, now: Instant) {
        self.clients.retain(|_, lookups| lookups.back().is_some_and(|last| is_recent(last, now)));
        if self.clients.len() < MAX_CLIENTS {
            return;
        }
        let longest_silent =
            self.clients.iter().min_by_key(|(_, lookups)| lookups.back().map(|last| last.time));
        if let Some((&client, _)) = longest_silent {
            self.clients.remove(&client);
        }
    }

    fn recent_lookups_of(&self, client: IpAddr, now: Instant) -> Vec<Lookup> {
        let lookups = self.clients.get(&client).into_iter().flatten();
        lookups.filter(|lookup| is_recent(lookup, now)).cloned().collect()
    }
}

fn is_recent(lookup: &Lookup, now: Instant) -> bool {
    now.saturating_duration_since(lookup.time) < RETENTION
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn client(number: usize) -> IpAddr {
        Ipv4Addr::from_bits(u32::try_from(number).unwrap()).into()
    }

    #[test]
    fn a_name_fails_until_a_query_succeeds() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut journal = Journal::default();
        let queries = [
            (0, false, Some(0)),
            (5, false, Some(0)),
            (9, true, None),
            (12, false, Some(12)),
            // The earlier failure is forgotten by now.
            (400, false, Some(400)),
        ];
        for (second, has_address, failing_since) in queries {
            journal.record(client(1), "db".into(), has_address, after(second));
            let failing_since = failing_since.map(after);
            let expected = Lookup { name: "db".into(), time: after(second), failing_since };
            assert_eq!(journal.recent_lookups_of(client(1), after(second)), [expected]);
        }
        assert_eq!(journal.recent_lookups_of(client(2), after(400)), []);
        assert_eq!(journal.recent_lookups_of(client(1), after(700)), []);
    }

    #[test]
    fn a_busy_client_displaces_only_its_own_names() {
        let now = Instant::now();
        let mut journal = Journal::default();
        journal.record(client(1), "db".into(), true, now);
        for number in 0..1000 {
            journal.record(client(2), format!("host-{number}"), false, now);
        }
        let busy = journal.recent_lookups_of(client(2), now);
        assert_eq!(busy.len(), MAX_NAMES_PER_CLIENT);
        assert_eq!(busy.last().unwrap().name, "host-999");
        assert_eq!(journal.recent_lookups_of(client(1), now).len(), 1);
    }

    #[test]
    fn silent_clients_are_forgotten() {
        let start = Instant::now();
        let mut journal = Journal::default();
        for number in 0..2 * MAX_CLIENTS {
            let now = start + Duration::from_millis(u64::try_from(number).unwrap());
            journal.record(client(number), "db".into(), true, now);
        }
        assert_eq!(journal.clients.len(), MAX_CLIENTS);
        assert!(!journal.clients.contains_key(&client(0)));

        journal.record(client(0), "db".into(), true, start + 2 * RETENTION);
        assert_eq!(journal.clients.len(), 1);
    }
}
