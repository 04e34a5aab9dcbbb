//! Services and their EndpointSlices.

use std::fmt;
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::Value;

use super::{Metadata, Object, StringMap};

pub(crate) type Service = Object<ServiceSpec>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    #[serde(rename = "type")]
    pub(crate) type_: String,
    pub(crate) selector: StringMap,
    pub(crate) ports: Vec<ServicePort>,
    #[serde(rename = "clusterIP")]
    pub(crate) cluster_ip: String,
    #[serde(rename = "clusterIPs")]
    pub(crate) cluster_ips: Vec<String>,
    #[serde(rename = "externalIPs")]
    pub(crate) external_ips: Vec<String>,
    pub(crate) external_name: String,
    pub(crate) load_balancer_source_ranges: Vec<String>,
    pub(crate) internal_traffic_policy: String,
    pub(crate) session_affinity: String,
}

impl ServiceSpec {
    pub(crate) fn is_external_name(&self) -> bool {
        self.type_ == "ExternalName"
    }

    pub(crate) fn has_selector(&self) -> bool {
        !self.selector.is_empty()
    }

    /// Returns the cluster IPs. A headless Service has none.
    pub(crate) fn cluster_addresses(&self) -> Vec<IpAddr> {
        self.cluster_ips.iter().filter_map(|ip| ip.parse().ok()).collect()
    }

    pub(crate) fn tcp_ports(&self) -> impl Iterator<Item = &ServicePort> {
        self.ports.iter().filter(|port| port.protocol() == "TCP")
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServicePort {
    pub(crate) name: String,
    protocol: String,
    pub(crate) app_protocol: Option<String>,
    pub(crate) port: u16,
    pub(crate) target_port: PortRef,
    pub(crate) node_port: Option<u16>,
}

/// Stands for a port that an ExternalName Service accepts, although the Service does not list it.
pub(crate) static UNLISTED_PORT: ServicePort = ServicePort {
    name: String::new(),
    protocol: String::new(),
    app_protocol: None,
    port: 0,
    target_port: PortRef::Unset,
    node_port: None,
};

impl ServicePort {
    pub(crate) fn protocol(&self) -> &str {
        if self.protocol.is_empty() { "TCP" } else { &self.protocol }
    }

    /// Returns the port of the Service's pods. By default, it has the number of the Service's port.
    pub(crate) fn pod_port(&self) -> PortRef {
        match &self.target_port {
            PortRef::Unset => PortRef::Number(self.port),
            target => target.clone(),
        }
    }
}

/// Identifies a port by its number or by its name.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub(crate) enum PortRef {
    #[default]
    Unset,
    Number(u16),
    Name(String),
}

impl PortRef {
    pub(crate) fn number(&self) -> Option<u16> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Unset | Self::Name(_) => None,
        }
    }

    /// Returns whether this identifies the port `port` of a pod that has these `named_ports`.
    pub(crate) fn is_pod_port(&self, port: u16, named_ports: &[(String, u16)]) -> bool {
        match self {
            Self::Unset => false,
            Self::Number(number) => *number == port,
            Self::Name(wanted) => {
                named_ports.iter().any(|(name, number)| name == wanted && *number == port)
            }
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        match self {
            Self::Unset => Value::Null,
            Self::Number(number) => Value::from(*number),
            Self::Name(name) => Value::from(name.as_str()),
        }
    }
}

impl From<Value> for PortRef {
    fn from(value: Value) -> Self {
        if let Some(number) = value.as_u64().and_then(|number| u16::try_from(number).ok()) {
            return Self::Number(number);
        }
        match value {
            Value::Null => Self::Unset,
            Value::String(name) => Self::Name(name),
            // No port has such a name, so the reference leads nowhere.
            other => Self::Name(other.to_string()),
        }
    }
}

impl From<Option<u16>> for PortRef {
    fn from(number: Option<u16>) -> Self {
        number.map_or(Self::Unset, Self::Number)
    }
}

impl fmt::Display for PortRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.to_json())
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceStatus {
    pub(crate) load_balancer: BalancerStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct BalancerStatus {
    pub(crate) ingress: Vec<BalancerAddress>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct BalancerAddress {
    pub(crate) ip: String,
    pub(crate) ip_mode: String,
    pub(crate) ports: Vec<BalancerPort>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct BalancerPort {
    pub(crate) port: u16,
    pub(crate) protocol: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EndpointSlice {
    pub(crate) metadata: Metadata,
    pub(crate) address_type: String,
    pub(crate) ports: Vec<SlicePort>,
    pub(crate) endpoints: Vec<SliceEndpoint>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct SlicePort {
    pub(crate) name: String,
    port: Option<i64>,
}

impl SlicePort {
    /// Returns the port's number, unless it is missing or out of range.
    pub(crate) fn number(&self) -> Option<u16> {
        u16::try_from(self.port?).ok()
    }
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SliceEndpoint {
    pub(crate) addresses: Vec<String>,
    conditions: EndpointConditions,
    pub(crate) target_ref: Named,
    pub(crate) node_name: Option<String>,
    pub(crate) hints: TopologyHints,
}

impl SliceEndpoint {
    /// Returns the first address. Kubernetes gives no meaning to further addresses.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        self.addresses.first()?.parse().ok()
    }

    /// An endpoint without the condition `ready` counts as ready.
    pub(crate) fn is_ready(&self) -> bool {
        self.conditions.ready != Some(false)
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.conditions.serving
    }
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointConditions {
    ready: Option<bool>,
    serving: bool,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TopologyHints {
    pub(crate) for_nodes: Vec<Named>,
    pub(crate) for_zones: Vec<Named>,
}

/// A pod, a node or a zone that an endpoint refers to.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Named {
    pub(crate) name: String,
}
