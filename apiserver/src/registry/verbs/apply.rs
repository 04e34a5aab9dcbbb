//! Implements server-side apply. The client sends a PATCH that contains only the fields that it
//! wants to manage. The merge rules are in [`skiff_api::managed`].
//!
//! Unlike in Kubernetes, a body may omit the object's name, even if the object is new. The name is
//! then taken from the URL.

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};
use skiff_api::catalogue::{Part, ScalePaths};
use skiff_api::managed::{self as rules, FieldTypes, KUBECTL, Managers, OnConflict};
use skiff_api::meta;
use skiff_api::untyped::Place as _;

use super::create::set_namespace;
use super::update::object_part_written_by_request;
use crate::error::ApiError;
use crate::registry::body::{self, BodySource};
use crate::registry::decode::{SCALE, check_name_matches_path};
use crate::registry::managed::{self, FieldWriter};
use crate::registry::{ObjectRegistry, ResourceCall, WriteReply, takeover};
use crate::stored::{object, scale};

/// The maximum number of attempts to apply an object, if other clients keep deleting and creating
/// it at the same time.
const MAX_ATTEMPTS: usize = 4;

/// The partial object that a client sends in a server-side apply.
pub(crate) struct ApplyConfiguration {
    /// The partial object of the server-side apply, exactly as the client sent it.
    sent: Value,
    /// The client's partial object, converted to the kind's stored API version. Fields that belong
    /// to other subresources are removed.
    stored: Value,
    types: FieldTypes,
    writer: FieldWriter,
    on_conflict: OnConflict,
}

impl ObjectRegistry {
    /// Handles a server-side apply, which is a PATCH with the media type
    /// `application/apply-patch+yaml`. Creates the object if it does not exist.
    pub(crate) async fn apply(
        &self,
        call: &ResourceCall,
        bytes: &Bytes,
    ) -> Result<WriteReply, ApiError> {
        let mut warnings = Vec::new();
        // Read the configuration, which contains the fields that this client wants to manage.
        let sent = parse_configuration(call, bytes, &mut warnings)?;
        let config = ApplyConfiguration::new(call, sent)?;
        let name = call.info.name.as_str();
        let part = object_part_written_by_request(call);
        let key = call.store_key(name);
        for _ in 0..MAX_ATTEMPTS {
            // Create the object if it is missing.
            if part == Part::Main && self.is_object_missing(&key).await? {
                match self.create_from_configuration(call, &config).await {
                    Err(error) if error.reason == "AlreadyExists" => {}
                    created => {
                        let code = StatusCode::CREATED;
                        return created.map(|bytes| WriteReply { code, bytes, warnings });
                    }
                }
            }
            // Otherwise, merge the configuration into the stored object. Start again if the object
            // has been deleted in the meantime.
            let merge = |old: &Value, _: &_| {
                config.apply_to(call, &takeover::merge_base_for_apply(call, old, &config.stored))
            };
            match self.replace(call, name, part, merge).await {
                Err(error)
                    if part == Part::Main
                        && error.code == StatusCode::NOT_FOUND
                        && self.latest_snapshot().await?.get(&key).is_none() => {}
                written => {
                    let code = StatusCode::OK;
                    return written.map(|bytes| WriteReply { code, bytes, warnings });
                }
            }
        }
        Err(call.object_modified_error(name))
    }

    async fn create_from_configuration(
        &self,
        call: &ResourceCall,
        config: &ApplyConfiguration,
    ) -> Result<Bytes, ApiError> {
        self.authorize_create(call).await?;
        // A `resourceVersion` or a `uid` means that the client expects the object to exist already.
        let has = |field| !object::meta(&config.stored, field).is_empty();
        if has("resourceVersion") || has("uid") {
            return Err(call.object_modified_error(&call.info.name));
        }
        let mut managers = Managers::default();
        let mut object = managers
            .apply(
                &json!({}),
                &config.stored,
                config.types.object(),
                &config.writer.as_ref(),
                config.on_conflict,
            )
            .map_err(|conflicts| managed::field_manager_conflict_error(&conflicts))?;
        normalize_merged_object(call, &mut object)?;
        self.create_object(call, object, Some(managers)).await
    }
}

impl ApplyConfiguration {
    /// Validates `sent`, the partial object in the body of a server-side apply. Then converts it to
    /// the kind's stored API version.
    pub(crate) fn new(call: &ResourceCall, sent: Value) -> Result<Self, ApiError> {
        let types = call.stored.behaviour.field_types();
        let types = types.ok_or_else(ApiError::no_such_resource)?;
        let wanted = meta::Gvk {
            group: call.resource.group,
            version: call.resource.version,
            kind: call.resource.kind,
        };
        check_group_version_kind(&sent, wanted)?;
        if sent.pointer("/metadata/managedFields").is_some_and(|list| !list.is_null()) {
            return Err(ApiError::bad_request("metadata.managedFields must be nil"));
        }
        let mut stored = sent.clone();
        if let Some(legacy) = call.resource.legacy {
            (legacy.to_current)(&mut stored);
            stored.put(&["apiVersion"], json!(call.stored.api_version()));
            stored.put(&["kind"], json!(call.stored.kind));
        }
        rules::check(&stored, types.object())
            .map_err(|why| schema_mismatch_error(call, wanted, &why.to_string()))?;
        if object::meta(&stored, "name").is_empty() {
            stored.put(&["metadata", "name"], call.info.name.as_str());
        }
        check_name_matches_path(call, &stored)?;
        set_namespace(call, &mut stored)?;
        call.stored.behaviour.restrict(&mut stored, object_part_written_by_request(call));
        let on_conflict =
            if call.options.force == Some(true) { OnConflict::Force } else { OnConflict::Fail };
        Ok(Self { sent, stored, types, writer: FieldWriter::for_request(call), on_conflict })
    }

    /// Parses a server-side apply to the `scale` subresource. The Scale in the body is turned into
    /// a partial object of the scaled workload, such as a Deployment with only `spec.replicas`.
    pub(crate) fn from_scale(
        call: &ResourceCall,
        paths: &ScalePaths,
        bytes: &Bytes,
        warnings: &mut Vec<String>,
    ) -> Result<Self, ApiError> {
        let sent = parse_configuration(call, bytes, warnings)?;
        let wanted = meta::Gvk { group: "autoscaling", version: "v1", kind: "Scale" };
        check_group_version_kind(&sent, wanted)?;
        let shape = SCALE.field_schema().ok_or_else(ApiError::no_such_resource)?;
        rules::check(&sent, shape)
            .map_err(|why| schema_mismatch_error(call, wanted, &why.to_string()))?;
        let mut config = json!({
            "apiVersion": call.resource.api_version(),
            "kind": call.resource.kind,
            "metadata": {},
        });
        for field in ["name", "namespace", "uid", "resourceVersion", "managedFields"] {
            if let Some(value) = sent.get("metadata").and_then(|metadata| metadata.get(field)) {
                config.put(&["metadata", field], value.clone());
            }
        }
        if let Some(replicas) = sent.pointer("/spec/replicas") {
            scale::set_at_pointer(&mut config, paths.spec_replicas, replicas.clone())?;
        }
        Self::new(call, config)
    }

    /// Merges the configuration into a stored object. The returned object includes the updated
    /// `managedFields`.
    pub(crate) fn apply_to(&self, call: &ResourceCall, old: &Value) -> Result<Value, ApiError> {
        let mut live = old.clone();
        let before = managed::take_managed_fields(&mut live);
        let mut managers = before.as_ref().and_then(Managers::parse).unwrap_or_default();
        let writer = self.writer.as_ref();
        let mut apply = |on_conflict| {
            managers.apply(&live, &self.stored, self.types.object(), &writer, on_conflict)
        };
        let by_kubectl = writer.manager == KUBECTL;
        let applied = match apply(self.on_conflict) {
            Err(conflicts) if by_kubectl => {
                let read = |applied| Self::read_last_applied(call, applied);
                let remaining =
                    rules::allowed_conflicts(conflicts, &live, self.types.object(), read);
                if remaining.is_empty() { apply(OnConflict::Force) } else { Err(remaining) }
            }
            applied => applied,
        };
        let mut object =
            applied.map_err(|conflicts| managed::field_manager_conflict_error(&conflicts))?;
        if by_kubectl && writer.subresource.is_empty() {
            rules::sync_last_applied(&mut object, &self.sent);
        }
        normalize_merged_object(call, &mut object)?;
        managed::set_managed_fields(&mut object, managers)?;
        Ok(object)
    }

    /// Client-side apply saves an object in the annotation `last-applied-configuration`. This
    /// function converts that object to the kind's stored API version. It returns `None` if the
    /// saved object has a different API version than the current request.
    fn read_last_applied(call: &ResourceCall, mut applied: Value) -> Option<Value> {
        if applied.get("apiVersion")?.as_str()? != call.resource.api_version() {
            return None;
        }
        if let Some(legacy) = call.resource.legacy {
            (legacy.to_current)(&mut applied);
        }
        Some(applied)
    }
}

/// Parses the body of a server-side apply, which may be YAML or JSON.
fn parse_configuration(
    call: &ResourceCall,
    bytes: &Bytes,
    warnings: &mut Vec<String>,
) -> Result<Value, ApiError> {
    let is_json = bytes.trim_ascii_start().starts_with(b"{");
    let yaml_error = |why: &str| ApiError::bad_request(format!("error decoding YAML: {why}"));
    // A text that begins like JSON may still be YAML in flow style.
    let (value, source) = match is_json.then(|| body::parse_json(bytes)) {
        Some(Ok(value)) => (value, BodySource::Json { text: bytes, may_repeat_keys: true }),
        _ => {
            let document = body::parse_yaml(bytes).map_err(|error| yaml_error(&error.message))?;
            (document.value, BodySource::Yaml(document.duplicates))
        }
    };
    if !value.is_object() {
        return Err(yaml_error("the configuration is not an object"));
    }
    let validation = call.options.field_validation.0;
    // Server-side apply always rejects unknown fields, so only duplicate fields are checked here.
    body::apply_field_validation(validation, || source.find_field_problems(&[]), warnings)
        .map_err(|why| ApiError::bad_request(format!("error strict decoding YAML: {why}")))?;
    Ok(value)
}

/// Normalizes the result of a merge according to the type of its kind.
fn normalize_merged_object(call: &ResourceCall, object: &mut Value) -> Result<(), ApiError> {
    call.stored
        .behaviour
        .normalize(object)
        .map(drop)
        .map_err(|error| ApiError::bad_request(error.to_string()))
}

fn check_group_version_kind(sent: &Value, wanted: meta::Gvk<'_>) -> Result<(), ApiError> {
    let gvk = meta::gvk(sent);
    if gvk == Some(wanted) {
        return Ok(());
    }
    let shown = gvk.map_or_else(|| "/, Kind=".to_owned(), format_gvk);
    Err(ApiError::bad_request(format!("invalid object type: {shown}")))
}

/// Builds the error for a configuration that does not match the schema of its kind. The status is
/// 500, as in Kubernetes, although the client caused the error.
fn schema_mismatch_error(call: &ResourceCall, kind: meta::Gvk<'_>, why: &str) -> ApiError {
    let namespace = &call.info.namespace;
    let name = &call.info.name;
    let kind = format_gvk(kind);
    let message =
        format!("failed to create typed patch object ({namespace}/{name}; {kind}): {why}");
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "", message)
}

/// Formats a group, version and kind as Kubernetes does, for example `apps/v1, Kind=Deployment` or
/// `/v1, Kind=Pod`.
fn format_gvk(gvk: meta::Gvk<'_>) -> String {
    format!("{}/{}, Kind={}", gvk.group, gvk.version, gvk.kind)
}
