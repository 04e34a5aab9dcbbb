//! Converts between gRPC and gRPC-Web. gRPC-Web is the variant of gRPC for browsers, which sends
//! the trailers at the end of the response body.

use base64::prelude::*;
use bytes::Bytes;
use http::Response;
use http::header::*;
use http::request::Parts;
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};

use crate::message::body::Body;
use crate::message::{self, RequestRefusal};

const TRAILERS_FLAG: u8 = 0x80;

pub(crate) struct GrpcWebCall {
    /// Whether the request body and the response body are encoded in base64.
    is_base64: bool,
    /// The suffix of the content type that specifies the message format, for example `+proto`.
    format: String,
}

impl GrpcWebCall {
    /// Returns `None` if the request's content type is not gRPC-Web.
    pub(crate) fn from_request(head: &Parts) -> Option<Self> {
        let suffix = message::header_text(&head.headers, CONTENT_TYPE)?
            .strip_prefix("application/grpc-web")?;
        Some(Self {
            is_base64: suffix.starts_with("-text"),
            format: suffix.trim_start_matches("-text").to_owned(),
        })
    }

    pub(crate) async fn convert_request(
        &self,
        head: &mut Parts,
        body: Body,
    ) -> Result<Body, RequestRefusal> {
        set_grpc_headers(&mut head.headers, &self.format);
        if !self.is_base64 {
            return Ok(body);
        }
        // Base64 padding may follow each message, not only the last. So each group of four
        // characters is decoded separately.
        let mut decoded = Vec::new();
        for group in body.read_to_end().await?.0.chunks(4) {
            BASE64_STANDARD.decode_vec(group, &mut decoded).map_err(RequestRefusal::bad_request)?;
        }
        Ok(Body::Full(decoded.into()))
    }

    pub(crate) fn convert_response(self, mut response: Response<Body>) -> Response<Body> {
        let Self { is_base64, format } = self;
        let headers = response.headers_mut();
        if !message::is_grpc(headers) {
            return response;
        }
        headers.remove(CONTENT_LENGTH);
        headers.remove(TRAILER);
        headers.insert(
            CONTENT_TYPE,
            message::header_value_or_empty(format!(
                "application/grpc-web{}{format}",
                if is_base64 { "-text" } else { "" }
            )),
        );
        let convert = move |frame: Frame<Bytes>| {
            let data = frame.into_data().unwrap_or_else(|frame| {
                let trailers = frame.trailers_ref().into_iter().flatten();
                let lines: Vec<&[u8]> = trailers
                    .flat_map(|(name, value)| [name.as_ref(), &b":"[..], value.as_bytes(), b"\r\n"])
                    .collect();
                grpc_frame(TRAILERS_FLAG, &lines.concat())
            });
            Frame::data(if is_base64 { BASE64_STANDARD.encode(data).into() } else { data })
        };
        // The converted body has a different length. Wrapping the body in a stream discards the
        // size hint of the original body.
        response.map(|body| {
            Body::Stream(Box::pin(StreamBody::new(BodyStream::new(body)).map_frame(convert)))
        })
    }
}

pub(super) fn set_grpc_headers(headers: &mut HeaderMap, format: &str) {
    headers
        .insert(CONTENT_TYPE, message::header_value_or_empty(format!("application/grpc{format}")));
    headers.insert(TE, HeaderValue::from_static("trailers"));
}

/// Builds a gRPC frame: one byte of flags, four bytes with the payload's length, and the payload.
pub(super) fn grpc_frame(flags: u8, payload: &[u8]) -> Bytes {
    [&[flags][..], &(payload.len() as u32).to_be_bytes(), payload].concat().into()
}
