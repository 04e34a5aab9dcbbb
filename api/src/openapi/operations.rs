//! Generates the `paths` section of an OpenAPI document: the URLs of each resource, with their
//! operations and query parameters.

use serde_json::{Map, Value, json};

use super::schemas::{DELETE_OPTIONS, PATCH, STATUS, schema_name_of, schema_name_of_kind};
use super::{OpenApiVersion, group_version_path};
use crate::catalogue::{Resource, Subresource};
use crate::untyped::Place as _;

/// Adds the URLs and operations of a resource and of its subresources to `paths`.
pub(super) fn add_resource_paths(
    paths: &mut Map<String, Value>,
    resource: &Resource,
    dialect: OpenApiVersion,
) {
    let root = format!("/{}", group_version_path(resource.group, resource.version));
    let scope = if resource.namespaced { "/namespaces/{namespace}" } else { "" };
    let collection = format!("{root}{scope}/{}", resource.plural);
    let item = format!("{collection}/{{name}}");
    let schema = schema_name_of(resource);
    let writer = OperationWriter { dialect, resource };

    let supports = |verb: &str| resource.verbs.contains(&verb);
    let mut on_collection = Map::new();
    if supports("list") {
        on_collection.insert("get".into(), writer.build_list_operation("list", &schema));
    }
    if supports("create") {
        on_collection.insert(
            "post".into(),
            writer.build_operation(
                "create",
                "post",
                None,
                WRITE_PARAMETERS,
                Some(&schema),
                &schema,
            ),
        );
    }
    if supports("deletecollection") {
        let body = Some(DELETE_OPTIONS);
        let operation = writer.build_operation(
            "deleteCollection",
            "deletecollection",
            None,
            DELETE_COLLECTION_PARAMETERS,
            body,
            STATUS,
        );
        on_collection.insert("delete".into(), operation);
    }
    writer.insert_path(paths, collection, on_collection);

    if resource.namespaced && supports("list") {
        let mut in_all_namespaces = Map::new();
        in_all_namespaces
            .insert("get".into(), writer.build_list_operation("listForAllNamespaces", &schema));
        writer.insert_path(paths, format!("{root}/{}", resource.plural), in_all_namespaces);
    }

    let mut on_item = Map::new();
    if supports("get") {
        on_item.insert(
            "get".into(),
            writer.build_operation("read", "get", None, READ_PARAMETERS, None, &schema),
        );
    }
    if supports("update") {
        on_item.insert(
            "put".into(),
            writer.build_operation(
                "replace",
                "put",
                None,
                WRITE_PARAMETERS,
                Some(&schema),
                &schema,
            ),
        );
    }
    if supports("patch") {
        on_item.insert(
            "patch".into(),
            writer.build_operation("patch", "patch", None, PATCH_PARAMETERS, Some(PATCH), &schema),
        );
    }
    if supports("delete") {
        let response = if resource.returns_deleted { schema.as_str() } else { STATUS };
        let operation = writer.build_operation(
            "delete",
            "delete",
            None,
            DELETE_PARAMETERS,
            Some(DELETE_OPTIONS),
            response,
        );
        on_item.insert("delete".into(), operation);
    }
    writer.insert_path(paths, item.clone(), on_item);

    for sub in resource.subresources {
        let path = format!("{item}/{}", sub.name);
        writer.insert_path(paths, path, writer.subresource_operations(sub));
    }
}

struct OperationWriter<'a> {
    dialect: OpenApiVersion,
    resource: &'a Resource,
}

impl OperationWriter<'_> {
    /// Adds a URL and its operations to `paths`, with the parameters that all these operations
    /// share. Does nothing if there are no operations.
    fn insert_path(
        &self,
        paths: &mut Map<String, Value>,
        path: String,
        mut operations: Map<String, Value>,
    ) {
        if operations.is_empty() {
            return;
        }
        let mut parameters = Vec::new();
        for (name, description) in
            [("name", "name of the object"), ("namespace", "namespace of the object")]
        {
            if path.contains(&format!("{{{name}}}")) {
                parameters.push(self.build_parameter(name, "path", "string", description));
            }
        }
        parameters.push(self.build_parameter(
            "pretty",
            "query",
            "string",
            "If 'true', then the output is pretty printed.",
        ));
        operations.insert("parameters".into(), Value::Array(parameters));
        paths.insert(path, Value::Object(operations));
    }

    fn build_list_operation(&self, verb: &str, schema: &str) -> Value {
        self.build_operation(verb, "list", None, LIST_PARAMETERS, None, &format!("{schema}List"))
    }

    fn subresource_operations(&self, sub: &Subresource) -> Map<String, Value> {
        // A subresource whose kind has no schema, such as `exec`, is a streaming connection.
        let resource = self.resource;
        let has_kind_of_resource =
            (sub.group, sub.version, sub.kind) == (resource.group, resource.version, resource.kind);
        let schema = if has_kind_of_resource {
            Some(schema_name_of(resource))
        } else {
            schema_name_of_kind(sub.group, sub.version, sub.kind)
        };
        let schema = schema.filter(|_| sub.name != "log");
        let mut operations = Map::new();
        for verb in sub.verbs {
            let (method, name, parameters) = match *verb {
                "get" => ("get", "read", READ_PARAMETERS),
                "update" => ("put", "replace", WRITE_PARAMETERS),
                "patch" => ("patch", "patch", PATCH_PARAMETERS),
                "create" => ("post", "create", WRITE_PARAMETERS),
                _ => ("delete", "delete", DELETE_PARAMETERS),
            };
            let operation = match &schema {
                Some(schema) => {
                    let body = match method {
                        "get" => None,
                        "patch" => Some(PATCH),
                        "delete" => Some(DELETE_OPTIONS),
                        _ => Some(schema.as_str()),
                    };
                    self.build_operation(name, method, Some(sub), parameters, body, schema)
                }
                None if sub.name == "log" => {
                    self.build_operation("read", "get", Some(sub), LOG_PARAMETERS, None, "")
                }
                None => self.build_operation(
                    &format!("connect {method}"),
                    "connect",
                    Some(sub),
                    &[],
                    None,
                    "",
                ),
            };
            operations.insert(method.into(), operation);
        }
        operations
    }

    /// Builds the description of one operation. `body` and `response` are names of schemas. If
    /// `response` is empty, the operation responds with plain text.
    fn build_operation(
        &self,
        verb: &str,
        action: &str,
        sub: Option<&Subresource>,
        parameters: &[QueryParameter],
        body: Option<&str>,
        response: &str,
    ) -> Value {
        let resource = self.resource;
        let (group, version, kind) = match sub {
            Some(sub) => (sub.group, sub.version, sub.kind),
            None => (resource.group, resource.version, resource.kind),
        };
        let mut parameters: Vec<Value> = parameters
            .iter()
            .map(|&(name, r#type, description)| {
                self.build_parameter(name, "query", r#type, description)
            })
            .collect();
        let mut operation = json!({
            "description": self.operation_description(verb, sub),
            "operationId": self.operation_id(verb, sub),
            "tags": [group_version_tag(resource)],
            "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": {"group": group, "version": version, "kind": kind},
        });
        let response_types = ["application/json", "application/yaml"];
        // Custom kinds reject strategic merge patches. Do not list that patch type for them,
        // because kubectl uses it whenever it is listed.
        let mut patch_types = PATCH_TYPES.to_vec();
        if resource.behaviour.custom().is_some() {
            patch_types.retain(|name| !name.contains("strategic"));
        }
        match self.dialect {
            OpenApiVersion::V2 => {
                operation.put(
                    &["consumes"],
                    if action == "patch" { json!(patch_types) } else { json!(["*/*"]) },
                );
                operation.put(
                    &["produces"],
                    if response.is_empty() { json!(["*/*"]) } else { json!(response_types) },
                );
                operation.put(&["schemes"], json!(["https"]));
                if let Some(body) = body {
                    let required = body != DELETE_OPTIONS;
                    parameters.push(json!({
                        "name": "body", "in": "body", "required": required, "schema": self.dialect.schema_reference(body),
                    }));
                }
                let schema = if response.is_empty() {
                    json!({"type": "string"})
                } else {
                    self.dialect.schema_reference(response)
                };
                operation.put(
                    &["responses"],
                    json!({
                        "200": {"description": "OK", "schema": schema},
                        "401": {"description": "Unauthorized"},
                    }),
                );
            }
            OpenApiVersion::V3 => {
                if let Some(body) = body {
                    let types = if action == "patch" { &patch_types[..] } else { &["*/*"] };
                    operation.put(
                        &["requestBody"],
                        json!({"content": self.content_by_media_type(types, self.dialect.schema_reference(body))}),
                    );
                    // As in Kubernetes, the field `required` is present only if it is true.
                    if body != DELETE_OPTIONS {
                        operation.put(&["requestBody", "required"], true);
                    }
                }
                let response_content = match response {
                    "" => self.content_by_media_type(&["*/*"], json!({"type": "string"})),
                    response => self.content_by_media_type(
                        &response_types,
                        self.dialect.schema_reference(response),
                    ),
                };
                operation.put(
                    &["responses"],
                    json!({
                        "200": {"description": "OK", "content": response_content},
                        "401": {"description": "Unauthorized"},
                    }),
                );
            }
        }
        if !parameters.is_empty() {
            operation.put(&["parameters"], Value::Array(parameters));
        }
        operation
    }

    fn content_by_media_type(&self, types: &[&str], schema: Value) -> Value {
        types.iter().map(|name| ((*name).to_owned(), json!({"schema": schema}))).collect()
    }

    fn build_parameter(
        &self,
        name: &str,
        location: &str,
        r#type: &str,
        description: &str,
    ) -> Value {
        let mut parameter = json!({"name": name, "in": location, "description": description});
        let schema = json!({"type": r#type, "uniqueItems": true});
        match self.dialect {
            OpenApiVersion::V3 => parameter.put(&["schema"], schema),
            OpenApiVersion::V2 => {
                parameter.put(&["type"], schema["type"].clone());
                parameter.put(&["uniqueItems"], true);
            }
        }
        if location == "path" {
            parameter.put(&["required"], true);
        }
        parameter
    }

    fn operation_description(&self, verb: &str, sub: Option<&Subresource>) -> String {
        let kind = self.resource.kind;
        match (verb, sub) {
            ("list" | "listForAllNamespaces", _) => format!("list or watch objects of kind {kind}"),
            ("deleteCollection", _) => format!("delete collection of {kind}"),
            (verb, Some(sub)) => format!("{verb} {} of the specified {kind}", sub.name),
            ("create", None) => format!("create a {kind}"),
            (verb, None) => format!("{verb} the specified {kind}"),
        }
    }

    /// Returns the `operationId` of an operation, such as `readAppsV1NamespacedDeploymentStatus`.
    fn operation_id(&self, verb: &str, sub: Option<&Subresource>) -> String {
        let resource = self.resource;
        let in_all_namespaces = verb == "listForAllNamespaces";
        let scope = if resource.namespaced && !in_all_namespaces { "Namespaced" } else { "" };
        let subject = format!(
            "{scope}{}{}",
            resource.kind,
            sub.map_or_else(String::new, |sub| capitalize(sub.name))
        );
        let group_version =
            format!("{}{}", camel_case_group(resource.group), capitalize(resource.version));
        if let Some(method) = verb.strip_prefix("connect ") {
            return format!("connect{group_version}{}{subject}", capitalize(method));
        }
        match verb {
            "listForAllNamespaces" => format!("list{group_version}{subject}ForAllNamespaces"),
            "deleteCollection" => format!("delete{group_version}Collection{subject}"),
            _ => format!("{verb}{group_version}{subject}"),
        }
    }
}

/// Name, type and description of a query parameter.
type QueryParameter = (&'static str, &'static str, &'static str);

const PATCH_TYPES: &[&str] = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
];

const DRY_RUN: QueryParameter =
    ("dryRun", "string", "When present, modifications are not persisted. The only value is All.");
const FIELD_MANAGER: QueryParameter =
    ("fieldManager", "string", "Name of the actor that makes the changes.");
const FIELD_VALIDATION: QueryParameter = (
    "fieldValidation",
    "string",
    "What happens to unknown and duplicate fields: Ignore drops them, Warn drops them with a \
     warning, Strict refuses the request.",
);
const FORCE: QueryParameter =
    ("force", "boolean", "Takes over fields that others own. Only for apply patches.");
const GRACE_PERIOD: QueryParameter =
    ("gracePeriodSeconds", "integer", "Seconds before the object is deleted.");
const ORPHAN: QueryParameter =
    ("orphanDependents", "boolean", "Deprecated: use propagationPolicy.");
const PROPAGATION: QueryParameter = (
    "propagationPolicy",
    "string",
    "What happens to dependent objects: Orphan, Background or Foreground.",
);
const LABEL_SELECTOR: QueryParameter =
    ("labelSelector", "string", "Restricts the objects by their labels.");
const FIELD_SELECTOR: QueryParameter =
    ("fieldSelector", "string", "Restricts the objects by their fields.");
const LIMIT: QueryParameter = ("limit", "integer", "Most objects to return at once.");
const CONTINUE: QueryParameter = ("continue", "string", "Where the list before ended.");
const RESOURCE_VERSION: QueryParameter =
    ("resourceVersion", "string", "The version that the answer must have seen.");
const RESOURCE_VERSION_MATCH: QueryParameter =
    ("resourceVersionMatch", "string", "How resourceVersion is meant.");
const TIMEOUT: QueryParameter = ("timeoutSeconds", "integer", "How long the call may take.");
const WATCH: QueryParameter =
    ("watch", "boolean", "Stream the changes instead of returning a list.");
const BOOKMARKS: QueryParameter =
    ("allowWatchBookmarks", "boolean", "Send events that only tell the version.");
const INITIAL_EVENTS: QueryParameter =
    ("sendInitialEvents", "boolean", "Begin a watch with the objects that exist.");

const READ_PARAMETERS: &[QueryParameter] = &[];
const WRITE_PARAMETERS: &[QueryParameter] = &[DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION];
const PATCH_PARAMETERS: &[QueryParameter] = &[DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION, FORCE];
const DELETE_PARAMETERS: &[QueryParameter] = &[DRY_RUN, GRACE_PERIOD, ORPHAN, PROPAGATION];
const LIST_PARAMETERS: &[QueryParameter] = &[
    BOOKMARKS,
    CONTINUE,
    FIELD_SELECTOR,
    LABEL_SELECTOR,
    LIMIT,
    RESOURCE_VERSION,
    RESOURCE_VERSION_MATCH,
    INITIAL_EVENTS,
    TIMEOUT,
    WATCH,
];
const DELETE_COLLECTION_PARAMETERS: &[QueryParameter] = &[
    CONTINUE,
    DRY_RUN,
    FIELD_SELECTOR,
    GRACE_PERIOD,
    LABEL_SELECTOR,
    LIMIT,
    ORPHAN,
    PROPAGATION,
    RESOURCE_VERSION,
    RESOURCE_VERSION_MATCH,
    INITIAL_EVENTS,
    TIMEOUT,
];
const LOG_PARAMETERS: &[QueryParameter] = &[
    ("container", "string", "The container, if the pod has more than one."),
    ("follow", "boolean", "Go on with what is written from now on."),
    ("limitBytes", "integer", "Most bytes to return."),
    ("previous", "boolean", "The log of the container's last run."),
    ("sinceSeconds", "integer", "Only lines of the last seconds."),
    ("tailLines", "integer", "Only the last lines."),
    ("timestamps", "boolean", "Begin each line with its time."),
];

fn group_version_tag(resource: &Resource) -> String {
    let group = resource.group.strip_suffix(".k8s.io").unwrap_or(resource.group);
    let mut words: Vec<String> = group.split('.').map(str::to_owned).collect();
    for word in words.iter_mut().skip(1) {
        *word = capitalize(word);
    }
    let group = if group.is_empty() { "core".to_owned() } else { words.concat() };
    format!("{group}_{}", resource.version)
}

/// Converts an API group to the form in operation IDs. For example, `rbac.authorization.k8s.io`
/// becomes `RbacAuthorization`.
fn camel_case_group(group: &str) -> String {
    let group = group.strip_suffix(".k8s.io").unwrap_or(group);
    if group.is_empty() { "Core".to_owned() } else { group.split('.').map(capitalize).collect() }
}

fn capitalize(word: &str) -> String {
    let mut chars = word.chars();
    chars.next().map_or_else(String::new, |first| first.to_uppercase().chain(chars).collect())
}
