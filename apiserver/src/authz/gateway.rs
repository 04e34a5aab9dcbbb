//! Narrows the gateway's reads of Secrets, ConfigMaps and pods.
//!
//! Every node can get the gateway's token, so its account may not list these kinds. Its
//! three watches are authorized as the subresource `gateway`, which no path reaches. They
//! show only the Secrets and ConfigMaps that routes name, and the gateway's own pods;
//! `registry::gateway` serves them.
//!
//! The requests have the ordinary paths, so gateways and masters of different releases
//! work together. The admission plug-in GatewayRestriction checks the account's writes.
//!
//! The mesh's account has the same watches of ConfigMaps and of its own pods, and no Secrets.

use skiff_api::gateway::{NAME, NAMESPACE, POD_LABEL, SECRET_SELECTOR, USER};
use skiff_api::mesh;

use super::Attributes;
use crate::request::info::RequestInfo;
use crate::request::options::QueryOptions;
use crate::request::user::UserInfo;

const SUBRESOURCE: &str = "gateway";

/// Turns one of the gateway's lists and watches into a request for the subresource.
pub(crate) fn restrict_to_gateway_subresource(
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

/// The reason to refuse an access whatever the roles say. A master serves for a moment before it
/// has reset the gateway's role, and a master of an older release widens that role again.
pub(super) fn unconditional_denial_reason(access: &Attributes<'_>) -> Option<&'static str> {
    match (access.group, access.resource, access.subresource, &*access.user.name) {
        ("", "secrets", "", USER) => Some("the gateway gets only the Secrets that routes name"),
        ("", "secrets", _, mesh::USER) => Some("the mesh gets no Secrets"),
        _ => None,
    }
}

/// Whether [`narrow`] has changed the request. In a path a subresource follows a name.
pub(crate) fn is_gateway_subresource_request(info: &RequestInfo) -> bool {
    info.subresource == SUBRESOURCE && info.name.is_empty()
}
