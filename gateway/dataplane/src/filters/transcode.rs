//! Transcodes REST requests into gRPC calls, and the gRPC responses into JSON. The
//! `google.api.http` options in a protobuf descriptor set define the mapping.
//!
//! Every method is also served as `POST /package.Service/Method`. A server stream becomes a JSON
//! array. Client streams and `google.api.HttpBody` are not supported.

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Response, StatusCode};
use prost::Message;
use prost_reflect::DynamicMessage;
use serde_json::json;

use super::grpc_web::{grpc_frame, set_grpc_headers};
use super::transform::{MAX_JSON_BYTES, set_headers_for_new_body};
use crate::message::body::{Body, BodyError};
use crate::message::{self, RequestRefusal};
use crate::table::policy::grpc_binding::{RestToGrpcMapping, Transcoder, grpc_path, to_json};

/// The HTTP status for each gRPC status code.
const HTTP_STATUS_BY_GRPC_CODE: [u16; 17] =
    [200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
const INVALID_ARGUMENT: usize = 3;
const UNKNOWN: usize = 2;
const NOT_FOUND: usize = 5;

impl Transcoder {
    /// Converts a REST request into a gRPC call. Returns the rule that maps the request's HTTP
    /// method and path to a gRPC method, and the body of the gRPC call.
    pub(crate) async fn transcode_request(
        &self,
        head: &mut Parts,
        body: Body,
    ) -> Result<(&RestToGrpcMapping, Body), RequestRefusal> {
        let candidates = self.0.iter().rev().filter(|binding| binding.matches_request(head));
        let binding = candidates.max_by_key(|binding| binding.literal_bytes);
        let binding = binding
            .ok_or_else(|| grpc_error_response(NOT_FOUND, "no gRPC method is bound to the path"))?;
        let (body, _) = body.read_to_end().await?;
        if body.len() > MAX_JSON_BYTES {
            return Err(BodyError::TooLarge.into());
        }
        let input = binding
            .build_request_message(&head.uri, &body)
            .map_err(|cause| grpc_error_response(INVALID_ARGUMENT, &cause.0))?;
        let input = DynamicMessage::deserialize(binding.method.input(), input);
        let input = input.map_err(|err| grpc_error_response(INVALID_ARGUMENT, &err.to_string()))?;
        head.uri = grpc_path(&binding.method).parse().map_err(RequestRefusal::internal)?;
        head.method = Method::POST;
        set_grpc_headers(&mut head.headers, "");
        head.headers.remove("grpc-accept-encoding");
        Ok((binding, Body::Full(grpc_frame(0, &input.encode_to_vec()))))
    }
}

impl RestToGrpcMapping {
    /// Turns the gRPC response into JSON.
    pub(crate) async fn transcode_response(
        &self,
        response: Response<Body>,
    ) -> Result<Response<Body>, RequestRefusal> {
        let (mut head, body) = response.into_parts();
        let (body, trailers) = body.read_to_end().await.map_err(RequestRefusal::bad_gateway)?;
        let trailer = |name| {
            message::header_text(&trailers, name).or(message::header_text(&head.headers, name))
        };
        let code = trailer("grpc-status").ok_or_else(|| {
            RequestRefusal::bad_gateway("the backend's response has no gRPC status")
        })?;
        if code != "0" {
            let text =
                percent_encoding::percent_decode_str(trailer("grpc-message").unwrap_or_default())
                    .decode_utf8_lossy();
            return Err(grpc_error_response(code.parse().unwrap_or(UNKNOWN), &text));
        }
        let json = self.frames_to_json(&body).ok_or_else(|| {
            RequestRefusal::bad_gateway(
                "the gRPC response does not fit the descriptor set, so it cannot be converted \
                 to JSON",
            )
        })?;
        set_headers_for_new_body(&mut head.headers, "application/json");
        Ok(Response::from_parts(head, Body::Full(json)))
    }

    fn frames_to_json(&self, mut frames: &[u8]) -> Option<Bytes> {
        let mut messages = Vec::new();
        while !frames.is_empty() {
            let (length, rest) = frames.strip_prefix(&[0])?.split_first_chunk()?;
            let (payload, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
            let json =
                to_json(&DynamicMessage::decode(self.method.output(), payload).ok()?).ok()?;
            messages
                .push(self.response_field.as_ref().map_or(&json, |field| &json[field]).to_string());
            frames = rest;
        }
        let json = if self.method.is_server_streaming() {
            format!("[{}]", messages.join(","))
        } else {
            messages.pop()?
        };
        Some(json.into())
    }
}

fn grpc_error_response(code: usize, text: &str) -> RequestRefusal {
    let status = HTTP_STATUS_BY_GRPC_CODE
        .get(code)
        .and_then(|&status| status.try_into().ok())
        .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let refusal = RequestRefusal::new(status, text)
        .with_header(http::header::CONTENT_TYPE, "application/json".into());
    RequestRefusal {
        body: Some(json!({"code": code, "message": text}).to_string().into()),
        ..refusal
    }
}
