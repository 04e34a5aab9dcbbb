//! Serves the OpenAPI documents that `skiff_api` generates.
//!
//! Each document is generated when it is first requested, and only one document is generated at a
//! time. Generating needs a few megabytes for a moment, which are then returned to the operating
//! system.
//!
//! The result is cached in compressed form. That takes a tenth of the memory, and nearly every
//! client accepts gzip.
//!
//! The paths in the index contain a hash of the content. A client that requests a document by its
//! hash may cache the document for ever.

use std::collections::HashMap;
use std::io::{BufWriter, Read as _, Write as _};
use std::sync::Arc;

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use parking_lot::RwLock;
use serde_json::Value;
use skiff_api::catalogue::Catalogue;
use skiff_api::openapi;
use skiff_util::panics::{Work, spawn_blocking};
use tokio::sync::Mutex;

use crate::error::ApiError;
use crate::extensions::crds::KindRegistry;
use crate::request::info::param;
use crate::request::negotiate::accepts_gzip;
use crate::request::response::json_response;

/// If a client does not accept gzip, a document is decompressed in chunks of this many bytes.
const CHUNK_BYTES: usize = 64 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum OpenApiDocumentId {
    /// The OpenAPI version 2 document of the whole API, as JSON.
    V2,
    /// The OpenAPI version 2 document as protobuf, which kubectl requests.
    V2Protobuf,
    /// The index that lists the OpenAPI version 3 documents.
    Index,
    /// The OpenAPI version 3 document of one API group and version.
    V3(&'static str, &'static str),
}

/// Generates and caches the OpenAPI documents. Clones are cheap and share the cache.
#[derive(Clone)]
pub(crate) struct OpenApiDocuments {
    kinds: Arc<KindRegistry>,
    /// The hash and the compressed bytes of each document. Only the newest version of a document is
    /// kept.
    cache: Arc<RwLock<HashMap<OpenApiDocumentId, (String, Bytes)>>>,
    /// This lock is held while an OpenAPI document is generated, so that only one document is
    /// generated at a time.
    generating: Arc<Mutex<()>>,
}

impl OpenApiDocuments {
    /// Creates an empty cache for the OpenAPI documents that describe `kinds`.
    pub(crate) fn new(kinds: Arc<KindRegistry>) -> Self {
        Self { kinds, cache: Arc::default(), generating: Arc::default() }
    }

    /// Serves the OpenAPI document at `path`. Returns `None` if the path does not start with
    /// `/openapi/`.
    pub(crate) async fn serve_document(
        &self,
        path: &str,
        query: &str,
        headers: &HeaderMap,
    ) -> Result<Option<Response<Body>>, ApiError> {
        let Some(document_path) = path.strip_prefix("/openapi/") else { return Ok(None) };
        let catalogue = self.kinds.newest_served_kinds().catalogue;
        let document = document_for_path(&catalogue, document_path, headers)
            .ok_or_else(ApiError::no_such_resource)?;
        let hash = document.content_hash(&catalogue);
        let etag = format!("\"{hash}\"");
        let if_none_match =
            headers.get(header::IF_NONE_MATCH).and_then(|value| value.to_str().ok());
        let mut response = if if_none_match.is_some_and(|client_etags| client_etags.contains(&etag))
        {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            response
        } else {
            let compressed = self.get_or_generate_document(document, &hash, catalogue).await?;
            if accepts_gzip(headers) {
                let mut response = json_response(StatusCode::OK, Body::from(compressed));
                let gzip = HeaderValue::from_static("gzip");
                response.headers_mut().insert(header::CONTENT_ENCODING, gzip);
                response
            } else {
                json_response(StatusCode::OK, decompressing_body(compressed))
            }
        };
        let headers = response.headers_mut();
        if document == OpenApiDocumentId::V2Protobuf {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(openapi::V2_PROTOBUF));
        }
        if let Ok(tag) = HeaderValue::from_str(&etag) {
            headers.insert(header::ETAG, tag);
        }
        headers.insert(header::VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
        if param(query, "hash").is_some_and(|requested_hash| requested_hash == hash) {
            let forever = HeaderValue::from_static("public, max-age=31536000, immutable");
            headers.insert(header::CACHE_CONTROL, forever);
        }
        Ok(Some(response))
    }

    /// Returns the compressed document from the cache, and generates it first if it is missing.
    async fn get_or_generate_document(
        &self,
        document: OpenApiDocumentId,
        hash: &str,
        catalogue: Arc<Catalogue>,
    ) -> Result<Bytes, ApiError> {
        let generation_failed = || ApiError::internal("cannot generate the OpenAPI document");
        if let Some(bytes) = self.get_cached(document, hash) {
            return Ok(bytes);
        }
        let lock = Arc::clone(&self.generating).lock_owned().await;
        if let Some(bytes) = self.get_cached(document, hash) {
            return Ok(bytes);
        }
        let documents = self.clone();
        let hash = hash.to_owned();
        // Generate the OpenAPI document in a blocking task, because it takes too long for a thread
        // that serves other requests. The task continues even if the client disconnects. So the
        // task must own the guard of `self.generating`. That lock allows only one such task at a
        // time.
        let generated = spawn_blocking(Work::Request, "the OpenAPI document", move || {
            let generated = document.generate(&catalogue);
            skiff_util::malloc::trim();
            if let Some(bytes) = &generated {
                let mut cache = documents.cache.write();
                cache.insert(document, (hash, bytes.clone()));
            }
            drop(lock);
            generated
        });
        generated.await.map_err(|_| generation_failed())?.ok_or_else(generation_failed)
    }

    fn get_cached(&self, document: OpenApiDocumentId, hash: &str) -> Option<Bytes> {
        let cache = self.cache.read();
        cache
            .get(&document)
            .filter(|(cached_hash, _)| cached_hash == hash)
            .map(|(_, bytes)| bytes.clone())
    }
}

impl OpenApiDocumentId {
    /// Generates this OpenAPI document for the resources in `catalogue`, and compresses it with
    /// gzip.
    fn generate(self, catalogue: &Catalogue) -> Option<Bytes> {
        // The `BufWriter` is needed because serde writes a few bytes at a time, and each unbuffered
        // write would run the compressor.
        let mut gzip = BufWriter::new(GzEncoder::new(Vec::new(), Compression::default()));
        let write_json = |gzip: &mut BufWriter<GzEncoder<Vec<u8>>>, value: &Value| {
            serde_json::to_writer(gzip, value)
        };
        match self {
            Self::V2 => write_json(&mut gzip, &openapi::v2(catalogue)).ok()?,
            Self::V2Protobuf => gzip.write_all(&openapi::v2_protobuf(catalogue)).ok()?,
            Self::Index => write_json(&mut gzip, &openapi::v3_index(catalogue)).ok()?,
            Self::V3(group, version) => {
                write_json(&mut gzip, &openapi::v3(catalogue, group, version)?).ok()?
            }
        }
        // A boxed slice drops the excess capacity of the encoder's buffer.
        Some(Bytes::from(gzip.into_inner().ok()?.finish().ok()?.into_boxed_slice()))
    }

    /// Returns the hash of the document's content.
    fn content_hash(self, catalogue: &Catalogue) -> String {
        match self {
            Self::V3(group, version) => openapi::v3_hash(catalogue, group, version),
            Self::V2 | Self::V2Protobuf | Self::Index => openapi::hash_of_all(catalogue),
        }
    }
}

/// Returns a response body that decompresses a gzipped document while the client reads it.
fn decompressing_body(compressed: Bytes) -> Body {
    let decoder = GzDecoder::new(compressed.reader());
    Body::from_stream(futures::stream::unfold(decoder, |mut decoder| async move {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        match decoder.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk) {
            Ok(0) => None,
            Ok(_) => Some((Ok(Bytes::from(chunk)), decoder)),
            Err(error) => Some((Err(error), decoder)),
        }
    }))
}

fn document_for_path(
    catalogue: &Catalogue,
    path: &str,
    headers: &HeaderMap,
) -> Option<OpenApiDocumentId> {
    let accept =
        headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let (group, version) = match path.split('/').collect::<Vec<_>>().as_slice() {
        ["v2"] if accept.contains("proto-openapi.spec.v2") => {
            return Some(OpenApiDocumentId::V2Protobuf);
        }
        ["v2"] => return Some(OpenApiDocumentId::V2),
        ["v3"] => return Some(OpenApiDocumentId::Index),
        ["v3", "api", version] => ("", *version),
        ["v3", "apis", group, version] => (*group, *version),
        _ => return None,
    };
    let mut described = openapi::v3_group_versions(catalogue).into_iter();
    let (group, version) = described.find(|candidate| *candidate == (group, version))?;
    Some(OpenApiDocumentId::V3(group, version))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    async fn empty_document_cache() -> OpenApiDocuments {
        let store = skiff_store::Store::memory().await.unwrap();
        OpenApiDocuments::new(Arc::new(KindRegistry::new(store)))
    }

    #[test]
    fn only_served_versions_have_documents() {
        let mut headers = HeaderMap::new();
        assert_eq!(
            document_for_path(Catalogue::built_in(), "v2", &headers),
            Some(OpenApiDocumentId::V2)
        );
        assert_eq!(
            document_for_path(Catalogue::built_in(), "v3", &headers),
            Some(OpenApiDocumentId::Index)
        );
        assert_eq!(
            document_for_path(Catalogue::built_in(), "v3/api/v1", &headers),
            Some(OpenApiDocumentId::V3("", "v1"))
        );
        assert_eq!(
            document_for_path(Catalogue::built_in(), "v3/apis/apps/v1", &headers),
            Some(OpenApiDocumentId::V3("apps", "v1"))
        );
        for path in ["v3/api/v2", "v3/apis/nope/v1", "v3/apis/apps", "v4", ""] {
            assert_eq!(document_for_path(Catalogue::built_in(), path, &headers), None, "{path}");
        }
        headers.insert(header::ACCEPT, HeaderValue::from_static(openapi::V2_PROTOBUF));
        assert_eq!(
            document_for_path(Catalogue::built_in(), "v2", &headers),
            Some(OpenApiDocumentId::V2Protobuf)
        );
    }

    #[tokio::test]
    async fn known_etags_get_not_modified() {
        let documents = empty_document_cache().await;
        let mut headers = HeaderMap::new();
        let first = documents.serve_document("/openapi/v3", "", &headers).await.unwrap().unwrap();
        headers.insert(header::IF_NONE_MATCH, first.headers()[header::ETAG].clone());
        let again = documents.serve_document("/openapi/v3", "", &headers).await.unwrap().unwrap();
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
        assert!(documents.serve_document("/apis", "", &headers).await.unwrap().is_none());
    }

    #[tokio::test]
    async fn plain_and_gzip_share_one_cached_document() {
        let documents = empty_document_cache().await;
        let path = "/openapi/v3/apis/policy/v1";
        let read = async |headers: &HeaderMap| {
            let page = documents.serve_document(path, "", headers).await.unwrap().unwrap();
            let encoded = page.headers().contains_key(header::CONTENT_ENCODING);
            (encoded, page.into_body().collect().await.unwrap().to_bytes())
        };
        let (encoded, plain) = read(&HeaderMap::new()).await;
        assert!(!encoded);
        let served: Value = serde_json::from_slice(&plain).unwrap();
        assert_eq!(served, openapi::v3(Catalogue::built_in(), "policy", "v1").unwrap());

        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        let (encoded, compressed) = read(&headers).await;
        assert!(encoded && compressed.len() < plain.len() / 3);
        let mut decompressed = Vec::new();
        GzDecoder::new(&compressed[..]).read_to_end(&mut decompressed).unwrap();
        assert_eq!(decompressed, plain);
        assert_eq!(documents.cache.read().len(), 1);
    }
}
