//! The gRPC client for the `Node` service of one CSI driver.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use skiff_api::messages::DRIVER;
use tonic::{Code, Status};

use super::proto::{
    CapabilitiesResponse, NodeFeature, UsageUnit, VolumePathRequest, VolumeStatsResponse,
};
use crate::layout::Layout;
use crate::plugins::{Plugin, grpc};
use crate::volume::driver::StorageUsage;

pub(super) const GET_INFO: &str = "/csi.v1.Node/NodeGetInfo";
pub(super) const STAGE: &str = "/csi.v1.Node/NodeStageVolume";
pub(super) const PUBLISH: &str = "/csi.v1.Node/NodePublishVolume";
pub(super) const UNPUBLISH: &str = "/csi.v1.Node/NodeUnpublishVolume";
pub(super) const UNSTAGE: &str = "/csi.v1.Node/NodeUnstageVolume";
pub(super) const EXPAND: &str = "/csi.v1.Node/NodeExpandVolume";
const GET_CAPABILITIES: &str = "/csi.v1.Node/NodeGetCapabilities";
const GET_STATS: &str = "/csi.v1.Node/NodeGetVolumeStats";

/// The timeout for a call to a CSI driver. It is the same as the kubelet's, because drivers base
/// their internal timeouts on that value.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for calls that only read a driver's capabilities or a volume's statistics.
const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

/// A client for one CSI driver. It knows the driver's socket and capabilities.
#[derive(Debug, Clone, Default)]
pub(super) struct DriverClient {
    pub(super) name: String,
    pub(super) socket: PathBuf,
    pub(super) features: Vec<i32>,
    /// The node's real directory layout, for translating host paths before they are sent to the
    /// driver. It is set only if the paths differ: the driver's pod sees the kubelet's directory at
    /// the standard path, but the host has it elsewhere.
    pub(super) redirected: Option<Layout>,
}

impl DriverClient {
    /// Creates a client that does not know the driver's capabilities yet.
    pub(super) fn new(plugin: &Plugin, layout: &Layout) -> Self {
        let socket = layout.on_host(&plugin.endpoint);
        let redirected = (socket != plugin.endpoint).then(|| layout.clone());
        Self { name: plugin.name.clone(), socket, features: Vec::new(), redirected }
    }

    /// Requests the driver's capabilities, and returns the client with them. They are requested
    /// each time, because a driver can be replaced without registering again.
    pub(super) async fn fetch_features(self) -> Result<Self, CallError> {
        let response: CapabilitiesResponse = self.call(GET_CAPABILITIES, ()).await?;
        let features =
            response.capabilities.into_iter().filter_map(|capability| Some(capability.rpc?.value));
        Ok(Self { features: features.collect(), ..self })
    }

    pub(super) fn has_feature(&self, feature: NodeFeature) -> bool {
        self.features.contains(&(feature as i32))
    }

    /// Translates a host path into the driver's path to the same file.
    pub(super) fn path_for_driver(&self, path: &Path) -> String {
        let translated = self.redirected.as_ref().map(|layout| layout.in_pods(path));
        translated.as_deref().unwrap_or(path).to_string_lossy().into_owned()
    }

    pub(super) async fn call<A: Message + Default + 'static>(
        &self,
        method: &'static str,
        request: impl Message + 'static,
    ) -> Result<A, CallError> {
        let timeout = if matches!(method, GET_CAPABILITIES | GET_STATS) {
            SHORT_TIMEOUT
        } else {
            CALL_TIMEOUT
        };
        let response = grpc::call(&self.socket, method, request, timeout).await;
        response.map_err(|status| CallError { driver: self.name.clone(), method, status })
    }

    /// Requests the usage statistics of a published volume from the driver. Returns `None` if the
    /// driver provides no statistics.
    pub(super) async fn volume_usage(
        &self,
        handle: &str,
        path: &Path,
    ) -> Result<Option<StorageUsage>, CallError> {
        if !self.has_feature(NodeFeature::Stats) {
            return Ok(None);
        }
        let request =
            VolumePathRequest { volume_id: handle.to_owned(), path: self.path_for_driver(path) };
        let stats: VolumeStatsResponse = self.call(GET_STATS, request).await?;
        let total_available_used = |unit: UsageUnit| {
            let entry = stats.usage.iter().find(|entry| entry.unit == unit as i32);
            let values = entry.map_or([0; 3], |entry| [entry.total, entry.available, entry.used]);
            values.map(|value| u64::try_from(value).unwrap_or(0))
        };
        let [capacity_bytes, available_bytes, used_bytes] = total_available_used(UsageUnit::Bytes);
        let [inodes, inodes_free, inodes_used] = total_available_used(UsageUnit::Inodes);
        let usage = StorageUsage {
            capacity_bytes,
            available_bytes,
            used_bytes,
            inodes,
            inodes_free,
            inodes_used,
        };
        Ok((usage != StorageUsage::default()).then_some(usage))
    }
}

/// The error of a failed gRPC call to a CSI driver.
#[derive(Debug)]
pub(super) struct CallError {
    driver: String,
    method: &'static str,
    status: Status,
}

impl CallError {
    pub(super) fn code(&self) -> Code {
        self.status.code()
    }

    /// Returns whether the outcome of the call is unknown. In that case, the driver may have done
    /// the work, or may still do it.
    pub(super) fn has_unknown_outcome(&self) -> bool {
        use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
        matches!(
            self.code(),
            Aborted | Cancelled | DeadlineExceeded | ResourceExhausted | Unavailable
        )
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let method = self.method.rsplit('/').next().unwrap_or_default();
        write!(
            f,
            "{method} of CSI {DRIVER} {}: {}",
            self.driver,
            grpc::format_status(&self.status)
        )?;
        if matches!(self.code(), Code::Unavailable | Code::DeadlineExceeded) {
            f.write_str("; check the driver's pod on this node")?;
        }
        Ok(())
    }
}

impl std::error::Error for CallError {}
