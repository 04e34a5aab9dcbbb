//! Allocates cluster IPs and node ports to Services.
//!
//! Each allocation is a key in the store, which is written in the same transaction as the Service.
//! The condition `Compare::Absent` makes the transaction fail if the key already exists. Two
//! Services can therefore never get the same address, and no repair loop is necessary.
//!
//! The `plan_*` functions fill in a Service and return the keys to write and to delete. This module
//! never writes to the store. The registry calls it through the trait [`Allocator`].

mod allocator;
mod families;
mod ranges;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};
use skiff_api::catalogue::FieldError;
use skiff_api::untyped::Place as _;
use skiff_store::{Compare, Draft, Entry, Key, KeyRange, Snapshot, Write};
use skiff_util::ip::Cidrs;

use crate::error::{ApiError, invalid_field};
use crate::stored::object;
use crate::stored::object_keys;
pub(crate) use allocator::{AllocationPlan, Allocator};
use ranges::{AddressRange, PortRange};

/// The key prefix of allocated cluster IPs. Allocation keys cannot collide with the keys of
/// objects, because no API group starts with `~`.
const ADDRESS_KEY_PREFIX: &str = "/~allocations/clusterips/";
/// The key prefix of allocated node ports.
const PORT_KEY_PREFIX: &str = "/~allocations/nodeports/";

const PORT_RANGE_FULL: &str = "failed to allocate a nodePort: range is full";

/// Allocates cluster IPs and node ports to Services.
#[derive(Debug, Clone)]
pub(crate) struct ClusterIpAndNodePortAllocator {
    networks: Cidrs,
    ports: PortRange,
}

impl Allocator for ClusterIpAndNodePortAllocator {
    fn carry_over(&self, service: &mut Value, old: &Value) {
        copy_ips_and_ports_from_old_service(service, old);
    }

    fn plan_create(
        &self,
        snapshot: &Snapshot,
        service: &mut Value,
    ) -> Result<AllocationPlan, ApiError> {
        self.plan_update(snapshot, service, &Value::Null)
    }

    fn plan_update(
        &self,
        snapshot: &Snapshot,
        service: &mut Value,
        old: &Value,
    ) -> Result<AllocationPlan, ApiError> {
        let old_keys = &allocation_keys(old);
        let mut errors =
            self.fill_cluster_ips(snapshot, service, old, old_keys).err().unwrap_or_default();
        self.fill_node_ports(snapshot, service, old_keys, &mut errors);
        if !errors.is_empty() {
            return Err(ApiError::invalid(
                "",
                "Service",
                string_at(service, "/metadata/name"),
                errors,
            ));
        }
        let new_keys = allocation_keys(service);
        let owner = Bytes::from(format!(
            "{}/{}",
            string_at(service, "/metadata/namespace"),
            string_at(service, "/metadata/name")
        ));
        let mut plan = AllocationPlan::default();
        for key in new_keys.difference(old_keys) {
            let key: Key = Arc::from(key.as_str());
            plan.compares.push(Compare::Absent(key.clone()));
            let draft = Draft { bytes: owner.clone(), revision_at: None, encrypted: false };
            plan.writes.push(Write::Put(key, draft));
        }
        for key in old_keys.difference(&new_keys) {
            plan.writes.push(Write::Delete(Arc::from(key.as_str())));
        }
        Ok(plan)
    }

    /// Returns the additional store writes for removing a Service. They free the Service's cluster
    /// IPs and node ports.
    ///
    /// The writes may also delete the Service's Endpoints object. If the Service has no selector, a
    /// user wrote that object, and a later Service with the same name would inherit it. So it is
    /// deleted, unless it has finalizers. If the Service has a selector, a controller deletes its
    /// Endpoints.
    fn plan_removal(&self, snapshot: &Snapshot, service: &Value) -> AllocationPlan {
        let mut plan = Self::plan_freeing_ips_and_ports(service);
        let namespace = object::meta(service, "namespace");
        let name = object::meta(service, "name");
        if service["spec"]["selector"].as_object().is_none_or(|labels| labels.is_empty())
            && let Some(entry) =
                snapshot.get(&object_keys::object("", "endpoints", namespace, name))
            && object::decode_entry(&entry)
                .is_ok_and(|endpoints| endpoints["metadata"]["finalizers"][0].is_null())
        {
            plan.compares.push(Compare::Unchanged(entry.key.clone(), entry.modified));
            plan.writes.push(Write::Delete(entry.key.clone()));
        }
        plan
    }

    /// Returns the writes that free the cluster IPs and node ports of a stored Service, if the
    /// Service cannot be parsed.
    ///
    /// Each reserved IP or port has a key in the store, whose value is the Service's
    /// `namespace/name`. This function finds all such keys with the value `owner`.
    fn plan_release_by_owner(&self, snapshot: &Snapshot, owner: &str) -> AllocationPlan {
        let owned_keys = [ADDRESS_KEY_PREFIX, PORT_KEY_PREFIX].into_iter().flat_map(|prefix| {
            let range = KeyRange::prefix(prefix);
            let belongs_to_owner = |entry: &&Arc<Entry>| entry.value == owner.as_bytes();
            snapshot
                .range(&range)
                .filter(belongs_to_owner)
                .map(|entry| entry.key.clone())
                .collect::<Vec<_>>()
        });
        AllocationPlan { compares: Vec::new(), writes: owned_keys.map(Write::Delete).collect() }
    }
}

impl ClusterIpAndNodePortAllocator {
    /// Creates an allocator that takes cluster IPs from `networks` and node ports from `ports`.
    /// There is one network for each IP family.
    pub(crate) fn new(networks: Cidrs, ports: RangeInclusive<u16>) -> Self {
        Self { networks, ports: PortRange::new(ports) }
    }

    /// Returns the writes that release the cluster IPs and node ports of a Service.
    fn plan_freeing_ips_and_ports(service: &Value) -> AllocationPlan {
        let writes =
            allocation_keys(service).into_iter().map(|key| Write::Delete(Arc::from(key))).collect();
        AllocationPlan { compares: Vec::new(), writes }
    }

    /// Fills in the Service's IP families, and one cluster IP for each family. `old_keys` contains
    /// the allocation keys of `old`, the stored version of the Service.
    fn fill_cluster_ips(
        &self,
        snapshot: &Snapshot,
        service: &mut Value,
        old: &Value,
        old_keys: &BTreeSet<String>,
    ) -> Result<(), Vec<FieldError>> {
        if string_at(service, "/spec/type") == "ExternalName" {
            return Ok(());
        }
        let spec = service.place(&["spec"]);
        let families = families::plan_ip_families(spec, &old["spec"], self.networks)?;
        let mut ips: Vec<String> = cluster_ips(spec).into_iter().map(str::to_owned).collect();
        let headless = ips == ["None"];
        let networks = families.iter().filter_map(|family| self.networks.get(*family));
        for (index, addresses) in networks.filter(|_| !headless).map(AddressRange::new).enumerate()
        {
            let is_free = |address: &IpAddr| {
                let key = address_key(address);
                old_keys.contains(&key) || snapshot.get(&key).is_none()
            };
            let allocation_error = |what: &str, why: &str| {
                let detail = format!("failed to allocate {what}: {why}");
                vec![invalid_field("spec.clusterIPs", json!(ips), &detail)]
            };
            match ips.get(index) {
                Some(requested) => {
                    addresses.check_requested_address(requested, is_free).map_err(|why| {
                        allocation_error(&format!("IP {requested}"), &why.to_string())
                    })?
                }
                None => {
                    let picked = addresses
                        .pick_free_address(is_free)
                        .ok_or_else(|| allocation_error("a serviceIP", "range is full"))?;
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

    /// Checks the node ports that the Service requests, and picks the missing node ports.
    /// `old_keys` contains the allocation keys of the stored version of the Service.
    fn fill_node_ports(
        &self,
        snapshot: &Snapshot,
        service: &mut Value,
        old_keys: &BTreeSet<String>,
        errors: &mut Vec<FieldError>,
    ) {
        if !type_uses_node_ports(service) {
            return;
        }

        let is_free = |port: u16, used_keys: &BTreeSet<String>| {
            let key = port_key(i64::from(port));
            !used_keys.contains(&key) && (old_keys.contains(&key) || snapshot.get(&key).is_none())
        };
        // A node port that the Service already has remains valid, even if the configured range has
        // changed.
        let check_requested = |requested: i64, used_keys: &BTreeSet<String>| {
            let key = port_key(requested);
            if old_keys.contains(&key) && !used_keys.contains(&key) {
                return Ok(());
            }
            self.ports.check_requested_port(requested, |port| is_free(port, used_keys))
        };
        let picks_missing_ports = gets_automatic_node_ports(service);
        let health_check_port = service["spec"]["healthCheckNodePort"].as_i64().unwrap_or(0);
        // The keys of the node ports that this Service uses so far. Two ports of one Service may
        // share a node port if their protocols differ.
        let mut used_keys: BTreeSet<String> = BTreeSet::new();
        let mut ports = service.place(&["spec", "ports"]).take();
        for (index, port) in ports.as_array_mut().into_iter().flatten().enumerate() {
            let Some(asked) = port["nodePort"].as_i64().filter(|asked| *asked != 0) else {
                continue;
            };
            let field = format!("spec.ports[{index}].nodePort");
            let key = port_key(asked);
            if used_keys.contains(&key) {
                continue;
            }
            if let Err(why) = check_requested(asked, &used_keys) {
                errors.push(invalid_field(&field, json!(asked), &why.to_string()));
            }
            used_keys.insert(key);
        }
        if picks_missing_ports {
            share_node_ports(&mut ports);
        }
        for index in 0..ports.as_array().map_or(0, Vec::len) {
            let Some(port) = ports.get_mut(index) else { continue };
            if !picks_missing_ports || node_port(port) != 0 {
                continue;
            }
            match self.ports.pick_free_port(|port| {
                i64::from(port) != health_check_port && is_free(port, &used_keys)
            }) {
                Some(picked) => {
                    used_keys.insert(port_key(i64::from(picked)));
                    port.put(&["nodePort"], json!(picked));
                    share_node_ports(&mut ports);
                }
                None => {
                    let field = format!("spec.ports[{index}].nodePort");
                    errors.push(invalid_field(&field, json!(0), PORT_RANGE_FULL));
                }
            }
        }
        service.put(&["spec", "ports"], ports);
        if needs_health_check_port(service) {
            let port = match health_check_port {
                0 => self
                    .ports
                    .pick_free_port(|port| is_free(port, &used_keys))
                    .map(i64::from)
                    .ok_or_else(|| PORT_RANGE_FULL.to_owned()),
                requested => check_requested(requested, &used_keys)
                    .map(|()| requested)
                    .map_err(|why| why.to_string()),
            };
            match port {
                Ok(port) => {
                    service.put(&["spec", "healthCheckNodePort"], port);
                }
                Err(why) => errors.push(invalid_field(
                    "spec.healthCheckNodePort",
                    json!(health_check_port),
                    &why,
                )),
            }
        }
    }
}

/// Gives the same node port to ports that have the same number but different protocols. DNS clients
/// need this, because they retry over TCP at the port that they used for UDP.
fn share_node_ports(ports: &mut Value) {
    let protocol = |port: &Value| port["protocol"].as_str().unwrap_or("TCP").to_owned();
    let assigned: Vec<(i64, i64)> = (ports.as_array().into_iter().flatten())
        .filter(|port| node_port(port) != 0)
        .map(|port| (port["port"].as_i64().unwrap_or_default(), node_port(port)))
        .collect();
    let node_port_by_port: HashMap<i64, i64> = assigned.into_iter().rev().collect();
    let mut used: HashSet<(String, i64)> = (ports.as_array().into_iter().flatten())
        .map(|port| (protocol(port), node_port(port)))
        .collect();
    for port in ports.as_array_mut().into_iter().flatten().filter(|port| node_port(port) == 0) {
        let shared = port["port"].as_i64().and_then(|number| node_port_by_port.get(&number));
        if let Some(&shared) = shared
            && used.insert((protocol(port), shared))
        {
            port.put(&["nodePort"], shared);
        }
    }
}

/// Returns the `nodePort` of a Service's port, or 0 if it has none.
fn node_port(port: &Value) -> i64 {
    port["nodePort"].as_i64().unwrap_or(0)
}

/// Completes the update of a Service before it is validated. If the update omits cluster IPs or
/// node ports, they are copied from the old version. Also removes the fields that the Service's new
/// type does not use.
fn copy_ips_and_ports_from_old_service(service: &mut Value, old: &Value) {
    let old_type = string_at(old, "/spec/type").to_owned();
    let new_type = string_at(service, "/spec/type").to_owned();
    let new_type = if new_type.is_empty() { "ClusterIP".to_owned() } else { new_type };
    let has_address = |kind: &str| kind != "ExternalName";
    let has_ports = |kind: &str| matches!(kind, "NodePort" | "LoadBalancer");
    let picks_missing_ports = gets_automatic_node_ports(service);
    let spec = service.place(&["spec"]);
    let old_spec = &old["spec"];
    if has_address(&old_type) && has_address(&new_type) {
        families::carry_over_address_fields(spec, old_spec);
    }
    if has_address(&old_type) && !has_address(&new_type) {
        for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            if spec[field] == old_spec[field] || spec[field] == "" {
                remove_field(spec, field);
            }
        }
    }
    // If the update omits node ports, copy them from the old Service. Skip this for a LoadBalancer
    // with `allocateLoadBalancerNodePorts: false`. There, the user omits a node port in order to
    // remove it.
    if has_ports(&old_type) && (picks_missing_ports || !has_ports(&new_type)) {
        carry_over_node_ports(spec.place(&["ports"]), &old_spec["ports"], has_ports(&new_type));
    }
    let is_external = |kind: &str, spec: &Value| {
        has_ports(kind) || (kind == "ClusterIP" && spec["externalIPs"].get(0).is_some())
    };
    if is_external(&old_type, old_spec)
        && !is_external(&new_type, spec)
        && spec["externalTrafficPolicy"] == old_spec["externalTrafficPolicy"]
    {
        remove_field(spec, "externalTrafficPolicy");
    }
    if old_type == "LoadBalancer" && new_type != "LoadBalancer" {
        for field in ["allocateLoadBalancerNodePorts", "loadBalancerClass"] {
            if spec[field] == old_spec[field] {
                remove_field(spec, field);
            }
        }
    }
    let needed_health_check = needs_health_check_port(old);
    let still_needs_health_check = needs_health_check_port(service);
    let spec = service.place(&["spec"]);
    let old_health_check_port = old_spec["healthCheckNodePort"].as_i64().unwrap_or(0);
    if needed_health_check
        && still_needs_health_check
        && spec["healthCheckNodePort"].as_i64().unwrap_or(0) == 0
    {
        spec.put(&["healthCheckNodePort"], json!(old_health_check_port));
    }
    if needed_health_check
        && !still_needs_health_check
        && spec["healthCheckNodePort"].as_i64() == Some(old_health_check_port)
    {
        remove_field(spec, "healthCheckNodePort");
    }
}

/// Copies omitted node ports from the old version of a Service. Ports are matched by name, because
/// a port's number may have changed. If the Service's new type has no node ports, the old node
/// ports are removed instead.
fn carry_over_node_ports(ports: &mut Value, old_ports: &Value, type_has_node_ports: bool) {
    let name = |port: &Value| port["name"].as_str().unwrap_or_default().to_owned();
    let numbers = |ports: &Value| -> HashSet<i64> {
        ports.as_array().into_iter().flatten().map(node_port).filter(|port| *port != 0).collect()
    };
    let old_numbers = numbers(old_ports);
    let requested_numbers = numbers(ports);
    let by_name: HashMap<String, i64> = old_ports
        .as_array()
        .into_iter()
        .flatten()
        .map(|port| (name(port), node_port(port)))
        .collect();
    for port in ports.as_array_mut().into_iter().flatten() {
        match node_port(port) {
            0 if type_has_node_ports => {
                let old_number = by_name.get(&name(port)).copied().unwrap_or(0);
                // Keep the old node port, unless another port of the new version requests it.
                if old_number != 0 && !requested_numbers.contains(&old_number) {
                    port.put(&["nodePort"], old_number);
                }
            }
            given if !type_has_node_ports && old_numbers.contains(&given) => {
                remove_field(port, "nodePort")
            }
            _ => {}
        }
    }
}

/// Returns the store keys of the cluster IPs and node ports that a Service has.
fn allocation_keys(service: &Value) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    if string_at(service, "/spec/type") != "ExternalName" {
        let ips = cluster_ips(&service["spec"]).into_iter().filter_map(|ip| ip.parse().ok());
        // A Service that was stored without dual-stack support may list a second address that was
        // never allocated to it. So count only one address for each IP family.
        let families = strings_in_array(&service["spec"]["ipFamilies"]).len().max(1);
        keys.extend(ips.take(families).map(|ip| address_key(&ip)));
    }
    if type_uses_node_ports(service) {
        let ports = service["spec"]["ports"].as_array().into_iter().flatten();
        keys.extend(
            ports.filter_map(|port| port["nodePort"].as_i64()).filter(|p| *p != 0).map(port_key),
        );
        if needs_health_check_port(service)
            && let Some(port) = service["spec"]["healthCheckNodePort"].as_i64().filter(|p| *p != 0)
        {
            keys.insert(port_key(port));
        }
    }
    keys
}

/// Returns the addresses in `clusterIPs`. If that list is empty, returns `clusterIP`.
fn cluster_ips(spec: &Value) -> Vec<&str> {
    let mut ips = strings_in_array(&spec["clusterIPs"]);
    if ips.is_empty() {
        ips.extend(spec["clusterIP"].as_str().filter(|ip| !ip.is_empty()));
    }
    ips
}

fn strings_in_array(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

fn type_uses_node_ports(service: &Value) -> bool {
    matches!(string_at(service, "/spec/type"), "NodePort" | "LoadBalancer")
}

/// Returns whether the API server picks a node port for each port that has no `nodePort`.
fn gets_automatic_node_ports(service: &Value) -> bool {
    type_uses_node_ports(service)
        && (string_at(service, "/spec/type") == "NodePort"
            || service["spec"]["allocateLoadBalancerNodePorts"] != false)
}

fn needs_health_check_port(service: &Value) -> bool {
    string_at(service, "/spec/type") == "LoadBalancer"
        && string_at(service, "/spec/externalTrafficPolicy") == "Local"
}

fn address_key(address: &IpAddr) -> String {
    format!("{ADDRESS_KEY_PREFIX}{address}")
}

fn port_key(port: i64) -> String {
    format!("{PORT_KEY_PREFIX}{port}")
}

fn string_at<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn remove_field(object: &mut Value, field: &str) {
    if let Some(map) = object.as_object_mut() {
        map.remove(field);
    }
}

#[cfg(test)]
mod tests;
