//! Lets originals take over from their built-in stand-ins.
//!
//! A stand-in is a bundled definition that nobody has changed, or the APIService of the
//! built-in metrics. Kubernetes has neither, so installers expect their names to be free.
//! A takeover is always an update, so the objects of a definition stay.
//! `bootstrap::restore` brings a stand-in back when its original is deleted.

use std::borrow::Cow;

use bytes::Bytes;
use http::header::USER_AGENT;
use serde_json::Value;
use skiff_api::catalogue::Part;
use skiff_api::meta;
use skiff_api::untyped::{Place as _, items, text};
use skiff_store::{Entry, Snapshot};

use super::{Call, Registry};
use crate::authz::Attributes;
use crate::error::ApiError;
use crate::extensions::crds::is_definition;
use crate::stored::decode;
use crate::stored::object_keys;

/// Annotation `GENERATION/HASH` of a bundled object as it was installed.
pub(crate) const INSTALLED: &str = "skiff.dev/bundled";
/// The hash in [`INSTALLED`] of a definition that Helm has returned, until it is restored.
pub(crate) const RETURNED: &str = "returned-by-helm";
/// Annotation of a definition that took over objects from its stand-in.
const INHERITED: &str = "skiff.dev/inherited-objects";
/// Annotation of the objects of a Helm release.
const RELEASE: &str = "meta.helm.sh/release-name";
/// Label of bundled objects.
pub(crate) const BOOTSTRAPPING: &str = "kubernetes.io/bootstrapping";
/// Label of the APIServices that the server manages.
pub(crate) const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
/// Name of the APIService that metrics-server brings.
pub(crate) const METRICS: &str = "v1beta1.metrics.k8s.io";

impl Registry {
    /// Answers a creation that was `refused`. If a stand-in has the name, replaces that.
    pub(super) async fn create_over_stand_in(
        &self,
        call: &Call,
        body: &[u8],
        mut refused: ApiError,
    ) -> Result<Bytes, ApiError> {
        if refused.reason != "AlreadyExists" || !has_stand_ins(call) {
            return Err(refused);
        }
        let mut new = self.decode_body(call, body, &mut Vec::new())?;
        super::verbs::create::set_namespace(call, &mut new)?;
        remove(&mut new, "/metadata", "uid");
        let call = call.with_name(meta::name(&new));
        let update = Attributes { verb: "update", ..Attributes::new(&call.user, &call.info) };
        let make = |old: &Value, _: &Entry| match is_stand_in(old) {
            true => Ok(new.clone()),
            false => Err(call.modified(&call.info.name)),
        };
        if !self.has_stand_in(&call).await? {
            return Err(refused);
        }
        let replaced = async {
            self.authorizer.require(&update).await?;
            self.replace(&call, &call.info.name, Part::Main, make).await
        };
        match replaced.await {
            // Helm 3 then skips a file in `crds/`, and goes on with the built-in definition.
            Err(why) if why.code.is_client_error() => {
                refused.message =
                    format!("{}, and cannot be replaced: {}", refused.message, why.message);
                call.recorder.warn(&refused.message);
                Err(refused)
            }
            replaced => replaced,
        }
    }

    /// Fails with a 404 if Helm reads or deletes a stand-in.
    pub(super) async fn hide_stand_in(&self, call: &Call) -> Result<(), ApiError> {
        if matches!(call.info.verb, "get" | "delete")
            && hides_stand_ins(call)
            && self.has_stand_in(call).await?
        {
            return Err(call.not_found(&call.info.name));
        }
        Ok(())
    }

    async fn has_stand_in(&self, call: &Call) -> Result<bool, ApiError> {
        let entry = self.latest().await?.get(&call.key(&call.info.name));
        Ok(entry.is_some_and(|entry| holds_stand_in(&entry)))
    }
}

/// Whether the client is Helm. It installs nothing over an object that lacks the name of its
/// release, and no request tells that name beforehand. Only an absent object passes.
pub(super) fn hides_stand_ins(call: &Call) -> bool {
    let program = || call.headers.get(USER_AGENT)?.as_bytes().get(..5);
    has_stand_ins(call) && program().is_some_and(|name| name.eq_ignore_ascii_case(b"helm/"))
}

pub(super) fn holds_stand_in(entry: &Entry) -> bool {
    let is_marked = |mark: &str| memchr::memmem::find(&entry.value, mark.as_bytes()).is_some();
    (is_marked(INSTALLED) || is_marked(METRICS)) && decode(entry).is_some_and(|it| is_stand_in(&it))
}

/// The hash of a bundled object whose spec is unchanged since its installation.
pub(crate) fn installed_hash(object: &Value) -> Option<&str> {
    let (generation, hash) = meta::annotation(object, INSTALLED)?.split_once('/')?;
    let is_unchanged = object["metadata"]["generation"] == generation.parse::<i64>().ok()?;
    (is_unchanged && !meta::is_deleting(object)).then_some(hash)
}

/// Gives up the server's claim to the spec of a stand-in, so that an apply meets no conflict.
pub(super) fn release_fields(call: &Call, old: &mut Value) {
    if has_stand_ins(call)
        && is_stand_in(old)
        && let Some(Value::Array(managers)) = old.pointer_mut("/metadata/managedFields")
    {
        for own in managers.iter_mut().filter(|entry| entry["manager"] == "kube-apiserver") {
            remove(own, "/fieldsV1", "f:spec");
        }
    }
}

/// The object into which `applied` is merged. An original does not inherit the approval of
/// its stand-in: Kubernetes would refuse it without one of its own.
pub(super) fn base_of_apply<'a>(call: &Call, old: &'a Value, applied: &Value) -> Cow<'a, Value> {
    let mut base = Cow::Borrowed(old);
    if is_definition(call.stored) && is_stand_in(old) && applied["spec"]["versions"].is_array() {
        remove(base.to_mut(), "/metadata/annotations", "api-approved.kubernetes.io");
    }
    base
}

/// Completes an update that turns a stand-in into the user's own object.
pub(super) fn complete(
    call: &Call,
    state: &Snapshot,
    new: &mut Value,
    old: &Value,
) -> Result<(), ApiError> {
    if is_definition(call.stored) && meta::annotation(old, INHERITED).is_some() {
        new.put(&["metadata", "annotations", INHERITED], "true");
    }
    if !has_stand_ins(call)
        || !is_stand_in(old)
        || new["spec"] == old["spec"] && !hides_stand_ins(call)
    {
        return Ok(());
    }
    remove(new, "/metadata/annotations", INSTALLED);
    remove(new, "/metadata/labels", BOOTSTRAPPING);
    remove(new, "/metadata/labels", AUTOMANAGED);
    if is_definition(call.stored) {
        return hand_over_objects(call, state, new, old);
    }
    // The new server is not available before its first check.
    remove(new, "/status", "conditions");
    Ok(())
}

/// The stand-in to store if Helm deletes a definition with inherited objects. Helm believes
/// that it created the definition, so it cannot know that they are older than its release.
pub(super) fn hand_back(call: &Call, old: &Value) -> Option<Value> {
    if !is_definition(call.stored) || !hides_stand_ins(call) || meta::is_deleting(old) {
        return None;
    }
    // A concurrent deletion may have made it a stand-in already.
    (meta::annotation(old, INHERITED).is_some() || is_stand_in(old)).then(|| {
        let mut new = old.clone();
        let installed = format!("{}/{RETURNED}", old["metadata"]["generation"]);
        new.put(&["metadata", "annotations", INSTALLED], installed);
        remove(&mut new, "/metadata/annotations", RELEASE);
        new
    })
}

/// Whether the entry is a result of [`hand_back`].
pub(crate) fn is_returned(entry: &Entry) -> bool {
    memchr::memmem::find(&entry.value, RETURNED.as_bytes()).is_some()
        && decode(entry).is_some_and(|it| installed_hash(&it) == Some(RETURNED))
}

/// Checks that a new definition keeps all objects whole, and forgets needless stored versions.
fn hand_over_objects(
    call: &Call,
    state: &Snapshot,
    new: &mut Value,
    old: &Value,
) -> Result<(), ApiError> {
    let name = meta::name(old);
    let names = &old["spec"]["names"];
    let range = object_keys::range(text(&old["spec"]["group"]), text(&names["plural"]), "");
    let [before, after] = [old, &*new].map(|of| &storage(of)["schema"]["openAPIV3Schema"]);
    let mut is_used = false;
    for mut object in state.range(&range).filter_map(|entry| decode(entry)) {
        if installed_hash(&object).is_some() {
            continue;
        }
        is_used = true;
        let shown = format!("{}/{}", meta::namespace(&object), meta::name(&object));
        object.as_object_mut().into_iter().for_each(|all| all.retain(|key, _| key == "spec"));
        if let Some(field) = lost_field(&object, before, after) {
            let kind = text(&names["kind"]);
            let shown = shown.trim_start_matches('/');
            let why = format!(
                "{kind} {shown} would lose {field}; remove that field, or install a release that has it"
            );
            return Err(ApiError::forbidden(call.stored.group, call.stored.plural, name, &why));
        }
    }
    // Bundled objects count: a Gateway stops while its class is gone.
    if state.range(&range).next().is_some() {
        new.put(&["metadata", "annotations", INHERITED], "true");
    }
    // Without a webhook an object can be read whatever version it is stored in.
    if new["spec"]["conversion"]["strategy"] != "Webhook" {
        let kept =
            items(&new["spec"]["versions"]).iter().filter(|one| is_used || one["storage"] == true);
        let kept = Vec::from_iter(kept.map(|version| version["name"].clone()));
        if let Some(Value::Array(stored)) = new.pointer_mut("/status/storedVersions") {
            stored.retain(|version| kept.contains(version));
        }
    }
    Ok(())
}

/// The path of a field that the schema `after` prunes, unless it has the default of `before`.
fn lost_field(value: &Value, before: &Value, after: &Value) -> Option<String> {
    let Value::Object(fields) = value else {
        return items(value).iter().enumerate().find_map(|(at, item)| {
            let after = after.get("items")?;
            Some(format!("[{at}]{}", lost_field(item, &before["items"], after)?))
        });
    };
    fields.iter().find_map(|(key, value)| {
        let [old, new] = [before, after]
            .map(|of| of["properties"].get(key).unwrap_or(&of["additionalProperties"]));
        if !new.is_null() {
            return Some(format!(".{key}{}", lost_field(value, old, new)?));
        }
        let is_kept = after["x-kubernetes-preserve-unknown-fields"] == true;
        (!is_kept && old["default"] != *value).then(|| format!(".{key}"))
    })
}

fn storage(definition: &Value) -> &Value {
    let mut versions = items(&definition["spec"]["versions"]).iter();
    versions.find(|version| version["storage"] == true).unwrap_or(&Value::Null)
}

fn has_stand_ins(call: &Call) -> bool {
    is_definition(call.stored)
        || (call.stored.group, call.stored.plural) == ("apiregistration.k8s.io", "apiservices")
}

fn is_stand_in(object: &Value) -> bool {
    let is_own_metrics =
        meta::name(object) == METRICS && meta::label(object, AUTOMANAGED).is_some();
    (is_own_metrics || installed_hash(object).is_some())
        && object["spec"]["service"].is_null()
        && meta::annotation(object, RELEASE).is_none()
}

fn remove(object: &mut Value, pointer: &str, key: &str) {
    if let Some(Value::Object(map)) = object.pointer_mut(pointer) {
        map.remove(key);
    }
}
