//! OpenAPI documents, generated from the types and the catalogue.
//!
//! Newer clients read version 3, one document per group version. Older ones read
//! version 2, one document for all kinds, as JSON or protobuf. kubectl uses them
//! for `kubectl explain`, for merging lists, and to detect server-side field
//! validation by the query parameters of a PATCH.
//!
//! Documents are large and rarely requested, so each call generates them anew.
//! The caller may cache the bytes.

mod legacy;
mod operations;
mod proto;
mod schemas;

use std::hash::{DefaultHasher, Hash, Hasher};

use serde_json::{Map, Value, json};

use crate::catalogue::{Catalogue, Resource};

/// Content type of version 2 in protobuf, in responses.
pub const V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// The same type in the `Accept` header of kubectl. `@` is not allowed in a
/// media type, so a response must not repeat it: Go's parser refuses it.
pub const V2_PROTOBUF_ASKED: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";

/// The two versions of OpenAPI.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OpenApiVersion {
    V2,
    V3,
}

impl OpenApiVersion {
    /// A reference to a schema.
    fn schema_reference(self, name: &str) -> Value {
        let prefix = match self {
            OpenApiVersion::V2 => "#/definitions/",
            OpenApiVersion::V3 => "#/components/schemas/",
        };
        json!({"$ref": format!("{prefix}{name}")})
    }
}

/// The index of version 3 with the URL of each document. The hash in a URL
/// changes with the document, so that clients may cache it forever.
pub fn v3_index(catalogue: &Catalogue) -> Value {
    let mut paths = Map::new();
    for (group, versions) in catalogue.groups() {
        for version in versions {
            let root = group_version_path(group, version);
            let url = format!("/openapi/v3/{root}?hash={}", v3_hash(catalogue, group, version));
            paths.insert(root, json!({"serverRelativeURL": url}));
        }
    }
    json!({"paths": paths})
}

/// The hash of the version 3 document of a group version.
pub fn v3_hash(catalogue: &Catalogue, group: &str, version: &str) -> String {
    hash_document_inputs(catalogue.members(group, version).iter().copied())
}

/// The hash of the documents with all kinds.
pub fn hash_of_all(catalogue: &Catalogue) -> String {
    hash_document_inputs(catalogue.all())
}

/// Hashes the inputs of a document: its kinds and the code.
fn hash_document_inputs<'a>(kinds: impl Iterator<Item = &'a Resource>) -> String {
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

/// The version 3 document of a group version; `None` if it is not served.
pub fn v3(catalogue: &Catalogue, group: &str, version: &str) -> Option<Value> {
    let members = catalogue.members(group, version);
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

/// The version 2 document with all kinds.
pub fn v2(catalogue: &Catalogue) -> Value {
    let dialect = OpenApiVersion::V2;
    let mut paths = Map::new();
    for resource in catalogue.all() {
        operations::add_resource_paths(&mut paths, resource, dialect);
    }
    json!({
        "swagger": "2.0",
        "info": document_info(),
        "paths": paths,
        "definitions": schemas::build_schemas(catalogue.all(), dialect),
        "securityDefinitions": {"BearerToken": bearer_token_scheme()},
        "security": [{"BearerToken": []}],
    })
}

/// The version 2 document in protobuf, for requests with [`V2_PROTOBUF_ASKED`].
pub fn v2_protobuf(catalogue: &Catalogue) -> Vec<u8> {
    proto::encode_v2_document(&v2(catalogue))
}

/// Whether these bytes are a version 2 document in protobuf.
pub fn is_v2_protobuf(bytes: &[u8]) -> bool {
    proto::is_v2_document(bytes)
}

/// `api/v1` or `apis/apps/v1`.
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
