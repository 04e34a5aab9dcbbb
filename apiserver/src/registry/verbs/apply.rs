//! Server-side apply: a PATCH with the fields that its writer manages. The merge
//! rules are in [`skiff_api::managed`].
//!
//! Unlike in Kubernetes, a body without a name takes it from the URL, also for a new object.

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};
use skiff_api::catalogue::{Part, ScalePaths};
use skiff_api::managed::{self as rules, FieldTypes, KUBECTL, Managers};
use skiff_api::meta;
use skiff_api::untyped::Place as _;

use super::create::set_namespace;
use super::update::part_of;
use crate::error::ApiError;
use crate::registry::body::{self, Source};
use crate::registry::decode::{SCALE, check_name};
use crate::registry::managed::{self, FieldWriter};
use crate::registry::{Call, Registry, Reply, takeover};
use crate::stored::{object, scale};

/// Attempts to create or update an object that others delete and create meanwhile.
const ATTEMPTS: usize = 4;

pub(crate) struct Configuration {
    /// The configuration as sent.
    sent: Value,
    /// The configuration in the stored version, without fields that belong to other
    /// subresources.
    stored: Value,
    types: FieldTypes,
    writer: FieldWriter,
    force: bool,
}

impl Registry {
    /// PATCH with `application/apply-patch+yaml`. Creates a missing object.
    pub(crate) async fn apply(&self, call: &Call, bytes: &Bytes) -> Result<Reply, ApiError> {
        let mut warnings = Vec::new();
        // Read the configuration: the fields that this writer has an opinion on.
        let sent = read(call, bytes, &mut warnings)?;
        let config = Configuration::new(call, sent)?;
        let name = call.info.name.as_str();
        let part = part_of(call);
        let key = call.key(name);
        for _ in 0..ATTEMPTS {
            // Create the object if it is missing.
            if part == Part::Main && self.is_missing(&key).await? {
                match self.create_applied(call, &config).await {
                    Err(taken) if taken.reason == "AlreadyExists" => {}
                    made => {
                        let code = StatusCode::CREATED;
                        return made.map(|bytes| Reply { code, bytes, warnings });
                    }
                }
            }
            // Otherwise merge the configuration into it. Start again if it is gone meanwhile.
            let merge = |old: &Value, _: &_| {
                config.apply_to(call, &takeover::base_of_apply(call, old, &config.stored))
            };
            match self.replace(call, name, part, merge).await {
                Err(gone)
                    if part == Part::Main
                        && gone.code == StatusCode::NOT_FOUND
                        && self.latest().await?.get(&key).is_none() => {}
                written => {
                    let code = StatusCode::OK;
                    return written.map(|bytes| Reply { code, bytes, warnings });
                }
            }
        }
        Err(call.modified(name))
    }

    async fn create_applied(&self, call: &Call, config: &Configuration) -> Result<Bytes, ApiError> {
        self.require_create(call).await?;
        // Either field means that the client expects an existing object.
        let has = |field| !object::meta(&config.stored, field).is_empty();
        if has("resourceVersion") || has("uid") {
            return Err(call.modified(&call.info.name));
        }
        let mut managers = Managers::default();
        let mut object = managers
            .apply(
                &json!({}),
                &config.stored,
                config.types.object(),
                &config.writer.as_ref(),
                config.force,
            )
            .map_err(|conflicts| managed::conflict(&conflicts))?;
        decode(call, &mut object)?;
        self.create_object(call, object, Some(managers)).await
    }
}

impl Configuration {
    /// Validates a configuration for the object that the call names.
    pub(crate) fn new(call: &Call, sent: Value) -> Result<Self, ApiError> {
        let types = call.stored.behaviour.field_types();
        let types = types.ok_or_else(ApiError::no_such_resource)?;
        let wanted = meta::Gvk {
            group: call.resource.group,
            version: call.resource.version,
            kind: call.resource.kind,
        };
        expect_type(&sent, wanted)?;
        if sent.pointer("/metadata/managedFields").is_some_and(|list| !list.is_null()) {
            return Err(ApiError::bad_request("metadata.managedFields must be nil"));
        }
        let mut stored = sent.clone();
        if let Some(legacy) = call.resource.legacy {
            (legacy.to_current)(&mut stored);
            stored.put(&["apiVersion"], json!(call.stored.api_version()));
            stored.put(&["kind"], json!(call.stored.kind));
        }
        rules::check(&stored, types.object()).map_err(|why| ill_typed(call, wanted, &why))?;
        if object::meta(&stored, "name").is_empty() {
            stored.put(&["metadata", "name"], call.info.name.as_str());
        }
        check_name(call, &stored)?;
        set_namespace(call, &mut stored)?;
        call.stored.behaviour.restrict(&mut stored, part_of(call));
        let force = call.options.force.unwrap_or(false);
        Ok(Self { sent, stored, types, writer: FieldWriter::of(call), force })
    }

    /// Converts an applied Scale to a configuration of the scaled object.
    pub(crate) fn of_scale(
        call: &Call,
        paths: &ScalePaths,
        bytes: &Bytes,
        warnings: &mut Vec<String>,
    ) -> Result<Self, ApiError> {
        let sent = read(call, bytes, warnings)?;
        let wanted = meta::Gvk { group: "autoscaling", version: "v1", kind: "Scale" };
        expect_type(&sent, wanted)?;
        let shape = SCALE.shape().ok_or_else(ApiError::no_such_resource)?;
        rules::check(&sent, shape).map_err(|why| ill_typed(call, wanted, &why))?;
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
            scale::set(&mut config, paths.spec_replicas, replicas.clone())?;
        }
        Self::new(call, config)
    }

    /// Applies the configuration to a stored object. The result includes the new
    /// managers.
    pub(crate) fn apply_to(&self, call: &Call, old: &Value) -> Result<Value, ApiError> {
        let mut live = old.clone();
        let before = managed::take(&mut live);
        let mut managers = before.as_ref().and_then(Managers::parse).unwrap_or_default();
        let writer = self.writer.as_ref();
        let mut apply =
            |force| managers.apply(&live, &self.stored, self.types.object(), &writer, force);
        let by_kubectl = writer.manager == KUBECTL;
        let applied = match apply(self.force) {
            Err(conflicts) if by_kubectl => {
                let read = |applied| Self::read_last_applied(call, applied);
                let left = rules::allowed_conflicts(conflicts, &live, self.types.object(), read);
                if left.is_empty() { apply(true) } else { Err(left) }
            }
            applied => applied,
        };
        let mut object = applied.map_err(|conflicts| managed::conflict(&conflicts))?;
        if by_kubectl && writer.subresource.is_empty() {
            rules::sync_last_applied(&mut object, &self.sent);
        }
        decode(call, &mut object)?;
        managed::attach(&mut object, managers)?;
        Ok(object)
    }

    /// Converts the annotation of client-side apply to the stored version. `None` if it
    /// has another version than the call.
    fn read_last_applied(call: &Call, mut applied: Value) -> Option<Value> {
        if applied.get("apiVersion")?.as_str()? != call.resource.api_version() {
            return None;
        }
        if let Some(legacy) = call.resource.legacy {
            (legacy.to_current)(&mut applied);
        }
        Some(applied)
    }
}

/// Reads a configuration in YAML, which includes JSON.
fn read(call: &Call, bytes: &Bytes, warnings: &mut Vec<String>) -> Result<Value, ApiError> {
    let is_json = bytes.trim_ascii_start().starts_with(b"{");
    let refuse = |why: &str| ApiError::bad_request(format!("error decoding YAML: {why}"));
    // A text that begins like JSON may still be YAML in flow style.
    let (value, source) = match is_json.then(|| body::parse_json(bytes)) {
        Some(Ok(value)) => (value, Source::Json { text: bytes, may_repeat_keys: true }),
        _ => {
            let document = body::parse_yaml(bytes).map_err(|error| refuse(&error.message))?;
            (document.value, Source::Yaml(document.duplicates))
        }
    };
    if !value.is_object() {
        return Err(refuse("the configuration is not an object"));
    }
    let validation = call.options.field_validation.0;
    // Unknown fields are always refused, so only duplicates are left to report.
    body::check_problems(validation, || source.problems(&[]), warnings)
        .map_err(|why| ApiError::bad_request(format!("error strict decoding YAML: {why}")))?;
    Ok(value)
}

/// Normalizes the merged object as its type.
fn decode(call: &Call, object: &mut Value) -> Result<(), ApiError> {
    call.stored.behaviour.normalize(object).map(drop).map_err(ApiError::bad_request)
}

fn expect_type(sent: &Value, wanted: meta::Gvk<'_>) -> Result<(), ApiError> {
    let gvk = meta::gvk(sent);
    if gvk == Some(wanted) {
        return Ok(());
    }
    let shown = gvk.map_or_else(|| "/, Kind=".to_owned(), show);
    Err(ApiError::bad_request(format!("invalid object type: {shown}")))
}

/// A 500 as upstream, although the client caused it.
fn ill_typed(call: &Call, kind: meta::Gvk<'_>, why: &str) -> ApiError {
    let namespace = &call.info.namespace;
    let name = &call.info.name;
    let kind = show(kind);
    let message =
        format!("failed to create typed patch object ({namespace}/{name}; {kind}): {why}");
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "", message)
}

/// A kind in Go's format: `apps/v1, Kind=Deployment`, `/v1, Kind=Pod`.
fn show(gvk: meta::Gvk<'_>) -> String {
    format!("{}/{}, Kind={}", gvk.group, gvk.version, gvk.kind)
}
