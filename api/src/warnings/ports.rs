//! Warnings about conflicting or duplicate ports of a pod's containers.

use std::collections::HashMap;

use serde_json::Value;

use super::{Warnings, items_with_paths};
use crate::untyped::text;

/// The container ports of a pod that were checked so far. They are indexed by the properties that
/// can conflict. A new port thus needs a look-up, not a comparison with all earlier ports. Each
/// map's value is the field path of the first port with that key.
#[derive(Default)]
pub(super) struct SeenPorts<'a> {
    /// The ports by container port, host IP and host port.
    by_full_definition: HashMap<(PortAndProtocol<'a>, &'a str, i64), String>,
    by_container_port: HashMap<PortAndProtocol<'a>, String>,
    without_host_port: HashMap<PortAndProtocol<'a>, String>,
    /// Finds earlier ports that use the same host port. The key has three parts: the container port
    /// with its protocol, the host port, and a flag that is true if `hostIP` is empty.
    by_host_port: HashMap<(PortAndProtocol<'a>, i64, bool), String>,
    by_name: HashMap<&'a str, String>,
}

/// A container port's number and protocol.
type PortAndProtocol<'a> = (i64, &'a str);

impl<'a> SeenPorts<'a> {
    /// Records a container's ports, and warns about each port that conflicts with an earlier port.
    pub(super) fn add_container_ports(
        &mut self,
        warnings: &mut Warnings,
        path: &str,
        container: &'a Value,
    ) {
        for (port_path, port) in items_with_paths(&container["ports"], &format!("{path}.ports")) {
            self.add_port(warnings, port_path, port);
        }
    }

    fn add_port(&mut self, warnings: &mut Warnings, port_path: String, port: &'a Value) {
        let number = |field: &str| port[field].as_i64().unwrap_or(0);
        let name = text(&port["name"]);
        let protocol = text(&port["protocol"]);
        let host_ip = text(&port["hostIP"]);
        let container_port = (number("containerPort"), protocol);
        let host_port = number("hostPort");
        if !host_ip.is_empty() && host_port == 0 {
            warnings.add_for_field(
                &port_path,
                &format!(
                    "hostIP set without hostPort: {{Name:{name} HostPort:0 ContainerPort:{} \
                     Protocol:{protocol} HostIP:{host_ip}}}",
                    container_port.0
                ),
            );
        }
        let full_definition = (container_port, host_ip, host_port);
        let host_port_key = |host_ip_is_empty| (container_port, host_port, host_ip_is_empty);
        let conflict = if let Some(other) = self.by_full_definition.get(&full_definition) {
            Some(("duplicate", other))
        } else if host_port == 0 {
            self.by_container_port.get(&container_port).map(|other| ("overlapping", other))
        } else if let Some(other) = self.without_host_port.get(&container_port) {
            Some(("overlapping", other))
        } else {
            let other = self.by_host_port.get(&host_port_key(!host_ip.is_empty()));
            other.map(|other| ("dangerously ambiguous", other))
        };
        if let Some((conflict_kind, other)) = conflict {
            warnings.add_for_field(
                &port_path,
                &format!("{conflict_kind} port definition with {other}"),
            );
        }
        if !name.is_empty()
            && let Some(other) = self.by_name.get(name)
        {
            warnings.add_for_field(
                &port_path,
                &format!(
                    "duplicate port name {name:?} with {other}, services and probes that select \
                     ports by name will use {other}"
                ),
            );
        }
        self.by_full_definition.entry(full_definition).or_insert_with(|| port_path.clone());
        self.by_container_port.entry(container_port).or_insert_with(|| port_path.clone());
        if host_port == 0 {
            self.without_host_port.entry(container_port).or_insert_with(|| port_path.clone());
        }
        self.by_host_port
            .entry(host_port_key(host_ip.is_empty()))
            .or_insert_with(|| port_path.clone());
        self.by_name.entry(name).or_insert(port_path);
    }
}
