//! Creates objects: POST to a collection.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::StatusCode;
use jiff::Timestamp;
use rand::Rng as _;
use serde_json::Value;
use skiff_api::custom::Kind;
use skiff_api::managed::Managers;
use skiff_api::validation::meta::finalizer_warnings;
use skiff_store::Revision;

use crate::admission::{Attributes, Operation, cel_policy};
use crate::allocate::Allocator;
use crate::error::ApiError;
use crate::extensions::crds;
use crate::registry::{Call, Registry, Reply, body, managed};
use crate::request::info::RequestInfo;
use crate::request::user::CONTROLLER_MANAGER;
use crate::stored::{Objects, object, workload};

/// Time that a refusal waits for the newest roles.
const CATCH_UP: Duration = Duration::from_millis(500);

/// Length of a generated suffix.
const SUFFIX: usize = 5;

/// Greatest length of `generateName`, so that the generated name is a valid label. A
/// longer one is cut.
const MAX_BASE: usize = 63 - SUFFIX;

impl Registry {
    /// POST to a collection.
    pub(crate) async fn create(&self, call: &Call, body: Body) -> Result<Reply, ApiError> {
        if !call.info.name.is_empty()
            || (call.resource.namespaced && call.info.namespace.is_empty())
        {
            return Err(ApiError::method_not_allowed());
        }
        let bytes = body::read(body).await?;
        let mut warnings = Vec::new();
        let object = self.decode_body(call, &bytes, &mut warnings)?;
        let bytes = match self.create_object(call, object, None).await {
            Ok(created) => created,
            Err(refused) => Box::pin(self.create_over_stand_in(call, &bytes, refused)).await?,
        };
        Ok(Reply { code: StatusCode::CREATED, bytes, warnings })
    }

    /// Creates a decoded object, for a POST, or for an update or apply of a missing
    /// object. `applied` are the field managers from an apply.
    pub(crate) async fn create_object(
        &self,
        call: &Call,
        mut object: Value,
        applied: Option<Managers>,
    ) -> Result<Bytes, ApiError> {
        let behaviour = call.stored.behaviour;
        let kind = custom_kind(call)?;
        let seen = self.store.revision();

        // Default: fill in what the client left out, and note the fields that it manages.
        let given = managed::take(&mut object);
        let unversioned = check_unversioned(call, &object);
        let mut name_base = set_metadata(call, &mut object)?;
        match &kind {
            Some(kind) if applied.is_some() => kind.default_applied(&mut object),
            _ => behaviour.default(&mut object),
        }
        let managers = applied.unwrap_or_else(|| managed::of_created(call, &object, given));

        // Mutate: admission may edit the object. Derived fields follow, since a pod's QoS
        // class depends on the requests that a LimitRange has added.
        let sent = object.clone();
        let info = self.mutate_new(call, &mut object, &sent, &mut name_base, seen).await?;
        behaviour.prepare_create(&mut object);
        if crds::is_definition(call.stored) {
            self.kinds.accept(&mut object, &object::timestamp(Timestamp::now()));
        }

        // Validate: the rules of the kind, and then admission, may refuse the final object.
        check_new(call, &self.admission.objects, &object, sent).and(unversioned)?;
        cel_policy::check_types(&self.kinds, call.stored, &mut object);
        let attributes = self.attributes(call, &info, Operation::Create, None);
        if Allocator::serves(call.stored) {
            managed::attach(&mut object, managers)?;
            return Box::pin(self.create_service(call, &attributes, object, name_base, seen)).await;
        }
        self.admit_new(&attributes, &object, seen).await?;

        // Commit: write it to the store, if its name is still free.
        if let Some(kind) = &kind {
            // The status was dropped, and readers expect its default.
            kind.default_stored(&mut object);
        }
        managed::attach(&mut object, managers)?;
        self.commit_new(call, &attributes, object, kind, name_base).await
    }

    /// Runs mutating admission. Returns the request as validating admission will see it,
    /// with the object's final name.
    async fn mutate_new(
        &self,
        call: &Call,
        object: &mut Value,
        sent: &Value,
        name_base: &mut Option<String>,
        seen: Revision,
    ) -> Result<RequestInfo, ApiError> {
        let mut info = Self::admission_info(call, object::meta(object, "name"));
        let attributes = Attributes {
            generated_name: name_base.is_some(),
            ..self.attributes(call, &info, Operation::Create, None)
        };
        let changed = match self.admission.mutate(&attributes, object).await {
            Err(refused) if self.is_outdated(&refused, seen).await? => {
                // A webhook would add its sidecar twice.
                object.clone_from(sent);
                self.admission.mutate(&attributes, object).await?
            }
            result => result?,
        };
        if changed {
            set_namespace(call, object)?;
            if object::meta(object, "name") != info.name {
                // A webhook has named the object.
                *name_base = None;
                object::meta(object, "name").clone_into(&mut info.name);
            }
            let base = object::meta(object, "generateName").to_owned();
            let is_new = name_base.as_ref().map_or(info.name.is_empty(), |old| *old != base);
            if is_new && !base.is_empty() {
                info.name = generated_name(&base);
                object::meta_mut(object)?.insert("name".into(), info.name.clone().into());
                *name_base = Some(base);
            }
            if name_base.is_some() {
                // A namespace has its name in a label, and webhooks have not seen the name.
                call.stored.behaviour.default(object);
            }
        }
        Ok(info)
    }

    /// Runs validating admission.
    pub(crate) async fn admit_new(
        &self,
        attributes: &Attributes<'_>,
        object: &Value,
        seen: Revision,
    ) -> Result<(), ApiError> {
        match self.admission.validate(attributes, object).await {
            Err(refused) if self.is_outdated(&refused, seen).await? => {
                self.admission.validate(attributes, object).await
            }
            result => result,
        }
    }

    /// Whether a refusal at revision `seen` may not hold in the newest state, with which
    /// this catches up. Another master may have created what was missing.
    async fn is_outdated(&self, refused: &ApiError, seen: Revision) -> Result<bool, ApiError> {
        if refused.by_webhook {
            return Ok(false);
        }
        let newest = self.latest().await?.revision();
        self.authorizer.policy_cache().catch_up(CATCH_UP).await;
        Ok(newest > seen)
    }
}

/// Validates a new object by the rules of its kind. `sent` is the object before admission.
fn check_new(call: &Call, objects: &Objects, object: &Value, sent: Value) -> Result<(), ApiError> {
    let is_controller = call.user.name == CONTROLLER_MANAGER;
    let mut errors = call.stored.behaviour.validate_create(object);
    // Controllers copy stored templates, and nodes mirror their static pods. Both may be older
    // than a rule, but that does not excuse the changes of a LimitRange or a webhook.
    if !errors.is_empty() && (is_controller || call.user.in_group("system:nodes")) {
        errors = call.stored.validate_derived(object);
        let is_replica = is_controller && call.stored.plural == "pods";
        if errors.is_empty() && is_replica && !workload::predates_validation(objects, object) {
            errors = call.stored.validate_mutations(object, sent);
        }
    }
    warn_of_finalizers(call, object, &Value::Null);
    call.resource.excuse(&mut errors);
    // An old version of its own type may have stricter rules than the stored kind.
    if errors.is_empty() && call.resource.legacy.is_some_and(|legacy| legacy.own_type) {
        let shown = object::view(call.resource, object.clone());
        errors = call.resource.behaviour.validate_create(&shown);
    }
    call.refuse_invalid(object, errors)
}

/// Warns if a custom object gains a finalizer that most built-in kinds would refuse.
pub(crate) fn warn_of_finalizers(call: &Call, object: &Value, old: &Value) {
    if call.stored.behaviour.custom().is_some() {
        for warning in finalizer_warnings(object, old) {
            call.recorder.warn(warning);
        }
    }
}

/// The call's kind as it is defined now, if it is a custom one. Refuses new objects while
/// the definition is being deleted.
pub(crate) fn custom_kind(call: &Call) -> Result<Option<Kind>, ApiError> {
    let kind = call.stored.behaviour.custom();
    if !kind.as_ref().is_some_and(|kind| kind.definition().terminating) {
        return Ok(kind);
    }
    let mut error = ApiError::method_not_allowed();
    "create not allowed while custom resource definition is terminating"
        .clone_into(&mut error.message);
    Err(error)
}

/// Refuses to store a copy that still has its revision. As upstream, a dry run passes, and 0 and
/// values that are no number count as unset.
fn check_unversioned(call: &Call, object: &Value) -> Result<(), ApiError> {
    match object::meta(object, "resourceVersion").parse::<u64>() {
        Ok(1..) if !call.options.dry_run => {
            Err(ApiError::bad_request("resourceVersion should not be set on objects to be created"))
        }
        _ => Ok(()),
    }
}

/// Sets the metadata that the server controls: namespace, uid, creation time and a
/// generated name. Returns `generateName` if it was used.
fn set_metadata(call: &Call, object: &mut Value) -> Result<Option<String>, ApiError> {
    set_namespace(call, object)?;
    let generate = object::meta(object, "generateName").to_owned();
    let metadata = object::meta_mut(object)?;
    for field in ["resourceVersion", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"]
    {
        metadata.remove(field);
    }
    metadata.insert("uid".into(), uuid::Uuid::new_v4().to_string().into());
    metadata.insert("creationTimestamp".into(), object::timestamp(Timestamp::now()).into());
    let unnamed = metadata.get("name").and_then(Value::as_str).is_none_or(str::is_empty);
    if unnamed && !generate.is_empty() {
        metadata.insert("name".into(), generated_name(&generate).into());
        return Ok(Some(generate));
    }
    Ok(None)
}

/// Sets the namespace of the path. A different one in the object is an error.
pub(crate) fn set_namespace(call: &Call, object: &mut Value) -> Result<(), ApiError> {
    let metadata = object::meta_mut(object)?;
    if !call.resource.namespaced {
        metadata.remove("namespace");
        return Ok(());
    }
    match metadata.get("namespace").and_then(Value::as_str) {
        None | Some("") => {
            metadata.insert("namespace".into(), call.info.namespace.clone().into());
            Ok(())
        }
        Some(namespace) if namespace == call.info.namespace => Ok(()),
        Some(_) => Err(ApiError::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        )),
    }
}

/// Appends five random characters, without vowels so that they form no words.
pub(crate) fn generated_name(base: &str) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let mut name = base[..base.floor_char_boundary(MAX_BASE)].to_owned();
    let mut random = rand::rng();
    name.extend((0..SUFFIX).map(|_| char::from(ALPHABET[random.random_range(0..ALPHABET.len())])));
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_are_valid_labels() {
        assert_eq!(generated_name("web-").len(), 9);
        assert!(generated_name("web-").starts_with("web-"));
        assert_eq!(generated_name(&"x".repeat(80)).len(), 63);
        assert_ne!(generated_name("a"), generated_name("a"));
    }
}
