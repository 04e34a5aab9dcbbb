//! Templates for headers and JSON bodies.
//!
//! A body template is a JSON tree whose strings hold variables. Values enter the
//! tree before it is serialized, so no input can change its structure.

use bytes::Bytes;
use http::header::*;
use http::{Method, Response, StatusCode};
use serde_json::Value;

use crate::message::body::Body;
use crate::message::{self, Refusal, headers};
use crate::request::Request;
use crate::table::Variable;
use crate::table::traffic::{Node, Transform};

/// Parsed JSON takes many times the memory of its text.
pub(super) const MAX_JSON_BYTES: usize = 1 << 20;

impl Transform {
    pub(super) fn is_empty(&self) -> bool {
        self.headers.is_empty() && self.body.is_none()
    }

    /// Asks the backend for a response that this template can read.
    pub(crate) fn prepare(&self, request: &mut Request) {
        if self.body.is_some() {
            request.head.headers.remove(ACCEPT_ENCODING);
            request.head.headers.remove(RANGE);
        }
    }

    pub(crate) async fn edit_request(
        &self,
        request: &mut Request,
        mut body: Body,
    ) -> Result<Body, Refusal> {
        let values = self.render_headers(request);
        let has_body = !request.head.method.is_safe() || !http_body::Body::is_end_stream(&body);
        if let Some(template) = self.body.as_ref().filter(|_| has_body) {
            body = template.render(request, &body.read().await?.0).map_err(Refusal::bad_request)?;
            declare_json(&mut request.head.headers);
        }
        set_headers(&mut request.head.headers, values);
        Ok(body)
    }

    pub(crate) async fn edit_response(
        &self,
        request: &Request,
        response: Response<Body>,
    ) -> Result<Response<Body>, Refusal> {
        let (mut head, mut body) = response.into_parts();
        if let Some(template) = self
            .body
            .as_ref()
            .filter(|_| head.status.is_success() && head.status != StatusCode::NO_CONTENT)
        {
            if request.head.method != Method::HEAD {
                let (original, _) = body.read().await.map_err(Refusal::bad_gateway)?;
                body = template.render(request, &original).map_err(Refusal::bad_gateway)?;
            }
            declare_json(&mut head.headers);
        }
        set_headers(&mut head.headers, self.render_headers(request));
        Ok(Response::from_parts(head, body))
    }

    fn render_headers(&self, request: &Request) -> Vec<(&HeaderName, HeaderValue)> {
        self.headers
            .iter()
            .map(|(name, template)| (name, message::value(request.render(template))))
            .collect()
    }
}

fn set_headers(headers: &mut HeaderMap, values: Vec<(&HeaderName, HeaderValue)>) {
    for (name, value) in values {
        headers::remove_all_spellings(headers, name);
        if !value.is_empty() {
            headers.insert(name, value);
        }
    }
}

/// Replaces the headers that described the previous body.
pub(super) fn declare_json(headers: &mut HeaderMap) {
    for name in [CONTENT_LENGTH, CONTENT_ENCODING, ETAG, TRAILER] {
        headers.remove(name);
    }
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
}

impl Node {
    fn render(&self, request: &Request, original: &Bytes) -> Result<Body, &'static str> {
        if original.len() > MAX_JSON_BYTES {
            return Err("the body is too large for a template");
        }
        let body: Value = serde_json::from_slice(original)
            .unwrap_or_else(|_| String::from_utf8_lossy(original).into());
        let budget = std::cell::Cell::new(Some(4 * MAX_JSON_BYTES));
        let rendered = self.fill(&|variable| {
            let Some(left) = budget.get() else { return Value::Null };
            let value = match variable {
                Variable::Body(path) if path.is_empty() => body.clone(),
                Variable::Body(path) => message::json_field(&body, path).clone(),
                Variable::Claim(path) => message::json_field(&request.claims, path).clone(),
                _ => request.variable(variable).into(),
            };
            budget.set(left.checked_sub(value.to_string().len()));
            value
        });
        budget
            .get()
            .map(|_| Body::Full(rendered.to_string().into()))
            .ok_or("the template's result is too large")
    }

    fn fill(&self, value: &dyn Fn(&Variable) -> Value) -> Value {
        match self {
            Self::Literal(literal) => literal.clone(),
            Self::Text(template) => match template.only_variable() {
                Some(variable) => value(variable),
                None => template.render(&|variable| message::json_text(&value(variable))).into(),
            },
            Self::List(items) => items.iter().map(|item| item.fill(value)).collect(),
            Self::Object(fields) => {
                fields.iter().map(|(name, node)| (name.clone(), node.fill(value))).collect()
            }
        }
    }
}
