//! Warns clients about probable mistakes in an object, and about kinds that no controller acts on.
//!
//! Status updates are skipped, because they cause no new warnings and controllers make many of
//! them. Pods that controllers create are skipped too, because the author of their pod template has
//! already received the same warnings.

use serde_json::Value;
use skiff_api::catalogue;
use skiff_api::warnings::Warnings;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;
use crate::request::user::CONTROLLER_MANAGER;

pub(crate) struct ObjectWarnings;

impl Plugin for ObjectWarnings {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let is_ephemeral = request.is_for("", "pods/ephemeralcontainers");
        let is_checked = is_ephemeral || request.info.subresource.is_empty();
        let is_replica = request.creates("", "pods") && request.user.name == CONTROLLER_MANAGER;
        if !request.is_write() || !is_checked || is_replica {
            return Ok(());
        }

        let info = request.info;
        let kind = catalogue::find(&info.api_group, &info.api_version, &info.resource);
        let warnings = match kind {
            _ if is_ephemeral => Warnings::about_ephemeral_containers(object, request.old),
            Some(kind) => Warnings::about_write(kind, object, request.old),
            None => Warnings::about_custom_write(object, request.old),
        };
        for warning in warnings {
            request.recorder.warn(warning);
        }
        Ok(())
    }
}
