//! Limits the open watches of each user.
//!
//! There is no limit for all users together, so nobody can take another's watches away. The
//! pods of a ServiceAccount count by node, because a DaemonSet grows with the cluster.
//! A lower limit than the default does not apply to Skiff's own components.

use std::sync::Arc;

use axum::body::Body;
use http::Response;
use http_body_util::BodyExt as _;

use crate::config::Limits;
use crate::error::ApiError;
use crate::limits::in_flight::{CapacityPool, Permit, is_system_user};
use crate::request::user::UserInfo;

pub(crate) struct WatchLimit {
    users: Arc<CapacityPool>,
    system: Arc<CapacityPool>,
}

impl WatchLimit {
    pub(crate) fn new(per_user: usize) -> Self {
        let system = per_user.max(Limits::default().watches_per_user);
        Self {
            users: CapacityPool::new(usize::MAX, per_user),
            system: CapacityPool::new(usize::MAX, system),
        }
    }

    /// Counts a new watch, or fails with a 429.
    pub(crate) fn acquire_permit(&self, user: &UserInfo) -> Result<Permit, ApiError> {
        let is_skiff_component = is_system_user(user) || user.is_built_in_proxy();
        let pool = if is_skiff_component { &self.system } else { &self.users };
        let holder = match user.node_of_token() {
            Some(node) => format!("user {:?} on node {node:?}", user.name),
            None => format!("user {:?}", user.name),
        };
        let mut permit = pool.empty_permit(&UserInfo::new(&holder, []));
        if permit.try_reserve(1) {
            return Ok(permit);
        }
        let message = format!(
            "too many watches: {holder} has {} open on this master; close some, or raise \
             --max-watches-per-user",
            pool.per_user_limit
        );
        Err(ApiError::too_many(message, 1))
    }
}

/// Keeps `permit` until the response has ended or its client has gone.
pub(crate) fn attach_permit(permit: Permit, response: Response<Body>) -> Response<Body> {
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _held = &permit;
            frame
        }))
    })
}
