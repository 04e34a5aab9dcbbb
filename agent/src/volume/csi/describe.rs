//! Describes a pod's volume to its driver: capability, context, secrets and tokens.

use anyhow::{Context as _, Result, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, Pod, Secret, SecretReference, ServiceAccountTokenProjection,
};
use k8s_openapi::api::storage::v1::{CSIDriverSpec, VolumeAttachment};
use serde_json::{Value, json};
use skiff_api::messages::DRIVER;
use skiff_api::pod::{spec, uid};
use skiff_client::Api;

use super::client::Client;
use super::files::{Record, Volume, sha256};
use super::in_time;
use super::proto::{
    AccessMode, Choice, Feature, MountVolume, Publish, Stage, Strings, VolumeCapability,
};
use crate::volume::Lookup;
use crate::volume::driver::{Request, Source};

const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// An inline or persistent volume in one form.
#[derive(Debug, Clone, Default)]
pub(super) struct Description {
    pub(super) csi: CSIPersistentVolumeSource,
    pub(super) is_inline: bool,
    pub(super) is_block: bool,
    pub(super) read_only: bool,
    access_modes: Vec<String>,
    mount_options: Vec<String>,
}

impl Description {
    /// `None` for other kinds of volume.
    pub(super) fn of(request: &Request<'_>) -> Option<Self> {
        let Request { pod, source, .. } = *request;
        let csi = match source {
            Source::Persistent(_) => source.spec()?.csi.clone()?,
            Source::Inline(volume) => {
                let inline = volume.csi.clone()?;
                let namespace = pod.metadata.namespace.clone();
                let secret = inline.node_publish_secret_ref;
                CSIPersistentVolumeSource {
                    driver: inline.driver,
                    volume_handle: format!("csi-{}", sha256(&[uid(pod), &volume.name].concat())),
                    fs_type: inline.fs_type,
                    read_only: inline.read_only,
                    volume_attributes: inline.volume_attributes,
                    node_publish_secret_ref: secret
                        .map(|one| SecretReference { name: Some(one.name), namespace }),
                    ..Default::default()
                }
            }
        };
        Some(Self {
            is_inline: matches!(source, Source::Inline(_)),
            is_block: source.is_block(),
            read_only: request.read_only || csi.read_only == Some(true),
            access_modes: source
                .spec()
                .and_then(|spec| spec.access_modes.clone())
                .unwrap_or_default(),
            mount_options: source.mount_options().to_vec(),
            csi,
        })
    }

    /// The record of the volume, without an attachment.
    pub(super) fn record(&self, name: &str, node: &str) -> Record {
        Record {
            name: name.to_owned(),
            driver_name: self.csi.driver.clone(),
            volume_handle: self.csi.volume_handle.clone(),
            node_name: node.to_owned(),
            volume_lifecycle_mode: self.lifecycle_mode().to_owned(),
            attachment: String::new(),
            volume_mode: if self.is_block { "Block" } else { "Filesystem" }.to_owned(),
        }
    }

    fn lifecycle_mode(&self) -> &'static str {
        if self.is_inline { "Ephemeral" } else { "Persistent" }
    }

    /// Refuses a mode that the CSIDriver does not list. Any pod can write an inline volume's
    /// attributes, so a driver must opt in.
    pub(super) fn check_mode(&self, driver: &CSIDriverSpec) -> Result<()> {
        let mode = self.lifecycle_mode();
        let name = &self.csi.driver;
        let listed = driver.volume_lifecycle_modes.as_deref().unwrap_or_default();
        anyhow::ensure!(
            listed.iter().any(|one| one == mode) || (listed.is_empty() && !self.is_inline),
            "volume mode {mode:?} not supported by {DRIVER} {name}: a CSIDriver of that name must \
             list it in volumeLifecycleModes"
        );
        Ok(())
    }

    /// Whether the agent applies the pod's `fsGroup` to the files.
    pub(super) fn takes_fs_group(&self, client: &Client, driver: &CSIDriverSpec) -> bool {
        let has_type = self.csi.fs_type.as_ref().is_some_and(|kind| !kind.is_empty());
        let is_once = self.access_modes.iter().any(|mode| mode.starts_with("ReadWriteOnce"));
        match driver.fs_group_policy.as_deref() {
            _ if self.read_only || self.is_block || client.has(Feature::MountGroup) => false,
            Some("None") => false,
            Some("File") => true,
            _ => has_type && (self.is_inline || is_once),
        }
    }

    pub(super) fn capability(&self, client: &Client, fs_group: Option<i64>) -> VolumeCapability {
        let mode = match self.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => AccessMode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => AccessMode::MultiNodeMultiWriter,
            _ if !client.has(Feature::SingleNodeMultiWriter) => AccessMode::SingleNodeWriter,
            Some("ReadWriteOncePod") => AccessMode::SingleNodeSingleWriter,
            _ => AccessMode::SingleNodeMultiWriter,
        };
        let group = fs_group.filter(|_| client.has(Feature::MountGroup));
        VolumeCapability {
            block: self.is_block.then_some(()),
            mount: (!self.is_block).then(|| MountVolume {
                fs_type: self.csi.fs_type.clone().unwrap_or_default(),
                mount_flags: self.mount_options.clone(),
                volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
            }),
            access_mode: Some(Choice { value: mode as i32 }),
        }
    }

    /// The staging path for the driver, if it stages this volume.
    pub(super) fn staging_path(&self, client: &Client, volume: &Volume) -> Option<String> {
        (client.has(Feature::Stage) && !self.is_inline).then(|| client.path(&volume.staging.path))
    }

    /// Gathers the requests that stage and publish the volume.
    pub(super) async fn requests(
        &self,
        api: &kube::Client,
        client: &Client,
        driver: &CSIDriverSpec,
        volume: &Volume,
        request: &Request<'_>,
    ) -> Result<(Option<Stage>, Publish)> {
        let fs_group = spec(request.pod).security_context.as_ref().and_then(|one| one.fs_group);
        let staging_path = self.staging_path(client, volume);
        let mut publish = Publish {
            volume_id: self.csi.volume_handle.clone(),
            publish_context: publish_context(api, &volume.record.attachment).await?,
            staging_target_path: staging_path.clone().unwrap_or_default(),
            target_path: client.path(&volume.target.path),
            volume_capability: Some(self.capability(client, fs_group)),
            readonly: self.read_only,
            secrets: secrets(api, self.csi.node_publish_secret_ref.as_ref()).await?,
            volume_context: self.csi.volume_attributes.clone().unwrap_or_default(),
        };
        let mut stage = None;
        if let Some(staging_target_path) = staging_path {
            let Publish { volume_id, publish_context, volume_capability, volume_context, .. } =
                publish.clone();
            let secrets = secrets(api, self.csi.node_stage_secret_ref.as_ref()).await?;
            stage = Some(Stage {
                volume_id,
                publish_context,
                staging_target_path,
                volume_capability,
                secrets,
                volume_context,
            });
        }
        // These replace attributes of the same name: drivers authorize by them.
        if driver.pod_info_on_mount == Some(true) {
            publish.volume_context.extend(pod_info(request.pod, self.is_inline));
        }
        if let Some(tokens) = tokens(driver, request.lookup).await? {
            let place = match driver.service_account_token_in_secrets {
                Some(true) => &mut publish.secrets,
                _ => &mut publish.volume_context,
            };
            place.insert(TOKENS.to_owned(), tokens);
        }
        Ok((stage, publish))
    }
}

/// The data of a Secret in any namespace.
pub(super) async fn secrets(
    api: &kube::Client,
    named: Option<&SecretReference>,
) -> Result<Strings> {
    let Some(SecretReference { name: Some(name), namespace: Some(namespace) }) = named else {
        return Ok(Strings::new());
    };
    let found = in_time(Api::<Secret>::namespaced(api.clone(), namespace).get(name)).await;
    let found =
        found.with_context(|| format!("cannot read the {DRIVER}'s Secret {namespace}/{name}"))?;
    let mut texts = Strings::new();
    for (key, value) in found.data.unwrap_or_default() {
        let binary =
            |_| anyhow!("{key} of Secret {namespace}/{name} is not UTF-8, as CSI requires");
        let text = String::from_utf8(value.0).map_err(binary)?;
        texts.insert(key, text);
    }
    Ok(texts)
}

/// The values that the driver's controller has left for the node, such as a device's name.
async fn publish_context(api: &kube::Client, attachment: &str) -> Result<Strings> {
    if attachment.is_empty() {
        return Ok(Strings::new());
    }
    let found = in_time(Api::<VolumeAttachment>::all(api.clone()).get(attachment)).await?;
    let is_leaving = found.metadata.deletion_timestamp.is_some();
    let status = found.status.filter(|status| status.attached && !is_leaving);
    let status = status
        .with_context(|| format!("VolumeAttachment {attachment} is detached or being deleted"))?;
    Ok(status.attachment_metadata.unwrap_or_default())
}

fn pod_info(pod: &Pod, is_inline: bool) -> [(String, String); 5] {
    [
        ("pod.name", pod.metadata.name.clone()),
        ("pod.namespace", pod.metadata.namespace.clone()),
        ("pod.uid", pod.metadata.uid.clone()),
        ("serviceAccount.name", spec(pod).service_account_name.clone()),
        ("ephemeral", Some(is_inline.to_string())),
    ]
    .map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.unwrap_or_default()))
}

/// The pod's tokens for the driver's `tokenRequests`, as JSON by audience.
async fn tokens(driver: &CSIDriverSpec, lookup: &dyn Lookup) -> Result<Option<String>> {
    let mut tokens = serde_json::Map::new();
    for asked in driver.token_requests.as_deref().unwrap_or_default() {
        let projection = ServiceAccountTokenProjection {
            audience: (!asked.audience.is_empty()).then(|| asked.audience.clone()),
            expiration_seconds: asked.expiration_seconds,
            path: String::new(),
        };
        let found = lookup.token(&projection).await.map_err(anyhow::Error::msg)?;
        let expires = expiry(&found.token).unwrap_or(found.renew_at).to_string();
        tokens.insert(
            asked.audience.clone(),
            json!({"token": found.token, "expirationTimestamp": expires}),
        );
    }
    Ok((!tokens.is_empty()).then(|| Value::Object(tokens).to_string()))
}

fn expiry(token: &str) -> Option<Timestamp> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    Timestamp::from_second(claims.get("exp")?.as_i64()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A volume without an access mode is inline.
    fn volume(mode: &str, fs_type: &str) -> Description {
        Description {
            csi: CSIPersistentVolumeSource { fs_type: Some(fs_type.into()), ..Default::default() },
            is_inline: mode.is_empty(),
            access_modes: mode.split_whitespace().map(str::to_owned).collect(),
            ..Description::default()
        }
    }

    fn client(feature: Feature) -> Client {
        Client { features: vec![feature as i32], ..Client::default() }
    }

    #[test]
    fn the_first_access_mode_counts() {
        for (mode, expected) in [
            ("", [1, 7]),
            ("ReadWriteOnce ReadWriteMany", [1, 7]),
            ("ReadWriteOncePod", [1, 6]),
            ("ReadOnlyMany", [3, 3]),
            ("ReadWriteMany", [5, 5]),
        ] {
            let sent = |feature| {
                volume(mode, "").capability(&client(feature), None).access_mode.unwrap().value
            };
            assert_eq!(
                [Feature::Stage, Feature::SingleNodeMultiWriter].map(sent),
                expected,
                "{mode}"
            );
        }
    }

    #[test]
    fn fs_group_follows_the_policy_or_goes_to_the_driver() {
        for (policy, mode, fs_type, feature, expected) in [
            (None, "ReadWriteOnce", "ext4", Feature::Stage, (true, "")),
            (None, "", "ext4", Feature::Stage, (true, "")),
            (None, "ReadWriteOnce", "", Feature::Stage, (false, "")),
            (None, "ReadWriteMany", "ext4", Feature::Stage, (false, "")),
            (Some("File"), "ReadWriteMany", "", Feature::Stage, (true, "")),
            (Some("None"), "ReadWriteOnce", "ext4", Feature::Stage, (false, "")),
            (Some("File"), "ReadWriteOnce", "ext4", Feature::MountGroup, (false, "7")),
        ] {
            let driver =
                CSIDriverSpec { fs_group_policy: policy.map(str::to_owned), ..Default::default() };
            let volume = volume(mode, fs_type);
            let client = client(feature);
            let sent = volume.capability(&client, Some(7)).mount.unwrap().volume_mount_group;
            assert_eq!(
                (volume.takes_fs_group(&client, &driver), &*sent),
                expected,
                "{policy:?} {volume:?}"
            );
        }
    }

    #[test]
    fn inline_volumes_need_the_drivers_consent() {
        for (listed, expected) in [
            (None, [false, true]),
            (Some("Persistent"), [false, true]),
            (Some("Ephemeral"), [true, false]),
        ] {
            let volume_lifecycle_modes = listed.map(|mode| vec![mode.to_owned()]);
            let driver = CSIDriverSpec { volume_lifecycle_modes, ..Default::default() };
            let allowed =
                ["", "ReadWriteOnce"].map(|mode| volume(mode, "").check_mode(&driver).is_ok());
            assert_eq!(allowed, expected, "{listed:?}");
        }
    }
}
