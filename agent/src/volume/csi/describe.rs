//! Builds the requests that describe a pod's volume to its CSI driver. They contain the volume's
//! capability and context, Secrets and service account tokens.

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

use super::client::DriverClient;
use super::files::{CsiVolume, Record, sha256_hex};
use super::proto::{
    AccessMode, EnumMessage, FileSystemMountOptions, NodeFeature, PublishVolumeRequest,
    StageVolumeRequest, StringMap, VolumeCapability,
};
use super::with_api_timeout;
use crate::volume::Lookup;
use crate::volume::driver::{SetUpRequest, VolumeSource};

const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// The settings of a CSI volume, in the same form for inline and persistent volumes.
#[derive(Debug, Clone, Default)]
pub(super) struct VolumeDescription {
    pub(super) csi: CSIPersistentVolumeSource,
    pub(super) is_inline: bool,
    pub(super) is_block: bool,
    pub(super) read_only: bool,
    access_modes: Vec<String>,
    mount_options: Vec<String>,
}

impl VolumeDescription {
    /// Describes the requested volume. Returns `None` if it is not a CSI volume.
    pub(super) fn from_request(request: &SetUpRequest<'_>) -> Option<Self> {
        let SetUpRequest { pod, source, .. } = *request;
        let csi = match source {
            VolumeSource::Persistent(_) => source.spec()?.csi.clone()?,
            VolumeSource::Inline(volume) => {
                let inline = volume.csi.clone()?;
                let namespace = pod.metadata.namespace.clone();
                let secret = inline.node_publish_secret_ref;
                CSIPersistentVolumeSource {
                    driver: inline.driver,
                    volume_handle: format!(
                        "csi-{}",
                        sha256_hex(&[uid(pod), &volume.name].concat())
                    ),
                    fs_type: inline.fs_type,
                    read_only: inline.read_only,
                    volume_attributes: inline.volume_attributes,
                    node_publish_secret_ref: secret
                        .map(|reference| SecretReference { name: Some(reference.name), namespace }),
                    ..Default::default()
                }
            }
        };
        Some(Self {
            is_inline: matches!(source, VolumeSource::Inline(_)),
            is_block: source.is_block(),
            read_only: request.read_only || csi.read_only == Some(true),
            access_modes: source
                .spec()
                .and_then(|spec| spec.access_modes.clone())
                .unwrap_or_default(),
            mount_options: source.mount_options(),
            csi,
        })
    }

    /// Builds the content of the volume's file `vol_data.json`. The name of the VolumeAttachment is
    /// left empty. The caller fills it in once it knows that the driver needs a VolumeAttachment.
    pub(super) fn to_record(&self, name: &str, node: &str) -> Record {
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

    /// Fails if the CSIDriver does not allow the volume's lifecycle mode, which is `Persistent` or
    /// `Ephemeral`. A driver must list `Ephemeral` explicitly, because any pod can choose the
    /// attributes of an inline volume.
    pub(super) fn check_lifecycle_mode(&self, driver: &CSIDriverSpec) -> Result<()> {
        let mode = self.lifecycle_mode();
        let name = &self.csi.driver;
        let listed = driver.volume_lifecycle_modes.as_deref().unwrap_or_default();
        let is_listed = listed.iter().any(|listed_mode| listed_mode == mode);
        let is_allowed_by_default = listed.is_empty() && !self.is_inline;
        anyhow::ensure!(
            is_listed || is_allowed_by_default,
            "volume mode {mode:?} not supported by {DRIVER} {name}: a CSIDriver of that name must \
             list it in volumeLifecycleModes"
        );
        Ok(())
    }

    /// Returns whether the agent must apply the pod's `fsGroup` to the volume's files.
    pub(super) fn agent_applies_fs_group(
        &self,
        client: &DriverClient,
        driver: &CSIDriverSpec,
    ) -> bool {
        if self.read_only || self.is_block || client.has_feature(NodeFeature::MountGroup) {
            return false;
        }
        let has_fs_type = self.csi.fs_type.as_ref().is_some_and(|kind| !kind.is_empty());
        let is_single_node = self.access_modes.iter().any(|mode| mode.starts_with("ReadWriteOnce"));
        match driver.fs_group_policy.as_deref() {
            Some("None") => false,
            Some("File") => true,
            _ => has_fs_type && (self.is_inline || is_single_node),
        }
    }

    pub(super) fn volume_capability(
        &self,
        client: &DriverClient,
        fs_group: Option<i64>,
    ) -> VolumeCapability {
        let mode = match self.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => AccessMode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => AccessMode::MultiNodeMultiWriter,
            _ if !client.has_feature(NodeFeature::SingleNodeMultiWriter) => {
                AccessMode::SingleNodeWriter
            }
            Some("ReadWriteOncePod") => AccessMode::SingleNodeSingleWriter,
            _ => AccessMode::SingleNodeMultiWriter,
        };
        let group = fs_group.filter(|_| client.has_feature(NodeFeature::MountGroup));
        VolumeCapability {
            block: self.is_block.then_some(()),
            mount: (!self.is_block).then(|| FileSystemMountOptions {
                fs_type: self.csi.fs_type.clone().unwrap_or_default(),
                mount_flags: self.mount_options.clone(),
                volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
            }),
            access_mode: Some(EnumMessage { value: mode as i32 }),
        }
    }

    /// Returns the staging path as the driver sees it, or `None` if the driver does not stage this
    /// volume.
    pub(super) fn staging_path(&self, client: &DriverClient, volume: &CsiVolume) -> Option<String> {
        (client.has_feature(NodeFeature::Stage) && !self.is_inline)
            .then(|| client.path_for_driver(&volume.staging.path))
    }

    /// Builds the requests that stage and publish the volume. The first request is `None` if the
    /// volume is not staged.
    pub(super) async fn build_csi_mount_requests(
        &self,
        api: &kube::Client,
        client: &DriverClient,
        driver: &CSIDriverSpec,
        volume: &CsiVolume,
        request: &SetUpRequest<'_>,
    ) -> Result<(Option<StageVolumeRequest>, PublishVolumeRequest)> {
        let fs_group =
            spec(request.pod).security_context.as_ref().and_then(|context| context.fs_group);
        let staging_path = self.staging_path(client, volume);
        let mut publish = PublishVolumeRequest {
            volume_id: self.csi.volume_handle.clone(),
            publish_context: read_publish_context(api, &volume.record.attachment).await?,
            staging_target_path: staging_path.clone().unwrap_or_default(),
            target_path: client.path_for_driver(&volume.target.path),
            volume_capability: Some(self.volume_capability(client, fs_group)),
            readonly: self.read_only,
            secrets: read_secret_data(api, self.csi.node_publish_secret_ref.as_ref()).await?,
            volume_context: self.csi.volume_attributes.clone().unwrap_or_default(),
        };
        let mut stage = None;
        if let Some(staging_target_path) = staging_path {
            let PublishVolumeRequest {
                volume_id,
                publish_context,
                volume_capability,
                volume_context,
                ..
            } = publish.clone();
            let secrets = read_secret_data(api, self.csi.node_stage_secret_ref.as_ref()).await?;
            stage = Some(StageVolumeRequest {
                volume_id,
                publish_context,
                staging_target_path,
                volume_capability,
                secrets,
                volume_context,
            });
        }
        // The pod's details and tokens replace volume attributes with the same name. Drivers use
        // these values for authorization, so a user must not be able to forge them.
        if driver.pod_info_on_mount == Some(true) {
            publish.volume_context.extend(pod_info_attributes(request.pod, self.is_inline));
        }
        if let Some(tokens) = request_tokens_as_json(driver, request.lookup).await? {
            let destination = match driver.service_account_token_in_secrets {
                Some(true) => &mut publish.secrets,
                _ => &mut publish.volume_context,
            };
            destination.insert(TOKENS_KEY.to_owned(), tokens);
        }
        Ok((stage, publish))
    }
}

/// Reads the data of the referenced Secret, which may be in any namespace. Returns an empty map if
/// there is no reference.
pub(super) async fn read_secret_data(
    api: &kube::Client,
    reference: Option<&SecretReference>,
) -> Result<StringMap> {
    let Some(SecretReference { name: Some(name), namespace: Some(namespace) }) = reference else {
        return Ok(StringMap::new());
    };
    let response =
        with_api_timeout(Api::<Secret>::namespaced(api.clone(), namespace).get(name)).await;
    let secret = response
        .with_context(|| format!("cannot read the {DRIVER}'s Secret {namespace}/{name}"))?;
    let mut texts = StringMap::new();
    for (key, value) in secret.data.unwrap_or_default() {
        let not_utf8_error = |_| {
            anyhow!(
                "the value of key {key} in Secret {namespace}/{name} is not UTF-8, but CSI \
                 requires UTF-8"
            )
        };
        let text = String::from_utf8(value.0).map_err(not_utf8_error)?;
        texts.insert(key, text);
    }
    Ok(texts)
}

/// Reads values such as a device name from the VolumeAttachment for this node. The driver's
/// controller has stored them there.
async fn read_publish_context(api: &kube::Client, attachment: &str) -> Result<StringMap> {
    if attachment.is_empty() {
        return Ok(StringMap::new());
    }
    let volume_attachment =
        with_api_timeout(Api::<VolumeAttachment>::all(api.clone()).get(attachment)).await?;
    let is_terminating = volume_attachment.metadata.deletion_timestamp.is_some();
    let status = volume_attachment.status.filter(|status| status.attached && !is_terminating);
    let status = status
        .with_context(|| format!("VolumeAttachment {attachment} is detached or being deleted"))?;
    Ok(status.attachment_metadata.unwrap_or_default())
}

fn pod_info_attributes(pod: &Pod, is_inline: bool) -> [(String, String); 5] {
    [
        ("pod.name", pod.metadata.name.clone()),
        ("pod.namespace", pod.metadata.namespace.clone()),
        ("pod.uid", pod.metadata.uid.clone()),
        ("serviceAccount.name", spec(pod).service_account_name.clone()),
        ("ephemeral", Some(is_inline.to_string())),
    ]
    .map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.unwrap_or_default()))
}

/// Obtains a service account token for each of the CSIDriver's `tokenRequests`. Returns a JSON
/// object that maps each audience to its token, or `None` if the driver requests no tokens.
async fn request_tokens_as_json(
    driver: &CSIDriverSpec,
    lookup: &dyn Lookup,
) -> Result<Option<String>> {
    let mut tokens = serde_json::Map::new();
    for token_request in driver.token_requests.as_deref().unwrap_or_default() {
        let projection = ServiceAccountTokenProjection {
            audience: (!token_request.audience.is_empty()).then(|| token_request.audience.clone()),
            expiration_seconds: token_request.expiration_seconds,
            path: String::new(),
        };
        let issued = lookup.token(&projection).await.map_err(anyhow::Error::msg)?;
        let expires = token_expiry_time(&issued.token).unwrap_or(issued.renew_at).to_string();
        tokens.insert(
            token_request.audience.clone(),
            json!({"token": issued.token, "expirationTimestamp": expires}),
        );
    }
    Ok((!tokens.is_empty()).then(|| Value::Object(tokens).to_string()))
}

fn token_expiry_time(token: &str) -> Option<Timestamp> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    Timestamp::from_second(claims.get("exp")?.as_i64()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes a test volume. If `mode` contains no access mode, the volume is inline.
    fn describe_volume(mode: &str, fs_type: &str) -> VolumeDescription {
        VolumeDescription {
            csi: CSIPersistentVolumeSource { fs_type: Some(fs_type.into()), ..Default::default() },
            is_inline: mode.is_empty(),
            access_modes: mode.split_whitespace().map(str::to_owned).collect(),
            ..VolumeDescription::default()
        }
    }

    fn client_with_feature(feature: NodeFeature) -> DriverClient {
        DriverClient { features: vec![feature as i32], ..DriverClient::default() }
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
                describe_volume(mode, "")
                    .volume_capability(&client_with_feature(feature), None)
                    .access_mode
                    .unwrap()
                    .value
            };
            assert_eq!(
                [NodeFeature::Stage, NodeFeature::SingleNodeMultiWriter].map(sent),
                expected,
                "{mode}"
            );
        }
    }

    #[test]
    fn fs_group_follows_the_policy_or_goes_to_the_driver() {
        for (policy, mode, fs_type, feature, expected) in [
            (None, "ReadWriteOnce", "ext4", NodeFeature::Stage, (true, "")),
            (None, "", "ext4", NodeFeature::Stage, (true, "")),
            (None, "ReadWriteOnce", "", NodeFeature::Stage, (false, "")),
            (None, "ReadWriteMany", "ext4", NodeFeature::Stage, (false, "")),
            (Some("File"), "ReadWriteMany", "", NodeFeature::Stage, (true, "")),
            (Some("None"), "ReadWriteOnce", "ext4", NodeFeature::Stage, (false, "")),
            (Some("File"), "ReadWriteOnce", "ext4", NodeFeature::MountGroup, (false, "7")),
        ] {
            let driver =
                CSIDriverSpec { fs_group_policy: policy.map(str::to_owned), ..Default::default() };
            let volume = describe_volume(mode, fs_type);
            let client = client_with_feature(feature);
            let sent = volume.volume_capability(&client, Some(7)).mount.unwrap().volume_mount_group;
            assert_eq!(
                (volume.agent_applies_fs_group(&client, &driver), &*sent),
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
            let allowed = ["", "ReadWriteOnce"]
                .map(|mode| describe_volume(mode, "").check_lifecycle_mode(&driver).is_ok());
            assert_eq!(allowed, expected, "{listed:?}");
        }
    }
}
