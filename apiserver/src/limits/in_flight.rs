//! Limits the requests that are in flight (being processed), both in total and for each user.
//!
//! A request counts from the moment when the server starts to work on it, not while its body is
//! still arriving. One user may use at most half of each limit on requests, and an eighth of the
//! limit on the size of request bodies. The group `system:masters` has no limits.
//!
//! Nodes and the control plane have separate limits. Otherwise other users could keep nodes from
//! renewing their Leases, and the cluster would consider those nodes lost.
//!
//! Health checks also have separate limits. If a busy master failed its health checks, its load
//! would move to the other masters.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::authz::node;
use crate::request::user::{MASTERS, UserInfo};

/// The maximum total size of the request bodies in memory, in bytes. The limit applies separately
/// to three classes of requests: those of system components, those of other users, and health
/// checks.
const MAX_BODY_BYTES_PER_CLASS: usize = 256 << 20;

/// The prefix of the user names of the control plane: the scheduler, the controllers and DNS.
const CONTROL_PLANE_USER_PREFIX: &str = "system:kube-";

/// The limits on requests in flight, for each class of requests.
pub(crate) struct InFlightLimits {
    /// The limits for requests from nodes and from the control plane.
    system: ReadWriteAndBodyLimits,
    others: ReadWriteAndBodyLimits,
    health_checks: ReadWriteAndBodyLimits,
}

/// The limits for one class of requests: requests from system components, requests from other
/// users, or health checks.
pub(crate) struct ReadWriteAndBodyLimits {
    /// Limits the number of concurrent read requests. Watches and streams do not count.
    pub(crate) reading: Arc<CapacityPool>,
    /// Limits the number of concurrent write requests.
    pub(crate) writing: Arc<CapacityPool>,
    /// Limits the bytes of request bodies in memory. A body counts from its arrival until its
    /// request has finished.
    pub(crate) bodies: Arc<CapacityPool>,
}

/// A limited capacity, such as a number of requests or bytes. Requests reserve parts of it. Each
/// user has a smaller limit within the total limit.
pub(crate) struct CapacityPool {
    limit: usize,
    pub(crate) per_user_limit: usize,
    usage: Mutex<PoolUsage>,
}

#[derive(Default)]
struct PoolUsage {
    total: usize,
    by_user: HashMap<String, usize>,
}

/// The part of a pool's capacity that one request has reserved. Dropping the permit releases that
/// capacity.
pub(crate) struct Permit {
    pool: Arc<CapacityPool>,
    user: String,
    count: usize,
}

impl InFlightLimits {
    /// Creates limits that allow `reading` read requests and `writing` write requests at the same
    /// time. The numbers apply separately to system components, to other users, and to health
    /// checks.
    pub(crate) fn new(reading: usize, writing: usize) -> Self {
        let new_class_limits = || ReadWriteAndBodyLimits {
            reading: CapacityPool::new(reading, reading.div_ceil(2)),
            writing: CapacityPool::new(writing, writing.div_ceil(2)),
            bodies: CapacityPool::new(MAX_BODY_BYTES_PER_CLASS, MAX_BODY_BYTES_PER_CLASS / 8),
        };
        Self {
            others: new_class_limits(),
            system: new_class_limits(),
            health_checks: new_class_limits(),
        }
    }

    /// Returns the limits on concurrent requests that apply when `user` requests the URL `path`.
    /// Returns `None` for the group `system:masters`, which has no limits.
    pub(crate) fn limits_for_request(
        &self,
        user: &UserInfo,
        path: &str,
    ) -> Option<&ReadWriteAndBodyLimits> {
        if user.in_group(MASTERS) {
            return None;
        }
        if matches!(path, "/healthz" | "/livez" | "/readyz") {
            return Some(&self.health_checks);
        }
        Some(if is_system_user(user) { &self.system } else { &self.others })
    }
}

/// Returns whether a user is a node or a component of the control plane.
pub(crate) fn is_system_user(user: &UserInfo) -> bool {
    node::node_name(user).is_some()
        || user.name.starts_with(CONTROL_PLANE_USER_PREFIX)
        || user.is_loopback()
}

impl CapacityPool {
    /// Creates a pool with a total capacity of `limit`. One user may reserve at most
    /// `per_user_limit`.
    pub(crate) fn new(limit: usize, per_user_limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, per_user_limit, usage: Mutex::default() })
    }

    /// Creates an empty permit for a request of `user`. The request can use it to reserve a part of
    /// this pool, such as a number of bytes. The permit reserves nothing until
    /// [`Permit::try_reserve`] is called.
    pub(crate) fn new_permit_without_reservation(self: &Arc<Self>, user: &UserInfo) -> Permit {
        Permit { pool: Arc::clone(self), user: user.name.clone(), count: 0 }
    }
}

impl Permit {
    /// Reserves `amount` more of the pool's capacity. Returns false and reserves nothing if that
    /// would exceed the total limit or the user's limit.
    pub(crate) fn try_reserve(&mut self, amount: usize) -> bool {
        let mut usage = self.pool.usage.lock();
        let user_usage = usage.by_user.get(&self.user).copied().unwrap_or(0);
        if usage.total + amount > self.pool.limit || user_usage + amount > self.pool.per_user_limit
        {
            return false;
        }
        usage.total += amount;
        match usage.by_user.get_mut(&self.user) {
            Some(user_usage) => *user_usage += amount,
            None => drop(usage.by_user.insert(self.user.clone(), amount)),
        }
        self.count += amount;
        true
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.count == 0 {
            return;
        }
        let mut usage = self.pool.usage.lock();
        usage.total -= self.count;
        if let Some(user_usage) = usage.by_user.get_mut(&self.user) {
            *user_usage -= self.count;
            if *user_usage == 0 {
                usage.by_user.remove(&self.user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_limited_to_its_share_until_it_returns_it() {
        let pool = CapacityPool::new(5, 3);
        let take = |name: &str, count| {
            let mut permit = pool.new_permit_without_reservation(&UserInfo::new(name, []));
            permit.try_reserve(count).then_some(permit)
        };
        let first = take("a", 3).unwrap();
        assert!(take("a", 1).is_none(), "more than the share");
        let _second = take("b", 2).unwrap();
        assert!(take("c", 1).is_none(), "nothing is left");
        drop(first);
        assert!(take("c", 1).is_some());
        assert_eq!(pool.usage.lock().by_user.len(), 1, "idle users are forgotten");
    }

    #[test]
    fn a_busy_server_answers_health_checks() {
        let limits = InFlightLimits::new(1, 1);
        let user = UserInfo::new("a", []);
        let mut permits = ["/api", "/api", "/readyz"].map(|path| {
            limits
                .limits_for_request(&user, path)
                .unwrap()
                .reading
                .new_permit_without_reservation(&user)
        });
        assert_eq!(permits.each_mut().map(|permit| permit.try_reserve(1)), [true, false, true]);
    }

    #[test]
    fn nodes_and_the_control_plane_have_their_own_limits() {
        let limits = InFlightLimits::new(4, 4);
        let system = |user: UserInfo| {
            limits
                .limits_for_request(&user, "/api")
                .map(|class| std::ptr::eq(class, &limits.system))
        };
        assert_eq!(system(UserInfo::new("system:node:n1", ["system:nodes"])), Some(true));
        assert_eq!(system(UserInfo::new("system:kube-scheduler", [])), Some(true));
        assert_eq!(system(UserInfo::new("system:node:n1", [])), Some(false));
        assert_eq!(system(UserInfo::new("system:serviceaccount:a:b", [])), Some(false));
        assert_eq!(system(UserInfo::new("admin", ["system:masters"])), None);
    }
}
