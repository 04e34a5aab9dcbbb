//! Restricts which Secrets, ConfigMaps and pods the gateway can read.
//!
//! Every node can get the gateway's token, so the gateway's ServiceAccount is not allowed to list
//! these kinds. Instead, the gateway's three watches are authorized as requests for the subresource
//! `gateway`, which has no URL of its own. These watches show only the Secrets and ConfigMaps that
//! routes refer to, and the gateway's own pods. The module `registry::gateway` serves the Secrets
//! and ConfigMaps. The watch of pods is served normally, because its label selector already
//! restricts the result.
//!
//! The gateway sends its requests to the ordinary URLs. The admission plug-in GatewayRestriction
//! checks the gateway's writes.
//!
//! The mesh's ServiceAccount can watch ConfigMaps and its own pods in the same way, but it cannot
//! read Secrets.

use skiff_api::gateway::{NAME, NAMESPACE, POD_LABEL, SECRET_SELECTOR, USER};
use skiff_api::mesh;

use super::Attributes;
use crate::request::info::RequestInfo;
use crate::request::options::QueryOptions;
use crate::request::user::UserInfo;

const SUBRESOURCE: &str = "gateway";

/// Changes some requests of the gateway and the mesh into requests for the subresource `gateway`.
/// This applies when they list or watch Secrets, ConfigMaps and their own pods. The subresource
/// shows only the objects that the gateway or the mesh needs.
pub(crate) fn rewrite_request_to_gateway_subresource(
    user: &UserInfo,
    info: &mut RequestInfo,
    query: &str,
) {
    let is_collection = matches!(info.verb, "list" | "watch") && info.name.is_empty();
    if !user.is_built_in_proxy() || !is_collection || info.group_version() != "v1" {
        return;
    }
    let Ok(QueryOptions { field_selector, label_selector, .. }) = QueryOptions::parse(query) else {
        return;
    };
    let name = if user.name == USER { NAME } else { mesh::NAME };
    let is_known_watch = match (&*info.resource, &*info.namespace, &*field_selector) {
        ("secrets", "", SECRET_SELECTOR) | ("configmaps", "", "") => label_selector.is_empty(),
        ("pods", NAMESPACE, "") => label_selector == format!("{POD_LABEL}={name}"),
        _ => false,
    };
    if is_known_watch {
        SUBRESOURCE.clone_into(&mut info.subresource);
    }
}

/// The gateway and the mesh are denied some accesses to Secrets, regardless of their RBAC roles.
/// Returns the reason for such a denial, or `None` for all other accesses.
///
/// This check is needed because the gateway's stored RBAC role can be too wide. A master resets the
/// role when it starts, but it serves requests for a moment before that.
pub(super) fn unconditional_denial_reason(access: &Attributes<'_>) -> Option<&'static str> {
    match (access.group, access.resource, access.subresource, &*access.user.name) {
        ("", "secrets", "", USER) => {
            Some("the gateway can only read the Secrets that routes refer to")
        }
        ("", "secrets", _, mesh::USER) => Some("the mesh is not allowed to access Secrets"),
        _ => None,
    }
}

/// Whether [`rewrite_request_to_gateway_subresource`] has changed the request.
///
/// A client cannot fake such a request. It has a subresource but no object name, whereas a URL can
/// specify a subresource only after an object name.
pub(crate) fn is_gateway_subresource_request(info: &RequestInfo) -> bool {
    info.subresource == SUBRESOURCE && info.name.is_empty()
}
