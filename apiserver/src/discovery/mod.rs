//! Serves API discovery, which tells clients which API groups, versions and resources exist. There
//! are two formats: one document for each group and version, and a single aggregated document.
//!
//! Skiff serves some versions that Kubernetes has dropped, but does not advertise them. Otherwise a
//! client would find a kind several times when it looks up the kind by name. Also, a client that
//! processes all objects would process some objects twice.
//!
//! - In all documents, the resources of a dropped version have no verbs. `kubectl api-resources`,
//!   garbage collectors and backup tools skip such resources. `kubectl apply` still finds them when
//!   it looks up the type of a manifest.
//! - The plain list of groups omits dropped versions, because the clients that read it (Python's
//!   client, kube-rs) ignore verbs. kubectl before 1.26 reads this list too, and cannot apply a
//!   manifest whose version is missing from the list. Such a kubectl is recognised by its `Accept`
//!   header and gets all versions. See [`ListedVersions`].

pub(crate) mod openapi;

use std::sync::Arc;

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use skiff_api::catalogue::{Catalogue, Resource};
use skiff_api::untyped::Place as _;

use crate::error::ApiError;
use crate::extensions::crds::KindRegistry;
use crate::extensions::resource_metrics;
use crate::request::negotiate::{Form, Output};
use crate::request::response::json_response;

/// The Kubernetes version whose API is served.
pub(crate) const KUBERNETES_VERSION: &str = "v1.35.0";

pub(crate) struct Discovery {
    kinds: Arc<KindRegistry>,
    /// The cached aggregated document of all groups except the core group. It is stored with the
    /// catalogue that was used to build it.
    groups_cache: Mutex<Option<(Arc<Catalogue>, Arc<AggregatedDocument>)>>,
    /// The response to `/api` in the aggregated discovery format. It lists all versions and
    /// resources of the core API group in one document.
    core_group: AggregatedDocument,
    server_address: String,
}

/// An aggregated discovery document with its ETag.
struct AggregatedDocument {
    /// The document as JSON text, without `apiVersion`. A parsed `Value` would take many times as
    /// much memory.
    text: String,
    etag: String,
}

impl Discovery {
    /// Creates the discovery handler. `server_address` is the address that `/api` reports.
    pub(crate) fn new(server_address: String, kinds: Arc<KindRegistry>) -> Self {
        let legacy = AggregatedDocument::new(Catalogue::built_in(), &[""]);
        Self { kinds, groups_cache: Mutex::default(), core_group: legacy, server_address }
    }

    /// Returns the aggregated discovery document for `catalogue`. The document is rebuilt only if
    /// the catalogue has changed.
    fn aggregated_document(&self, catalogue: Arc<Catalogue>) -> Arc<AggregatedDocument> {
        let mut groups = self.groups_cache.lock();
        if let Some((cached_catalogue, document)) = &*groups
            && Arc::ptr_eq(cached_catalogue, &catalogue)
        {
            return Arc::clone(document);
        }
        let names: Vec<&str> = group_names(&catalogue).collect();
        let document = Arc::new(AggregatedDocument::new(&catalogue, &names));
        *groups = Some((catalogue, Arc::clone(&document)));
        document
    }

    /// Returns the discovery document at `path`, or a 404 error if there is no such document.
    pub(crate) fn serve_document(
        &self,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, ApiError> {
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        let catalogue = self.kinds.newest_served_kinds().catalogue;
        let value = match parts.as_slice() {
            [] => root_paths_document(&catalogue),
            ["version"] => version_document(),
            ["api"] => match Output::negotiate(headers)?.form {
                Form::Discovery(version) => return Ok(self.core_group.respond(version, headers)),
                _ => json!({
                    "kind": "APIVersions",
                    "versions": ["v1"],
                    "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": self.server_address}],
                }),
            },
            ["apis"] => match Output::negotiate(headers)?.form {
                Form::Discovery(version) => {
                    return Ok(self.aggregated_document(catalogue).respond(version, headers));
                }
                _ => {
                    let shown = ListedVersions::from_accept_header(headers);
                    let groups = group_names(&catalogue);
                    let groups = groups.map(|name| (name, group_versions(&catalogue, name, shown)));
                    let groups: Vec<Value> = groups
                        .filter(|(_, versions)| !versions.is_empty())
                        .map(|(name, versions)| api_group_document(name, &versions))
                        .collect();
                    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
                }
            },
            ["api", version] => api_resource_list(&catalogue, "", version)?,
            ["apis", name] if group_names(&catalogue).any(|known| known == *name) => {
                let mut shown =
                    group_versions(&catalogue, name, ListedVersions::from_accept_header(headers));
                if shown.is_empty() {
                    shown = group_versions(&catalogue, name, ListedVersions::All);
                }
                let mut group = api_group_document(name, &shown);
                group.put(&["kind"], "APIGroup");
                group.put(&["apiVersion"], "v1");
                group
            }
            ["apis", group, version] => api_resource_list(&catalogue, group, version)?,
            _ => return Err(ApiError::no_such_resource()),
        };
        Ok(json_response(StatusCode::OK, Body::from(value.to_string() + "\n")))
    }
}

/// Selects the API versions that a client sees when it lists API groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListedVersions {
    /// Every version that is served.
    All,
    /// Only the API versions that current Kubernetes still serves. The old versions that Skiff
    /// serves for compatibility are left out.
    NotDropped,
}

impl ListedVersions {
    /// Chooses which API versions to list for the client that sent `headers`.
    ///
    /// Old releases of kubectl and Helm use client-go before 1.26. That library can apply a
    /// manifest only if the manifest's API version is in the list of groups. So such a client must
    /// see all versions. The server recognises the library by its header
    /// `Accept: application/json, */*`.
    fn from_accept_header(headers: &HeaderMap) -> Self {
        let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
        let accepts = |media: &str| {
            let mut entries = accept.unwrap_or_default().split(',');
            entries.any(|entry| entry.split(';').next().unwrap_or_default().trim() == media)
        };
        if accepts("application/json") && accepts("*/*") { Self::All } else { Self::NotDropped }
    }
}

/// Returns the names of all API groups except the core group, in order of preference.
pub(crate) fn group_names(catalogue: &Catalogue) -> impl Iterator<Item = &'static str> {
    let groups = catalogue.groups().iter().map(|(group, _)| *group);
    groups.filter(|group| !group.is_empty()).chain([resource_metrics::GROUP])
}

/// Returns the versions of an API group, in order of preference.
pub(crate) fn group_versions(
    catalogue: &Catalogue,
    group: &str,
    shown: ListedVersions,
) -> Vec<&'static str> {
    if group == resource_metrics::GROUP {
        return vec![resource_metrics::VERSION];
    }
    let versions = catalogue.groups().iter().find(|(name, _)| *name == group);
    let versions = versions.into_iter().flat_map(|(_, versions)| versions).copied();
    versions
        .filter(|version| {
            let mut members = catalogue.members(group, version).iter();
            shown == ListedVersions::All || !members.any(|resource| resource.is_dropped())
        })
        .collect()
}

fn api_group_document(name: &str, versions: &[&str]) -> Value {
    let versions: Vec<Value> = versions
        .iter()
        .map(|version| json!({"groupVersion": format!("{name}/{version}"), "version": version}))
        .collect();
    json!({"name": name, "versions": versions, "preferredVersion": versions.first()})
}

fn advertised_verbs(resource: &Resource) -> &'static [&'static str] {
    if resource.is_dropped() { &[] } else { resource.verbs }
}

/// Returns the resources of `metrics.k8s.io` as `(plural, kind, namespaced)`, or nothing for any
/// other group or version. Discovery adds these resources separately. They are not stored, so they
/// are missing from the server's normal list of resources (the catalogue).
fn metrics_resources(group: &str, version: &str) -> &'static [(&'static str, &'static str, bool)] {
    if (group, version) == (resource_metrics::GROUP, resource_metrics::VERSION) {
        &resource_metrics::RESOURCES
    } else {
        &[]
    }
}

/// Builds the `APIResourceList` document of one group and version.
fn api_resource_list(catalogue: &Catalogue, group: &str, version: &str) -> Result<Value, ApiError> {
    let mut list = Vec::new();
    for (plural, kind, namespaced) in metrics_resources(group, version) {
        list.push(json!({
            "name": plural,
            "singularName": "",
            "namespaced": namespaced,
            "kind": kind,
            "verbs": ["get", "list"],
        }));
    }
    for resource in catalogue.members(group, version) {
        let mut entry = json!({
            "name": resource.plural,
            "singularName": resource.singular,
            "namespaced": resource.namespaced,
            "kind": resource.kind,
            "verbs": advertised_verbs(resource),
        });
        add_short_names(resource, &mut entry);
        if resource.is_stored() {
            entry.put(&["storageVersionHash"], json!(storage_version_hash(resource.stored())));
        }
        list.push(entry);
        for sub in resource.subresources {
            let mut entry = json!({
                "name": format!("{}/{}", resource.plural, sub.name),
                "singularName": "",
                "namespaced": resource.namespaced,
                "kind": sub.kind,
                "verbs": sub.verbs,
            });
            if (sub.group, sub.version) != (resource.group, resource.version) {
                entry.put(&["group"], json!(sub.group));
                entry.put(&["version"], json!(sub.version));
            }
            list.push(entry);
        }
    }
    if list.is_empty() {
        return Err(ApiError::no_such_resource());
    }
    let group_version =
        if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") };
    Ok(
        json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group_version, "resources": list}),
    )
}

/// Adds a resource's short names and categories to its discovery entry. Adds nothing for an old API
/// version that Kubernetes no longer serves. Otherwise a short name would match two kinds, and
/// kubectl would print a warning.
fn add_short_names(resource: &Resource, entry: &mut Value) {
    if resource.is_dropped() {
        return;
    }
    if !resource.short_names.is_empty() {
        entry.put(&["shortNames"], json!(resource.short_names));
    }
    if !resource.categories.is_empty() {
        entry.put(&["categories"], json!(resource.categories));
    }
}

fn storage_version_hash(resource: &Resource) -> String {
    use base64::Engine as _;
    let digest =
        Sha256::digest(format!("{}/{}/{}", resource.group, resource.version, resource.kind));
    base64::engine::general_purpose::STANDARD.encode(&digest[..8])
}

impl AggregatedDocument {
    fn new(catalogue: &Catalogue, groups: &[&str]) -> Self {
        let items: Vec<Value> = groups
            .iter()
            .map(|name| {
                let versions: Vec<Value> = group_versions(catalogue, name, ListedVersions::All)
                    .into_iter()
                    .map(|version| aggregated_version_entry(catalogue, name, version))
                    .collect();
                let metadata = if name.is_empty() {
                    json!({"creationTimestamp": null})
                } else {
                    json!({"name": name, "creationTimestamp": null})
                };
                json!({"metadata": metadata, "versions": versions})
            })
            .collect();
        let value = json!({"kind": "APIGroupDiscoveryList", "metadata": {}, "items": items});
        let text = value.to_string() + "\n";
        let digest = Sha256::digest(&text);
        let etag = digest.iter().map(|byte| format!("{byte:02X}")).collect();
        Self { text, etag }
    }

    fn respond(&self, version: &'static str, headers: &HeaderMap) -> Response<Body> {
        let quoted = format!("\"{}\"", self.etag);
        let if_none_match =
            headers.get(header::IF_NONE_MATCH).and_then(|value| value.to_str().ok());
        let mut response =
            if if_none_match.is_some_and(|client_etags| client_etags.contains(&quoted)) {
                let mut response = Response::new(Body::empty());
                *response.status_mut() = StatusCode::NOT_MODIFIED;
                response
            } else {
                let head = format!(r#"{{"apiVersion":"apidiscovery.k8s.io/{version}","#);
                json_response(StatusCode::OK, Body::from(self.text.replacen('{', &head, 1)))
            };
        let media =
            format!("application/json;g=apidiscovery.k8s.io;v={version};as=APIGroupDiscoveryList");
        let headers = response.headers_mut();
        if let (Ok(media), Ok(etag)) =
            (HeaderValue::from_str(&media), HeaderValue::from_str(&quoted))
        {
            headers.insert(header::CONTENT_TYPE, media);
            headers.insert(header::ETAG, etag);
        }
        headers.insert(header::VARY, HeaderValue::from_static("Accept"));
        response
    }
}

fn aggregated_version_entry(catalogue: &Catalogue, group: &str, version: &str) -> Value {
    let metrics_entries =
        metrics_resources(group, version).iter().map(|(plural, kind_name, namespaced)| {
            json!({
                "resource": plural,
                "responseKind": group_version_kind(group, version, kind_name),
                "scope": if *namespaced { "Namespaced" } else { "Cluster" },
                "singularResource": "",
                "verbs": ["get", "list"],
            })
        });
    let catalogue_entries = catalogue.members(group, version).iter().map(|resource| {
        let mut entry = json!({
            "resource": resource.plural,
            "responseKind": group_version_kind(resource.group, resource.version, resource.kind),
            "scope": if resource.namespaced { "Namespaced" } else { "Cluster" },
            "singularResource": resource.singular,
            "verbs": advertised_verbs(resource),
        });
        add_short_names(resource, &mut entry);
        let subresources: Vec<Value> = resource
            .subresources
            .iter()
            .map(|sub| {
                json!({
                    "subresource": sub.name,
                    "responseKind": group_version_kind(sub.group, sub.version, sub.kind),
                    "verbs": sub.verbs,
                })
            })
            .collect();
        if !subresources.is_empty() {
            entry.put(&["subresources"], json!(subresources));
        }
        entry
    });
    let resources: Vec<Value> = metrics_entries.chain(catalogue_entries).collect();
    json!({"version": version, "freshness": "Current", "resources": resources})
}

fn group_version_kind(group: &str, version: &str, kind: &str) -> Value {
    json!({"group": group, "version": version, "kind": kind})
}

fn root_paths_document(catalogue: &Catalogue) -> Value {
    let mut paths: Vec<String> = [
        "/api",
        "/api/v1",
        "/apis",
        "/healthz",
        "/livez",
        "/metrics",
        "/openapi/v2",
        "/openapi/v3",
        "/readyz",
        "/version",
    ]
    .map(str::to_owned)
    .into();
    for name in group_names(catalogue) {
        paths.push(format!("/apis/{name}"));
        let versions = group_versions(catalogue, name, ListedVersions::All).into_iter();
        paths.extend(versions.map(|version| format!("/apis/{name}/{version}")));
    }
    paths.sort();
    json!({"paths": paths})
}

/// Builds the document that is served at `/version`.
fn version_document() -> Value {
    json!({
        "major": "1",
        "minor": "35",
        "emulationMajor": "1",
        "emulationMinor": "35",
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": "34",
        "gitVersion": format!("{KUBERNETES_VERSION}+skiff{}", env!("CARGO_PKG_VERSION")),
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, go_architecture()),
    })
}

/// Returns the name that Go uses for the CPU architecture, because clients expect Go's names.
fn go_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt as _;

    async fn get_document(path: &str, accept: &str) -> (u16, Value) {
        let store = skiff_store::Store::memory().await.unwrap();
        let kinds = Arc::new(KindRegistry::new(store));
        let discovery = Discovery::new("10.0.0.1:6443".to_owned(), kinds);
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, accept.parse().unwrap());
        match discovery.serve_document(path, &headers) {
            Ok(response) => {
                let code = response.status().as_u16();
                let bytes = response.into_body().collect().await.unwrap().to_bytes();
                (code, serde_json::from_slice(&bytes).unwrap())
            }
            Err(error) => (error.code.as_u16(), error.to_value()),
        }
    }

    const KUBECTL_1_25_ACCEPT: &str = "application/json, */*";

    /// Looks up kinds in the same way as Python's dynamic client, which searches every version of
    /// every group in the non-aggregated list of groups.
    #[tokio::test]
    async fn a_name_matches_one_kind() {
        let (_, list) = get_document("/apis", "application/json").await;
        let mut versions_by_kind = std::collections::HashMap::<String, Vec<String>>::new();
        for group in list["groups"].as_array().unwrap() {
            for version in group["versions"].as_array().unwrap() {
                let version = version["groupVersion"].as_str().unwrap();
                let (_, list) = get_document(&format!("/apis/{version}"), "application/json").await;
                for resource in list["resources"].as_array().unwrap() {
                    if !resource["name"].as_str().unwrap().contains('/') {
                        let kind = resource["kind"].as_str().unwrap().to_owned();
                        versions_by_kind.entry(kind).or_default().push(version.to_owned());
                    }
                }
            }
        }
        let several: Vec<_> =
            versions_by_kind.iter().filter(|(_, versions)| versions.len() > 1).collect();
        // Kubernetes also serves both versions of the HorizontalPodAutoscaler.
        let autoscaler = (
            "HorizontalPodAutoscaler".to_owned(),
            vec!["autoscaling/v2".to_owned(), "autoscaling/v1".to_owned()],
        );
        assert_eq!(several, [(&autoscaler.0, &autoscaler.1)]);
        assert!(
            versions_by_kind.contains_key("Deployment")
                && versions_by_kind.contains_key("PodPreset")
        );
    }

    #[tokio::test]
    async fn kubectl_apply_finds_dropped_versions() {
        let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
        let (_, old) = get_document("/apis", KUBECTL_1_25_ACCEPT).await;
        let (_, new) = get_document("/apis", aggregated).await;
        let group = |list: &Value, name| {
            list.as_array().unwrap().iter().find(|g| g["name"] == name).cloned()
        };
        let apps = group(&old["groups"], "apps").unwrap();
        assert_eq!(apps["preferredVersion"]["version"], "v1");
        assert_eq!(apps["versions"].as_array().unwrap().len(), 4);
        assert!(group(&old["groups"], "extensions").is_some());

        let extensions = new["items"].as_array().unwrap().iter();
        let extensions =
            extensions.clone().find(|g| g["metadata"]["name"] == "extensions").unwrap();
        let resources = extensions["versions"][0]["resources"].as_array().unwrap();
        assert!(resources.iter().any(|r| r["responseKind"]["kind"] == "Deployment"));
        assert!(resources.iter().all(|r| r["verbs"] == json!([])));
        let (code, alone) = get_document("/apis/extensions", "application/json").await;
        assert_eq!((code, &alone["preferredVersion"]["version"]), (200, &json!("v1beta1")));
    }

    #[tokio::test]
    async fn both_formats_have_the_same_resources() {
        let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
        let (_, all) = get_document("/apis", aggregated).await;
        assert_eq!(all["apiVersion"], "apidiscovery.k8s.io/v2");
        let (_, old) = get_document("/apis", KUBECTL_1_25_ACCEPT).await;
        assert_eq!(old["groups"].as_array().unwrap().len(), all["items"].as_array().unwrap().len());
        for item in all["items"].as_array().unwrap() {
            let group = item["metadata"]["name"].as_str().unwrap();
            for version in item["versions"].as_array().unwrap() {
                let path = format!("/apis/{group}/{}", version["version"].as_str().unwrap());
                let (code, list) = get_document(&path, "application/json").await;
                assert_eq!(code, 200, "{path}");
                let plain = |name: &str| !name.contains('/');
                let names = list["resources"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .filter(|r| plain(r["name"].as_str().unwrap()));
                assert_eq!(names.count(), version["resources"].as_array().unwrap().len(), "{path}");
            }
        }
    }

    #[tokio::test]
    async fn unknown_paths_are_not_found() {
        for path in ["/apis/nope", "/apis/apps/v9", "/api/v9", "/nope"] {
            assert_eq!(get_document(path, "application/json").await.0, 404, "{path}");
        }
        let (_, version) = get_document("/version", "application/json").await;
        assert!(version["gitVersion"].as_str().unwrap().starts_with("v1.35."));
    }
}
