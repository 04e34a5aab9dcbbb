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
enum Dialect {
    V2,
    V3,
}

impl Dialect {
    /// A reference to a schema.
    fn refer(self, name: &str) -> Value {
        let place = match self {
            Dialect::V2 => "#/definitions/",
            Dialect::V3 => "#/components/schemas/",
        };
        json!({"$ref": format!("{place}{name}")})
    }
}

/// The index of version 3 with the URL of each document. The hash in a URL
/// changes with the document, so that clients may cache it forever.
pub fn v3_index(catalogue: &Catalogue) -> Value {
    let mut paths = Map::new();
    for (group, versions) in catalogue.groups() {
        for version in versions {
            let root = root(group, version);
            let url = format!("/openapi/v3/{root}?hash={}", v3_hash(catalogue, group, version));
            paths.insert(root, json!({"serverRelativeURL": url}));
        }
    }
    json!({"paths": paths})
}

/// The hash of the version 3 document of a group version.
pub fn v3_hash(catalogue: &Catalogue, group: &str, version: &str) -> String {
    hash_of(catalogue.members(group, version).iter().copied())
}

/// The hash of the documents with all kinds.
pub fn hash_of_all(catalogue: &Catalogue) -> String {
    hash_of(catalogue.all())
}

/// Hashes the inputs of a document: its kinds and the code.
fn hash_of<'a>(kinds: impl Iterator<Item = &'a Resource>) -> String {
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
    let dialect = Dialect::V3;
    let mut paths = Map::new();
    for resource in members {
        operations::add(&mut paths, resource, dialect);
    }
    Some(json!({
        "openapi": "3.0.0",
        "info": info(),
        "paths": paths,
        "components": {
            "schemas": schemas::of(members.iter().copied(), dialect),
            "securitySchemes": {"BearerToken": bearer_token()},
        },
    }))
}

/// The version 2 document with all kinds.
pub fn v2(catalogue: &Catalogue) -> Value {
    let dialect = Dialect::V2;
    let mut paths = Map::new();
    for resource in catalogue.all() {
        operations::add(&mut paths, resource, dialect);
    }
    json!({
        "swagger": "2.0",
        "info": info(),
        "paths": paths,
        "definitions": schemas::of(catalogue.all(), dialect),
        "securityDefinitions": {"BearerToken": bearer_token()},
        "security": [{"BearerToken": []}],
    })
}

/// The version 2 document in protobuf, for requests with [`V2_PROTOBUF_ASKED`].
pub fn v2_protobuf(catalogue: &Catalogue) -> Vec<u8> {
    proto::encode(&v2(catalogue))
}

/// Whether these bytes are a version 2 document in protobuf.
pub fn is_v2_protobuf(bytes: &[u8]) -> bool {
    proto::is_document(bytes)
}

/// `api/v1` or `apis/apps/v1`.
fn root(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

fn info() -> Value {
    json!({"title": "Kubernetes", "version": "v1.35.0"})
}

fn bearer_token() -> Value {
    json!({"type": "apiKey", "name": "authorization", "in": "header", "description": "Bearer token authentication"})
}

#[cfg(test)]
mod tests;
