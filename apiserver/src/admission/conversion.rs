//! Converts custom objects for the webhooks and policies that name another version than the
//! request, where the kind has a conversion webhook. `review` does all other conversions.

use std::sync::Arc;

use serde_json::Value;
use skiff_api::catalogue::Resource;

use super::Attributes;
use crate::error::ApiError;
use crate::extensions::conversion_webhook;
use crate::extensions::service_client::ServiceClient;

/// Calls conversion webhooks.
pub(super) struct WebhookConversions(pub(super) Arc<ServiceClient>);

/// The new and the old object of a request, if they had to be converted by a webhook.
#[derive(Default)]
pub(super) struct ConvertedObjects {
    pub(super) object: Option<Value>,
    old: Option<Value>,
}

impl ConvertedObjects {
    /// The request with the converted old object.
    pub(super) fn request_with_converted_old<'a>(
        &'a self,
        request: &Attributes<'a>,
    ) -> Attributes<'a> {
        Attributes { old: self.old.as_ref().or(request.old), ..*request }
    }
}

impl WebhookConversions {
    /// The objects of a request that only a conversion webhook can bring into `version`.
    pub(super) async fn convert_request_objects(
        &self,
        request: &Attributes<'_>,
        version: &'static Resource,
        object: Option<&Value>,
    ) -> Result<ConvertedObjects, ApiError> {
        let mut converted = ConvertedObjects::default();
        if request.info.subresource == "scale" {
            return Ok(converted);
        }
        if let Some(object) = object {
            converted.object = self.convert_object(version, object).await?;
        }
        if let Some(old) = request.old {
            converted.old = self.convert_object(version, old).await?;
        }
        Ok(converted)
    }

    /// Brings a changed object back into the version of the request.
    pub(super) async fn convert_to_request_version(
        &self,
        request: &Attributes<'_>,
        shown: Value,
    ) -> Result<Value, ApiError> {
        if request.info.subresource == "scale" {
            return Ok(shown);
        }
        Ok(self.convert_object(request.resource, &shown).await?.unwrap_or(shown))
    }

    /// A custom object in `version`; `None` if no webhook is needed for that.
    pub(super) async fn convert_object(
        &self,
        version: &'static Resource,
        object: &Value,
    ) -> Result<Option<Value>, ApiError> {
        let Some(kind) = version.behaviour.custom() else { return Ok(None) };
        let definition = kind.definition();
        let wanted = version.api_version();
        if !definition.converts_by_webhook || object["apiVersion"] == wanted {
            return Ok(None);
        }
        let conversion = definition.conversion();
        let objects = vec![object.clone()];
        // Boxed, so that the futures of all other requests stay small.
        let converted =
            Box::pin(conversion_webhook::convert_objects(&self.0, conversion, &wanted, objects));
        Ok(converted.await?.pop())
    }
}
