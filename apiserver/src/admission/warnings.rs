//! Warns clients of probable mistakes in an object, and of kinds that no
//! controller acts on.
//!
//! Changes of metadata or status alone are skipped: they cause no new warnings,
//! and controllers make many of them.

use serde_json::Value;
use skiff_api::catalogue;
use skiff_api::warnings::Warnings;

use super::{Attributes, Plugin};
use crate::error::ApiError;

pub(super) struct ObjectWarnings;

impl Plugin for ObjectWarnings {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.is_write() || !request.info.subresource.is_empty() {
            return Ok(());
        }

        let info = request.info;
        let kind = catalogue::find(&info.api_group, &info.api_version, &info.resource);
        let Some(kind) = kind else { return Ok(()) };
        for warning in Warnings::about_write(kind, object, request.old) {
            request.recorder.warn(warning);
        }
        Ok(())
    }
}
