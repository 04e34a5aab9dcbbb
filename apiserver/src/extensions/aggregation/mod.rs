//! Implements aggregated APIs, which are API group versions that other servers in the cluster
//! serve.
//!
//! An APIService that refers to a Service registers such a server. This API server authenticates
//! and authorizes each request for the group version. It then forwards the request, with the user's
//! name in `X-Remote-…` headers (see the module `proxy`).
//!
//! The aggregated server trusts these headers because of this API server's client certificate. It
//! reads the CA of that certificate from the ConfigMap `extension-apiserver-authentication` (see
//! the module `authentication`).
//!
//! The module `availability` checks the aggregated servers. The module `documents` adds their kinds
//! to discovery and OpenAPI.
//!
//! Requests for built-in group versions are never forwarded, even if an APIService specifies this.
//! The only exception is the resource metrics API, which is forwarded while metrics-server is
//! available.

mod authentication;
mod availability;
mod documents;
mod proxy;

use std::sync::Arc;

use serde_json::Value;
use skiff_api::{catalogue, conditions};

use crate::extensions::resource_metrics;
use crate::extensions::service_client::{
    BodyError, CallError, HttpsClient, ServerAddress, ServerConfig, ServerConfigError,
    ServiceClient, TrustedAuthorities,
};
use crate::stored::Objects;
use crate::stored::parsed::ParsedObjects;

pub(crate) use authentication::authentication_objects;
pub(crate) use availability::maintain_available_conditions;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use documents::fuzzing;

pub(crate) const GROUP: &str = "apiregistration.k8s.io";

/// Forwards requests to aggregated API servers.
pub(crate) struct Aggregation {
    objects: Objects,
    services: Arc<ServiceClient>,
    /// The parsed APIServices. An entry is `None` if this API server serves the group version
    /// itself.
    registered: ParsedObjects<Option<AggregatedApi>>,
    document_cache: documents::DocumentCache,
}

/// An API group version that an aggregated API server serves, as its APIService describes it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AggregatedApi {
    group: String,
    version: String,
    group_priority: i64,
    version_priority: i64,
    server: ServerConfig,
    pub(crate) available: bool,
}

impl Aggregation {
    pub(crate) fn new(objects: Objects, services: Arc<ServiceClient>) -> Self {
        let registered = ParsedObjects::new(GROUP, "apiservices", AggregatedApi::from_api_service);
        Self { objects, services, registered, document_cache: documents::DocumentCache::default() }
    }

    /// Returns all group versions that aggregated API servers serve.
    fn registered_apis(&self) -> Vec<AggregatedApi> {
        let registered = self.registered.read(&self.objects.store().snapshot());
        let remotes = registered.iter().filter_map(|service| service.as_ref().as_ref());
        remotes.cloned().collect()
    }

    /// Returns the group versions that must be added to discovery and OpenAPI, with the highest
    /// priority first.
    fn aggregated_apis(&self) -> Vec<AggregatedApi> {
        let mut remotes = self.registered_apis();
        // Leave out the resource metrics API. This server's own documents always include it, no
        // matter which server handles its requests.
        let metrics = (resource_metrics::GROUP, resource_metrics::VERSION);
        remotes.retain(|remote| (&*remote.group, &*remote.version) != metrics);
        remotes.sort_by(|a, b| {
            let priority =
                |remote: &AggregatedApi| (remote.group_priority, remote.version_priority);
            priority(b).cmp(&priority(a)).then_with(|| a.group.cmp(&b.group))
        });
        remotes
    }

    /// Returns the metric that shows which aggregated API servers are unavailable.
    pub(crate) fn unavailable_servers_metric(&self) -> skiff_util::metrics::Family {
        let help = "1 if the server of an APIService is unavailable.";
        let mut family =
            skiff_util::metrics::Family::gauge("aggregator_unavailable_apiservice", help);
        for AggregatedApi { group, version, available, .. } in self.registered_apis() {
            family.add(&[("name", &format!("{version}.{group}"))], u8::from(!available));
        }
        family
    }

    /// Returns the aggregated API for a group version, or `None` if no other server serves this
    /// group version.
    pub(crate) fn find_aggregated_api(&self, group: &str, version: &str) -> Option<AggregatedApi> {
        let name = format!("{version}.{group}");
        let service = self.objects.get(GROUP, "apiservices", "", &name)?;
        AggregatedApi::from_api_service(&service)
    }

    fn client_for_server(
        &self,
        remote: &AggregatedApi,
    ) -> Result<Arc<HttpsClient>, ServerConfigError> {
        self.services.client_for_server(&remote.server)
    }
}

/// The failure of one of the aggregator's own requests. Such a request is not sent for a user.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Service(#[from] ServerConfigError),
    #[error(transparent)]
    Identity(#[from] crate::error::ApiError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error("the aggregated API server responded with the status {0}")]
    Status(http::StatusCode),
}

impl AggregatedApi {
    /// Parses an APIService. Returns `None` if it does not refer to a Service, or if its group
    /// version is built in.
    fn from_api_service(service: &Value) -> Option<Self> {
        let spec = &service["spec"];
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let group = text(&spec["group"]);
        let version = text(&spec["version"]);
        if !spec["service"].is_object() || is_served_here(&group, &version) {
            return None;
        }
        let service_reference = &spec["service"];
        let port = service_reference["port"].as_u64().and_then(|port| u16::try_from(port).ok());
        let address = ServerAddress::Service {
            namespace: text(&service_reference["namespace"]),
            name: text(&service_reference["name"]),
            port: port.unwrap_or(443),
        };
        let trust = match spec["insecureSkipTLSVerify"] == true {
            true => TrustedAuthorities::Anything,
            false => TrustedAuthorities::from_ca_bundle(&spec["caBundle"]),
        };
        Some(Self {
            group,
            version,
            group_priority: spec["groupPriorityMinimum"].as_i64().unwrap_or(0),
            version_priority: spec["versionPriority"].as_i64().unwrap_or(0),
            server: ServerConfig { address, trust, front_proxy: true },
            available: conditions::is_true(conditions::of(&service["status"]), "Available"),
        })
    }

    /// Returns the group and the version in the form `GROUP/VERSION`.
    fn group_version(&self) -> String {
        format!("{}/{}", self.group, self.version)
    }
}

/// Whether the group version is built into this API server.
fn is_served_here(group: &str, version: &str) -> bool {
    let mut groups = catalogue::groups().iter();
    groups.any(|(name, versions)| *name == group && versions.contains(&version))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn own_group_versions_are_not_forwarded() {
        let service = |group: &str, version: &str, behind: Value| json!({"spec": {"group": group, "version": version, "service": behind}});
        let behind = json!({"namespace": "n", "name": "s"});
        let cases = [
            (service("wardle.example.com", "v1", behind.clone()), true),
            (service("wardle.example.com", "v1", Value::Null), false),
            (service("apps", "v1", behind.clone()), false),
            (service("metrics.k8s.io", "v1beta1", behind.clone()), true),
            (service("custom.metrics.k8s.io", "v1beta1", behind), true),
        ];
        for (service, expected) in cases {
            assert_eq!(AggregatedApi::from_api_service(&service).is_some(), expected, "{service}");
        }
    }
}
