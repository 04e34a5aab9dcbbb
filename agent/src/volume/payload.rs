//! Collects the files of ConfigMap, Secret, downward API and projected volumes.

use std::collections::BTreeMap;

use anyhow::{anyhow, bail};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ConfigMap, Container, DownwardAPIVolumeFile, KeyToPath, Pod, Secret, Volume, VolumeProjection,
};
use skiff_api::messages::{self, NO_KEY_FOR_VOLUME};
use skiff_api::pod::spec;

use super::Lookup;
use crate::env::{Sources, field_value, resource_value};

/// The files of a volume, by their path in the volume.
pub(crate) type Files = BTreeMap<String, FileContent>;

/// The content, mode and owner of one file in a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileContent {
    /// The bytes that the file contains.
    pub content: Vec<u8>,
    /// The file's permission bits.
    pub mode: u32,
    /// The user ID of the file's owner. `None` means root.
    pub user: Option<u32>,
}

impl FileContent {
    fn new(content: Vec<u8>, mode: u32) -> Self {
        Self { content, mode, user: None }
    }
}

/// The content of a volume that is made from API objects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Payload {
    /// The files that the volume must contain.
    pub files: Files,
    /// Whether the files contain secret data, and must therefore be kept in memory instead of on
    /// disk.
    pub secret: bool,
    /// The time at which the volume must be updated, because one of its tokens needs renewal.
    pub renew_at: Option<Timestamp>,
}

const DEFAULT_MODE: i32 = 0o644;

/// Returns whether the volume is made from API objects. If so, its files must be updated when these
/// objects change.
pub(super) fn is_made_from_api_objects(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.downward_api.is_some()
        || volume.projected.is_some()
}

/// Collects the files of `volume`. Returns `None` unless it is a ConfigMap, Secret, downward API or
/// projected volume.
pub(super) async fn collect_payload(
    pod: &Pod,
    volume: &Volume,
    sources: &Sources,
    lookup: &dyn Lookup,
) -> anyhow::Result<Option<Payload>> {
    let mut payload = Payload::default();
    if let Some(source) = &volume.config_map {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        let map = lookup.config_map(&source.name).await?;
        let data = map.as_deref().map(config_map_data);
        let object = ObjectForErrors { kind: "configmap", pod, name: &source.name };
        add_files_for_keys(
            data,
            source.items.as_deref(),
            mode,
            source.optional,
            &object,
            &mut payload.files,
        )?;
    } else if let Some(source) = &volume.secret {
        let name = source.secret_name.as_deref().unwrap_or_default();
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        let secret = lookup.secret(name).await?;
        let data = secret.as_deref().map(secret_data);
        let object = ObjectForErrors { kind: "secret", pod, name };
        add_files_for_keys(
            data,
            source.items.as_deref(),
            mode,
            source.optional,
            &object,
            &mut payload.files,
        )?;
        payload.secret = true;
    } else if let Some(source) = &volume.downward_api {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        add_downward_api_files(pod, source.items.as_deref(), mode, sources, &mut payload.files)?;
    } else if let Some(source) = &volume.projected {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        for projection in source.sources.iter().flatten() {
            add_projection_files(pod, projection, mode, sources, lookup, &mut payload).await?;
        }
    } else {
        return Ok(None);
    }
    Ok(Some(payload))
}

async fn add_projection_files(
    pod: &Pod,
    projection: &VolumeProjection,
    mode: i32,
    sources: &Sources,
    lookup: &dyn Lookup,
    payload: &mut Payload,
) -> anyhow::Result<()> {
    if let Some(source) = &projection.config_map {
        let map = lookup.config_map(&source.name).await?;
        let object = ObjectForErrors { kind: "configmap", pod, name: &source.name };
        let data = map.as_deref().map(config_map_data);
        add_files_for_keys(
            data,
            source.items.as_deref(),
            mode,
            source.optional,
            &object,
            &mut payload.files,
        )?;
    }
    if let Some(source) = &projection.secret {
        let secret = lookup.secret(&source.name).await?;
        let object = ObjectForErrors { kind: "secret", pod, name: &source.name };
        let data = secret.as_deref().map(secret_data);
        add_files_for_keys(
            data,
            source.items.as_deref(),
            mode,
            source.optional,
            &object,
            &mut payload.files,
        )?;
        payload.secret = true;
    }
    if let Some(source) = &projection.downward_api {
        add_downward_api_files(pod, source.items.as_deref(), mode, sources, &mut payload.files)?;
    }
    if let Some(source) = &projection.service_account_token {
        let token = lookup.token(source).await?;
        payload.files.insert(source.path.clone(), token_file(pod, token.token, mode));
        payload.secret = true;
        let earliest = payload.renew_at.map_or(token.renew_at, |known| known.min(token.renew_at));
        payload.renew_at = Some(earliest);
    }
    Ok(())
}

/// Identifies a ConfigMap or Secret in error messages. The object is in the namespace of `pod`.
struct ObjectForErrors<'a> {
    kind: &'a str,
    pod: &'a Pod,
    name: &'a str,
}

type ValuesByKey = BTreeMap<String, Vec<u8>>;

fn config_map_data(map: &ConfigMap) -> ValuesByKey {
    let text =
        map.data.iter().flatten().map(|(key, value)| (key.clone(), value.clone().into_bytes()));
    let binary =
        map.binary_data.iter().flatten().map(|(key, value)| (key.clone(), value.0.clone()));
    text.chain(binary).collect()
}

fn secret_data(secret: &Secret) -> ValuesByKey {
    secret.data.iter().flatten().map(|(key, value)| (key.clone(), value.0.clone())).collect()
}

/// Adds a file for each key in `items`, or for every key in `data` if there are no items. `data` is
/// `None` if the ConfigMap or Secret does not exist.
fn add_files_for_keys(
    data: Option<ValuesByKey>,
    items: Option<&[KeyToPath]>,
    default_mode: i32,
    optional: Option<bool>,
    object: &ObjectForErrors<'_>,
    files: &mut Files,
) -> anyhow::Result<()> {
    let is_optional = optional == Some(true);
    let ObjectForErrors { kind, pod, name } = object;
    let Some(data) = data else {
        return if is_optional { Ok(()) } else { Err(anyhow!(messages::not_found(kind, name))) };
    };
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        let mode = file_mode_or_default(None, default_mode);
        files.extend(data.into_iter().map(|(key, content)| (key, FileContent::new(content, mode))));
        return Ok(());
    };
    for KeyToPath { key, mode, path } in items {
        if let Some(content) = data.get(key) {
            files.insert(
                path.clone(),
                FileContent::new(content.clone(), file_mode_or_default(*mode, default_mode)),
            );
        } else if !is_optional {
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            bail!("{NO_KEY_FOR_VOLUME} {kind} key: {key} in {namespace}/{name}");
        }
    }
    Ok(())
}

fn add_downward_api_files(
    pod: &Pod,
    items: Option<&[DownwardAPIVolumeFile]>,
    default_mode: i32,
    sources: &Sources,
    files: &mut Files,
) -> anyhow::Result<()> {
    let empty_container = Container::default();
    for item in items.unwrap_or_default() {
        let content = if let Some(field) = &item.field_ref {
            field_value(pod, field, sources)?
        } else if let Some(resource) = &item.resource_field_ref {
            // Validation requires a `containerName` in a volume's `resourceFieldRef`, so this
            // container is only a placeholder.
            let first = spec(pod).containers.first().unwrap_or(&empty_container);
            resource_value(pod, first, resource, &sources.allocatable)?
        } else {
            String::new()
        };
        let mode = file_mode_or_default(item.mode, default_mode);
        files.insert(item.path.clone(), FileContent::new(content.into_bytes(), mode));
    }
    Ok(())
}

/// Builds the file for a service account token. If the pod has an `fsGroup`, or all containers run
/// as the same user, only that group or user may read the file.
fn token_file(pod: &Pod, token: String, default_mode: i32) -> FileContent {
    let context = spec(pod).security_context.as_ref();
    let group = context.and_then(|context| context.fs_group);
    let user = common_run_as_user(pod);
    let has_user_or_group = user.is_some() || group.is_some();
    let mode = if has_user_or_group { 0o600 } else { file_mode_or_default(None, default_mode) };
    FileContent { content: token.into_bytes(), mode, user }
}

/// Returns the `runAsUser` of the pod's containers, or `None` unless all containers run as the same
/// user.
fn common_run_as_user(pod: &Pod) -> Option<u32> {
    let spec = spec(pod);
    let pod_user = spec.security_context.as_ref().and_then(|context| context.run_as_user);
    let regular = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let regular_contexts = regular.map(|container| container.security_context.as_ref());
    let ephemeral = spec.ephemeral_containers.iter().flatten();
    let ephemeral_contexts = ephemeral.map(|container| container.security_context.as_ref());
    let mut users = regular_contexts
        .chain(ephemeral_contexts)
        .map(|context| context.and_then(|context| context.run_as_user).or(pod_user));

    let first = users.next().flatten()?;
    if !users.all(|user| user == Some(first)) {
        return None;
    }
    u32::try_from(first).ok()
}

fn file_mode_or_default(item_mode: Option<i32>, default: i32) -> u32 {
    u32::try_from(item_mode.unwrap_or(default)).unwrap_or(0o644) & 0o777
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::api::core::v1::{
        ImageVolumeSource, PersistentVolume, ServiceAccountTokenProjection,
    };
    use serde_json::json;

    use super::super::{NoImage, Token};
    use super::*;

    use crate::pod::testing::from_json;
    use crate::runtime::Tar;

    struct FakeLookup;

    #[async_trait::async_trait]
    impl Lookup for FakeLookup {
        async fn config_map(&self, name: &str) -> anyhow::Result<Option<Arc<ConfigMap>>> {
            let map = json!({"data": {"a": "1", "b": "2"}, "binaryData": {"c": "AA=="}});
            Ok((name == "conf").then(|| Arc::new(from_json(map))))
        }
        async fn secret(&self, name: &str) -> anyhow::Result<Option<Arc<Secret>>> {
            Ok((name == "creds").then(|| Arc::new(from_json(json!({"data": {"k": "dg=="}})))))
        }
        async fn token(&self, _: &ServiceAccountTokenProjection) -> anyhow::Result<Token> {
            Ok(Token { token: "tok".into(), renew_at: Timestamp::UNIX_EPOCH })
        }
        async fn claimed_volume(&self, claim: &str, _: bool) -> anyhow::Result<PersistentVolume> {
            Err(anyhow!("persistentvolumeclaim \"{claim}\" not found"))
        }
        async fn image(&self, _: &ImageVolumeSource) -> Result<Tar, NoImage> {
            Err(NoImage { reason: "ErrImagePull", message: "no registry".into() })
        }
    }

    #[tokio::test]
    async fn files_are_collected_from_all_sources() {
        let pod: Pod = from_json(json!({
            "metadata": {"name": "p", "namespace": "ns", "labels": {"app": "web"}}, "spec": {"containers": []}
        }));
        let cases = [
            (
                json!({"configMap": {"name": "conf"}}),
                Ok(vec![("a", "1", 0o644), ("b", "2", 0o644), ("c", "\0", 0o644)]),
            ),
            (
                json!({"configMap": {"name": "conf", "defaultMode": 0o400, "items": [{"key": "a", "path": "x/y"}, {"key": "b", "path": "z", "mode": 0o600}]}}),
                Ok(vec![("x/y", "1", 0o400), ("z", "2", 0o600)]),
            ),
            (json!({"configMap": {"name": "none"}}), Err("configmap \"none\" not found")),
            (json!({"configMap": {"name": "none", "optional": true}}), Ok(vec![])),
            (
                json!({"secret": {"secretName": "creds", "items": [{"key": "no", "path": "x"}]}}),
                Err("references non-existent secret key: no in ns/creds"),
            ),
            (
                json!({"downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}}),
                Ok(vec![("labels", "app=\"web\"", 0o644)]),
            ),
            (
                json!({"projected": {"sources": [{"serviceAccountToken": {"path": "token"}}, {"secret": {"name": "creds"}}]}}),
                Ok(vec![("k", "v", 0o644), ("token", "tok", 0o644)]),
            ),
        ];
        for (mut volume, expected) in cases {
            volume["name"] = json!("v");
            let volume: Volume = from_json(volume);
            let collected = collect_payload(&pod, &volume, &Sources::default(), &FakeLookup).await;
            let collected = collected.map_err(|error| error.to_string()).map(|payload| {
                let files = payload.unwrap().files.into_iter();
                files
                    .map(|(path, file)| (path, String::from_utf8(file.content).unwrap(), file.mode))
                    .collect::<Vec<_>>()
            });
            let expected = expected.map(|files| {
                files
                    .into_iter()
                    .map(|(path, text, mode)| (path.to_owned(), text.to_owned(), mode))
                    .collect::<Vec<_>>()
            });
            assert_eq!(collected, expected.map_err(str::to_owned), "{volume:?}");
        }
    }

    #[test]
    fn tokens_are_readable_only_for_the_pods_user_or_group() {
        let cases = [
            (json!({}), json!({}), (0o644, None)),
            (json!({"runAsUser": 7}), json!({}), (0o600, Some(7))),
            (json!({}), json!({"runAsUser": 8}), (0o600, Some(8))),
            (json!({"fsGroup": 9}), json!({}), (0o600, None)),
            (json!({"fsGroup": 9, "runAsUser": 7}), json!({}), (0o600, Some(7))),
        ];
        for (pod_context, container_context, expected) in cases {
            let pod: Pod = from_json(json!({"spec": {
                "securityContext": pod_context, "containers": [{"name": "c", "securityContext": container_context}]
            }}));
            let file = token_file(&pod, "t".into(), 0o644);
            assert_eq!((file.mode, file.user), expected, "{pod_context}, {container_context}");
        }
        let two: Pod = from_json(json!({"spec": {"containers": [
            {"name": "a", "securityContext": {"runAsUser": 7}}, {"name": "b"}
        ]}}));
        assert_eq!(common_run_as_user(&two), None, "another container runs as somebody else");
    }
}
