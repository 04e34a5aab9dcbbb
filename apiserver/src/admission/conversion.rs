//! Converts custom resources between API versions for admission, by calling conversion webhooks.
//!
//! An admission webhook or policy may want an object in another version than the request uses. This
//! module handles the kinds whose CRD has a conversion webhook. The module `review` does all other
//! conversions.

use std::sync::Arc;

use serde_json::Value;
use skiff_api::catalogue::Resource;

use super::Attributes;
use crate::error::ApiError;
use crate::extensions::conversion_webhook;
use crate::extensions::service_client::ServiceClient;

/// Converts custom resources between API versions by calling their conversion webhooks.
pub(super) struct WebhookConversions(pub(super) Arc<ServiceClient>);

/// The new and the old object of a request, converted by a conversion webhook. A field is `None` if
/// there was nothing for a webhook to convert.
#[derive(Default)]
pub(super) struct ConvertedObjects {
    pub(super) object: Option<Value>,
    old: Option<Value>,
}

impl ConvertedObjects {
    /// Returns a copy of `request`. If there is a converted old object, the copy uses it as its old
    /// object.
    pub(super) fn request_with_converted_old_object<'a>(
        &'a self,
        request: &Attributes<'a>,
    ) -> Attributes<'a> {
        Attributes { old: self.old.as_ref().or(request.old), ..*request }
    }
}

impl WebhookConversions {
    /// Converts the new and the old object of a request to the API version `version`, if this
    /// conversion needs a conversion webhook.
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

    /// Converts an object back to the API version of the request, after a policy or webhook has
    /// changed the object.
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

    /// Converts a custom resource to the API version `version` by calling its conversion webhook.
    /// Returns `None` if the conversion needs no webhook.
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
        // The future is boxed, so that it does not enlarge the futures of requests that need no
        // conversion.
        let converted =
            Box::pin(conversion_webhook::convert_objects(&self.0, conversion, &wanted, objects));
        Ok(converted.await?.pop())
    }
}
