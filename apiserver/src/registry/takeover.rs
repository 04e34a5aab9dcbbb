//! Lets a user's CRD or APIService replace Skiff's preinstalled object of the same name.
//!
//! Skiff installs some CRDs itself, and an APIService for its built-in metrics. Kubernetes has none
//! of these objects, so installers such as Helm expect their names to be free. Such a preinstalled
//! object is called a *stand-in* until somebody changes it. A user's object may replace a stand-in.
//!
//! A stand-in is replaced by updating it, because deleting a CRD would also delete its custom
//! resources. If the user's object is deleted later, `bootstrap::restore` installs the stand-in
//! again.

use std::borrow::Cow;

use bytes::Bytes;
use http::header::USER_AGENT;
use serde_json::Value;
use skiff_api::catalogue::Part;
use skiff_api::meta;
use skiff_api::untyped::{Place as _, items, text};
use skiff_store::{Entry, Snapshot};

use super::{ObjectRegistry, ResourceCall};
use crate::authz::Attributes;
use crate::error::ApiError;
use crate::extensions::crds::is_crd_resource;
use crate::stored::decode;
use crate::stored::object_keys;

/// The annotation on objects that Skiff preinstalls. Its value, `GENERATION/HASH`, identifies the
/// installed content.
pub(crate) const INSTALLED_ANNOTATION: &str = "skiff.dev/bundled";
/// Marks a CRD that Skiff keeps although Helm has deleted it. Skiff keeps the CRD because its
/// custom resources existed before Helm installed it. This value replaces the hash in the CRD's
/// [`INSTALLED_ANNOTATION`] until Skiff has restored its own version of the CRD.
pub(crate) const RETURNED_BY_HELM: &str = "returned-by-helm";
/// The annotation on a user's CRD that replaced a CRD preinstalled by Skiff, and kept the existing
/// custom resources.
const INHERITED_ANNOTATION: &str = "skiff.dev/inherited-objects";
/// The annotation that Helm puts on the objects of a release.
const HELM_RELEASE_ANNOTATION: &str = "meta.helm.sh/release-name";
/// The label on objects that Skiff bundles.
pub(crate) const BOOTSTRAPPING_LABEL: &str = "kubernetes.io/bootstrapping";
/// The label on APIServices that the API server manages itself.
pub(crate) const AUTOMANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";
/// The name of the APIService that metrics-server installs.
pub(crate) const METRICS_API_SERVICE: &str = "v1beta1.metrics.k8s.io";

impl ObjectRegistry {
    /// Handles a create request that failed with the error `refused`. The name may be taken by one
    /// of Skiff's preinstalled CRDs or APIServices. If that object is still unchanged, the new
    /// object replaces it. Otherwise the error is returned.
    pub(super) async fn replace_preinstalled_object_on_create(
        &self,
        call: &ResourceCall,
        body: &[u8],
        mut refused: ApiError,
    ) -> Result<Bytes, ApiError> {
        if refused.reason != "AlreadyExists" || !targets_crd_or_api_service(call) {
            return Err(refused);
        }
        let mut new = self.decode_body(call, body, &mut Vec::new())?;
        super::verbs::create::set_namespace(call, &mut new)?;
        remove_map_key(&mut new, "/metadata", "uid");
        let call = call.with_name(meta::name(&new));
        let update = Attributes { verb: "update", ..Attributes::new(&call.user, &call.info) };
        let make_replacement = |old: &Value, _: &Entry| match is_unchanged_preinstalled_object(old)
        {
            true => Ok(new.clone()),
            false => Err(call.object_modified_error(&call.info.name)),
        };
        if !self.targets_unchanged_preinstalled_object(&call).await? {
            return Err(refused);
        }
        let replaced = async {
            self.authorizer.require(&update).await?;
            self.replace(&call, &call.info.name, Part::Main, make_replacement).await
        };
        match replaced.await {
            // Return the `AlreadyExists` error. Helm 3 then skips the file in the chart's `crds/`
            // directory, and continues with the built-in CRD.
            Err(why) if why.code.is_client_error() => {
                refused.message =
                    format!("{}, and cannot be replaced: {}", refused.message, why.message);
                call.recorder.warn(&refused.message);
                Err(refused)
            }
            replaced => replaced,
        }
    }

    /// Fails with status 404 if Helm tries to read or delete an unchanged CRD or APIService that
    /// Skiff has preinstalled. Helm can then install its own version.
    pub(super) async fn hide_preinstalled_object_from_helm(
        &self,
        call: &ResourceCall,
    ) -> Result<(), ApiError> {
        if matches!(call.info.verb, "get" | "delete")
            && must_hide_preinstalled_objects(call)
            && self.targets_unchanged_preinstalled_object(call).await?
        {
            return Err(call.not_found(&call.info.name));
        }
        Ok(())
    }

    async fn targets_unchanged_preinstalled_object(
        &self,
        call: &ResourceCall,
    ) -> Result<bool, ApiError> {
        let entry = self.latest_snapshot().await?.get(&call.store_key(&call.info.name));
        Ok(entry.is_some_and(|entry| entry_is_unchanged_preinstalled_object(&entry)))
    }
}

/// Returns whether Skiff's preinstalled CRDs and APIServices must be hidden from this request. They
/// are hidden if the client is Helm, but only while nobody has changed them.
///
/// Helm refuses to install over an existing object, unless that object is marked with the name of
/// Helm's release. Skiff cannot know that name in advance. So the installation only succeeds if the
/// object seems not to exist.
pub(super) fn must_hide_preinstalled_objects(call: &ResourceCall) -> bool {
    let user_agent_prefix = || call.headers.get(USER_AGENT)?.as_bytes().get(..5);
    targets_crd_or_api_service(call)
        && user_agent_prefix().is_some_and(|name| name.eq_ignore_ascii_case(b"helm/"))
}

pub(super) fn entry_is_unchanged_preinstalled_object(entry: &Entry) -> bool {
    let contains = |needle: &str| memchr::memmem::find(&entry.value, needle.as_bytes()).is_some();
    // An object that Skiff has preinstalled contains one of these two strings. Search the stored
    // bytes for them first, so that most other objects need not be decoded.
    let may_be_stand_in = contains(INSTALLED_ANNOTATION) || contains(METRICS_API_SERVICE);
    may_be_stand_in && decode(entry).is_some_and(|object| is_unchanged_preinstalled_object(&object))
}

/// Returns the hash that Skiff recorded in an object's annotation when it preinstalled the object.
/// Returns `None` in three cases: Skiff did not install the object, its spec has changed since
/// then, or it is terminating.
pub(crate) fn preinstalled_content_hash(object: &Value) -> Option<&str> {
    let (generation, hash) = meta::annotation(object, INSTALLED_ANNOTATION)?.split_once('/')?;
    let is_unchanged = object["metadata"]["generation"] == generation.parse::<i64>().ok()?;
    (is_unchanged && !meta::is_deleting(object)).then_some(hash)
}

/// Removes the API server as the field manager of the spec, if `old` is an unchanged object that
/// Skiff has preinstalled. A user's server-side apply can then change the spec without a conflict.
pub(super) fn remove_field_manager_of_preinstalled_spec(call: &ResourceCall, old: &mut Value) {
    if targets_crd_or_api_service(call)
        && is_unchanged_preinstalled_object(old)
        && let Some(Value::Array(managers)) = old.pointer_mut("/metadata/managedFields")
    {
        for server_entry in managers.iter_mut().filter(|entry| entry["manager"] == "kube-apiserver")
        {
            remove_map_key(server_entry, "/fieldsV1", "f:spec");
        }
    }
}

/// Returns the base object of a server-side apply. `applied` is merged into this object.
///
/// This is the stored object `old`, with one exception. If the user's CRD replaces a CRD that Skiff
/// has preinstalled, the annotation `api-approved.kubernetes.io` is left out. The user's CRD must
/// have this annotation itself, as it must in Kubernetes.
pub(super) fn merge_base_for_apply<'a>(
    call: &ResourceCall,
    old: &'a Value,
    applied: &Value,
) -> Cow<'a, Value> {
    let mut base = Cow::Borrowed(old);
    if is_crd_resource(call.stored)
        && is_unchanged_preinstalled_object(old)
        && applied["spec"]["versions"].is_array()
    {
        remove_map_key(base.to_mut(), "/metadata/annotations", "api-approved.kubernetes.io");
    }
    base
}

/// Completes a user's update that replaces one of Skiff's preinstalled CRDs or APIServices. Removes
/// the labels and the annotation that mark the object as Skiff's own.
pub(super) fn finish_replacing_preinstalled_object(
    call: &ResourceCall,
    state: &Snapshot,
    new: &mut Value,
    old: &Value,
) -> Result<(), ApiError> {
    if is_crd_resource(call.stored) && meta::annotation(old, INHERITED_ANNOTATION).is_some() {
        new.put(&["metadata", "annotations", INHERITED_ANNOTATION], "true");
    }
    if !targets_crd_or_api_service(call)
        || !is_unchanged_preinstalled_object(old)
        || new["spec"] == old["spec"] && !must_hide_preinstalled_objects(call)
    {
        return Ok(());
    }
    remove_map_key(new, "/metadata/annotations", INSTALLED_ANNOTATION);
    remove_map_key(new, "/metadata/labels", BOOTSTRAPPING_LABEL);
    remove_map_key(new, "/metadata/labels", AUTOMANAGED_LABEL);
    if is_crd_resource(call.stored) {
        return carry_custom_resources_over_to_new_crd(call, state, new, old);
    }
    // Remove the APIService's conditions, because the new extension server is not available until
    // it has been checked.
    remove_map_key(new, "/status", "conditions");
    Ok(())
}

/// Handles Helm's deletion of a CRD that had replaced a CRD preinstalled by Skiff. If custom
/// resources existed before that replacement, the CRD is not deleted. Instead, this function
/// returns the CRD to store, which is marked as Skiff's own again.
///
/// The custom resources must be kept. Helm believes that it created the CRD, so it cannot know that
/// they are older than its release.
pub(super) fn crd_to_keep_after_helm_delete(call: &ResourceCall, old: &Value) -> Option<Value> {
    if !is_crd_resource(call.stored)
        || !must_hide_preinstalled_objects(call)
        || meta::is_deleting(old)
    {
        return None;
    }
    // Keep the CRD if it has custom resources from before Helm's installation. Also keep it if a
    // concurrent deletion has already marked it as preinstalled by Skiff again.
    if meta::annotation(old, INHERITED_ANNOTATION).is_none()
        && !is_unchanged_preinstalled_object(old)
    {
        return None;
    }
    let mut new = old.clone();
    let installed = format!("{}/{RETURNED_BY_HELM}", old["metadata"]["generation"]);
    new.put(&["metadata", "annotations", INSTALLED_ANNOTATION], installed);
    remove_map_key(&mut new, "/metadata/annotations", HELM_RELEASE_ANNOTATION);
    Some(new)
}

/// Returns whether the stored object is a CRD that Skiff has kept after Helm deleted it. Skiff does
/// this to save the CRD's custom resources. Such a CRD has "returned" from Helm to Skiff; see
/// [`crd_to_keep_after_helm_delete`].
pub(crate) fn is_returned_by_helm(entry: &Entry) -> bool {
    memchr::memmem::find(&entry.value, RETURNED_BY_HELM.as_bytes()).is_some()
        && decode(entry)
            .is_some_and(|crd| preinstalled_content_hash(&crd) == Some(RETURNED_BY_HELM))
}

/// Prepares a new CRD to inherit the custom resources of the bundled CRD that it replaces. Fails if
/// the new schema would prune a field of an existing object. Also removes the entries of
/// `status.storedVersions` that are no longer needed.
fn carry_custom_resources_over_to_new_crd(
    call: &ResourceCall,
    state: &Snapshot,
    new: &mut Value,
    old: &Value,
) -> Result<(), ApiError> {
    let name = meta::name(old);
    let names = &old["spec"]["names"];
    let range = object_keys::range(text(&old["spec"]["group"]), text(&names["plural"]), "");
    let [old_schema, new_schema] =
        [old, &*new].map(|crd| &storage_version_of(crd)["schema"]["openAPIV3Schema"]);
    let mut has_user_objects = false;
    for mut object in state.range(&range).filter_map(|entry| decode(entry)) {
        if preinstalled_content_hash(&object).is_some() {
            continue;
        }
        has_user_objects = true;
        let object_name = format!("{}/{}", meta::namespace(&object), meta::name(&object));
        if let Some(fields) = object.as_object_mut() {
            fields.retain(|key, _| key == "spec");
        }
        if let Some(field) = first_pruned_field(&object, old_schema, new_schema) {
            let kind = text(&names["kind"]);
            let object_name = object_name.trim_start_matches('/');
            let why = format!(
                "{kind} {object_name} would lose {field}; remove that field, or install a release \
                 that has it"
            );
            return Err(ApiError::forbidden(call.stored.group, call.stored.plural, name, &why));
        }
    }
    // Annotate the new CRD if any custom resources already exist, so that they are kept when Helm
    // deletes the CRD. Objects that Skiff has preinstalled count too. For example, a Gateway would
    // stop working without Skiff's GatewayClass.
    if state.range(&range).next().is_some() {
        new.put(&["metadata", "annotations", INHERITED_ANNOTATION], "true");
    }
    // Versions can safely be removed from `storedVersions`. Without a conversion webhook, an object
    // can be read in any stored version.
    if new["spec"]["conversion"]["strategy"] != "Webhook" {
        let versions = items(&new["spec"]["versions"]).iter();
        let kept = versions.filter(|version| has_user_objects || version["storage"] == true);
        let kept = Vec::from_iter(kept.map(|version| version["name"].clone()));
        if let Some(Value::Array(stored)) = new.pointer_mut("/status/storedVersions") {
            stored.retain(|version| kept.contains(version));
        }
    }
    Ok(())
}

/// Returns the path of the first field in `value` that `new_schema` would prune. A field that only
/// has its default from `old_schema` is ignored.
fn first_pruned_field(value: &Value, old_schema: &Value, new_schema: &Value) -> Option<String> {
    let Value::Object(fields) = value else {
        return items(value).iter().enumerate().find_map(|(index, item)| {
            let item_schema = new_schema.get("items")?;
            Some(format!(
                "[{index}]{}",
                first_pruned_field(item, &old_schema["items"], item_schema)?
            ))
        });
    };
    fields.iter().find_map(|(key, value)| {
        let [old, new] = [old_schema, new_schema]
            .map(|schema| schema["properties"].get(key).unwrap_or(&schema["additionalProperties"]));
        if !new.is_null() {
            return Some(format!(".{key}{}", first_pruned_field(value, old, new)?));
        }
        let is_kept = new_schema["x-kubernetes-preserve-unknown-fields"] == true;
        (!is_kept && old["default"] != *value).then(|| format!(".{key}"))
    })
}

fn storage_version_of(definition: &Value) -> &Value {
    let mut versions = items(&definition["spec"]["versions"]).iter();
    versions.find(|version| version["storage"] == true).unwrap_or(&Value::Null)
}

fn targets_crd_or_api_service(call: &ResourceCall) -> bool {
    is_crd_resource(call.stored)
        || (call.stored.group, call.stored.plural) == ("apiregistration.k8s.io", "apiservices")
}

fn is_unchanged_preinstalled_object(object: &Value) -> bool {
    let is_built_in_metrics = meta::name(object) == METRICS_API_SERVICE
        && meta::label(object, AUTOMANAGED_LABEL).is_some();
    (is_built_in_metrics || preinstalled_content_hash(object).is_some())
        && object["spec"]["service"].is_null()
        && meta::annotation(object, HELM_RELEASE_ANNOTATION).is_none()
}

fn remove_map_key(object: &mut Value, pointer: &str, key: &str) {
    if let Some(Value::Object(map)) = object.pointer_mut(pointer) {
        map.remove(key);
    }
}
