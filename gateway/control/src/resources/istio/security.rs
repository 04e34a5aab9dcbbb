//! Istio's PeerAuthentications, AuthorizationPolicies and RequestAuthentications. The fields that
//! select their pods are in [`crate::resources::policy::PolicyTargets`].

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::TlsMode;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PeerAuthenticationSpec {
    pub(crate) mtls: TlsMode,
    pub(crate) port_level_mtls: BTreeMap<String, TlsMode>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AuthorizationPolicySpec {
    pub(crate) action: String,
    pub(crate) provider: Option<IgnoredAny>,
    pub(crate) rules: Vec<AuthorizationRule>,
}

/// A missing `from` or `to` matches every request, but an empty list is a mistake.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AuthorizationRule {
    pub(crate) from: Option<Vec<FromEntry>>,
    pub(crate) to: Option<Vec<ToEntry>>,
    pub(crate) when: Vec<WhenEntry>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct FromEntry {
    pub(crate) source: Source,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Source {
    pub(crate) principals: Vec<String>,
    pub(crate) not_principals: Vec<String>,
    pub(crate) service_accounts: Vec<String>,
    pub(crate) not_service_accounts: Vec<String>,
    pub(crate) namespaces: Vec<String>,
    pub(crate) not_namespaces: Vec<String>,
    pub(crate) ip_blocks: Vec<String>,
    pub(crate) not_ip_blocks: Vec<String>,
    pub(crate) request_principals: Vec<String>,
    pub(crate) not_request_principals: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ToEntry {
    pub(crate) operation: Operation,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Operation {
    pub(crate) hosts: Vec<String>,
    pub(crate) not_hosts: Vec<String>,
    pub(crate) ports: Vec<String>,
    pub(crate) not_ports: Vec<String>,
    pub(crate) methods: Vec<String>,
    pub(crate) not_methods: Vec<String>,
    pub(crate) paths: Vec<String>,
    pub(crate) not_paths: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct WhenEntry {
    pub(crate) key: String,
    pub(crate) values: Vec<String>,
    pub(crate) not_values: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RequestAuthenticationSpec {
    pub(crate) jwt_rules: Vec<JwtRule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct JwtRule {
    pub(crate) issuer: Option<String>,
    pub(crate) audiences: Vec<String>,
    pub(crate) jwks_uri: Option<String>,
    pub(crate) jwks: Option<String>,
    pub(crate) forward_original_token: Option<bool>,
}
