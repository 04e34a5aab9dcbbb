//! Serves subresources, such as `status`, `token`, and the streams to agents (`log`, `exec` and
//! others). The subresources `binding`, `eviction` and `scale` have their own files.

pub(crate) mod binding;
pub(crate) mod connect_options;
pub(crate) mod eviction;
pub(crate) mod scale;

use axum::body::Body;
use http::{Request, Response, StatusCode};
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::verbs::delete;
use super::verbs::update::check_uid;
use super::{ObjectRegistry, ResourceCall, body, decode, managed, view};
use crate::admission::Operation;
use crate::error::{ApiError, invalid_field};
use crate::stored::object;

impl ObjectRegistry {
    pub(super) async fn serve_subresource(
        &self,
        call: ResourceCall,
        parts: http::request::Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let name = call.info.subresource.as_str();
        let subresource = call.resource.subresource(name).ok_or_else(ApiError::no_such_resource)?;
        let is_stream = matches!(name, "log" | "exec" | "attach" | "portforward" | "proxy");
        // The API has no verb for the HTTP method OPTIONS, but the server behind a `proxy`
        // subresource may support it.
        let is_proxied_options = name == "proxy" && call.info.verb == "options";
        if !subresource.verbs.contains(&call.info.verb) && !is_proxied_options {
            return Err(ApiError::method_not_allowed());
        }
        if !is_stream {
            super::verbs::patch::check_patch_media_type(&call)?;
            call.options
                .validate_for_write(call.info.verb, managed::is_server_side_apply(&call))?;
        }
        match (name, call.info.verb) {
            _ if is_stream => Box::pin(self.serve_stream(call, parts, body)).await,
            ("scale", _) => self.serve_scale(&call, body).await,
            ("binding", _) => self.bind_pod(&call, body).await,
            ("eviction", _) => Box::pin(self.evict_pod(&call, body)).await,
            ("token", _) => self.create_token(&call, body).await,
            (_, "get") => self.get(&call).await,
            (_, "update") => view::response_to_write(&call, self.update(&call, body).await?).await,
            (_, "patch") => view::response_to_write(&call, self.patch(&call, body).await?).await,
            _ => Err(ApiError::method_not_allowed()),
        }
    }

    /// Serves a streaming subresource (`log`, `exec`, `attach`, `portforward` or `proxy`). First,
    /// admission checks the request, unless it is for `log`. Then the client is connected to the
    /// pod, node or Service.
    async fn serve_stream(
        &self,
        call: ResourceCall,
        mut parts: http::request::Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        // In a `proxy` request, the name has the form `[scheme:]name[:port]`.
        let name = match call.info.name.split(':').collect::<Vec<_>>().as_slice() {
            [_, name, _] | [name, _] | [name] if call.info.subresource == "proxy" => {
                (*name).to_owned()
            }
            _ => call.info.name.clone(),
        };
        let entry = self
            .latest_snapshot()
            .await?
            .get(&call.store_key(&name))
            .ok_or_else(|| call.not_found(&name))?;
        let object = object::decode_entry(&entry)?;
        if call.info.subresource != "log" {
            if call.options.dry_run {
                return Err(ApiError::bad_request("dryRun is not supported"));
            }
            let info = Self::request_info_for_admission(&call, &name);
            let attributes = self.admission_attributes(&call, &info, Operation::Connect, None);
            let options =
                connect_options::options_from_request(&call, parts.uri.query().unwrap_or_default());
            let options = self.admission.review(&attributes, options).await?;
            if call.info.subresource != "proxy" {
                let uri =
                    format!("{}?{}", parts.uri.path(), connect_options::options_to_query(&options));
                parts.uri =
                    uri.parse().map_err(|_| ApiError::bad_request("the query is too long"))?;
            } else if attributes.may_forward_ports() {
                parts.extensions.insert(crate::stream::MayForwardPorts);
            }
        }
        self.streams.connect(&call.info, &object, Request::from_parts(parts, body)).await
    }

    /// Runs admission webhooks on an object that a client sends but that is not stored, such as a
    /// Binding. Returns the object with the webhooks' changes.
    pub(super) async fn run_webhooks_on_unstored_object(
        &self,
        call: &ResourceCall,
        object: Value,
    ) -> Result<Value, ApiError> {
        let info = Self::request_info_for_admission(call, &call.info.name);
        let attributes = self.admission_attributes(call, &info, Operation::Create, None);
        self.admission.review(&attributes, object).await
    }

    /// Handles a POST of a TokenRequest, which issues a token for a ServiceAccount.
    async fn create_token(
        &self,
        call: &ResourceCall,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let bytes = body::read(body).await?;
        let mut request = decode::TOKEN_REQUEST.parse_request_body(call, &bytes)?;
        let name = call.info.name.as_str();
        let given = object::meta(&request, "name");
        if !given.is_empty() && given != name {
            let why = "must match the service account name if specified";
            let errors = vec![invalid_field("metadata.name", given.into(), why)];
            return Err(ApiError::invalid("authentication.k8s.io", "TokenRequest", name, errors));
        }
        // Read the ServiceAccount from an up-to-date snapshot of the store. A ServiceAccount or pod
        // may just have been written through another master. This read ensures that this master
        // knows that object too.
        let account = self.latest_snapshot().await?.get(&call.store_key(name));
        let account = object::decode_entry(&*account.ok_or_else(|| call.not_found(name))?)?;
        check_uid(call, name, object::meta(&request, "uid"), object::meta(&account, "uid"))?;
        // Admission checks that a node requests tokens only for the pods that run on that node.
        let info = Self::request_info_for_admission(call, &call.info.name);
        let attributes = self.admission_attributes(call, &info, Operation::Create, None);
        self.admission.check(&attributes, &request)?;
        request.put(&["metadata", "name"], name);
        self.authenticator.set_token_request_defaults(&mut request)?;
        let request = self.admission.review(&attributes, request).await?;
        let response =
            self.authenticator.request_token(&call.info.namespace, &call.info.name, request)?;
        view::response_in_requested_encoding(call, StatusCode::CREATED, &response)
    }
}

/// Returns a `Status` object with code 201. Some create requests, such as a binding, store no new
/// object that they could return. They respond with this `Status` instead, as in Kubernetes.
pub(super) fn http_201_status_object() -> Value {
    let mut status = delete::success_status(Value::Null);
    status.put(&["code"], json!(201));
    status
}
