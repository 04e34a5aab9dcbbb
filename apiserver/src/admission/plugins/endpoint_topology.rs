//! Removes the field `deprecatedTopology` from the endpoints of an EndpointSlice that is written as
//! `discovery.k8s.io/v1`.
//!
//! The field exists only to preserve the field `topology` of the version `v1beta1`.

use serde_json::Value;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

pub(crate) struct EndpointTopology;

impl Plugin for EndpointTopology {
    fn mutate(&self, request: &Attributes<'_>, object: &mut Value) -> Result<(), ApiError> {
        if request.is_for("discovery.k8s.io", "endpointslices")
            && !request.resource.is_dropped()
            && request.old.is_none_or(|old| old["endpoints"] != object["endpoints"])
            && let Some(Value::Array(endpoints)) = object.get_mut("endpoints")
        {
            for endpoint in endpoints.iter_mut().filter_map(Value::as_object_mut) {
                endpoint.remove("deprecatedTopology");
            }
        }
        Ok(())
    }
}
