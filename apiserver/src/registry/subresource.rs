//! Serves subresources: status, binding, tokens, and streams to agents. `scale` and
//! `eviction` have their own files.

use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use jiff::Timestamp;
use serde_json::{Value, json};
use skiff_api::catalogue::{self, FieldError, FieldReason};
use skiff_api::conditions;
use skiff_api::untyped::{Place as _, truthy};

use super::update::{BINDING, check_uid};
use super::{Call, Registry, body, typed, view};
use super::{delete, managed};
use crate::admission::Operation;
use crate::error::ApiError;
use crate::stored::object;

impl Registry {
    pub(super) async fn serve_subresource(
        &self,
        call: Call,
        parts: http::request::Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let name = call.info.subresource.as_str();
        let subresource = call.resource.subresource(name).ok_or_else(ApiError::no_such_resource)?;
        let is_stream = matches!(name, "log" | "exec" | "attach" | "portforward" | "proxy");
        // A proxied server may support a method that the API does not have.
        let is_proxied = name == "proxy" && call.info.verb == "options";
        if !subresource.verbs.contains(&call.info.verb) && !is_proxied {
            return Err(ApiError::method_not_allowed());
        }
        if !is_stream {
            managed::check_options(&call)?;
        }
        match (name, call.info.verb) {
            _ if is_stream => self.stream(call, parts, body).await,
            ("scale", _) => self.scale(&call, body).await,
            ("binding", _) => self.bind(&call, &call.info.name, body).await,
            ("eviction", _) => self.evict(&call, body).await,
            ("token", _) => self.token(&call, body).await,
            (_, "get") => self.get(&call).await,
            (_, "update") => {
                let reply = self.update(&call, body).await?;
                view::reply(&call, reply).await
            }
            (_, "patch") => {
                let reply = self.patch(&call, body).await?;
                view::reply(&call, reply).await
            }
            _ => Err(ApiError::method_not_allowed()),
        }
    }

    /// Connects a stream to an agent.
    async fn stream(
        &self,
        call: Call,
        parts: http::request::Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        // `proxy` takes `[scheme:]name[:port]`.
        let name = match call.info.name.split(':').collect::<Vec<_>>().as_slice() {
            [_, name, _] | [name, _] | [name] if call.info.subresource == "proxy" => {
                (*name).to_owned()
            }
            _ => call.info.name.clone(),
        };
        let entry =
            self.latest().await?.get(&call.key(&name)).ok_or_else(|| call.not_found(&name))?;
        let object = object::decode_entry(&entry)?;
        if call.info.subresource != "log" {
            let info = Self::admission_info(&call, &name);
            let attributes = self.attributes(&call, &info, Operation::Connect, None);
            let options = connect_options(&call, parts.uri.query().unwrap_or_default());
            self.admission.review(&attributes, options).await?;
        }
        self.streams.connect(&call.info, &object, Request::from_parts(parts, body)).await
    }

    /// Lets webhooks review a new object that is only sent. Returns it with their changes.
    pub(super) async fn review_sent(&self, call: &Call, object: Value) -> Result<Value, ApiError> {
        let info = Self::admission_info(call, &call.info.name);
        let attributes = self.attributes(call, &info, Operation::Create, None);
        self.admission.review(&attributes, object).await
    }

    /// POST of a Binding, by which the scheduler assigns a pod to a node.
    pub(super) async fn bind(
        &self,
        call: &Call,
        pod: &str,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let bytes = body::read(body).await?;
        self.bind_bytes(call, pod, &bytes).await
    }

    async fn bind_bytes(
        &self,
        call: &Call,
        pod: &str,
        bytes: &Bytes,
    ) -> Result<Response<Body>, ApiError> {
        let binding = typed::BINDING.parse(call, bytes)?;
        let pods = catalogue::find("", "v1", "pods").ok_or_else(ApiError::no_such_resource)?;
        let binding = self.review_sent(&call.with_name(pod), binding).await?;
        let call = Call { reviewed: true, ..call.with_object(pods, pod) };
        let at = object::timestamp(Timestamp::now());
        self.replace(&call, pod, BINDING, |old, _| plan_bind(&call, old, &binding, &at)).await?;
        view::value(&call, StatusCode::CREATED, &created())
    }

    /// POST of a Binding to the collection. The pod's name is in the body.
    pub(super) async fn bind_named(
        &self,
        call: &Call,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let bytes = body::read(body).await?;
        let binding = typed::BINDING.parse(call, &bytes)?;
        let pod = object::meta(&binding, "name").to_owned();
        if pod.is_empty() {
            return Err(ApiError::bad_request("metadata.name: Required value: the pod to bind"));
        }
        self.bind_bytes(call, &pod, &bytes).await
    }

    /// POST of a TokenRequest.
    async fn token(&self, call: &Call, body: Body) -> Result<Response<Body>, ApiError> {
        let bytes = body::read(body).await?;
        let request = typed::TOKEN_REQUEST.parse(call, &bytes)?;
        // A node only gets tokens for its own pods.
        let info = Self::admission_info(call, &call.info.name);
        let attributes = self.attributes(call, &info, Operation::Create, None);
        self.admission.check(&attributes, &request)?;
        let request = self.admission.review(&attributes, request).await?;
        let answer =
            self.authenticator.request_token(&call.info.namespace, &call.info.name, request)?;
        view::value(call, StatusCode::CREATED, &answer)
    }
}

/// The options of a stream as the object that webhooks review, such as `PodExecOptions`.
fn connect_options(call: &Call, query: &str) -> Value {
    let subresource = call.resource.subresource(&call.info.subresource);
    let mut options = json!({"kind": subresource.map(|one| one.kind), "apiVersion": "v1"});
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        match &*key {
            "stdin" | "stdout" | "stderr" | "tty" if truthy(&value) => options.put(&[&key], true),
            "container" => options.put(&[&key], &*value),
            "command" | "ports" => {
                let value = match value.parse::<u16>() {
                    Ok(port) if key == "ports" => json!(port),
                    _ => json!(value),
                };
                let list = options.place(&[&key]);
                if !list.is_array() {
                    *list = json!([]);
                }
                if let Some(list) = list.as_array_mut() {
                    list.push(value);
                }
            }
            _ => {}
        }
    }
    if call.info.subresource == "proxy" {
        options.put(&["path"], format!("/{}", call.info.rest));
    }
    options
}

/// The response to a create without a resulting object, as upstream.
pub(super) fn created() -> Value {
    let mut status = delete::success(Value::Null);
    status.put(&["code"], json!(201));
    status
}

/// Assigns a pod to its node.
fn plan_bind(call: &Call, old: &Value, binding: &Value, at: &str) -> Result<Value, ApiError> {
    let name = call.info.name.as_str();
    let refuse = |why: String| ApiError::conflict("", "pods/binding", name, &why);
    let target = binding.get("target").unwrap_or(&Value::Null);
    if let Some(kind) = target.get("kind").and_then(Value::as_str)
        && !matches!(kind, "" | "Node" | "Minion")
    {
        return Err(invalid_binding(
            name,
            "target.kind",
            FieldReason::NotSupported,
            json!(kind),
            "supported values: \"Node\", \"<empty>\"",
        ));
    }
    let node = target.get("name").and_then(Value::as_str).unwrap_or_default();
    if node.is_empty() {
        return Err(invalid_binding(name, "target.name", FieldReason::Required, Value::Null, ""));
    }
    check_uid(call, name, object::meta(binding, "uid"), object::meta(old, "uid"))?;
    if object::is_deleting(old) {
        return Err(refuse(format!("pod {name} is being deleted, cannot be assigned to a host")));
    }
    if let Some(taken) = old["spec"]["nodeName"].as_str().filter(|node| !node.is_empty()) {
        return Err(refuse(format!("pod {name} is already assigned to node {taken:?}")));
    }
    if old["spec"]["schedulingGates"].as_array().is_some_and(|gates| !gates.is_empty()) {
        return Err(refuse(format!("pod {name} has non-empty .spec.schedulingGates")));
    }
    let mut new = old.clone();
    let metadata = object::meta_mut(&mut new)?;
    metadata.insert("resourceVersion".into(), json!(object::meta(binding, "resourceVersion")));
    if let Some(annotations) = binding["metadata"]["annotations"].as_object() {
        let own = metadata.entry("annotations").or_insert_with(|| json!({}));
        if let Some(own) = own.as_object_mut() {
            own.extend(annotations.clone());
        }
    }
    new.put(&["spec", "nodeName"], json!(node));
    // Room was made for the pod; whoever still looks at it would be misled.
    if let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) {
        status.remove("nominatedNodeName");
    }
    let condition = json!({
        "type": "PodScheduled", "status": "True", "lastTransitionTime": at,
        "observedGeneration": old["metadata"]["generation"],
    });
    conditions::set_last(conditions::of_mut(new.place(&["status"])), condition);
    Ok(new)
}

fn invalid_binding(
    name: &str,
    field: &str,
    reason: FieldReason,
    value: Value,
    detail: &str,
) -> ApiError {
    let error = FieldError { field: field.to_owned(), reason, value, detail: detail.to_owned() };
    ApiError::invalid("", "Binding", name, vec![error])
}
