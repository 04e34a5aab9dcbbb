//! The fields of routing objects that decide who serves an object, and which Secrets and ConfigMaps
//! it refers to. The structs borrow their strings from the JSON. Each field is an `Option`, because
//! it may be missing or `null`.

use std::collections::BTreeMap;

use serde::Deserialize;

/// A reference of the Gateway API to another object.
#[derive(Default, Deserialize)]
pub(super) struct Reference<'a> {
    pub(super) group: Option<&'a str>,
    pub(super) kind: Option<&'a str>,
    pub(super) namespace: Option<&'a str>,
    pub(super) name: Option<&'a str>,
}

#[derive(Default, Deserialize)]
pub(super) struct IngressClassSpec<'a> {
    pub(super) controller: Option<&'a str>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct IngressSpec<'a> {
    pub(super) ingress_class_name: Option<&'a str>,
    #[serde(borrow)]
    pub(super) tls: Option<Vec<IngressTls<'a>>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct IngressTls<'a> {
    pub(super) secret_name: Option<&'a str>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct GatewayClassSpec<'a> {
    pub(super) controller_name: Option<&'a str>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct GatewaySpec<'a> {
    pub(super) gateway_class_name: Option<&'a str>,
    #[serde(borrow)]
    pub(super) listeners: Option<Vec<Listener<'a>>>,
    #[serde(borrow)]
    pub(super) tls: Option<GatewayTls<'a>>,
}

#[derive(Default, Deserialize)]
pub(super) struct GatewayTls<'a> {
    #[serde(borrow)]
    pub(super) backend: Option<BackendTls<'a>>,
    #[serde(borrow)]
    pub(super) frontend: Option<FrontendTls<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackendTls<'a> {
    #[serde(borrow)]
    pub(super) client_certificate_ref: Option<Reference<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FrontendTls<'a> {
    #[serde(borrow)]
    pub(super) default: Option<PeerVerification<'a>>,
    #[serde(borrow)]
    pub(super) per_port: Option<Vec<PortTls<'a>>>,
}

#[derive(Default, Deserialize)]
pub(super) struct PortTls<'a> {
    #[serde(borrow)]
    pub(super) tls: Option<PeerVerification<'a>>,
}

/// The spec of a BackendTLSPolicy, or a Gateway's settings for client certificates.
#[derive(Default, Deserialize)]
pub(super) struct PeerVerification<'a> {
    #[serde(borrow)]
    pub(super) validation: Option<Validation<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Validation<'a> {
    #[serde(borrow)]
    pub(super) ca_certificate_refs: Option<Vec<Reference<'a>>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ListenerSetSpec<'a> {
    #[serde(borrow)]
    pub(super) parent_ref: Option<Reference<'a>>,
    #[serde(borrow)]
    pub(super) listeners: Option<Vec<Listener<'a>>>,
}

#[derive(Default, Deserialize)]
pub(super) struct Listener<'a> {
    pub(super) hostname: Option<&'a str>,
    #[serde(borrow)]
    pub(super) tls: Option<ListenerTls<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ListenerTls<'a> {
    #[serde(borrow)]
    pub(super) certificate_refs: Option<Vec<Reference<'a>>>,
    #[serde(borrow)]
    pub(super) options: Option<BTreeMap<&'a str, Option<&'a str>>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RouteSpec<'a> {
    #[serde(borrow)]
    pub(super) parent_refs: Option<Vec<Reference<'a>>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PolicySpec<'a> {
    #[serde(borrow)]
    pub(super) target_refs: Option<Vec<Reference<'a>>>,
}

/// Any object directly below the spec of a TrafficPolicy, such as `basicAuth`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PolicySection<'a> {
    #[serde(borrow)]
    pub(super) secret_ref: Option<Reference<'a>>,
    #[serde(borrow)]
    pub(super) config_map_ref: Option<Reference<'a>>,
    #[serde(borrow)]
    pub(super) ca_certificate_refs: Option<Vec<Reference<'a>>>,
}

#[derive(Default, Deserialize)]
pub(super) struct ConfigMap<'a> {
    #[serde(borrow)]
    pub(super) data: Option<BTreeMap<&'a str, Option<&'a str>>>,
}
