//! Types of subresource bodies that differ from the kind in the path.

use k8s_openapi::api::{authentication::v1::TokenRequest, autoscaling::v1::Scale};
use k8s_openapi::api::{core::v1::Binding, policy::v1::Eviction};
use serde_json::Value;
use skiff_api::catalogue::{Behaviour, Typed};

use super::{Call, body};
use crate::error::ApiError;

#[derive(Clone, Copy)]
pub(super) struct BodyType {
    kind: &'static str,
    api_version: &'static str,
    behaviour: &'static dyn Behaviour,
}

pub(super) const BINDING: BodyType =
    BodyType { kind: "Binding", api_version: "v1", behaviour: &Typed::<Binding>::PLAIN };

pub(super) const EVICTION: BodyType =
    BodyType { kind: "Eviction", api_version: "policy/v1", behaviour: &Typed::<Eviction>::PLAIN };

pub(super) const SCALE: BodyType =
    BodyType { kind: "Scale", api_version: "autoscaling/v1", behaviour: &Typed::<Scale>::PLAIN };

pub(super) const TOKEN_REQUEST: BodyType = BodyType {
    kind: "TokenRequest",
    api_version: "authentication.k8s.io/v1",
    behaviour: &Typed::<TokenRequest>::PLAIN,
};

impl BodyType {
    pub(super) fn parse(self, call: &Call, bytes: &[u8]) -> Result<Value, ApiError> {
        let value = body::parse(&call.headers, bytes)?.value;
        match value.get("kind").and_then(Value::as_str) {
            Some(other) if !other.is_empty() && other != self.kind => {
                Err(ApiError::bad_request(format!("cannot handle a {other} as a {}", self.kind)))
            }
            _ => self.read(value),
        }
    }

    /// Reads a value as this type, and ignores its own kind and version. Older versions of
    /// the group have the same fields.
    pub(super) fn read(self, mut value: Value) -> Result<Value, ApiError> {
        let Self { kind, api_version, behaviour } = self;
        let refuse = |why: &str| {
            let version = api_version.rsplit('/').next().unwrap_or_default();
            ApiError::bad_request(format!(
                "{kind} in version {version:?} cannot be handled as a {kind}: {why}"
            ))
        };
        let Some(map) = value.as_object_mut() else { return Err(refuse("it is not an object")) };
        map.insert("kind".to_owned(), kind.into());
        map.insert("apiVersion".to_owned(), api_version.into());
        behaviour.normalize(&mut value).map_err(|why| refuse(&why))?;
        Ok(value)
    }
}
