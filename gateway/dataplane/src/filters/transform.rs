//! Rewrites the headers and bodies of requests and responses by templates. This file also builds
//! fixed responses, which need no backend.

use std::borrow::Cow;
use std::io::Read as _;

use flate2::bufread::MultiGzDecoder;
use http::header::*;
use http::{Method, Response, StatusCode};
use serde_json::Value;

use super::Policies;
use crate::message::body::Body;
use crate::message::{self, MalformedMessage, RequestRefusal, headers, xml};
use crate::request::Request;
use crate::table::Variable;
use crate::table::policy::{BodyTemplate, FixedResponse, MessageTransform};
use crate::table::template::TemplateVariable;

/// The largest body that is parsed as JSON. The limit is small, because parsed JSON needs many
/// times the memory of its text.
pub(super) const MAX_JSON_BYTES: usize = 1 << 20;

impl Policies<'_> {
    pub(crate) async fn transform_request(
        self,
        request: &mut Request,
        mut body: Body,
    ) -> Result<Body, RequestRefusal> {
        for policy in self.iter() {
            if let Some(transform) = &policy.response {
                transform.ask_backend_for_parsable_body(&mut request.head.headers);
            }
            if let Some(transform) = &policy.request {
                body = transform.edit_request(request, body).await?;
            }
        }
        Ok(body)
    }

    pub(crate) async fn transform_response(
        self,
        request: &Request,
        mut response: Response<Body>,
    ) -> Result<Response<Body>, RequestRefusal> {
        for policy in self.iter().rev() {
            let Some(transform) = &policy.response else { continue };
            let edited = transform.edit_response_body(request, response).await;
            response = edited.map_err(RequestRefusal::bad_gateway)?;
            set_headers(response.headers_mut(), transform.render_headers(request));
        }
        Ok(response)
    }
}

impl FixedResponse {
    /// Builds the response that a policy's `fixedResponse` defines, without calling a backend.
    /// Other policies may rewrite the headers or bodies of requests and responses. They still
    /// apply, as if a backend had sent this response.
    pub(crate) async fn build_response(
        &self,
        policies: Policies<'_>,
        request: &mut Request,
        body: Body,
    ) -> Result<Response<Body>, RequestRefusal> {
        let body = policies.transform_request(request, body).await?;
        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.status;
        if let Some(template) = &self.content.body {
            let body = if self.content.ignores_body { Body::empty() } else { body };
            let body = self.content.render_from_request(template, request, body).await?;
            set_headers_for_new_body(response.headers_mut(), template.content_type());
            let length = http_body::Body::size_hint(&body).lower();
            response.headers_mut().insert(CONTENT_LENGTH, length.into());
            *response.body_mut() = body;
        }
        set_headers(response.headers_mut(), self.content.render_headers(request));
        policies.transform_response(request, response).await
    }
}

impl MessageTransform {
    /// A template that rewrites a response body needs the complete, uncompressed body. This edits
    /// the request headers, so that the backend sends such a body. If the template expects XML, the
    /// request also asks for XML.
    fn ask_backend_for_parsable_body(&self, request: &mut HeaderMap) {
        if self.body.is_some() {
            request.remove(ACCEPT_ENCODING);
            request.remove(RANGE);
        }
        if self.from_xml.is_some() {
            let types = "text/xml, application/xml, application/soap+xml, */*;q=0.1";
            request.insert(ACCEPT, HeaderValue::from_static(types));
        }
    }

    async fn edit_request(
        &self,
        request: &mut Request,
        mut body: Body,
    ) -> Result<Body, RequestRefusal> {
        let values = self.render_headers(request);
        let method = self.method.as_ref().unwrap_or(&request.head.method).clone();
        let has_body = !method.is_safe() || !http_body::Body::is_end_stream(&body);
        if let Some(template) = self.body.as_ref().filter(|_| has_body) {
            body = self.render_from_request(template, request, body).await?;
            set_headers_for_new_body(&mut request.head.headers, template.content_type());
        }
        request.head.method = method;
        set_headers(&mut request.head.headers, values);
        Ok(body)
    }

    async fn render_from_request(
        &self,
        template: &BodyTemplate,
        request: &Request,
        body: Body,
    ) -> Result<Body, RequestRefusal> {
        let (bytes, _) = body.read_to_end().await?;
        let original = self.parse_body(&bytes, &request.head.headers)?;
        Ok(self.render_body(template, request, &original)?)
    }

    async fn edit_response_body(
        &self,
        request: &Request,
        response: Response<Body>,
    ) -> Result<Response<Body>, MalformedMessage> {
        let (mut head, mut body) = response.into_parts();
        let succeeded = head.status.is_success() && head.status != StatusCode::NO_CONTENT;
        let may_be_fault = self.fault.is_some()
            && head.status.as_u16() >= 400
            && content_type(&head.headers).contains("xml");
        let Some(mut template) = self.body.as_ref().filter(|_| succeeded || may_be_fault) else {
            return Ok(Response::from_parts(head, body));
        };
        if request.head.method != Method::HEAD {
            let (bytes, _) = body.read_to_end().await.map_err(|error| error.to_string())?;
            let mut original = self.parse_body(&bytes, &head.headers);
            if let Some(for_faults) = &self.fault
                && let Some(fault) = original.as_ref().ok().and_then(xml::soap_fault)
            {
                head.status = fault_status(head.status, &fault);
                template = for_faults;
                original = Ok(fault);
            } else if !succeeded {
                return Ok(Response::from_parts(head, Body::Full(bytes)));
            } else if self.expects_envelope
                && original.as_ref().is_ok_and(|document| {
                    document.is_object() && document.get("Envelope").is_none()
                })
            {
                return Err("the response to a SOAP call is not a SOAP envelope".into());
            }
            body = self.render_body(template, request, &original?)?;
        }
        set_headers_for_new_body(&mut head.headers, template.content_type());
        Ok(Response::from_parts(head, body))
    }

    /// Parses the original body into the value of the template variable `$body`.
    fn parse_body(&self, bytes: &[u8], headers: &HeaderMap) -> Result<Value, MalformedMessage> {
        if self.ignores_body {
            return Ok(Value::Null);
        }
        let plain = decompress(bytes, headers)?;
        let bytes: &[u8] = &plain;
        let without_bom = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
        match &self.from_xml {
            _ if bytes.len() > MAX_JSON_BYTES => {
                Err("the body is too large for a template; a policy can rewrite request and \
                     response bodies only up to 1 MiB"
                    .into())
            }
            Some(_) if bytes.is_empty() => Ok(Value::Null),
            Some(types) => types.xml_to_json(bytes, content_type(headers)),
            None => Ok(serde_json::from_slice(without_bom)
                .unwrap_or_else(|_| String::from_utf8_lossy(bytes).into())),
        }
    }

    fn render_headers(&self, request: &Request) -> Vec<(&HeaderName, HeaderValue)> {
        self.headers
            .iter()
            .map(|(name, template)| {
                (name, message::header_value_or_empty(request.render(template)))
            })
            .collect()
    }

    fn render_body(
        &self,
        template: &BodyTemplate,
        request: &Request,
        original: &Value,
    ) -> Result<Body, MalformedMessage> {
        let text = template.render(original, &|name| match name {
            TemplateVariable::Common(Variable::Claim(path)) => {
                message::json_value_at_path(&request.claims, path).clone()
            }
            TemplateVariable::Common(Variable::Capture(group))
                if self.keeps_literal_dollar_amounts && !request.has_capture_group(*group) =>
            {
                format!("${group}").into()
            }
            _ => request.template_value(name).into(),
        })?;
        Ok(Body::Full(text.into()))
    }
}

/// Decompresses a body according to its `Content-Encoding`. This is needed because some senders
/// compress a body even if nobody requested compression.
fn decompress<'a>(bytes: &'a [u8], headers: &HeaderMap) -> Result<Cow<'a, [u8]>, MalformedMessage> {
    let coding = message::header_text(headers, CONTENT_ENCODING).unwrap_or_default();
    match coding.to_ascii_lowercase().as_str() {
        _ if bytes.is_empty() => Ok(bytes.into()),
        "gzip" | "x-gzip" => {
            let mut plain = Vec::new();
            let mut decoder = MultiGzDecoder::new(bytes).take(MAX_JSON_BYTES as u64 + 1);
            decoder.read_to_end(&mut plain).map_err(|error| format!("invalid gzip: {error}"))?;
            Ok(plain.into())
        }
        "br" | "deflate" | "zstd" => Err(format!(
            "a template cannot read a body in {coding} encoding; only gzip is supported"
        )
        .into()),
        _ => Ok(bytes.into()),
    }
}

/// Chooses the HTTP status for a SOAP fault. SOAP 1.1 sends every fault with status 500, and some
/// servers send faults with 200. In these cases, the fault code decides between 400 and 500.
fn fault_status(status: StatusCode, fault: &Value) -> StatusCode {
    match fault["code"].as_str().and_then(|code| code.split('.').next()) {
        _ if !status.is_success() && status != StatusCode::INTERNAL_SERVER_ERROR => status,
        Some("Client" | "Sender") => StatusCode::BAD_REQUEST,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn content_type(headers: &HeaderMap) -> &str {
    message::header_text(headers, CONTENT_TYPE).unwrap_or_default()
}

fn set_headers(headers: &mut HeaderMap, values: Vec<(&HeaderName, HeaderValue)>) {
    for (name, value) in values {
        headers::remove_header_and_underscore_variants(headers, name);
        if !value.is_empty() {
            headers.insert(name, value);
        }
    }
}

/// Sets the content type of a new body, and removes the headers that described the previous body.
pub(super) fn set_headers_for_new_body(headers: &mut HeaderMap, content_type: &'static str) {
    for name in [CONTENT_LENGTH, CONTENT_ENCODING, ETAG, TRAILER] {
        headers.remove(name);
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_are_decoded_within_the_limit() {
        let gzip = |plain: &[u8]| {
            let mut packed = Vec::new();
            let mut encoder = flate2::bufread::GzEncoder::new(plain, flate2::Compression::fast());
            encoder.read_to_end(&mut packed).unwrap();
            packed
        };
        for (coding, bytes, expected) in [
            ("identity", b"\xef\xbb\xbf7".to_vec(), Some(7)),
            ("gzip", gzip(b"7"), Some(7)),
            ("gzip", gzip(" ".repeat(2 << 20).as_bytes()), None),
            ("gzip", b"7".to_vec(), None),
            ("br", b"7".to_vec(), None),
        ] {
            let headers =
                HeaderMap::from_iter([(CONTENT_ENCODING, HeaderValue::from_static(coding))]);
            assert_eq!(
                MessageTransform::default().parse_body(&bytes, &headers).ok(),
                expected.map(Value::from)
            );
        }
    }
}
