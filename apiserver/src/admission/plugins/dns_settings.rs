//! Rejects invalid settings in the ConfigMap of the cluster DNS. Without this check, the user would
//! not see the error, because the nodes can only log it.

use serde_json::Value;
use skiff_api::dns::{NAME, NAMESPACE, Settings};
use skiff_api::untyped::text;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

pub(crate) struct DnsSettings;

impl Plugin for DnsSettings {
    fn validate(&self, request: &Attributes<'_>, config_map: &Value) -> Result<(), ApiError> {
        let is_settings = request.is_for("", "configmaps")
            && (request.namespace(), &*request.info.name) == (NAMESPACE, NAME);
        if !is_settings || request.old.is_some_and(|old| old["data"] == config_map["data"]) {
            return Ok(());
        }
        let data = config_map["data"].as_object().into_iter().flatten();
        let settings = Settings::read(data.map(|(key, value)| (key.as_str(), text(value))));
        settings.map(drop).map_err(|mistake| request.forbidden(mistake.to_string()))
    }
}
