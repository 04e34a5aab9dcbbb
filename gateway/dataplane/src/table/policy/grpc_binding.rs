//! Compiles `google.api.http` rules, which map the path, query and body of a REST request to the
//! fields of a gRPC request.

use http::Uri;
use http::request::Parts;
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::{Value, json};

use crate::message::MalformedMessage;
use crate::table::{ConfigResult, Pattern, invalid};

/// The maximum nesting depth of a field path. It limits the recursion for a query parameter such as
/// `next.next.next`.
const MAX_FIELD_DEPTH: usize = 16;

/// The mappings from REST requests to gRPC methods for all methods in a protobuf descriptor set.
pub struct Transcoder(pub(crate) Vec<RestToGrpcMapping>);

impl Transcoder {
    /// Creates the mappings from REST requests to the gRPC methods of the listed `services`. If the
    /// list is empty, maps the methods of all services in `descriptors`.
    pub(super) fn new(descriptors: &[u8], services: &[String]) -> ConfigResult<Self> {
        let pool = DescriptorPool::decode(descriptors).map_err(|err| {
            format!(
                "invalid descriptor set: {err}; create the file with protoc --include_imports \
                 --descriptor_set_out"
            )
        })?;
        if let Some(missing) = services.iter().find(|name| pool.get_service_by_name(name).is_none())
        {
            return Err(invalid!("the descriptor set has no service {missing}"));
        }
        let http_extension = pool.get_extension_by_name("google.api.http");
        let mut bindings = Vec::new();
        let selected_services = pool.services().filter(|service| {
            services.is_empty() || services.iter().any(|name| name == service.full_name())
        });
        for service in selected_services {
            for method in service.methods().filter(|method| !method.is_client_streaming()) {
                let options = method.options();
                let rule = options
                    .extensions()
                    .find(|(extension, _)| Some(extension) == http_extension.as_ref());
                let rule =
                    rule.and_then(|(_, rule)| to_json(rule.as_message()?).ok()).unwrap_or_default();
                let implicit = json!({"post": grpc_path(&method), "body": "*"});
                let additional = rule["additionalBindings"].as_array().into_iter().flatten();
                for rule in [&rule, &implicit].into_iter().chain(additional) {
                    bindings.extend(RestToGrpcMapping::new(&method, rule)?);
                }
            }
        }
        Ok(Self(bindings))
    }
}

/// Maps one HTTP method and path template to a gRPC method.
pub(crate) struct RestToGrpcMapping {
    pub(crate) method: MethodDescriptor,
    /// The JSON name of the field in the gRPC response that becomes the whole body of the REST
    /// response. This is set only if the method's `google.api.http` option names such a field.
    pub(crate) response_field: Option<String>,
    /// The number of bytes in the path template that are not wildcards. If several bindings match a
    /// request, the one with the highest number wins.
    pub(crate) literal_bytes: usize,
    http_method: String,
    path: Pattern,
    /// For each capture group of `path`, the message field that receives its value.
    path_fields: Vec<String>,
    /// The message field that receives the request body. `*` means the whole message, and an empty
    /// string means that the body is ignored.
    body_field: String,
}

pub(crate) fn grpc_path(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

impl RestToGrpcMapping {
    /// Compiles a `google.api.HttpRule`. Returns `None` if the rule has no path.
    fn new(method: &MethodDescriptor, rule: &Value) -> ConfigResult<Option<Self>> {
        let standard = ["get", "put", "post", "delete", "patch"]
            .into_iter()
            .find_map(|verb| Some((verb, rule[verb].as_str()?)));
        let Some((verb, template)) =
            standard.or(rule["custom"]["kind"].as_str().zip(rule["custom"]["path"].as_str()))
        else {
            return Ok(None);
        };
        let mut expression = String::new();
        let mut path_fields = Vec::new();
        let mut literal_bytes = 0;
        let mut glob_to_regex = |text: &str| {
            literal_bytes += text.bytes().filter(|&byte| byte != b'*').count();
            regex::escape(text).replace(r"\*\*", ".*").replace(r"\*", "[^/]+")
        };
        for (position, piece) in template.split(['{', '}']).enumerate() {
            if position % 2 == 0 {
                expression += &glob_to_regex(piece);
            } else {
                let (field, segments) = piece.split_once('=').unwrap_or((piece, "*"));
                expression += &format!("({})", glob_to_regex(segments));
                path_fields.push(field.to_owned());
            }
        }
        let response_field =
            rule["responseBody"].as_str().and_then(|name| method.output().get_field_by_name(name));
        Ok(Some(Self {
            method: method.clone(),
            response_field: response_field.map(|field| field.json_name().to_owned()),
            literal_bytes,
            http_method: verb.to_ascii_uppercase(),
            path: Pattern::whole(&expression)?,
            path_fields,
            body_field: rule["body"].as_str().unwrap_or_default().to_owned(),
        }))
    }

    pub(crate) fn matches_request(&self, head: &Parts) -> bool {
        head.method == *self.http_method && self.path.is_match(head.uri.path())
    }

    /// Builds the gRPC request message as JSON from the REST request's body, query and path. Values
    /// from the path override the others. Routes decide by the path whether a request is allowed,
    /// so the body or the query must not be able to replace these values.
    pub(crate) fn build_request_message(
        &self,
        uri: &Uri,
        body: &[u8],
    ) -> Result<Value, MalformedMessage> {
        let descriptor = self.method.input();
        let mut input = json!({});
        if !self.body_field.is_empty() && !body.is_empty() {
            let body = serde_json::from_slice(body)
                .map_err(|err| format!("the body is not JSON: {err}"))?;
            input = if self.body_field == "*" { body } else { json!({&self.body_field: body}) };
        }
        for (name, text) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
            // Ignore query parameters that are not fields of the message, such as an API key. They
            // are not meant for the backend.
            let _ = set_message_field(&mut input, &descriptor, &name, &text);
        }
        let groups = self.path.capture_groups_in_path(uri.path());
        for (field, group) in self.path_fields.iter().zip(groups.iter().skip(1)) {
            let text = percent_encoding::percent_decode_str(group).decode_utf8_lossy();
            set_message_field(&mut input, &descriptor, field, &text).ok_or_else(|| {
                format!("cannot set the field {field} of the gRPC request from the path")
            })?;
        }
        Ok(input)
    }
}

pub(crate) fn to_json(message: &DynamicMessage) -> Result<Value, serde_json::Error> {
    message.serialize_with_options(serde_json::value::Serializer, &SerializeOptions::new())
}

/// Sets a field of a JSON message to `text`. `path` names the field, with dots between nested
/// fields, as in `user.name`. Returns `None` if the message's protobuf type has no such field.
fn set_message_field(
    message: &mut Value,
    descriptor: &MessageDescriptor,
    path: &str,
    text: &str,
) -> Option<()> {
    let fields = message.as_object_mut().filter(|_| path.split('.').count() <= MAX_FIELD_DEPTH)?;
    let (name, nested_path) = path.split_once('.').unwrap_or((path, ""));
    let field =
        descriptor.get_field_by_name(name).or_else(|| descriptor.get_field_by_json_name(name))?;
    // A field can be written with its protobuf name or with its JSON name. Keep only the JSON name,
    // so that the field does not appear twice.
    let by_protobuf_name = fields.remove(field.name());
    let slot = fields.entry(field.json_name()).or_insert(by_protobuf_name.unwrap_or_default());
    if slot.is_null() {
        *slot = if field.is_list() { json!([]) } else { json!({}) };
    }
    let value = match field.kind() {
        kind if !nested_path.is_empty() => {
            return set_message_field(slot, kind.as_message()?, nested_path, text);
        }
        Kind::Bool | Kind::Enum(_) => serde_json::from_str(text).unwrap_or_else(|_| text.into()),
        _ => Value::from(text),
    };
    match slot {
        Value::Array(items) if field.is_list() => items.push(value),
        _ => *slot = value,
    }
    Some(())
}
