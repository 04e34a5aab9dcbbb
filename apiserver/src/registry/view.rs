//! Converts stored objects to the version and format that the client requests.
//!
//! In the common case, the stored bytes are sent unchanged. Objects are parsed if the client
//! requests an old version of the kind, a Table, pod identities, YAML or indented JSON.

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::StreamExt as _;
use http::{HeaderValue, Response, StatusCode, header};
use jiff::Timestamp;
use serde_json::{Value, json};
use skiff_api::catalogue::Resource;
use skiff_api::table::SCALE;
use skiff_api::untyped::Place as _;

use super::{ResourceCall, WriteReply};
use crate::error::ApiError;
use crate::request::forms::{build_table, partial_object_metadata};
use crate::request::negotiate::{Encoding, Form};
use crate::request::options::ObjectDetailInTableRow;
use crate::request::response::{
    add_warning_headers, encode_response, json_response, with_final_newline,
};
use crate::request::{indent, pod_identity};
use crate::stored::object;

/// Whether a Table contains the definitions of its columns.
#[derive(Clone, Copy)]
pub(crate) enum TableColumns {
    Included,
    Omitted,
}

/// The API version and the format in which one response shows its objects.
#[derive(Clone, Copy)]
pub(crate) struct ResponseFormat {
    pub(crate) resource: &'static Resource,
    pub(crate) stored: &'static Resource,
    pub(crate) form: Form,
    pub(crate) encoding: Encoding,
    pub(crate) include_object: ObjectDetailInTableRow,
    pub(crate) indents_json: bool,
}

#[derive(Debug, Default)]
pub(crate) struct ListMeta {
    pub(crate) revision: u64,
    pub(crate) continue_token: String,
    pub(crate) remaining: Option<usize>,
}

impl ListMeta {
    fn to_value(&self) -> Value {
        let mut meta = json!({"resourceVersion": self.revision.to_string()});
        if !self.continue_token.is_empty() {
            meta.put(&["continue"], json!(self.continue_token));
        }
        if let Some(remaining) = self.remaining {
            meta.put(&["remainingItemCount"], json!(remaining));
        }
        meta
    }
}

impl ResponseFormat {
    pub(crate) fn from_call(call: &ResourceCall) -> Self {
        Self {
            resource: call.resource,
            stored: call.stored,
            form: call.output.form,
            encoding: call.output.encoding,
            include_object: call.options.include_object,
            indents_json: call.indents_json,
        }
    }

    /// Whether the stored bytes can be sent as they are.
    pub(crate) fn can_send_stored_bytes(&self) -> bool {
        self.resource.legacy.is_none() && self.form == Form::Object
    }

    fn is_compact_json(&self) -> bool {
        self.encoding == Encoding::Json && !self.indents_json
    }

    /// Converts one stored object to the API version and the representation that the client
    /// requested. For example, the representation may be a Table or only the metadata. Returns the
    /// result as JSON bytes.
    pub(crate) fn object_json(&self, bytes: &Bytes) -> Result<Bytes, ApiError> {
        if self.can_send_stored_bytes() {
            return Ok(bytes.clone());
        }
        // Copy the metadata without parsing the object. This code must be fast, because it runs for
        // every write. The reason is that the garbage collector watches the metadata of all
        // objects.
        if let Form::Partial(version) = self.form
            && let Some(metadata) = object::metadata_text(bytes)
        {
            let head = format!(
                r#"{{"apiVersion":"meta.k8s.io/{version}","kind":"PartialObjectMetadata","metadata":"#
            );
            return Ok([head.as_bytes(), metadata, b"}"].concat().into());
        }
        let value = self.object_value(object::decode(bytes)?, TableColumns::Included);
        Ok(Bytes::from(value.to_string()))
    }

    /// Converts one stored object to the version and form of this view. `columns` matters only
    /// if the form is a Table.
    pub(crate) fn object_value(&self, stored: Value, columns: TableColumns) -> Value {
        match self.form {
            Form::Object | Form::Discovery(_) => object::convert_to_version(self.resource, stored),
            Form::PodIdentity => pod_identity::identity_of_pod(&stored),
            Form::Partial(version) => partial_object_metadata(&stored, version),
            Form::Table(version) => {
                let revision = object::meta(&stored, "resourceVersion").to_owned();
                let rows = vec![self.table_row(stored, version)];
                self.table_of_rows(version, json!({"resourceVersion": revision}), rows, columns)
            }
        }
    }

    fn table_row(&self, stored: Value, version: &str) -> Value {
        let cells = self.stored.behaviour.row(&stored, Timestamp::now());
        match self.include_object {
            ObjectDetailInTableRow::None => json!({"cells": cells, "object": null}),
            ObjectDetailInTableRow::Metadata => {
                json!({"cells": cells, "object": partial_object_metadata(&stored, version)})
            }
            ObjectDetailInTableRow::Object => {
                json!({"cells": cells, "object": object::convert_to_version(self.resource, stored)})
            }
        }
    }

    /// Builds a Table from `rows`.
    pub(crate) fn table_of_rows(
        &self,
        version: &str,
        metadata: Value,
        rows: Vec<Value>,
        columns: TableColumns,
    ) -> Value {
        let columns = match columns {
            TableColumns::Included => self.stored.behaviour.columns(),
            TableColumns::Omitted => Vec::new(),
        };
        build_table(&columns, version, metadata, rows)
    }

    /// Builds the response to a list request from the stored objects in `items`.
    pub(crate) fn list_response(
        &self,
        items: Vec<Bytes>,
        meta: &ListMeta,
    ) -> Result<Response<Body>, ApiError> {
        if self.can_send_stored_bytes() && self.is_compact_json() {
            let kind = self.resource.list_kind();
            let api_version = self.resource.api_version();
            return Ok(join_into_list_response(&kind, &api_version, items, meta));
        }
        // An object that cannot be decoded is omitted, so that it cannot make the whole list fail.
        if self.form == Form::Object && self.encoding == Encoding::Json && self.indents_json {
            let resource = self.resource;
            let objects = items.into_iter().filter_map(|bytes| object::decode(&bytes).ok());
            let objects = objects.map(move |stored| object::convert_to_version(resource, stored));
            let kind = self.resource.list_kind();
            let api_version = self.resource.api_version();
            let body = indent::indented_list(&kind, &api_version, &meta.to_value(), objects)?;
            return Ok(json_response(StatusCode::OK, body));
        }
        if let Form::Partial(version) = self.form
            && self.is_compact_json()
        {
            let items = items.iter().filter_map(|bytes| self.object_json(bytes).ok()).collect();
            let api_version = format!("meta.k8s.io/{version}");
            return Ok(join_into_list_response(
                "PartialObjectMetadataList",
                &api_version,
                items,
                meta,
            ));
        }
        let values: Vec<Value> =
            items.iter().filter_map(|bytes| object::decode(bytes).ok()).collect();
        let metadata = meta.to_value();
        let value = match self.form {
            Form::Table(version) => {
                let rows = values.into_iter().map(|value| self.table_row(value, version)).collect();
                self.table_of_rows(version, metadata, rows, TableColumns::Included)
            }
            Form::PodIdentity => json!({
                "kind": "PodIdentityList",
                "apiVersion": pod_identity::API_VERSION,
                "metadata": metadata,
                "items": values.iter().map(pod_identity::identity_of_pod).collect::<Vec<_>>(),
            }),
            Form::Partial(version) => json!({
                "kind": "PartialObjectMetadataList",
                "apiVersion": format!("meta.k8s.io/{version}"),
                "metadata": metadata,
                "items": values.iter().map(|value| partial_object_metadata(value, version)).collect::<Vec<_>>(),
            }),
            Form::Object | Form::Discovery(_) => json!({
                "kind": self.resource.list_kind(),
                "apiVersion": self.resource.api_version(),
                "metadata": metadata,
                "items": values.into_iter().map(|value| object::convert_to_version(self.resource, value)).collect::<Vec<_>>(),
            }),
        };
        encode_response(StatusCode::OK, &value, self.encoding, self.indents_json)
    }

    /// Builds a response that contains one stored object.
    pub(crate) fn object_response(
        &self,
        code: StatusCode,
        bytes: &Bytes,
    ) -> Result<Response<Body>, ApiError> {
        if self.is_compact_json() {
            return Ok(json_response(code, with_final_newline(&self.object_json(bytes)?)));
        }
        let value = self.object_value(object::decode(bytes)?, TableColumns::Included);
        encode_response(code, &value, self.encoding, self.indents_json)
    }
}

/// Builds a response that contains a Scale object, in the form that the client requested.
pub(crate) fn scale_response(
    call: &ResourceCall,
    scale: Value,
) -> Result<Response<Body>, ApiError> {
    let shown = match call.output.form {
        Form::Object | Form::PodIdentity | Form::Discovery(_) => scale,
        Form::Partial(version) => partial_object_metadata(&scale, version),
        Form::Table(version) => {
            let cells = (SCALE.row)(&scale, Timestamp::now());
            let metadata = json!({"resourceVersion": object::meta(&scale, "resourceVersion")});
            let object = match call.options.include_object {
                ObjectDetailInTableRow::None => Value::Null,
                ObjectDetailInTableRow::Metadata => partial_object_metadata(&scale, version),
                ObjectDetailInTableRow::Object => scale,
            };
            let row = json!({"cells": cells, "object": object});
            build_table(SCALE.columns, version, metadata, vec![row])
        }
    };
    response_in_requested_encoding(call, StatusCode::OK, &shown)
}

/// Builds the HTTP response to a write, with the written object in the version and format that the
/// client requested.
pub(crate) async fn response_to_write(
    call: &ResourceCall,
    reply: WriteReply,
) -> Result<Response<Body>, ApiError> {
    let bytes = call.converter.convert_bytes(reply.bytes).await?;
    let mut response = ResponseFormat::from_call(call).object_response(reply.code, &bytes)?;
    add_warning_headers(response.headers_mut(), &reply.warnings);
    Ok(response)
}

/// Builds a response that contains `value`, in the encoding that the client requested.
pub(crate) fn response_in_requested_encoding(
    call: &ResourceCall,
    code: StatusCode,
    value: &Value,
) -> Result<Response<Body>, ApiError> {
    encode_response(code, value, call.output.encoding, call.indents_json)
}

/// The text that follows the last item of a list.
const LIST_END: &[u8] = b"]}\n";

/// A long list is sent in chunks of about this many bytes.
const LIST_CHUNK_BYTES: usize = 64 * 1024;

/// Builds a list response by joining objects that are already encoded as JSON. A long list is sent
/// in chunks, so that it is not in memory twice.
fn join_into_list_response(
    kind: &str,
    api_version: &str,
    items: Vec<Bytes>,
    meta: &ListMeta,
) -> Response<Body> {
    let head = format!(
        r#"{{"kind":"{kind}","apiVersion":"{api_version}","metadata":{},"items":["#,
        meta.to_value(),
    );
    let items_length: usize = items.iter().map(Bytes::len).sum();
    let comma_count = items.len().saturating_sub(1);
    let total = head.len() + items_length + comma_count + LIST_END.len();
    if total <= LIST_CHUNK_BYTES {
        let mut out = BytesMut::with_capacity(total);
        out.extend_from_slice(head.as_bytes());
        append_list_items(&mut out, &items, 0);
        out.extend_from_slice(LIST_END);
        return json_response(StatusCode::OK, Body::from(out.freeze()));
    }
    let count = items.len();
    let mut head = Some(head);
    let mut next = 0;
    let chunks = futures::stream::iter(std::iter::from_fn(move || {
        if next > count {
            return None;
        }
        let mut out = BytesMut::with_capacity(LIST_CHUNK_BYTES + LIST_CHUNK_BYTES / 4);
        if let Some(head) = head.take() {
            out.extend_from_slice(head.as_bytes());
        }
        let start = next;
        let mut size = 0;
        while next < count && (size < LIST_CHUNK_BYTES || next == start) {
            size += items[next].len();
            next += 1;
        }
        append_list_items(&mut out, &items[start..next], start);
        if next == count {
            out.extend_from_slice(LIST_END);
            next += 1;
        }
        Some(out.freeze())
    }));
    let body = Body::from_stream(chunks.map(Ok::<_, std::convert::Infallible>));
    let mut response = json_response(StatusCode::OK, body);
    response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(total));
    response
}

/// Appends `items` to a list, with commas. `earlier_items` is the number of items before them.
fn append_list_items(out: &mut BytesMut, items: &[Bytes], earlier_items: usize) {
    for (index, item) in items.iter().enumerate() {
        if index > 0 || earlier_items > 0 {
            out.extend_from_slice(b",");
        }
        out.extend_from_slice(item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt as _;

    #[tokio::test]
    async fn lists_of_any_length_are_complete() {
        let pods = skiff_api::catalogue::find("", "v1", "pods").unwrap();
        let item = Bytes::from(format!(r#"{{"a":"{}"}}"#, "x".repeat(1000)));
        for count in [0, 1, 2, 60, 65, 66, 500] {
            let meta = ListMeta { revision: 9, continue_token: "t".into(), remaining: Some(3) };
            let response = join_into_list_response(
                &pods.list_kind(),
                pods.version,
                vec![item.clone(); count],
                &meta,
            );
            let length = response
                .headers()
                .get(header::CONTENT_LENGTH)
                .map(|v| v.to_str().unwrap().to_owned());
            let body = response.into_body().collect().await.unwrap().to_bytes();
            if let Some(length) = length {
                assert_eq!(length, body.len().to_string(), "{count}");
            }
            let list: Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(list["items"].as_array().unwrap().len(), count);
            assert_eq!(list["metadata"]["remainingItemCount"], 3);
            assert_eq!(list["kind"], "PodList");
        }
    }
}
