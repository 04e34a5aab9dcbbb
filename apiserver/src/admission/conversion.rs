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
pub(super) struct Conversions(pub(super) Arc<ServiceClient>);

/// The new and the old object of a request, if they had to be converted by a webhook.
#[derive(Default)]
pub(super) struct Converted {
    pub(super) object: Option<Value>,
    old: Option<Value>,
}

impl Converted {
    /// The request with the converted old object.
    pub(super) fn request<'a>(&'a self, request: &Attributes<'a>) -> Attributes<'a> {
        Attributes { old: self.old.as_ref().or(request.old), ..*request }
    }
}

impl Conversions {
    /// The objects of a request that only a conversion webhook can bring into `version`.
    pub(super) async fn request(
        &self,
        request: &Attributes<'_>,
        version: &'static Resource,
        object: Option<&Value>,
    ) -> Result<Converted, ApiError> {
        let mut converted = Converted::default();
        if request.info.subresource == "scale" {
            return Ok(converted);
        }
        if let Some(object) = object {
            converted.object = self.object(version, object).await?;
        }
        if let Some(old) = request.old {
            converted.old = self.object(version, old).await?;
        }
        Ok(converted)
    }

    /// Brings a changed object back into the version of the request.
    pub(super) async fn back(
        &self,
        request: &Attributes<'_>,
        shown: Value,
    ) -> Result<Value, ApiError> {
        if request.info.subresource == "scale" {
            return Ok(shown);
        }
        Ok(self.object(request.resource, &shown).await?.unwrap_or(shown))
    }

    /// A custom object in `version`; `None` if no webhook is needed for that.
    pub(super) async fn object(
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
            Box::pin(conversion_webhook::convert(&self.0, conversion, &wanted, objects));
        Ok(converted.await?.pop())
    }
}
