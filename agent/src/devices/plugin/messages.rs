//! The gRPC methods and messages of the device plug-in API `v1beta1`. The fields for NUMA topology
//! are left out.

use std::collections::BTreeMap;

use prost::Message;
use serde::{Deserialize, Serialize};

pub(super) const VERSION: &str = "v1beta1";
pub(super) const HEALTHY: &str = "Healthy";

pub(super) const OPTIONS: &str = "/v1beta1.DevicePlugin/GetDevicePluginOptions";
pub(super) const LIST_AND_WATCH: &str = "/v1beta1.DevicePlugin/ListAndWatch";
pub(super) const PREFERRED: &str = "/v1beta1.DevicePlugin/GetPreferredAllocation";
pub(super) const ALLOCATE: &str = "/v1beta1.DevicePlugin/Allocate";
pub(super) const PRE_START: &str = "/v1beta1.DevicePlugin/PreStartContainer";

#[derive(Message)]
pub(super) struct RegisterRequest {
    #[prost(string, tag = "1")]
    pub(super) version: String,
    #[prost(string, tag = "2")]
    pub(super) endpoint: String,
    #[prost(string, tag = "3")]
    pub(super) resource_name: String,
}

#[derive(Message)]
pub(super) struct DevicePluginOptions {
    #[prost(bool, tag = "1")]
    pub(super) pre_start_required: bool,
    #[prost(bool, tag = "2")]
    pub(super) has_preference: bool,
}

#[derive(Message)]
pub(super) struct DeviceList {
    #[prost(message, repeated, tag = "1")]
    pub(super) devices: Vec<Device>,
}

#[derive(Message)]
pub(super) struct Device {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(string, tag = "2")]
    pub(super) health: String,
}

/// The IDs of the devices of one container.
#[derive(Message)]
pub(super) struct DeviceIds {
    #[prost(string, repeated, tag = "1")]
    pub(super) ids: Vec<String>,
}

/// A list of device IDs for each container. This is both the request of `Allocate` and the response
/// of `GetPreferredAllocation`.
#[derive(Message)]
pub(super) struct DeviceIdsPerContainer {
    #[prost(message, repeated, tag = "1")]
    pub(super) containers: Vec<DeviceIds>,
}

#[derive(Message)]
pub(super) struct PreferredAllocationRequest {
    #[prost(message, repeated, tag = "1")]
    pub(super) containers: Vec<DeviceCandidates>,
}

/// The candidate devices for one container. A plug-in may choose `size` of them.
#[derive(Message)]
pub(super) struct DeviceCandidates {
    #[prost(string, repeated, tag = "1")]
    pub(super) available: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    pub(super) must_include: Vec<String>,
    #[prost(int32, tag = "3")]
    pub(super) size: i32,
}

#[derive(Message)]
pub(super) struct AllocateResponse {
    #[prost(message, repeated, tag = "1")]
    pub(super) containers: Vec<Access>,
}

/// The variables, mounts, device files and annotations that a container needs in order to use its
/// devices.
#[derive(Clone, Message, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Access {
    #[prost(btree_map = "string, string", tag = "1")]
    pub(super) envs: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "2")]
    pub(super) mounts: Vec<Mount>,
    #[prost(message, repeated, tag = "3")]
    pub(super) devices: Vec<DeviceNode>,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(super) annotations: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "5")]
    pub(super) cdi_devices: Vec<CdiDevice>,
}

#[derive(Clone, Message, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Mount {
    #[prost(string, tag = "1")]
    pub(super) container_path: String,
    #[prost(string, tag = "2")]
    pub(super) host_path: String,
    #[prost(bool, tag = "3")]
    pub(super) read_only: bool,
}

#[derive(Clone, Message, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DeviceNode {
    #[prost(string, tag = "1")]
    pub(super) container_path: String,
    #[prost(string, tag = "2")]
    pub(super) host_path: String,
    #[prost(string, tag = "3")]
    pub(super) permissions: String,
}

#[derive(Clone, Message, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct CdiDevice {
    #[prost(string, tag = "1")]
    pub(super) name: String,
}
