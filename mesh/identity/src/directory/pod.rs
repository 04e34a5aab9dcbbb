//! The fields of a Pod or a PodIdentity that the directory reads. The structs borrow their strings
//! from the JSON, because each mesh proxy decodes each change of every pod in the cluster. Each
//! field is an `Option`, because it may be missing or `null`.

use std::collections::BTreeMap;

use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Pod<'a> {
    #[serde(borrow)]
    pub(super) metadata: Metadata<'a>,
    #[serde(borrow)]
    pub(super) spec: Option<Spec<'a>>,
    #[serde(borrow)]
    pub(super) status: Option<Status<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata<'a> {
    pub(super) uid: Option<&'a str>,
    pub(super) namespace: Option<&'a str>,
    pub(super) name: Option<&'a str>,
    pub(super) creation_timestamp: Option<&'a str>,
    pub(super) deletion_timestamp: Option<&'a str>,
    #[serde(borrow)]
    pub(super) labels: Option<BTreeMap<&'a str, Option<&'a str>>>,
    #[serde(borrow)]
    pub(super) owner_references: Option<Vec<Owner<'a>>>,
}

#[derive(Default, Deserialize)]
pub(super) struct Owner<'a> {
    pub(super) kind: Option<&'a str>,
    pub(super) name: Option<&'a str>,
    pub(super) controller: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Spec<'a> {
    pub(super) service_account_name: Option<&'a str>,
    pub(super) node_name: Option<&'a str>,
    pub(super) host_network: Option<bool>,
    #[serde(borrow)]
    pub(super) containers: Option<Vec<Container<'a>>>,
    #[serde(borrow)]
    pub(super) init_containers: Option<Vec<Container<'a>>>,
}

#[derive(Default, Deserialize)]
pub(super) struct Container<'a> {
    #[serde(borrow)]
    pub(super) ports: Option<Vec<Port<'a>>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Port<'a> {
    pub(super) name: Option<&'a str>,
    pub(super) protocol: Option<&'a str>,
    pub(super) container_port: Option<i64>,
    pub(super) host_port: Option<i64>,
    #[serde(rename = "hostIP")]
    pub(super) host_ip: Option<&'a str>,
}

#[derive(Default, Deserialize)]
pub(super) struct Status<'a> {
    pub(super) phase: Option<&'a str>,
    #[serde(borrow)]
    pub(super) conditions: Option<Vec<Condition<'a>>>,
    #[serde(borrow, rename = "podIPs")]
    pub(super) pod_ips: Option<Vec<Address<'a>>>,
    #[serde(borrow, rename = "hostIPs")]
    pub(super) host_ips: Option<Vec<Address<'a>>>,
}

#[derive(Default, Deserialize)]
pub(super) struct Condition<'a> {
    #[serde(rename = "type")]
    pub(super) type_: Option<&'a str>,
    pub(super) status: Option<&'a str>,
}

#[derive(Default, Deserialize)]
pub(super) struct Address<'a> {
    pub(super) ip: Option<&'a str>,
}
