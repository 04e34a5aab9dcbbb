//! Serves the `scale` subresource. Clients use it to read and set the number of replicas of a
//! workload.

use axum::body::Body;
use http::Response;
use serde_json::Value;
use skiff_api::catalogue::{Part, ScalePaths};
use skiff_api::untyped::Place as _;

use crate::error::ApiError;
use crate::registry::decode::SCALE;
use crate::registry::verbs::apply::ApplyConfiguration;
use crate::registry::verbs::patch::PatchRequest;
use crate::registry::{ObjectRegistry, ResourceCall, body, managed, view};
use crate::stored::object;
use crate::stored::scale::{apply_scale_to, is_replicas_unset, scale_of, scale_paths};

/// A placeholder for a missing `replicas` field while a Scale is patched. It is needed because a
/// Scale cannot distinguish a missing value from 0.
const UNSET_REPLICAS: i32 = i32::MIN;

impl ObjectRegistry {
    /// Handles a GET, PUT or PATCH of the `scale` subresource.
    pub(crate) async fn serve_scale(
        &self,
        call: &ResourceCall,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let paths = scale_paths(call.resource).ok_or_else(ApiError::no_such_resource)?;
        let value = match call.info.verb {
            "get" => {
                let entry = self.read_entry(call, &call.info.name).await?;
                let object = call.converter.convert_value(object::decode_entry(&entry)?).await?;
                if is_replicas_unset(call.stored, paths, &object) {
                    return Err(ApiError::internal(replicas_field_message(
                        paths,
                        "does not exist",
                    )));
                }
                scale_of(call.stored, paths, &object)
            }
            _ => self.write_scale(call, paths, body).await?,
        };
        view::scale_response(call, value)
    }

    /// Handles a PUT or PATCH of the `scale` subresource, and returns the resulting Scale.
    async fn write_scale(
        &self,
        call: &ResourceCall,
        paths: &'static ScalePaths,
        body: Body,
    ) -> Result<Value, ApiError> {
        let bytes = body::read(body).await?;
        let name = call.info.name.as_str();
        let part = Part::Other("scale");
        let mut warnings = Vec::new();
        let written = if managed::is_server_side_apply(call) {
            let config = ApplyConfiguration::from_scale(call, paths, &bytes, &mut warnings)?;
            self.replace(call, name, part, |old, _| config.apply_to(call, old)).await?
        } else if call.info.verb == "patch" {
            let patch = PatchRequest::from_body(call, SCALE, &bytes)?;
            let make_scaled = |old: &Value, _: &_| {
                let mut scale = scale_of(call.stored, paths, old);
                if is_replicas_unset(call.stored, paths, old) {
                    scale.put(&["spec", "replicas"], UNSET_REPLICAS);
                }
                let wanted = patch.apply_to(call, scale, &mut warnings)?;
                if wanted["spec"]["replicas"] == UNSET_REPLICAS {
                    return Err(ApiError::bad_request(replicas_field_message(
                        paths,
                        "cannot be empty",
                    )));
                }
                plan_scale(old, &wanted, paths)
            };
            self.replace(call, name, part, make_scaled).await?
        } else {
            let wanted = SCALE.parse_request_body(call, &bytes)?;
            self.replace(call, name, part, |old, _| plan_scale(old, &wanted, paths)).await?
        };
        call.record_warnings(warnings);
        let written = object::decode(&call.converter.convert_bytes(written).await?)?;
        Ok(scale_of(call.stored, paths, &written))
    }
}

fn replicas_field_message(paths: &ScalePaths, problem: &str) -> String {
    format!("the spec replicas field {:?} {problem}", paths.spec_replicas.replace('/', "."))
}

/// Returns a copy of the workload `old` with the replicas that `scale` requests. The Scale's `uid`
/// and `resourceVersion` are copied too, because they are the preconditions of the write.
fn plan_scale(old: &Value, scale: &Value, paths: &ScalePaths) -> Result<Value, ApiError> {
    let mut new = old.clone();
    for field in ["uid", "resourceVersion"] {
        object::meta_mut(&mut new)?.insert(field.into(), object::meta(scale, field).into());
    }
    apply_scale_to(scale, paths, &mut new)?;
    Ok(new)
}
