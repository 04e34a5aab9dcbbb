//! Istio's kinds. The file `definitions/istio.yaml` lists the same fields for their CRDs.
//!
//! In Istio's API, the number zero usually means that the default applies.

pub(crate) mod destination_rule;
pub(crate) mod security;
pub(crate) mod virtual_service;

use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PortSelector {
    pub(crate) number: Option<u16>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct TlsMode {
    pub(crate) mode: String,
}
