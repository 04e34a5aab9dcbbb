//! ServiceAccount: gives every pod a ServiceAccount. Also mounts the ServiceAccount's token, the
//! cluster's CA certificate and the namespace's name into the pod's containers. The mount is at the
//! path that clients expect.
//!
//! If the ServiceAccount limits its pods to the Secrets that it lists, this plug-in rejects a pod
//! or an ephemeral container that uses another Secret.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{self as core, LocalObjectReference, PodSpec, Volume};
use rand::RngExt;
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::messages::NOT_FOUND;
use skiff_api::meta;
use skiff_api::pod::{CONFIG_MIRROR, ephemeral_as_container, mountable_secrets};
use skiff_api::untyped::{Place as _, items};

use crate::admission::{Attributes, Plugin, containers_mut, get_or_create_list};
use crate::authz::typed::{PodSettings, spec_of};
use crate::error::ApiError;

/// The directory in each container that contains the ServiceAccount token, the CA certificate and
/// the namespace's name.
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";
/// The requested lifetime of the ServiceAccount token that this plug-in mounts into pods. It is one
/// hour and seven seconds, as in Kubernetes. The value is unusual on purpose, so that the API
/// server can recognize requests for such tokens.
const TOKEN_LIFETIME_SECONDS: u32 = 3607;

pub(crate) struct ServiceAccount;

/// Returns the name of a pod's ServiceAccount, or `default` if the pod specifies none.
pub(crate) fn service_account_name<'a>(pod: &PodSettings<'a>) -> &'a str {
    pod.service_account_name.filter(|name| !name.is_empty()).unwrap_or("default")
}

/// A view of the fields that both a ServiceAccount and a pod's spec have. A pod that does not set
/// such a field follows its ServiceAccount.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct InheritedSettings {
    automount_service_account_token: Option<bool>,
    image_pull_secrets: Option<Vec<LocalObjectReference>>,
}

impl Plugin for ServiceAccount {
    fn needs_controllers(&self) -> bool {
        true
    }

    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if !request.creates("", "pods") {
            return Ok(());
        }
        if meta::annotation(pod, CONFIG_MIRROR).is_some() {
            return check_mirror_pod(request, pod);
        }
        let name = service_account_name(&request.pod_settings(pod)?).to_owned();
        let account = find_account(request, &name)?;
        pod.put(&["spec", "serviceAccountName"], json!(name));
        pod.put(&["spec", "serviceAccount"], json!(name));

        let own: InheritedSettings = request.view(spec_of(pod))?;
        let inherited: InheritedSettings = request.view(&account)?;
        let should_mount_token =
            own.automount_service_account_token.or(inherited.automount_service_account_token);
        if should_mount_token.unwrap_or(true) {
            mount_token_volume(pod);
        }
        let own_secrets = own.image_pull_secrets.unwrap_or_default();
        let inherited_secrets = inherited.image_pull_secrets.unwrap_or_default();
        if own_secrets.is_empty() && !inherited_secrets.is_empty() {
            pod.put(&["spec", "imagePullSecrets"], json!(inherited_secrets));
        }
        Ok(())
    }

    fn validate(&self, request: &Attributes<'_>, pod: &Value) -> Result<(), ApiError> {
        if request.creates("", "pods") && meta::annotation(pod, CONFIG_MIRROR).is_none() {
            return check_mountable_secrets(request, pod, || request.decode_spec(pod));
        }
        if !request.is_write() || !request.is_for("", "pods/ephemeralcontainers") {
            return Ok(());
        }
        // Check only the new containers, so that you can still debug a pod whose ServiceAccount was
        // changed or deleted.
        let old: PodSpec = request.decode_spec(request.old_object_or_null())?;
        let new: PodSpec = request.decode_spec(pod)?;
        let known = old.ephemeral_containers.unwrap_or_default();
        let added = new.ephemeral_containers.iter().flatten();
        let added = added.filter(|added| known.iter().all(|known| known.name != added.name));
        let mut containers = Vec::from_iter(added.map(ephemeral_as_container));
        containers.retain(|added| mountable_secrets::secrets_of_container(added).next().is_some());
        if containers.is_empty() {
            return Ok(());
        }
        check_mountable_secrets(request, pod, || Ok(PodSpec { containers, ..PodSpec::default() }))
    }
}

fn find_account(request: &Attributes<'_>, name: &str) -> Result<Arc<Value>, ApiError> {
    let namespace = &request.info.namespace;
    request.objects.get_shared("", "serviceaccounts", namespace, name).ok_or_else(|| {
        request.forbidden(format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} \
             {NOT_FOUND}"
        ))
    })
}

/// Rejects the request if the pod's ServiceAccount does not allow a Secret. `checked_parts` returns
/// the parts of the pod to check. It is rarely called, because few ServiceAccounts have a limit.
fn check_mountable_secrets(
    request: &Attributes<'_>,
    pod: &Value,
    checked_parts: impl FnOnce() -> Result<PodSpec, ApiError>,
) -> Result<(), ApiError> {
    let name = service_account_name(&request.pod_settings(pod)?);
    let account = find_account(request, name)?;
    let annotation = meta::annotation(&account, mountable_secrets::ANNOTATION);
    if !annotation.is_some_and(mountable_secrets::is_enforced) {
        return Ok(());
    }
    let account: core::ServiceAccount =
        request.decode_without_managed_fields((*account).clone())?;
    mountable_secrets::check(&account, &checked_parts()?)
        .map_err(|unlisted| request.forbidden(format!("{unlisted}; {}", unlisted.advice())))
}

/// Rejects a mirror pod that refers to a ServiceAccount. Also rejects a mirror pod that has a
/// volume with a Secret or a token. A node creates mirror pods itself, and must not gain access to
/// credentials that way.
///
/// Unlike in Kubernetes, this check does not cover Secrets in environment variables, projected
/// volumes and image pull secrets.
fn check_mirror_pod(request: &Attributes<'_>, pod: &Value) -> Result<(), ApiError> {
    let spec: PodSpec = request.decode_spec(pod)?;
    if spec.service_account_name.as_ref().is_some_and(|name| !name.is_empty()) {
        return Err(request.forbidden("a mirror pod may not reference service accounts"));
    }
    let contains_credentials = |volume: &Volume| {
        let mut sources =
            volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
        volume.secret.is_some() || sources.any(|source| source.service_account_token.is_some())
    };
    if spec.volumes.iter().flatten().any(contains_credentials) {
        return Err(
            request.forbidden("a mirror pod may not reference secrets or service account tokens")
        );
    }
    Ok(())
}

/// Adds the volume with the ServiceAccount token to the pod. Mounts the volume in each container
/// that does not already have a mount at `MOUNT_PATH`.
fn mount_token_volume(pod: &mut Value) {
    // This plug-in runs a second time for the same pod if a webhook has changed the pod, for
    // example by adding a sidecar. In that case, reuse the token volume from the first run, so that
    // all containers share one volume.
    let mut names =
        items(&pod["spec"]["volumes"]).iter().filter_map(|volume| volume["name"].as_str());
    let existing_name = names.find(|name| name.starts_with(TOKEN_VOLUME_PREFIX)).map(str::to_owned);
    let name = existing_name
        .clone()
        .unwrap_or_else(|| format!("{TOKEN_VOLUME_PREFIX}{}", random_name_suffix()));
    let mut mounted = false;
    for list in ["initContainers", "containers"] {
        for container in containers_mut(pod, list) {
            if items(&container["volumeMounts"])
                .iter()
                .any(|mount| mount["mountPath"] == MOUNT_PATH)
            {
                continue;
            }
            if let Some(mounts) = get_or_create_list(container, "volumeMounts") {
                mounts.push(json!({ "name": name, "readOnly": true, "mountPath": MOUNT_PATH }));
                mounted = true;
            }
        }
    }
    if !mounted || existing_name.is_some() {
        return;
    }
    if let Some(volumes) = get_or_create_list(pod.place(&["spec"]), "volumes") {
        volumes.push(json!({
            "name": name,
            "projected": {
                "defaultMode": 0o644,
                "sources": [
                    { "serviceAccountToken": {
                        "expirationSeconds": TOKEN_LIFETIME_SECONDS,
                        "path": "token",
                    } },
                    { "configMap": {
                        "name": "kube-root-ca.crt",
                        "items": [{ "key": "ca.crt", "path": "ca.crt" }],
                    } },
                    { "downwardAPI": { "items": [{
                        "path": "namespace",
                        "fieldRef": { "apiVersion": "v1", "fieldPath": "metadata.namespace" },
                    }] } },
                ],
            },
        }));
    }
}

/// Returns five random letters and digits. There are no vowels, so that the characters cannot form
/// a word.
fn random_name_suffix() -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let mut random = rand::rng();
    (0..5).map(|_| char::from(ALPHABET[random.random_range(0..ALPHABET.len())])).collect()
}
