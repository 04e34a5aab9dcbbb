//! The subresource `scale`: reads and writes the replicas of workloads.

use axum::body::Body;
use http::Response;
use serde_json::Value;
use skiff_api::catalogue::{Part, ScalePaths};
use skiff_api::shape::Struct;
use skiff_store::Entry;

use super::apply::Configuration;
use super::{Call, Registry, body, managed, patch, typed, view};
use crate::error::ApiError;
use crate::stored::object;
use crate::stored::scale::{apply_to, paths, scale_of};

impl Registry {
    /// GET, PUT or PATCH of a Scale.
    pub(super) async fn scale(&self, call: &Call, body: Body) -> Result<Response<Body>, ApiError> {
        let paths = paths(call.resource).ok_or_else(ApiError::no_such_resource)?;
        let value = match call.info.verb {
            "get" => {
                let entry = self.entry(call, &call.info.name).await?;
                let object = call.converter.value(object::decode_entry(&entry)?).await?;
                scale_of(call.stored, paths, &object)?
            }
            _ => self.write_scale(call, paths, body).await?,
        };
        view::scale(call, value)
    }

    /// PUT or PATCH of a Scale.
    async fn write_scale(
        &self,
        call: &Call,
        paths: &'static ScalePaths,
        body: Body,
    ) -> Result<Value, ApiError> {
        let bytes = body::read(body).await?;
        if managed::is_apply(call) {
            let config = Configuration::of_scale(call, paths, &bytes)?;
            let make = |old: &Value, _: &Entry| config.apply_to(call, old);
            let bytes = self.replace(call, &call.info.name, Part::Other("scale"), make).await?;
            return scale_of(call.stored, paths, &object::decode(&bytes)?);
        }
        let shape = Struct::named("autoscaling.v1.Scale");
        let (put, patch) = match call.info.verb {
            "patch" => (None, Some(patch::Patch::parse(&call.headers, &bytes)?)),
            _ => (Some(typed::SCALE.parse(call, &bytes)?), None),
        };
        let stored = call.stored;
        let make = |old: &Value, _: &Entry| {
            let wanted = match (&put, &patch) {
                (Some(put), _) => put.clone(),
                // `read` ignores the kind in the patch.
                (None, Some(patch)) => {
                    let current = scale_of(stored, paths, old)?;
                    typed::SCALE.read(patch.apply(current, shape)?)?
                }
                (None, None) => scale_of(stored, paths, old)?,
            };
            let mut new = old.clone();
            // Without a resourceVersion in the Scale the write is unconditional.
            let version = object::meta(&wanted, "resourceVersion");
            object::meta_mut(&mut new)?.insert("resourceVersion".into(), version.into());
            apply_to(&wanted, paths, &mut new)?;
            Ok(new)
        };
        let bytes = self.replace(call, &call.info.name, Part::Other("scale"), make).await?;
        scale_of(stored, paths, &object::decode(&bytes)?)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replicas_of_another_type_are_refused() {
        for replicas in [json!("4"), json!(1i64 << 40)] {
            let read = typed::SCALE.read(json!({"spec": {"replicas": replicas}}));
            assert_eq!(read.unwrap_err().code.as_u16(), 400);
        }
    }
}
