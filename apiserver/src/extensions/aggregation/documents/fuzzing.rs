//! The entry point of the fuzz target `aggregated_answer`. This code is not part of the product.

use serde_json::{Value, json};
use skiff_api::untyped::items;

use super::merge::{
    discovery_version_entry, merge_openapi_v2, merge_openapi_v2_protobuf, merge_openapi_v3_index,
};
use crate::extensions::aggregation::AggregatedApi;

/// A fuzz target for merging the documents of an aggregated API server into this server's
/// documents.
///
/// The bytes in `answer` are used as that server's response for each type of discovery and OpenAPI
/// document. The function asserts that the merged documents are still valid.
pub fn aggregated_answer(answer: &[u8]) {
    let service = json!({"spec": {"group": "a.example", "version": "v1", "service": {}}});
    let remote = AggregatedApi::from_api_service(&service).expect("it names a service");
    let mut local_document = json!({"definitions": {"own": {}}, "paths": {}});
    merge_openapi_v2(&mut local_document, answer);
    merge_openapi_v3_index(&mut local_document, &remote, answer);
    assert_eq!(local_document["definitions"]["own"], json!({}));
    assert!(
        local_document["paths"]
            .as_object()
            .is_some_and(|paths| paths.values().all(Value::is_object))
    );

    let mut protobuf = b"\n\x032.0".to_vec();
    merge_openapi_v2_protobuf(&mut protobuf, answer);
    assert!(skiff_api::openapi::is_v2_protobuf(&protobuf));

    for resource in items(&discovery_version_entry(&remote, answer)["resources"]) {
        assert!(resource["verbs"].is_array() && resource["responseKind"]["kind"].is_string());
    }
}
