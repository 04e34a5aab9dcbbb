//! Limits the open watches of each user.
//!
//! There is no limit for all users together, so one user cannot use up the watches of another. The
//! watches of a ServiceAccount are counted separately for each node, because a DaemonSet has more
//! pods when the cluster grows. If the configured limit is lower than the default, Skiff's own
//! components still get the default.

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

    /// Counts a new watch of `user`. Fails with status 429 if the user has too many open watches.
    pub(crate) fn acquire_permit(&self, user: &UserInfo) -> Result<Permit, ApiError> {
        let is_skiff_component = is_system_user(user) || user.is_built_in_proxy();
        let pool = if is_skiff_component { &self.system } else { &self.users };
        let holder = match user.node_of_token() {
            Some(node) => format!("user {:?} on node {node:?}", user.name),
            None => format!("user {:?}", user.name),
        };
        let mut permit = pool.new_permit_without_reservation(&UserInfo::new(&holder, []));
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

/// Attaches `permit` to the body of a watch's response. The watch then counts against the user's
/// limit on open watches until the response is complete or the client disconnects.
pub(crate) fn attach_permit(permit: Permit, response: Response<Body>) -> Response<Body> {
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _held = &permit;
            frame
        }))
    })
}
