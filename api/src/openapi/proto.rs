//! Encodes the OpenAPI v2 document as protobuf, which kubectl prefers to JSON.
//!
//! The structs below have the field numbers of the public protobuf definition of
//! `openapi.v2.Document`. They contain only the fields that Skiff's documents use. If a struct is
//! named differently in that definition, its comment gives the name of the protobuf message.

use prost::{Message, Oneof};
use serde_json::{Map, Value};

pub(super) fn is_v2_document(bytes: &[u8]) -> bool {
    OpenApiV2Document::decode(bytes).is_ok_and(|document| document.swagger == "2.0")
}

/// Encodes an OpenAPI v2 document, which is given as JSON, as protobuf.
pub(super) fn encode_v2_document(document: &Value) -> Vec<u8> {
    OpenApiV2Document {
        swagger: string_or_empty(&document["swagger"]),
        info: Some(ApiTitleAndVersion {
            title: string_or_empty(&document["info"]["title"]),
            version: string_or_empty(&document["info"]["version"]),
        }),
        paths: Some(ApiUrlPaths { path: convert_entries(&document["paths"], NamedPathItem::new) }),
        definitions: Some(Definitions {
            additional_properties: convert_entries(&document["definitions"], NamedSchema::new),
        }),
    }
    .encode_to_vec()
}

/// The protobuf message `Document`, which is the root of an OpenAPI v2 document.
#[derive(Clone, PartialEq, Message)]
struct OpenApiV2Document {
    #[prost(string, tag = "1")]
    swagger: String,
    #[prost(message, optional, tag = "2")]
    info: Option<ApiTitleAndVersion>,
    #[prost(message, optional, tag = "8")]
    paths: Option<ApiUrlPaths>,
    #[prost(message, optional, tag = "9")]
    definitions: Option<Definitions>,
}

/// The protobuf message `Info`, which contains the title and version of the API.
#[derive(Clone, PartialEq, Message)]
struct ApiTitleAndVersion {
    #[prost(string, tag = "1")]
    title: String,
    #[prost(string, tag = "2")]
    version: String,
}

/// The protobuf message `Paths`, which lists the URL paths of the API.
#[derive(Clone, PartialEq, Message)]
struct ApiUrlPaths {
    #[prost(message, repeated, tag = "2")]
    path: Vec<NamedPathItem>,
}

#[derive(Clone, PartialEq, Message)]
struct NamedPathItem {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<PathItem>,
}

#[derive(Clone, PartialEq, Message)]
struct PathItem {
    #[prost(message, optional, tag = "2")]
    get: Option<HttpOperation>,
    #[prost(message, optional, tag = "3")]
    put: Option<HttpOperation>,
    #[prost(message, optional, tag = "4")]
    post: Option<HttpOperation>,
    #[prost(message, optional, tag = "5")]
    delete: Option<HttpOperation>,
    #[prost(message, optional, tag = "8")]
    patch: Option<HttpOperation>,
    #[prost(message, repeated, tag = "9")]
    parameters: Vec<RequestParameterWrapper>,
}

/// The protobuf message `Operation`, which describes one HTTP method of one URL path.
#[derive(Clone, PartialEq, Message)]
struct HttpOperation {
    #[prost(string, repeated, tag = "1")]
    tags: Vec<String>,
    #[prost(string, tag = "3")]
    description: String,
    #[prost(string, tag = "5")]
    operation_id: String,
    #[prost(string, repeated, tag = "6")]
    produces: Vec<String>,
    #[prost(string, repeated, tag = "7")]
    consumes: Vec<String>,
    #[prost(message, repeated, tag = "8")]
    parameters: Vec<RequestParameterWrapper>,
    #[prost(message, optional, tag = "9")]
    responses: Option<HttpResponsesByStatusCode>,
    #[prost(string, repeated, tag = "10")]
    schemes: Vec<String>,
    #[prost(message, repeated, tag = "13")]
    vendor_extension: Vec<OpenApiVendorExtension>,
}

/// The protobuf message `ParametersItem`, which wraps one parameter of an HTTP request.
#[derive(Clone, PartialEq, Message)]
struct RequestParameterWrapper {
    #[prost(message, optional, tag = "1")]
    parameter: Option<Parameter>,
}

#[derive(Clone, PartialEq, Message)]
struct Parameter {
    #[prost(message, optional, tag = "1")]
    body_parameter: Option<BodyParameter>,
    #[prost(message, optional, tag = "2")]
    non_body_parameter: Option<NonBodyParameter>,
}

#[derive(Clone, PartialEq, Message)]
struct BodyParameter {
    #[prost(string, tag = "1")]
    description: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    r#in: String,
    #[prost(bool, tag = "4")]
    required: bool,
    #[prost(message, optional, tag = "5")]
    schema: Option<Schema>,
}

#[derive(Clone, PartialEq, Message)]
struct NonBodyParameter {
    #[prost(oneof = "QueryOrPathParameter", tags = "3, 4")]
    parameter: Option<QueryOrPathParameter>,
}

#[derive(Clone, PartialEq, Oneof)]
enum QueryOrPathParameter {
    #[prost(message, tag = "3")]
    Query(QueryParameter),
    #[prost(message, tag = "4")]
    Path(PathParameter),
}

#[derive(Clone, PartialEq, Message)]
struct QueryParameter {
    #[prost(string, tag = "2")]
    r#in: String,
    #[prost(string, tag = "3")]
    description: String,
    #[prost(string, tag = "4")]
    name: String,
    #[prost(string, tag = "6")]
    r#type: String,
    #[prost(bool, tag = "20")]
    unique_items: bool,
}

#[derive(Clone, PartialEq, Message)]
struct PathParameter {
    #[prost(bool, tag = "1")]
    required: bool,
    #[prost(string, tag = "2")]
    r#in: String,
    #[prost(string, tag = "3")]
    description: String,
    #[prost(string, tag = "4")]
    name: String,
    #[prost(string, tag = "5")]
    r#type: String,
    #[prost(bool, tag = "19")]
    unique_items: bool,
}

/// The protobuf message `Responses`, which lists the possible responses to an HTTP request.
#[derive(Clone, PartialEq, Message)]
struct HttpResponsesByStatusCode {
    #[prost(message, repeated, tag = "1")]
    response_code: Vec<StatusCodeAndResponse>,
}

/// The protobuf message `NamedResponseValue`, which pairs an HTTP status code with its response.
#[derive(Clone, PartialEq, Message)]
struct StatusCodeAndResponse {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<HttpResponseWrapper>,
}

/// The protobuf message `ResponseValue`, which wraps the description of one HTTP response.
#[derive(Clone, PartialEq, Message)]
struct HttpResponseWrapper {
    #[prost(message, optional, tag = "1")]
    response: Option<Response>,
}

#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(string, tag = "1")]
    description: String,
    #[prost(message, optional, tag = "2")]
    schema: Option<SchemaItem>,
}

#[derive(Clone, PartialEq, Message)]
struct SchemaItem {
    #[prost(message, optional, tag = "1")]
    schema: Option<Schema>,
}

#[derive(Clone, PartialEq, Message)]
struct Definitions {
    #[prost(message, repeated, tag = "1")]
    additional_properties: Vec<NamedSchema>,
}

#[derive(Clone, PartialEq, Message)]
struct NamedSchema {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<Schema>,
}

#[derive(Clone, PartialEq, Message)]
struct Schema {
    #[prost(string, tag = "1")]
    reference: String,
    #[prost(string, tag = "2")]
    format: String,
    #[prost(string, tag = "4")]
    description: String,
    #[prost(string, repeated, tag = "19")]
    required: Vec<String>,
    #[prost(message, optional, boxed, tag = "21")]
    additional_properties: Option<Box<SchemaItem>>,
    #[prost(message, optional, tag = "22")]
    r#type: Option<SchemaTypeNames>,
    #[prost(message, optional, tag = "23")]
    items: Option<ArrayItemSchemas>,
    #[prost(message, optional, tag = "25")]
    properties: Option<Definitions>,
    #[prost(message, repeated, tag = "31")]
    vendor_extension: Vec<OpenApiVendorExtension>,
}

/// The protobuf message `TypeItem`, which contains the `type` of a schema, such as `string`.
#[derive(Clone, PartialEq, Message)]
struct SchemaTypeNames {
    #[prost(string, repeated, tag = "1")]
    value: Vec<String>,
}

/// The protobuf message `ItemsItem`, which contains the schema for the items of an array.
#[derive(Clone, PartialEq, Message)]
struct ArrayItemSchemas {
    #[prost(message, repeated, tag = "1")]
    schema: Vec<Schema>,
}

/// The protobuf message `NamedAny`: the name and value of an OpenAPI field that begins with `x-`.
#[derive(Clone, PartialEq, Message)]
struct OpenApiVendorExtension {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    value: Option<YamlEncodedValue>,
}

/// The protobuf message `Any`, which contains an arbitrary value as YAML text.
#[derive(Clone, PartialEq, Message)]
struct YamlEncodedValue {
    #[prost(string, tag = "2")]
    yaml: String,
}

impl NamedPathItem {
    fn new(name: &str, item: &Value) -> NamedPathItem {
        let operation = |method: &str| item.get(method).map(HttpOperation::new);
        let value = PathItem {
            get: operation("get"),
            put: operation("put"),
            post: operation("post"),
            delete: operation("delete"),
            patch: operation("patch"),
            parameters: parameters_of(item),
        };
        NamedPathItem { name: name.to_owned(), value: Some(value) }
    }
}

impl HttpOperation {
    fn new(operation: &Value) -> HttpOperation {
        HttpOperation {
            tags: to_string_list(&operation["tags"]),
            description: string_or_empty(&operation["description"]),
            operation_id: string_or_empty(&operation["operationId"]),
            produces: to_string_list(&operation["produces"]),
            consumes: to_string_list(&operation["consumes"]),
            parameters: parameters_of(operation),
            responses: Some(HttpResponsesByStatusCode {
                response_code: convert_entries(&operation["responses"], StatusCodeAndResponse::new),
            }),
            schemes: to_string_list(&operation["schemes"]),
            vendor_extension: vendor_extensions(operation),
        }
    }
}

impl StatusCodeAndResponse {
    fn new(name: &str, response: &Value) -> StatusCodeAndResponse {
        let response = Response {
            description: string_or_empty(&response["description"]),
            schema: response
                .get("schema")
                .map(|schema| SchemaItem { schema: Some(Schema::new(schema)) }),
        };
        StatusCodeAndResponse {
            name: name.to_owned(),
            value: Some(HttpResponseWrapper { response: Some(response) }),
        }
    }
}

impl NamedSchema {
    fn new(name: &str, schema: &Value) -> NamedSchema {
        NamedSchema { name: name.to_owned(), value: Some(Schema::new(schema)) }
    }
}

impl Schema {
    fn new(schema: &Value) -> Schema {
        let boxed = |inner: &Value| Box::new(SchemaItem { schema: Some(Schema::new(inner)) });
        Schema {
            reference: string_or_empty(&schema["$ref"]),
            format: string_or_empty(&schema["format"]),
            description: string_or_empty(&schema["description"]),
            required: to_string_list(&schema["required"]),
            additional_properties: schema.get("additionalProperties").map(boxed),
            r#type: schema
                .get("type")
                .map(|name| SchemaTypeNames { value: vec![string_or_empty(name)] }),
            items: schema
                .get("items")
                .map(|items| ArrayItemSchemas { schema: vec![Schema::new(items)] }),
            properties: schema.get("properties").map(|properties| Definitions {
                additional_properties: convert_entries(properties, NamedSchema::new),
            }),
            vendor_extension: vendor_extensions(schema),
        }
    }
}

fn parameters_of(parent: &Value) -> Vec<RequestParameterWrapper> {
    let parameters = parent["parameters"].as_array().into_iter().flatten();
    parameters
        .map(|parameter| RequestParameterWrapper { parameter: Some(Parameter::new(parameter)) })
        .collect()
}

impl Parameter {
    fn new(parameter: &Value) -> Parameter {
        let name = string_or_empty(&parameter["name"]);
        let description = string_or_empty(&parameter["description"]);
        let r#in = string_or_empty(&parameter["in"]);
        let r#type = string_or_empty(&parameter["type"]);
        let required = parameter["required"] == true;
        let unique_items = parameter["uniqueItems"] == true;
        let non_body = match r#in.as_str() {
            "body" => {
                let schema = parameter.get("schema").map(Schema::new);
                let body = BodyParameter { description, name, r#in, required, schema };
                return Parameter { body_parameter: Some(body), non_body_parameter: None };
            }
            "path" => QueryOrPathParameter::Path(PathParameter {
                required,
                r#in,
                description,
                name,
                r#type,
                unique_items,
            }),
            _ => QueryOrPathParameter::Query(QueryParameter {
                r#in,
                description,
                name,
                r#type,
                unique_items,
            }),
        };
        Parameter {
            body_parameter: None,
            non_body_parameter: Some(NonBodyParameter { parameter: Some(non_body) }),
        }
    }
}

/// Converts the vendor extensions of an object, which are the fields that begin with `x-`. Their
/// values must be YAML. They are written as JSON, because JSON is also valid YAML.
fn vendor_extensions(object: &Value) -> Vec<OpenApiVendorExtension> {
    let extensions =
        object.as_object().into_iter().flatten().filter(|(name, _)| name.starts_with("x-"));
    extensions
        .map(|(name, value)| OpenApiVendorExtension {
            name: name.clone(),
            value: Some(YamlEncodedValue { yaml: format!("{value}\n") }),
        })
        .collect()
}

fn convert_entries<T>(map: &Value, convert: fn(&str, &Value) -> T) -> Vec<T> {
    let empty = Map::new();
    map.as_object().unwrap_or(&empty).iter().map(|(name, value)| convert(name, value)).collect()
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn to_string_list(values: &Value) -> Vec<String> {
    values.as_array().into_iter().flatten().map(string_or_empty).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn encodes_the_fields_that_clients_read() {
        let document = json!({
            "swagger": "2.0",
            "paths": {"/api/v1/pods/{name}": {
                "parameters": [{"name": "name", "in": "path", "type": "string", "required": true}],
                "patch": {
                    "operationId": "patchPod",
                    "parameters": [{"name": "fieldValidation", "in": "query", "type": "string"}],
                    "x-kubernetes-group-version-kind": {"group": "", "version": "v1", "kind": "Pod"},
                },
            }},
            "definitions": {"P": {"type": "object", "properties": {"a": {"$ref": "#/definitions/Q"}}}},
        });
        let decoded = OpenApiV2Document::decode(encode_v2_document(&document).as_slice()).unwrap();
        let path = decoded.paths.unwrap().path.remove(0).value.unwrap();
        let patch = path.patch.unwrap();
        assert_eq!(patch.vendor_extension[0].name, "x-kubernetes-group-version-kind");
        let yaml = &patch.vendor_extension[0].value.as_ref().unwrap().yaml;
        assert_eq!(serde_json::from_str::<Value>(yaml).unwrap()["kind"], "Pod");
        let query =
            patch.parameters[0].parameter.clone().unwrap().non_body_parameter.unwrap().parameter;
        assert!(
            matches!(query, Some(QueryOrPathParameter::Query(query)) if query.name == "fieldValidation")
        );
        let schema = decoded.definitions.unwrap().additional_properties.remove(0).value.unwrap();
        assert_eq!(
            schema.properties.unwrap().additional_properties[0].value.as_ref().unwrap().reference,
            "#/definitions/Q"
        );
    }
}
