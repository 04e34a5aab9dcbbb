//! The CRDs, APIServices, IngressClass and GatewayClass that every cluster starts with.

use std::io::{BufRead as _, BufReader};

use flate2::bufread::GzDecoder;
use serde_json::{Value, json};
use skiff_api::gateway::{CLASS, CONTROLLER, GROUP};

const GATEWAY_API_CRDS: &[u8] = include_bytes!("../definitions/gateway-api.jsonl.gz");
pub(crate) const TRAFFIC_POLICY_CRD: &str = include_str!("../definitions/policy.yaml");

/// Returns the gateway's objects that every new cluster starts with, as two lists of JSON texts.
/// The first list contains the CRDs, and the second list contains the APIServices, the IngressClass
/// and the GatewayClass.
pub fn bundled() -> Vec<Vec<String>> {
    let lines = BufReader::new(GzDecoder::new(GATEWAY_API_CRDS)).lines();
    let policy = serde_yaml::from_str::<Value>(TRAFFIC_POLICY_CRD).map(|policy| policy.to_string());
    let class = |group: &str, kind: &str, spec: Value| {
        let version = format!("{group}/v1");
        json!({"apiVersion": version, "kind": kind, "metadata": {"name": CLASS}, "spec": spec})
            .to_string()
    };
    let objects = vec![
        api_service(GROUP, "v1"),
        api_service(GROUP, "v1beta1"),
        api_service("gateway.skiff.dev", "v1alpha1"),
        class("networking.k8s.io", "IngressClass", json!({"controller": CONTROLLER})),
        class(GROUP, "GatewayClass", json!({"controllerName": CONTROLLER})),
    ];
    vec![lines.map_while(Result::ok).chain(policy).collect(), objects]
}

/// Builds the APIService for one version of an API group. In a new cluster, every version of every
/// group has an APIService.
fn api_service(group: &str, version: &str) -> String {
    let message = "Local APIServices are always available";
    let available =
        json!({"type": "Available", "status": "True", "reason": "Local", "message": message});
    json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": {"name": format!("{version}.{group}")},
        "spec": {"group": group, "version": version, "groupPriorityMinimum": 1000, "versionPriority": 100},
        "status": {"conditions": [available]},
    })
    .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `serde_yaml` follows YAML 1.2, but `kubectl apply` follows other rules. The embedded files
    /// must have the same meaning for both.
    #[test]
    fn embedded_yaml_reads_as_in_kubernetes() {
        for text in [TRAFFIC_POLICY_CRD, include_str!("../definitions/istio.yaml")] {
            let read: Value = serde_yaml::from_str(text).unwrap();
            assert_eq!(read, skiff_text::yaml::read(text).unwrap());
        }
    }

    /// The API server installs the bundled CRDs without validating them, so this test validates
    /// them.
    #[test]
    fn definitions_are_valid() {
        let definitions = bundled().remove(0);
        assert_eq!(definitions.len(), 11);
        let kind =
            skiff_api::catalogue::find("apiextensions.k8s.io", "v1", "customresourcedefinitions")
                .unwrap();
        for text in definitions {
            let mut definition: Value = serde_json::from_str(&text).unwrap();
            kind.behaviour.default(&mut definition);
            let errors = kind.behaviour.validate_create(&definition);
            assert!(errors.is_empty(), "{}: {errors:?}", definition["metadata"]["name"]);
        }
    }
}
