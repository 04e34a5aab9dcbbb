//! Limits of requests in flight, for all users and for each one.
//!
//! A request counts from the start of the work on it, not while its body is
//! still arriving. Nodes and the control plane have limits of their own: leases
//! that cannot be renewed would cost a cluster its nodes. One user may take at
//! most half of each limit. The group `system:masters` has no limits.
//!
//! Health checks count apart, too: a busy master that failed them would pass its load to others.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::authz::node;
use crate::request::user::{MASTERS, UserInfo};

/// Bytes of request bodies that the users of one class may have in memory.
const MAX_BODY_BYTES_PER_CLASS: usize = 256 << 20;

/// Users of the control plane: scheduler, controllers, DNS.
const CONTROL_PLANE_USER_PREFIX: &str = "system:kube-";

/// The limits of all users.
pub(crate) struct InFlightLimits {
    /// Nodes and the control plane.
    system: ClassLimits,
    others: ClassLimits,
    health_checks: ClassLimits,
}

/// The limits of one class of users: the system's own, or all others.
pub(crate) struct ClassLimits {
    /// Requests that read, without watches and streams.
    pub(crate) reading: Arc<CapacityPool>,
    /// Requests that write.
    pub(crate) writing: Arc<CapacityPool>,
    /// Bytes of request bodies, from their arrival to the end of the request.
    pub(crate) bodies: Arc<CapacityPool>,
}

/// A limited amount that requests take from, with a smaller limit for each user.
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

/// The part of a pool that one request has taken. Returned on drop.
pub(crate) struct Permit {
    pool: Arc<CapacityPool>,
    user: String,
    count: usize,
}

impl InFlightLimits {
    /// Allows each class of users `reading` and `writing` requests at once.
    pub(crate) fn new(reading: usize, writing: usize) -> Self {
        let new_class_limits = || ClassLimits {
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

    /// The limits that apply to a user's request; `None` without limits.
    pub(crate) fn limits_for_request(&self, user: &UserInfo, path: &str) -> Option<&ClassLimits> {
        if user.in_group(MASTERS) {
            return None;
        }
        if matches!(path, "/healthz" | "/livez" | "/readyz") {
            return Some(&self.health_checks);
        }
        Some(if is_system_user(user) { &self.system } else { &self.others })
    }
}

/// Whether a user is a node or a part of the control plane.
pub(crate) fn is_system_user(user: &UserInfo) -> bool {
    node::node_name(user).is_some()
        || user.name.starts_with(CONTROL_PLANE_USER_PREFIX)
        || user.is_loopback()
}

impl CapacityPool {
    /// A pool of `limit`, of which one user can take `per_user_limit`.
    pub(crate) fn new(limit: usize, per_user_limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, per_user_limit, usage: Mutex::default() })
    }

    /// An empty permit for a user.
    pub(crate) fn empty_permit(self: &Arc<Self>, user: &UserInfo) -> Permit {
        Permit { pool: Arc::clone(self), user: user.name.clone(), count: 0 }
    }
}

impl Permit {
    /// Takes `amount`, or returns false if that exceeds a limit.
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
            let mut permit = pool.empty_permit(&UserInfo::new(name, []));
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
            limits.limits_for_request(&user, path).unwrap().reading.empty_permit(&user)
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
