//! Allocates cluster IPs and node ports to Services.
//!
//! Each allocation is a key in the store, written in the same transaction as the
//! Service. `Compare::Absent` prevents that two Services get the same address, and no
//! repair loop is necessary. The `plan_*` functions fill in a Service and return the
//! keys to write and delete; nothing here writes.

mod families;
mod ranges;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};
use skiff_api::catalogue::{FieldError, Resource};
use skiff_api::untyped::Place as _;
use skiff_ip::Cidrs;
use skiff_store::{Compare, Draft, Entry, Key, KeyRange, Snapshot, Write};

use crate::error::{ApiError, invalid_field};
use crate::stored::object;
use crate::stored::object_keys;
use ranges::{Addresses, Ports};

/// Prefix of allocation keys. No API group starts with `~`.
const ADDRESSES: &str = "/~allocations/clusterips/";
const PORTS: &str = "/~allocations/nodeports/";

const FULL: &str = "failed to allocate a nodePort: range is full";

/// Allocates addresses and ports.
#[derive(Debug, Clone)]
pub(crate) struct Allocator {
    networks: Cidrs,
    ports: Ports,
}

/// Conditions and writes that belong to the write of a Service.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) compares: Vec<Compare>,
    pub(crate) writes: Vec<Write>,
}

impl Plan {
    /// Makes the plan a part of a transaction.
    pub(crate) fn add_to(self, txn: &mut skiff_store::Txn) {
        txn.compares.extend(self.compares);
        txn.writes.extend(self.writes);
    }
}

impl Allocator {
    /// Allocates from a network per IP family and a range of ports.
    pub(crate) fn new(networks: Cidrs, ports: RangeInclusive<u16>) -> Self {
        Self { networks, ports: Ports::new(ports) }
    }

    /// Whether objects of a kind have allocations.
    pub(crate) fn serves(resource: &Resource) -> bool {
        resource.group.is_empty() && resource.plural == "services"
    }

    /// Fills in the allocations of a new Service.
    pub(crate) fn plan_create(
        &self,
        snapshot: &Snapshot,
        service: &mut Value,
    ) -> Result<Plan, ApiError> {
        self.plan_update(snapshot, service, &Value::Null)
    }

    /// Releases the allocations of a Service.
    fn plan_delete(service: &Value) -> Plan {
        let writes = held(service).into_iter().map(|key| Write::Delete(Arc::from(key))).collect();
        Plan { compares: Vec::new(), writes }
    }

    /// As `plan_delete`, and deletes hand-made Endpoints, which a later Service of
    /// this name would inherit. Those of a selector are left to their controller.
    pub(crate) fn plan_remove(snapshot: &Snapshot, service: &Value) -> Plan {
        let mut plan = Self::plan_delete(service);
        let namespace = object::meta(service, "namespace");
        let name = object::meta(service, "name");
        if service["spec"]["selector"].as_object().is_none_or(|labels| labels.is_empty())
            && let Some(entry) =
                snapshot.get(&object_keys::object("", "endpoints", namespace, name))
            && object::decode_entry(&entry)
                .is_ok_and(|it| it["metadata"]["finalizers"][0].is_null())
        {
            plan.compares.push(Compare::Unchanged(entry.key.clone(), entry.modified));
            plan.writes.push(Write::Delete(entry.key.clone()));
        }
        plan
    }

    /// Releases the allocations of the Service `owner` (`namespace/name`), found by their
    /// own keys. This is for a stored Service that cannot be parsed.
    pub(crate) fn plan_release(snapshot: &Snapshot, owner: &str) -> Plan {
        let held = [ADDRESSES, PORTS].into_iter().flat_map(|prefix| {
            let range = KeyRange::prefix(prefix);
            let own = |entry: &&Arc<Entry>| entry.value == owner.as_bytes();
            snapshot.range(&range).filter(own).map(|entry| entry.key.clone()).collect::<Vec<_>>()
        });
        Plan { compares: Vec::new(), writes: held.map(Write::Delete).collect() }
    }

    /// Fills in the allocations of a changed Service, after [`carry_over`].
    pub(crate) fn plan_update(
        &self,
        snapshot: &Snapshot,
        service: &mut Value,
        old: &Value,
    ) -> Result<Plan, ApiError> {
        let before = &held(old);
        let mut errors =
            self.fill_addresses(snapshot, service, old, before).err().unwrap_or_default();
        self.fill_ports(snapshot, service, before, &mut errors);
        if !errors.is_empty() {
            return Err(ApiError::invalid("", "Service", text(service, "/metadata/name"), errors));
        }
        let after = held(service);
        let owner = Bytes::from(format!(
            "{}/{}",
            text(service, "/metadata/namespace"),
            text(service, "/metadata/name")
        ));
        let mut plan = Plan::default();
        for key in after.difference(before) {
            let key: Key = Arc::from(key.as_str());
            plan.compares.push(Compare::Absent(key.clone()));
            let draft = Draft { bytes: owner.clone(), revision_at: None, encrypted: false };
            plan.writes.push(Write::Put(key, draft));
        }
        for key in before.difference(&after) {
            plan.writes.push(Write::Delete(Arc::from(key.as_str())));
        }
        Ok(plan)
    }

    /// Fills in the families, and an address of each. `own` are the keys of `old`.
    fn fill_addresses(
        &self,
        snapshot: &Snapshot,
        service: &mut Value,
        old: &Value,
        own: &BTreeSet<String>,
    ) -> Result<(), Vec<FieldError>> {
        if text(service, "/spec/type") == "ExternalName" {
            return Ok(());
        }
        let spec = service.place(&["spec"]);
        let families = families::plan(spec, &old["spec"], self.networks)?;
        let mut ips: Vec<String> = cluster_ips(spec).into_iter().map(str::to_owned).collect();
        let headless = ips == ["None"];
        let networks = families.iter().filter_map(|family| self.networks.get(*family));
        for (at, addresses) in networks.filter(|_| !headless).map(Addresses::new).enumerate() {
            let free = |address: &IpAddr| {
                let key = address_key(address);
                own.contains(&key) || snapshot.get(&key).is_none()
            };
            let failed = |what: &str, why: &str| {
                let detail = format!("failed to allocate {what}: {why}");
                vec![invalid_field("spec.clusterIPs", json!(ips), &detail)]
            };
            match ips.get(at) {
                Some(asked) => addresses
                    .check(asked, free)
                    .map_err(|why| failed(&format!("IP {asked}"), &why.to_string()))?,
                None => {
                    let picked = addresses
                        .pick(free)
                        .ok_or_else(|| failed("a serviceIP", "range is full"))?;
                    ips.push(picked.to_string());
                }
            }
        }
        spec.put(&["clusterIP"], json!(ips.first()));
        spec.put(&["clusterIPs"], json!(ips));
        spec.put(&["ipFamilies"], Value::from_iter(families.iter().map(|family| family.as_str())));
        if !spec["ipFamilyPolicy"].is_string() {
            spec.put(&["ipFamilyPolicy"], json!("SingleStack"));
        }
        Ok(())
    }

    fn fill_ports(
        &self,
        snapshot: &Snapshot,
        service: &mut Value,
        before: &BTreeSet<String>,
        errors: &mut Vec<FieldError>,
    ) {
        if !takes_node_ports(service) {
            return;
        }

        let free = |port: u16, own: &BTreeSet<String>| {
            let key = port_key(i64::from(port));
            !own.contains(&key) && (before.contains(&key) || snapshot.get(&key).is_none())
        };
        // A port that the Service has stays valid when the range changes.
        let check = |asked: i64, own: &BTreeSet<String>| {
            let key = port_key(asked);
            if before.contains(&key) && !own.contains(&key) {
                return Ok(());
            }
            self.ports.check(asked, |port| free(port, own))
        };
        let automatic = picks_node_ports(service);
        let health = service["spec"]["healthCheckNodePort"].as_i64().unwrap_or(0);
        // Two protocols of one Service may share a number.
        let mut own: BTreeSet<String> = BTreeSet::new();
        let mut ports = service.place(&["spec", "ports"]).take();
        for (at, port) in ports.as_array_mut().into_iter().flatten().enumerate() {
            let Some(asked) = port["nodePort"].as_i64().filter(|asked| *asked != 0) else {
                continue;
            };
            let field = format!("spec.ports[{at}].nodePort");
            let key = port_key(asked);
            if own.contains(&key) {
                continue;
            }
            if let Err(why) = check(asked, &own) {
                errors.push(invalid_field(&field, json!(asked), &why.to_string()));
            }
            own.insert(key);
        }
        if automatic {
            share_node_ports(&mut ports);
        }
        for at in 0..ports.as_array().map_or(0, Vec::len) {
            let Some(port) = ports.get_mut(at) else { continue };
            if !automatic || node_port(port) != 0 {
                continue;
            }
            match self.ports.pick(|port| i64::from(port) != health && free(port, &own)) {
                Some(picked) => {
                    own.insert(port_key(i64::from(picked)));
                    port.put(&["nodePort"], json!(picked));
                    share_node_ports(&mut ports);
                }
                None => {
                    let field = format!("spec.ports[{at}].nodePort");
                    errors.push(invalid_field(&field, json!(0), FULL));
                }
            }
        }
        service.put(&["spec", "ports"], ports);
        if needs_health_check(service) {
            let port = match health {
                0 => self
                    .ports
                    .pick(|port| free(port, &own))
                    .map(i64::from)
                    .ok_or_else(|| FULL.to_owned()),
                asked => check(asked, &own).map(|()| asked).map_err(|why| why.to_string()),
            };
            match port {
                Ok(port) => {
                    service.put(&["spec", "healthCheckNodePort"], port);
                }
                Err(why) => {
                    errors.push(invalid_field("spec.healthCheckNodePort", json!(health), &why))
                }
            }
        }
    }
}

/// Gives ports with the same number and different protocols the same node port,
/// because DNS clients retry over TCP at the port that they used for UDP.
fn share_node_ports(ports: &mut Value) {
    let protocol = |port: &Value| port["protocol"].as_str().unwrap_or("TCP").to_owned();
    let given: Vec<(i64, i64)> = (ports.as_array().into_iter().flatten())
        .filter(|port| node_port(port) != 0)
        .map(|port| (port["port"].as_i64().unwrap_or_default(), node_port(port)))
        .collect();
    let by_port: HashMap<i64, i64> = given.into_iter().rev().collect();
    let mut used: HashSet<(String, i64)> = (ports.as_array().into_iter().flatten())
        .map(|port| (protocol(port), node_port(port)))
        .collect();
    for port in ports.as_array_mut().into_iter().flatten().filter(|port| node_port(port) == 0) {
        let shared = port["port"].as_i64().and_then(|number| by_port.get(&number));
        if let Some(&shared) = shared
            && used.insert((protocol(port), shared))
        {
            port.put(&["nodePort"], shared);
        }
    }
}

/// The node port of a Service's port, or 0.
fn node_port(port: &Value) -> i64 {
    port["nodePort"].as_i64().unwrap_or(0)
}

/// Completes an update before it is validated: copies omitted allocations from the old
/// version, and removes fields that the new type does not use.
pub(crate) fn carry_over(service: &mut Value, old: &Value) {
    let was = text(old, "/spec/type").to_owned();
    let is = text(service, "/spec/type").to_owned();
    let is = if is.is_empty() { "ClusterIP".to_owned() } else { is };
    let has_address = |kind: &str| kind != "ExternalName";
    let has_ports = |kind: &str| matches!(kind, "NodePort" | "LoadBalancer");
    let picks = picks_node_ports(service);
    let spec = service.place(&["spec"]);
    let before = &old["spec"];
    if has_address(&was) && has_address(&is) {
        families::carry_over(spec, before);
    }
    if has_address(&was) && !has_address(&is) {
        for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            if spec[field] == before[field] || spec[field] == "" {
                remove(spec, field);
            }
        }
    }
    // Without automatic node ports, one that is missing has been removed on purpose.
    if has_ports(&was) && (picks || !has_ports(&is)) {
        carry_node_ports(spec.place(&["ports"]), &before["ports"], has_ports(&is));
    }
    let is_external = |kind: &str, spec: &Value| {
        has_ports(kind) || (kind == "ClusterIP" && spec["externalIPs"].get(0).is_some())
    };
    if is_external(&was, before)
        && !is_external(&is, spec)
        && spec["externalTrafficPolicy"] == before["externalTrafficPolicy"]
    {
        remove(spec, "externalTrafficPolicy");
    }
    if was == "LoadBalancer" && is != "LoadBalancer" {
        for field in ["allocateLoadBalancerNodePorts", "loadBalancerClass"] {
            if spec[field] == before[field] {
                remove(spec, field);
            }
        }
    }
    let needed = needs_health_check(old);
    let needs = needs_health_check(service);
    let spec = service.place(&["spec"]);
    let number = before["healthCheckNodePort"].as_i64().unwrap_or(0);
    if needed && needs && spec["healthCheckNodePort"].as_i64().unwrap_or(0) == 0 {
        spec.put(&["healthCheckNodePort"], json!(number));
    }
    if needed && !needs && spec["healthCheckNodePort"].as_i64() == Some(number) {
        remove(spec, "healthCheckNodePort");
    }
}

/// Copies omitted node ports from the old version, matched by the name of the port,
/// since its number may have changed. If the new type has no node ports, the old ones
/// are removed.
fn carry_node_ports(ports: &mut Value, before: &Value, needed: bool) {
    let name = |port: &Value| port["name"].as_str().unwrap_or_default().to_owned();
    let numbers = |ports: &Value| -> HashSet<i64> {
        ports.as_array().into_iter().flatten().map(node_port).filter(|port| *port != 0).collect()
    };
    let had = numbers(before);
    let has = numbers(ports);
    let by_name: HashMap<String, i64> =
        before.as_array().into_iter().flatten().map(|port| (name(port), node_port(port))).collect();
    for port in ports.as_array_mut().into_iter().flatten() {
        match node_port(port) {
            0 if needed => {
                let kept = by_name.get(&name(port)).copied().unwrap_or(0);
                // Another port of the new version may request it.
                if kept != 0 && !has.contains(&kept) {
                    port.put(&["nodePort"], kept);
                }
            }
            given if !needed && had.contains(&given) => remove(port, "nodePort"),
            _ => {}
        }
    }
}

/// The keys of a Service's allocations.
fn held(service: &Value) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    if text(service, "/spec/type") != "ExternalName" {
        let ips = cluster_ips(&service["spec"]).into_iter().filter_map(|ip| ip.parse().ok());
        // Services from before dual stack may list a second address without having it.
        let families = texts(&service["spec"]["ipFamilies"]).len().max(1);
        keys.extend(ips.take(families).map(|ip| address_key(&ip)));
    }
    if takes_node_ports(service) {
        let ports = service["spec"]["ports"].as_array().into_iter().flatten();
        keys.extend(
            ports.filter_map(|port| port["nodePort"].as_i64()).filter(|p| *p != 0).map(port_key),
        );
        if needs_health_check(service)
            && let Some(port) = service["spec"]["healthCheckNodePort"].as_i64().filter(|p| *p != 0)
        {
            keys.insert(port_key(port));
        }
    }
    keys
}

/// `clusterIPs`, or else `clusterIP`.
fn cluster_ips(spec: &Value) -> Vec<&str> {
    let mut ips = texts(&spec["clusterIPs"]);
    if ips.is_empty() {
        ips.extend(spec["clusterIP"].as_str().filter(|ip| !ip.is_empty()));
    }
    ips
}

fn texts(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

fn takes_node_ports(service: &Value) -> bool {
    matches!(text(service, "/spec/type"), "NodePort" | "LoadBalancer")
}

/// Whether ports without a `nodePort` get one.
fn picks_node_ports(service: &Value) -> bool {
    takes_node_ports(service)
        && (text(service, "/spec/type") == "NodePort"
            || service["spec"]["allocateLoadBalancerNodePorts"] != false)
}

fn needs_health_check(service: &Value) -> bool {
    text(service, "/spec/type") == "LoadBalancer"
        && text(service, "/spec/externalTrafficPolicy") == "Local"
}

fn address_key(address: &IpAddr) -> String {
    format!("{ADDRESSES}{address}")
}

fn port_key(port: i64) -> String {
    format!("{PORTS}{port}")
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn remove(object: &mut Value, field: &str) {
    if let Some(map) = object.as_object_mut() {
        map.remove(field);
    }
}

#[cfg(test)]
mod tests;
