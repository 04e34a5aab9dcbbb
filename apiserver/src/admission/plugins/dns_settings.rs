//! Rejects invalid settings in the ConfigMap of the cluster DNS. Without this check, the user would
//! not see the error, because the nodes can only log it.

use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::Value;
use skiff_api::dns::{NAME, NAMESPACE, Settings};

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

pub(crate) struct DnsSettings;

impl Plugin for DnsSettings {
    fn validate(&self, request: &Attributes<'_>, config_map: &Value) -> Result<(), ApiError> {
        let is_settings = request.is_for("", "configmaps")
            && (request.namespace(), &*request.info.name) == (NAMESPACE, NAME);
        if !is_settings || !request.is_write() {
            return Ok(());
        }
        let old: ConfigMap = request.decode(request.old_object_or_null())?;
        let new: ConfigMap = request.decode(config_map)?;
        if request.old.is_some() && old.data == new.data {
            return Ok(());
        }
        let data = new.data.iter().flatten();
        let settings = Settings::read(data.map(|(key, value)| (key.as_str(), value.as_str())));
        settings.map(drop).map_err(|mistake| request.forbidden(mistake.to_string()))
    }
}
