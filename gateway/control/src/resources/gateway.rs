//! GatewayClasses, Gateways, ListenerSets and ReferenceGrants.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{Object, Reference, StringMap};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewayClassSpec {
    pub(crate) controller_name: String,
    pub(crate) parameters_ref: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewaySpec {
    pub(crate) gateway_class_name: String,
    pub(crate) listeners: Vec<ListenerSpec>,
    pub(crate) allowed_listeners: AllowedListeners,
    pub(crate) addresses: Vec<GatewayAddress>,
    pub(crate) infrastructure: Infrastructure,
    pub(crate) tls: GatewayTls,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AllowedListeners {
    pub(crate) namespaces: NamespaceChoice,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct NamespaceChoice {
    pub(crate) from: Option<String>,
    /// A label selector, which `skiff_api` decodes.
    pub(crate) selector: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayAddress {
    #[serde(rename = "type")]
    pub(crate) type_: Option<String>,
    pub(crate) value: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Infrastructure {
    pub(crate) labels: StringMap,
    pub(crate) annotations: StringMap,
    pub(crate) parameters_ref: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayTls {
    pub(crate) backend: BackendTls,
    pub(crate) frontend: FrontendTls,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct BackendTls {
    pub(crate) client_certificate_ref: Option<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct FrontendTls {
    default: PortTls,
    per_port: Vec<PerPortTls>,
}

impl FrontendTls {
    /// Returns the check of client certificates at `port`. An entry for the port replaces the
    /// default, even if that entry has no check.
    pub(crate) fn validation_at(&self, port: u16) -> Option<&FrontendValidation> {
        let entry = self.per_port.iter().find(|entry| entry.port == port);
        entry.map_or(&self.default, |entry| &entry.tls).validation.as_ref()
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PerPortTls {
    port: u16,
    tls: PortTls,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PortTls {
    validation: Option<FrontendValidation>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct FrontendValidation {
    pub(crate) ca_certificate_refs: Vec<Reference>,
    pub(crate) mode: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerSetSpec {
    pub(crate) parent_ref: Reference,
    pub(crate) listeners: Vec<ListenerSpec>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerSpec {
    pub(crate) name: String,
    pub(crate) hostname: String,
    pub(crate) port: u16,
    pub(crate) protocol: String,
    pub(crate) allowed_routes: AllowedRoutes,
    pub(crate) tls: ListenerTls,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AllowedRoutes {
    /// Each entry has only a group and a kind.
    pub(crate) kinds: Vec<Reference>,
    pub(crate) namespaces: NamespaceChoice,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerTls {
    pub(crate) mode: String,
    pub(crate) certificate_refs: Vec<Reference>,
}

/// The listeners of a Gateway or a ListenerSet as JSON, for the functions of `skiff_api`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RawListeners {
    pub(crate) listeners: Vec<Value>,
}

/// A Gateway or the IngressClass, with the fields that configure the Service in front of it.
pub(crate) type Frontend = Object<FrontendSpec>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct FrontendSpec {
    pub(crate) infrastructure: Infrastructure,
}

/// The gateway and the API server must agree on what a grant permits. So both decode the grant's
/// spec as a [`skiff_api::gateway::grant::Grant`].
pub(crate) type ReferenceGrant = Object<ReferenceGrantSpec>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ReferenceGrantSpec {
    pub(crate) from: Vec<Reference>,
}
