//! Limits what the clients of cluster DNS can occupy: pending queries, and open files.
//!
//! A query holds memory while it waits. A TCP connection, and a socket to another name server, each
//! take an open file, which the rest of the agent needs too. The limit per client keeps a single
//! pod from blocking DNS for all others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

/// Maximum number of pending queries.
const ALL: usize = 1024;

/// Maximum number of pending queries per client.
const OF_ONE: usize = 256;

/// Maximum number of sockets of one kind. A pending query may wait for four name servers at once.
const MAX_SOCKETS: usize = 4 * ALL;

/// Counts queries or sockets by client. Clones share their counts.
#[derive(Debug, Clone)]
pub(super) struct Places {
    all: usize,
    of_one: usize,
    /// Locked for look-ups and updates, never across an await.
    taken: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// One query or socket; released on drop.
#[derive(Debug)]
pub(super) struct Place {
    places: Places,
    client: IpAddr,
}

/// The places as one client may use them.
#[derive(Debug, Clone)]
pub(super) struct Share {
    places: Places,
    client: IpAddr,
}

impl Default for Places {
    fn default() -> Self {
        Self::new(ALL, OF_ONE)
    }
}

impl Places {
    pub(super) fn new(all: usize, of_one: usize) -> Self {
        Self { all, of_one, taken: Arc::default() }
    }

    /// Places for one kind of sockets, within this process's limit of open files.
    pub(super) fn for_sockets() -> Self {
        let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Self::within(usize::try_from(open_files).unwrap_or(usize::MAX))
    }

    /// A server has two kinds of sockets, and a master may run a second server for kubelets. With
    /// an eighth for each kind, at least half of the open files remain for other work.
    fn within(open_files: usize) -> Self {
        let all = (open_files / 8).min(MAX_SOCKETS);
        Self::new(all, all.div_ceil(4))
    }

    pub(super) fn share_of(&self, client: IpAddr) -> Share {
        Share { places: self.clone(), client }
    }

    /// Counts a query or socket of `client`; `None` if a limit is reached.
    pub(super) fn take(&self, client: IpAddr) -> Option<Place> {
        let mut taken = self.taken.lock();
        let has = taken.get(&client).copied().unwrap_or_default();
        if has >= self.of_one || taken.values().sum::<usize>() >= self.all {
            return None;
        }
        taken.insert(client, has + 1);
        Some(Place { places: self.clone(), client })
    }
}

impl Share {
    /// Like [`Places::take`].
    pub(super) fn take(&self) -> Option<Place> {
        self.places.take(self.client)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.taken.lock();
        let Some(count) = taken.get_mut(&self.client) else { return };
        *count -= 1;
        if *count == 0 {
            taken.remove(&self.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_applies_per_client() {
        let places = Places::new(3, 2);
        let [flood, other, late] = [1, 2, 3].map(|last| IpAddr::from([10, 244, 0, last]));
        let first = places.take(flood);
        let _second = places.take(flood).unwrap();
        assert!(first.is_some() && places.take(flood).is_none(), "its share is used up");
        let _third = places.take(other).unwrap();
        assert!(places.take(late).is_none(), "all are taken");
        drop(first);
        assert!(places.take(late).is_some(), "one was given back");
    }

    #[test]
    fn sockets_take_only_a_part_of_the_open_files() {
        for (open_files, expected) in [(256, (32, 8)), (1024, (128, 32)), (1 << 20, (4096, 1024))] {
            let places = Places::within(open_files);
            assert_eq!((places.all, places.of_one), expected, "{open_files}");
        }
    }
}
