//! Creates objects, which clients request with a POST to a collection.
//!
//! A client usually sends only the fields that it cares about, and these fields may be wrong. But
//! controllers and agents rely on stored objects that are complete and valid. So each new object
//! passes four steps in `create_object`:
//!
//! 1. Default: the server sets metadata such as the UID, and fills in omitted fields.
//! 2. Mutate: admission plug-ins, policies and webhooks may change the object.
//! 3. Validate: the rules of the kind, and then admission, may reject the object.
//! 4. Commit: the object is written to the store. `create_commit.rs` implements this step.
//!
//! A client may send the prefix `generateName` instead of a name. The server then appends random
//! characters to this prefix.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::StatusCode;
use jiff::Timestamp;
use rand::RngExt as _;
use serde_json::Value;
use skiff_api::catalogue::FieldError;
use skiff_api::custom::Kind;
use skiff_api::managed::Managers;
use skiff_api::validation::meta::finalizer_warnings;
use skiff_store::Revision;

use crate::admission::{Attributes, Operation, cel_policy};
use crate::error::ApiError;
use crate::extensions::crds;
use crate::registry::{ObjectRegistry, ResourceCall, WriteReply, body, managed};
use crate::request::info::RequestInfo;
use crate::request::user::CONTROLLER_MANAGER;
use crate::stored::{Objects, object, workload};

/// Admission may reject an object only because the cache of RBAC roles is stale. So after a
/// rejection, the request waits at most this long for that cache to catch up. Then admission may
/// run again.
const ROLE_CACHE_TIMEOUT: Duration = Duration::from_millis(500);

/// The number of random characters at the end of a generated name.
const NAME_SUFFIX_LENGTH: usize = 5;

/// A `generateName` prefix is cut to this length, so that the generated name fits into the 63
/// characters of a DNS label.
const MAX_NAME_PREFIX_LENGTH: usize = 63 - NAME_SUFFIX_LENGTH;

impl ObjectRegistry {
    /// Serves a POST to a collection: decodes the object in the body, and creates that object.
    pub(crate) async fn create(
        &self,
        call: &ResourceCall,
        body: Body,
    ) -> Result<WriteReply, ApiError> {
        // The path must refer to a collection. If the kind is namespaced, the path must also
        // specify the namespace.
        let has_name = !call.info.name.is_empty();
        let lacks_namespace = call.resource.namespaced && call.info.namespace.is_empty();
        if has_name || lacks_namespace {
            return Err(ApiError::method_not_allowed());
        }

        let body_bytes = body::read(body).await?;
        let mut warnings = Vec::new();
        let object = self.decode_body(call, &body_bytes, &mut warnings)?;

        let stored_bytes = match self.create_object(call, object, None).await {
            Ok(stored_bytes) => stored_bytes,
            // The name may be taken by a CRD or APIService that Skiff has preinstalled. In that
            // case, the new object may replace the preinstalled object. All other errors are
            // returned unchanged.
            Err(error) => {
                Box::pin(self.replace_preinstalled_object_on_create(call, &body_bytes, error))
                    .await?
            }
        };
        Ok(WriteReply { code: StatusCode::CREATED, bytes: stored_bytes, warnings })
    }

    /// Creates a decoded object, and returns the bytes that were stored.
    ///
    /// A POST uses this function. An update or a server-side apply uses it too, if the object does
    /// not exist yet. Only a server-side apply passes `applied_managers`, which are the field
    /// managers that it has computed.
    pub(crate) async fn create_object(
        &self,
        call: &ResourceCall,
        mut object: Value,
        applied_managers: Option<Managers>,
    ) -> Result<Bytes, ApiError> {
        let custom_kind = current_custom_kind(call)?;
        let start_revision = self.store.revision();

        // Step 1 (default): fill in the fields that the client omitted, and record which fields the
        // client manages.
        //
        // The `resourceVersion` must be checked before `set_server_metadata` removes it. An error
        // from that check is reported only after validation.
        let sent_managed_fields = managed::take_managed_fields(&mut object);
        let resource_version_check = check_no_resource_version(call, &object);
        let mut name_prefix = set_server_metadata(call, &mut object)?;
        let is_apply = applied_managers.is_some();
        fill_in_defaults(call, custom_kind.as_ref(), is_apply, &mut object);
        let managers = applied_managers
            .unwrap_or_else(|| managed::managers_of_new_object(call, &object, sent_managed_fields));

        // Step 2 (mutate): admission may change the object. Only then does the server compute the
        // fields that depend on other fields. For example, a pod's QoS class depends on the
        // resource requests that a LimitRange adds.
        let unmutated = object.clone();
        let info = self
            .run_mutating_admission(call, &mut object, &unmutated, &mut name_prefix, start_revision)
            .await?;
        call.stored.behaviour.prepare_create(&mut object);
        self.set_status_if_crd(call, &mut object);

        // Step 3 (validate): the rules of the kind, and then admission, may reject the final
        // object.
        validate_new_object(call, &self.admission.objects, &object, unmutated)?;
        resource_version_check?;
        cel_policy::add_type_check_status(&self.kinds, call.stored, &mut object);
        let attributes = self.admission_attributes(call, &info, Operation::Create, None);
        if self.allocator_of(call.stored).is_some() {
            // Objects of this kind reserve values such as IP addresses, and validating admission
            // must see these values. So the remaining steps run together with the allocation.
            managed::set_managed_fields(&mut object, managers)?;
            let creation =
                self.allocate_and_commit(call, &attributes, object, name_prefix, start_revision);
            return Box::pin(creation).await;
        }
        self.run_validating_admission(&attributes, &object, start_revision).await?;

        // Step 4 (commit): write the object to the store, unless its name is already taken.
        if let Some(kind) = &custom_kind {
            // Apply the CRD's defaults again. The server has removed any `status` that the client
            // sent, but clients that read the custom resource expect the default `status` from the
            // schema.
            kind.default_stored(&mut object);
        }
        managed::set_managed_fields(&mut object, managers)?;
        self.commit_new_object(call, &attributes, object, custom_kind, name_prefix).await
    }

    /// If the new object is a CRD, sets the accepted names and the conditions in its status.
    fn set_status_if_crd(&self, call: &ResourceCall, object: &mut Value) {
        if crds::is_crd_resource(call.stored) {
            self.kinds.set_crd_status(object, &object::timestamp(Timestamp::now()));
        }
    }

    /// Runs mutating admission on a new object. Returns the request as validating admission will
    /// see it, which includes the object's final name.
    ///
    /// `unmutated` is a copy of the object before admission. If the name was generated,
    /// `name_prefix` is its prefix. `name_prefix` is updated if a webhook changes the name or the
    /// prefix.
    async fn run_mutating_admission(
        &self,
        call: &ResourceCall,
        object: &mut Value,
        unmutated: &Value,
        name_prefix: &mut Option<String>,
        start_revision: Revision,
    ) -> Result<RequestInfo, ApiError> {
        let mut info = Self::request_info_for_admission(call, object::meta(object, "name"));
        let attributes = Attributes {
            generated_name: name_prefix.is_some(),
            ..self.admission_attributes(call, &info, Operation::Create, None)
        };

        let changed_by_webhook = match self.admission.mutate(&attributes, object).await {
            Ok(changed) => changed,
            Err(rejection) => {
                if !self.should_retry_admission(&rejection, start_revision).await? {
                    return Err(rejection);
                }
                // Start again from the original object. Otherwise a webhook that adds a sidecar
                // container would add the sidecar twice.
                object.clone_from(unmutated);
                self.admission.mutate(&attributes, object).await?
            }
        };

        // A webhook can change any field, including the namespace and the name.
        if changed_by_webhook {
            set_namespace(call, object)?;
            update_name_after_webhook(call, object, &mut info, name_prefix)?;
        }
        Ok(info)
    }

    /// Runs validating admission on a new object. If a rejection may be based on outdated data,
    /// admission runs a second time.
    pub(crate) async fn run_validating_admission(
        &self,
        attributes: &Attributes<'_>,
        object: &Value,
        start_revision: Revision,
    ) -> Result<(), ApiError> {
        let Err(rejection) = self.admission.validate(attributes, object).await else {
            return Ok(());
        };
        if !self.should_retry_admission(&rejection, start_revision).await? {
            return Err(rejection);
        }
        self.admission.validate(attributes, object).await
    }

    /// Catches up with the store after a rejection, and returns whether admission should run again.
    ///
    /// Admission reads this master's copy of the store, which may lag behind. For example, another
    /// master may just have created the namespace that seemed to be missing. So admission runs
    /// again if the store has changed since `start_revision`. A rejection by a webhook is final.
    async fn should_retry_admission(
        &self,
        rejection: &ApiError,
        start_revision: Revision,
    ) -> Result<bool, ApiError> {
        if rejection.by_webhook {
            return Ok(false);
        }
        let newest_revision = self.latest_snapshot().await?.revision();
        self.authorizer.policy_cache().catch_up(ROLE_CACHE_TIMEOUT).await;
        Ok(newest_revision > start_revision)
    }
}

/// Gives default values to the fields that the client omitted.
fn fill_in_defaults(
    call: &ResourceCall,
    custom_kind: Option<&Kind>,
    is_apply: bool,
    object: &mut Value,
) {
    match custom_kind {
        // In a server-side apply of a custom resource, `null` does not count as an omitted field.
        Some(kind) if is_apply => kind.default_applied(object),
        _ => call.stored.behaviour.default(object),
    }
}

/// Determines the object's final name after a webhook has changed the object.
///
/// Writes this name into `info`. Sets `name_prefix` to the prefix of a generated name, or to `None`
/// if the name was not generated.
fn update_name_after_webhook(
    call: &ResourceCall,
    object: &mut Value,
    info: &mut RequestInfo,
    name_prefix: &mut Option<String>,
) -> Result<(), ApiError> {
    // If a webhook has renamed the object, use the webhook's name. Forget the prefix of the
    // earlier, generated name.
    if object::meta(object, "name") != info.name {
        *name_prefix = None;
        object::meta(object, "name").clone_into(&mut info.name);
    }

    // Generate a new name if a webhook has changed the prefix, or if the object has no name.
    let current_prefix = object::meta(object, "generateName").to_owned();
    let needs_new_name = match name_prefix.as_ref() {
        Some(used_prefix) => *used_prefix != current_prefix,
        None => info.name.is_empty(),
    };
    if needs_new_name && !current_prefix.is_empty() {
        info.name = generated_name(&current_prefix);
        object::meta_mut(object)?.insert("name".into(), info.name.clone().into());
        *name_prefix = Some(current_prefix);
    }

    // If the name was generated, set the defaults again, because some defaults depend on the name.
    // For example, a Namespace gets a label that contains its name. The webhooks did not see the
    // generated name, so their result may lack such defaults.
    if name_prefix.is_some() {
        call.stored.behaviour.default(object);
    }
    Ok(())
}

/// Validates a new object by the rules of its kind, and fails with a 422 if the object is invalid.
///
/// `unmutated` is the object as it was before mutating admission. For a pod from a controller, it
/// shows whether an error comes from the pod's template or was added by admission.
fn validate_new_object(
    call: &ResourceCall,
    objects: &Objects,
    object: &Value,
    unmutated: Value,
) -> Result<(), ApiError> {
    let mut errors = call.stored.behaviour.validate_create(object);
    if !errors.is_empty() && is_from_controller_or_node(call) {
        errors = validate_object_from_controller_or_node(call, objects, object, unmutated);
    }
    warn_of_finalizers(call, object, &Value::Null);

    // The errors above come from the rules of the stored API version, but the request may use an
    // older version. Remove the errors that the older version tolerates. Some older versions have a
    // separate Rust type with its own rules, which may be stricter. Apply those rules too.
    call.resource.excuse(&mut errors);
    let has_own_type = call.resource.legacy.is_some_and(|legacy| legacy.own_type);
    if errors.is_empty() && has_own_type {
        let in_old_version = object::convert_to_version(call.resource, object.clone());
        errors = call.resource.behaviour.validate_create(&in_old_version);
    }

    call.reject_if_invalid(object, errors)
}

fn is_from_controller_or_node(call: &ResourceCall) -> bool {
    call.user.name == CONTROLLER_MANAGER || call.user.in_group("system:nodes")
}

/// Validates an object from a controller or a node with more lenient rules, and returns the errors.
///
/// Controllers copy stored templates, and nodes create mirror pods from the files of static pods.
/// Such a template or file may be older than a validation rule, and must continue to work.
fn validate_object_from_controller_or_node(
    call: &ResourceCall,
    objects: &Objects,
    object: &Value,
    unmutated: Value,
) -> Vec<FieldError> {
    let errors = call.stored.validate_derived(object);
    if !errors.is_empty() {
        return errors;
    }

    // A controller's pod may break a rule if its template already breaks that rule. But errors are
    // still reported if a LimitRange or a webhook has added them to the pod. The exception is a
    // workload that was created before Skiff validated pods.
    let is_controller_pod = call.user.name == CONTROLLER_MANAGER && call.stored.plural == "pods";
    if is_controller_pod && !workload::is_workload_older_than_pod_validation(objects, object) {
        return call.stored.validate_mutations(object, unmutated);
    }
    Vec::new()
}

/// Warns the client if a write adds a badly named finalizer to a custom resource. Most built-in
/// kinds would reject such a name.
pub(crate) fn warn_of_finalizers(call: &ResourceCall, object: &Value, old: &Value) {
    if call.stored.behaviour.custom().is_some() {
        for warning in finalizer_warnings(object, old) {
            call.recorder.warn(warning);
        }
    }
}

/// Returns the call's custom kind as its CRD currently defines it, or `None` for a built-in kind.
///
/// Fails with a 405 if the CRD is terminating, because no new objects may be created then.
pub(crate) fn current_custom_kind(call: &ResourceCall) -> Result<Option<Kind>, ApiError> {
    let kind = call.stored.behaviour.custom();
    let is_terminating = kind.as_ref().is_some_and(|kind| kind.definition().terminating);
    if is_terminating {
        let mut error = ApiError::method_not_allowed();
        "create not allowed while custom resource definition is terminating"
            .clone_into(&mut error.message);
        return Err(error);
    }
    Ok(kind)
}

/// Rejects a new object that has a `resourceVersion`, such as a copy of an existing object.
///
/// As in Kubernetes, a dry run passes this check. The value 0 and values that are not numbers count
/// as no `resourceVersion`.
fn check_no_resource_version(call: &ResourceCall, object: &Value) -> Result<(), ApiError> {
    let resource_version = object::meta(object, "resourceVersion").parse::<u64>().unwrap_or(0);
    if resource_version != 0 && !call.options.dry_run {
        return Err(ApiError::bad_request(
            "resourceVersion should not be set on objects to be created",
        ));
    }
    Ok(())
}

/// Sets the metadata of a new object that the client cannot choose freely: the namespace, the UID
/// and the creation time. Also generates a name if the client has sent only `generateName`.
///
/// Returns the prefix `generateName` if the name was generated from it, and `None` otherwise.
fn set_server_metadata(
    call: &ResourceCall,
    object: &mut Value,
) -> Result<Option<String>, ApiError> {
    set_namespace(call, object)?;
    let name_prefix = object::meta(object, "generateName").to_owned();
    let metadata = object::meta_mut(object)?;

    // Clients cannot choose the values of these fields.
    for field in ["resourceVersion", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"]
    {
        metadata.remove(field);
    }
    metadata.insert("uid".into(), uuid::Uuid::new_v4().to_string().into());
    metadata.insert("creationTimestamp".into(), object::timestamp(Timestamp::now()).into());

    // Generate a name if the client has sent only a prefix.
    let name = metadata.get("name").and_then(Value::as_str).unwrap_or_default();
    if name.is_empty() && !name_prefix.is_empty() {
        metadata.insert("name".into(), generated_name(&name_prefix).into());
        return Ok(Some(name_prefix));
    }
    Ok(None)
}

/// Gives the object the namespace from the request's path, or no namespace if the kind is
/// cluster-scoped. Fails with a 400 if a namespaced object specifies a different namespace.
pub(crate) fn set_namespace(call: &ResourceCall, object: &mut Value) -> Result<(), ApiError> {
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

/// Generates a name by appending five random characters to `prefix`. The characters include no
/// vowels, so that they do not form words.
pub(crate) fn generated_name(prefix: &str) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

    let prefix_length = prefix.floor_char_boundary(MAX_NAME_PREFIX_LENGTH);
    let mut name = prefix[..prefix_length].to_owned();

    let mut random = rand::rng();
    name.reserve(NAME_SUFFIX_LENGTH);
    for _ in 0..NAME_SUFFIX_LENGTH {
        let index = random.random_range(0..ALPHABET.len());
        name.push(char::from(ALPHABET[index]));
    }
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
