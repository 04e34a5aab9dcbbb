//! Parses the fields `request`, `response` and `fixedResponse` of a TrafficPolicy, which contain
//! templates for headers and bodies.

use std::sync::Arc;

use http::{HeaderName, Method, StatusCode};
use serde_json::{Value, json};

use super::BodyTemplate;
use super::spec::{FromXmlSpec, MessageSpec};
use super::translate::{editable_header_name, optional_field};
use crate::message::xml;
use crate::table::{ConfigResult, Template, invalid};

/// The templates that rewrite the headers and the body of a request or a response.
#[derive(Default)]
pub struct MessageTransform {
    /// The headers to set. If a template evaluates to an empty string, the header is removed.
    pub(crate) headers: Vec<(HeaderName, Template)>,
    pub(crate) body: Option<BodyTemplate>,
    pub(crate) method: Option<Method>,
    /// The settings for converting the original body from XML. They are present only if that body
    /// is XML.
    pub(crate) from_xml: Option<xml::JsonTypeHints>,
    /// The template that is used instead of `body` if the response is a SOAP fault.
    pub(crate) fault: Option<BodyTemplate>,
    /// In a template, `$5` normally stands for the fifth capture group of the route's regular
    /// expression. If this is `true` and there is no such group, `$5` stays in the output as it is,
    /// because it may be a price.
    pub(crate) keeps_literal_dollar_amounts: bool,
    /// Whether the templates use no `$body` variable, and so never read the body of the request or
    /// response. The body is then not parsed, so it may have any encoding.
    pub(crate) ignores_body: bool,
    /// Whether the response must be a SOAP envelope. Any other document, such as a login page, is
    /// then an error.
    pub(crate) expects_envelope: bool,
}

/// A response that the proxy builds from templates, without calling a backend.
pub struct FixedResponse {
    pub(crate) status: StatusCode,
    pub(crate) content: MessageTransform,
}

impl MessageTransform {
    pub(super) fn from_request_spec(spec: &MessageSpec) -> ConfigResult<Self> {
        let transform = Self::parse_header_and_body_templates(spec, false)?;
        let method = optional_field("method", spec.method.as_deref(), |name| {
            name.parse::<Method>().map_err(|error| invalid!("{error}"))
        })?;
        let is_soap = transform.body.as_ref().is_some_and(BodyTemplate::is_soap);
        Ok(Self { method: method.or(is_soap.then_some(Method::POST)), ..transform })
    }

    /// Parses the field `response` of a TrafficPolicy. `request` is the request transform of the
    /// same policy.
    pub(super) fn from_response_spec(spec: &MessageSpec, request: &Self) -> ConfigResult<Self> {
        let sends_xml = matches!(request.body, Some(BodyTemplate::Xml(..)));
        let mut transform = Self::parse_header_and_body_templates(
            spec,
            spec.fault.is_some() || (sends_xml && spec.body.is_some()),
        )?;
        if transform.from_xml.is_some() {
            let default = BodyTemplate::parse_json(&json!({"error": "$body"}))?;
            transform.fault =
                optional_field("fault", spec.fault.as_ref(), BodyTemplate::parse_json)?
                    .or(Some(default));
            transform.expects_envelope = request.body.as_ref().is_some_and(BodyTemplate::is_soap);
        }
        Ok(transform)
    }

    /// Returns the transform in the form that a policy stores, or `None` if it changes nothing.
    pub(super) fn unless_empty(self) -> Option<Arc<Self>> {
        let is_empty = self.headers.is_empty() && self.body.is_none() && self.method.is_none();
        (!is_empty).then(|| Arc::new(self))
    }

    fn parse_header_and_body_templates(spec: &MessageSpec, is_xml: bool) -> ConfigResult<Self> {
        let mut headers = Vec::new();
        for (name, value) in &spec.headers {
            headers.push((editable_header_name(name)?, Template::parse(value)?));
        }
        let from_xml = match &spec.from_xml {
            Some(hints) => Some(json_type_hints(hints)),
            None => is_xml.then(|| json_type_hints(&FromXmlSpec::default())),
        };
        let bodies = (
            optional_field("body", spec.body.as_ref(), BodyTemplate::parse_json)?,
            optional_field("xml", spec.xml.as_deref(), BodyTemplate::parse_xml)?,
            optional_field("text", spec.text.as_deref(), |plain| {
                BodyTemplate::parse_text(plain, declared_content_type(spec))
            })?,
        );
        let body = match bodies {
            (None, None, None) if from_xml.is_some() => {
                Some(BodyTemplate::parse_json(&json!("$body"))?)
            }
            (only, None, None) | (None, only, None) | (None, None, only) => only,
            _ => return Err("set only one of body, xml and text".into()),
        };
        let ignores_body = from_xml.is_none() && !uses_body_variable(spec);
        Ok(Self { headers, body, from_xml, ignores_body, ..Self::default() })
    }
}

impl FixedResponse {
    pub(super) fn from_spec(spec: &MessageSpec) -> ConfigResult<Self> {
        let mut content = MessageTransform {
            keeps_literal_dollar_amounts: true,
            ..MessageTransform::parse_header_and_body_templates(spec, false)?
        };
        // `body` was parsed as a JSON template above. But it may be a string, such as an HTML page.
        // A JSON template would send the string in quotes and escape its variables for JSON. So
        // parse it as a text template instead, unless the response is JSON and the string is just
        // one variable.
        if let Some(page) = spec.body.as_ref().and_then(Value::as_str) {
            let declared = declared_content_type(spec);
            let is_json = declared.is_empty() || declared.contains("json");
            if !is_json || Template::parse(page)?.only_variable().is_none() {
                content.body = Some(BodyTemplate::parse_text(page, declared)?);
            }
        }
        let status = match spec.status.unwrap_or(200) {
            code @ (204 | 205 | 304) if content.body.is_some() => {
                return Err(invalid!(
                    "status {code} allows no body; remove the body or choose another status"
                ));
            }
            code @ 200..600 => StatusCode::from_u16(code as u16).ok(),
            _ => None,
        };
        Ok(Self { status: status.ok_or("status must be between 200 and 599")?, content })
    }
}

fn json_type_hints(spec: &FromXmlSpec) -> xml::JsonTypeHints {
    xml::JsonTypeHints {
        lists: spec.lists.clone(),
        numbers: spec.numbers.clone(),
        booleans: spec.booleans.clone(),
    }
}

fn uses_body_variable(spec: &MessageSpec) -> bool {
    let json = spec.body.as_ref().map(Value::to_string);
    let mut templates = spec.headers.values().chain(&json).chain(&spec.xml).chain(&spec.text);
    templates.any(|text| text.contains("$body") || text.contains("${body"))
}

/// Returns the `Content-Type` that the template's headers set, or an empty string. If the header
/// appears with several spellings, the last one counts, because that one is sent.
fn declared_content_type(spec: &MessageSpec) -> &str {
    let header = spec.headers.iter().rfind(|(name, _)| name.eq_ignore_ascii_case("content-type"));
    header.map_or("", |(_, value)| value.as_str())
}
