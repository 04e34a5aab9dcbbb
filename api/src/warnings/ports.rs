//! Warnings about conflicting or duplicate ports of a pod's containers.

use std::collections::HashMap;

use serde_json::Value;

use super::{Warnings, items};
use crate::untyped::text;

/// The ports so far, indexed by the properties that can conflict, so that each
/// port is looked up and not compared with all earlier ones.
#[derive(Default)]
pub(super) struct Ports<'a> {
    same: HashMap<(Port<'a>, &'a str, i64), String>,
    any: HashMap<Port<'a>, String>,
    without_host_port: HashMap<Port<'a>, String>,
    on_host: HashMap<(Port<'a>, i64, bool), String>,
    names: HashMap<&'a str, String>,
}

/// Number and protocol.
type Port<'a> = (i64, &'a str);

impl<'a> Ports<'a> {
    /// Adds a container's ports, and warns about conflicts.
    pub(super) fn add(&mut self, warnings: &mut Warnings, path: &str, container: &'a Value) {
        for (at, port) in items(&container["ports"], &format!("{path}.ports")) {
            self.add_port(warnings, at, port);
        }
    }

    fn add_port(&mut self, warnings: &mut Warnings, at: String, port: &'a Value) {
        let number = |field: &str| port[field].as_i64().unwrap_or(0);
        let name = text(&port["name"]);
        let protocol = text(&port["protocol"]);
        let host = text(&port["hostIP"]);
        let own = (number("containerPort"), protocol);
        let host_port = number("hostPort");
        if !host.is_empty() && host_port == 0 {
            warnings.at(
                &at,
                &format!(
                    "hostIP set without hostPort: {{Name:{name} HostPort:0 ContainerPort:{} Protocol:{protocol} HostIP:{host}}}",
                    own.0
                ),
            );
        }
        let same = (own, host, host_port);
        let on_host = |any_host| (own, host_port, any_host);
        let clash = if let Some(other) = self.same.get(&same) {
            Some(("duplicate", other))
        } else if host_port == 0 {
            self.any.get(&own).map(|other| ("overlapping", other))
        } else if let Some(other) = self.without_host_port.get(&own) {
            Some(("overlapping", other))
        } else {
            let other = self.on_host.get(&on_host(!host.is_empty()));
            other.map(|other| ("dangerously ambiguous", other))
        };
        if let Some((how, other)) = clash {
            warnings.at(&at, &format!("{how} port definition with {other}"));
        }
        if !name.is_empty()
            && let Some(other) = self.names.get(name)
        {
            warnings.at(
                &at,
                &format!("duplicate port name {name:?} with {other}, services and probes that select ports by name will use {other}"),
            );
        }
        self.same.entry(same).or_insert_with(|| at.clone());
        self.any.entry(own).or_insert_with(|| at.clone());
        if host_port == 0 {
            self.without_host_port.entry(own).or_insert_with(|| at.clone());
        }
        self.on_host.entry(on_host(host.is_empty())).or_insert_with(|| at.clone());
        self.names.entry(name).or_insert(at);
    }
}
