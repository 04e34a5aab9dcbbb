//! Defines the custom resource `Site`. kube-rs generates the CustomResourceDefinition (CRD) from
//! the types in this file.

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A web site of one page.
#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize)]
#[kube(group = "example.com", version = "v1", kind = "Site", namespaced, status = "SiteStatus")]
#[kube(scale(spec_replicas_path = ".spec.replicas", status_replicas_path = ".status.ready"))]
#[kube(printcolumn = r#"{"name": "Ready", "type": "integer", "jsonPath": ".status.ready"}"#)]
pub(crate) struct SiteSpec {
    /// Text of the page.
    #[x_kube(validation = Rule::new("self != ''").message("a page needs text"))]
    pub(crate) text: String,
    /// Number of pods that serve the page.
    #[serde(default = "default_replicas")]
    pub(crate) replicas: u16,
}

/// State of a site.
#[derive(JsonSchema, Clone, Debug, Deserialize, Serialize)]
pub(crate) struct SiteStatus {
    /// Number of ready pods.
    pub(crate) ready: i32,
}

fn default_replicas() -> u16 {
    1
}
