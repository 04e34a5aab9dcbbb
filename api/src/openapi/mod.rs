//! Generates the OpenAPI documents that describe the API, from the types and the catalogue.
//!
//! Newer clients read OpenAPI version 3, which has one document per group version. Older clients
//! read version 2, which is one document for all kinds, as JSON or protobuf. kubectl uses the
//! documents for `kubectl explain` and for merging lists. It also looks at the query parameters of
//! PATCH operations, to find out whether the server supports field validation.
//!
//! The documents are large and rarely requested, so each call generates them again. The caller may
//! cache the bytes.

mod legacy;
mod metrics;
mod operations;
mod proto;
mod schemas;

use std::hash::{DefaultHasher, Hash, Hasher};

use serde_json::{Map, Value, json};

use crate::catalogue::{Catalogue, Resource};

/// The `Content-Type` of a response that contains the OpenAPI v2 document as protobuf.
///
/// kubectl's `Accept` header has `v2@v1.0` instead of `v2.v1.0`. A response must not repeat that
/// spelling, because `@` is not allowed in a media type and Go's parser rejects it.
pub const V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// The version of the OpenAPI specification that a generated document follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OpenApiVersion {
    V2,
    V3,
}

impl OpenApiVersion {
    /// Returns a `$ref` object that points to the schema called `name`.
    fn schema_reference(self, name: &str) -> Value {
        let prefix = match self {
            OpenApiVersion::V2 => "#/definitions/",
            OpenApiVersion::V3 => "#/components/schemas/",
        };
        json!({"$ref": format!("{prefix}{name}")})
    }
}

/// Returns the OpenAPI v3 index, which lists the URL of each document. Each URL contains a hash
/// that changes when the document changes, so clients may cache a document forever.
pub fn v3_index(catalogue: &Catalogue) -> Value {
    let mut paths = Map::new();
    for (group, version) in v3_group_versions(catalogue) {
        let root = group_version_path(group, version);
        let url = format!("/openapi/v3/{root}?hash={}", v3_hash(catalogue, group, version));
        paths.insert(root, json!({"serverRelativeURL": url}));
    }
    json!({"paths": paths})
}

/// Returns the group and the version of each OpenAPI v3 document.
pub fn v3_group_versions(catalogue: &Catalogue) -> Vec<(&'static str, &'static str)> {
    let mut group_versions = Vec::new();
    for (group, versions) in catalogue.groups() {
        group_versions.extend(versions.iter().map(|version| (*group, *version)));
    }
    group_versions.push((metrics::GROUP, metrics::VERSION));
    group_versions
}

/// Returns a hash that changes whenever the OpenAPI v3 document of a group version changes.
pub fn v3_hash(catalogue: &Catalogue, group: &str, version: &str) -> String {
    hash_openapi_document_inputs(described_members(catalogue, group, version).iter().copied())
}

/// Returns a hash over all served kinds. It changes whenever a document that covers the whole API
/// changes, such as the OpenAPI v2 document.
pub fn hash_of_all(catalogue: &Catalogue) -> String {
    hash_openapi_document_inputs(catalogue.all())
}

/// Hashes all inputs for generating a document: its resources and this crate's source code.
fn hash_openapi_document_inputs<'a>(kinds: impl Iterator<Item = &'a Resource>) -> String {
    let mut hasher = DefaultHasher::new();
    env!("SKIFF_API_SOURCES").hash(&mut hasher);
    for resource in kinds {
        (resource.group, resource.version, resource.kind).hash(&mut hasher);
        (resource.plural, resource.namespaced, resource.verbs).hash(&mut hasher);
        for sub in resource.subresources {
            (sub.name, sub.kind, sub.group, sub.version, sub.verbs).hash(&mut hasher);
        }
        resource.behaviour.custom().map(|kind| kind.definition().revision).hash(&mut hasher);
    }
    format!("{:016X}", hasher.finish())
}

/// Generates the OpenAPI v3 document of a group version. Returns `None` if that group version is
/// not served.
pub fn v3(catalogue: &Catalogue, group: &str, version: &str) -> Option<Value> {
    let members = described_members(catalogue, group, version);
    if members.is_empty() {
        return None;
    }
    let dialect = OpenApiVersion::V3;
    let mut paths = Map::new();
    for resource in members {
        operations::add_resource_paths(&mut paths, resource, dialect);
    }
    Some(json!({
        "openapi": "3.0.0",
        "info": document_info(),
        "paths": paths,
        "components": {
            "schemas": schemas::build_schemas(members.iter().copied(), dialect),
            "securitySchemes": {"BearerToken": bearer_token_scheme()},
        },
    }))
}

/// Generates the OpenAPI v2 document, which describes all kinds.
pub fn v2(catalogue: &Catalogue) -> Value {
    let dialect = OpenApiVersion::V2;
    let resources: Vec<&Resource> =
        catalogue.all().chain(metrics::RESOURCES.iter().copied()).collect();
    let mut paths = Map::new();
    for resource in &resources {
        operations::add_resource_paths(&mut paths, resource, dialect);
    }
    json!({
        "swagger": "2.0",
        "info": document_info(),
        "paths": paths,
        "definitions": schemas::build_schemas(resources.into_iter(), dialect),
        "securityDefinitions": {"BearerToken": bearer_token_scheme()},
        "security": [{"BearerToken": []}],
    })
}

/// Generates the OpenAPI v2 document as protobuf, with the media type [`V2_PROTOBUF`].
pub fn v2_protobuf(catalogue: &Catalogue) -> Vec<u8> {
    proto::encode_v2_document(&v2(catalogue))
}

/// Whether `bytes` contains an OpenAPI v2 document that is encoded as protobuf.
pub fn is_v2_protobuf(bytes: &[u8]) -> bool {
    proto::is_v2_document(bytes)
}

/// Returns the resources that the OpenAPI v3 document of a group version describes.
fn described_members<'a>(
    catalogue: &'a Catalogue,
    group: &str,
    version: &str,
) -> &'a [&'static Resource] {
    if group == metrics::GROUP && version == metrics::VERSION {
        return &metrics::RESOURCES;
    }
    catalogue.members(group, version)
}

/// Returns the URL path of a group version without a leading slash, such as `api/v1` or
/// `apis/apps/v1`.
fn group_version_path(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

fn document_info() -> Value {
    json!({"title": "Kubernetes", "version": "v1.35.0"})
}

fn bearer_token_scheme() -> Value {
    json!({"type": "apiKey", "name": "authorization", "in": "header", "description": "Bearer token authentication"})
}

#[cfg(test)]
mod tests;
