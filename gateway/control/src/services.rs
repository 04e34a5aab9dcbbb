//! Resolves ports of Services to endpoints, and keeps those current without a new table.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use serde_json::Value;
use skiff_gateway::table::{
    Address, ConfigResult, Endpoint, Endpoints, Fence, Upstream, Within as _, invalid,
};

use crate::isolation::{Isolation, has_selector, is_generated};
use crate::json::Json as _;
use crate::kind::Key;
use crate::memo::Reader;
use crate::objects::Objects;

/// A Service and the name of a port. For hand-made endpoints also their fence, and their port if
/// no slice has that name.
type ListKey = (Key, String, Option<u128>, Option<u16>);

/// The endpoint lists that routes use.
#[derive(Default)]
pub(crate) struct Services {
    pub(crate) isolation: Isolation,
    lists: RefCell<BTreeMap<ListKey, Weak<Endpoints>>>,
    /// Services with a new list, which `update` has to fill.
    unfilled: RefCell<BTreeSet<Key>>,
}

impl Services {
    /// Resolves a port, given by number or name. Also returns the port's name.
    pub(crate) fn resolve(
        &self,
        reader: &Reader<'_>,
        key: &Key,
        port: &Value,
        protocol: &str,
    ) -> ConfigResult<(Upstream, String)> {
        let service = reader.require(key)?;
        let found = find_port(key, &service["spec"], port, protocol)?;
        self.upstream(reader, key, &service, found, None)
    }

    /// Resolves the backend of an Ingress as ingress-nginx does: it may name the port's target,
    /// and hand-made endpoints need not repeat the port's name.
    pub(crate) fn resolve_for_ingress(
        &self,
        reader: &Reader<'_>,
        key: &Key,
        port: &Value,
    ) -> ConfigResult<Upstream> {
        let service = reader.require(key)?;
        let spec = &service["spec"];
        let found = find_port(key, spec, port, "TCP").or_else(|error| {
            let leading = spec["ports"].list().iter().filter(|own| own["targetPort"] == *port);
            let mut found =
                leading.filter_map(|own| find_port(key, spec, &own["port"], "TCP").ok());
            found.find(|(own, _)| own["targetPort"] == *port).ok_or(error)
        })?;
        Ok(self.upstream(reader, key, &service, found, found.0["targetPort"].number())?.0)
    }

    fn upstream(
        &self,
        reader: &Reader<'_>,
        key: &Key,
        service: &Value,
        (found, number): (&Value, u16),
        target: Option<u16>,
    ) -> ConfigResult<(Upstream, String)> {
        let spec = &service["spec"];
        let is_external = spec["type"] == "ExternalName";
        let port_name = found["name"].text().to_owned();
        let endpoints = if is_external {
            let address = Address::Name(
                spec["externalName"].text().into(),
                found["targetPort"].number().unwrap_or(number),
            );
            Endpoints::single(address)
        } else {
            let is_hand_made = !has_selector(service) || self.isolation.has_hand_made(key);
            let fence = is_hand_made.then(|| self.isolation.fence(reader, key));
            self.list(key, &port_name, fence, target.filter(|_| is_hand_made))
        };
        let http2 = matches!(found["appProtocol"].text(), "kubernetes.io/h2c" | "grpc");
        let upstream = Upstream { http2, ..upstream(key, number, endpoints) };
        if is_external {
            self.isolation.restrict(reader, &upstream, Some(key)).within(key)?;
        }
        Ok((upstream, port_name))
    }

    /// Fills new lists and those of the `changed` Services.
    pub(crate) fn update(&mut self, objects: &Objects, changed: &BTreeSet<Key>) {
        let lists = self.lists.get_mut();
        let unfilled = self.unfilled.take();
        if !unfilled.is_empty() {
            lists.retain(|_, list| list.strong_count() > 0);
        }
        for service in changed.union(&unfilled) {
            let ports = lists.range((service.clone(), String::new(), None, None)..);
            for ((_, port, fence, target), list) in ports.take_while(|((of, ..), _)| of == service)
            {
                if let Some(list) = list.upgrade() {
                    let mut slices = objects.slices_of(service);
                    // The table with the fenced list comes a moment later.
                    slices.retain(|slice| fence.is_some() || is_generated(slice));
                    fill(&list, &slices, port, *target);
                }
            }
        }
    }

    fn list(
        &self,
        service: &Key,
        port: &str,
        fence: Option<Fence>,
        target: Option<u16>,
    ) -> Arc<Endpoints> {
        let mut lists = self.lists.borrow_mut();
        let known = lists
            .entry((service.clone(), port.to_owned(), fence.as_ref().map(Fence::id), target))
            .or_default();
        known.upgrade().unwrap_or_else(|| {
            let list = Arc::<Endpoints>::default();
            if let Some(fence) = fence {
                list.restrict(fence);
            }
            *known = Arc::downgrade(&list);
            self.unfilled.borrow_mut().insert(service.clone());
            list
        })
    }
}

pub(crate) fn cluster_ips(service: &Value) -> Vec<IpAddr> {
    service["spec"]["clusterIPs"].list().iter().filter_map(|ip| ip.text().parse().ok()).collect()
}

pub(crate) fn tcp_ports(spec: &Value) -> impl Iterator<Item = (u16, &Value)> {
    let all = spec["ports"].list().iter().filter(|it| matches!(it["protocol"].text(), "" | "TCP"));
    all.filter_map(|port| Some((port["port"].number()?, port)))
}

pub(crate) fn upstream(service: &Key, port: u16, endpoints: Arc<Endpoints>) -> Upstream {
    let name = format!("{}/{}:{port}", service.namespace, service.name);
    Upstream { name, endpoints, ..Upstream::default() }
}

/// The entry and the number of a port. An ExternalName Service has every number.
pub(crate) fn find_port<'a>(
    key: &Key,
    spec: &'a Value,
    port: &Value,
    protocol: &str,
) -> ConfigResult<(&'a Value, u16)> {
    let field = if port.is_string() { "name" } else { "port" };
    let is_meant =
        |own: &&Value| own[field] == *port && own["protocol"].as_str().unwrap_or("TCP") == protocol;
    let found = spec["ports"].list().iter().find(is_meant).unwrap_or(&Value::Null);
    let number =
        found["port"].number().or(port.number().filter(|_| spec["type"] == "ExternalName"));
    Ok((found, number.ok_or_else(|| invalid!("{key} has no {protocol} port {port}"))?))
}

/// Lists the ready endpoints of a port; without any, those that still serve while they terminate.
/// With `target`, slices count even if none has the port's name. An unnamed port then takes each
/// slice's first port, and a named one takes `target`.
pub(crate) fn fill(list: &Endpoints, slices: &[Value], port_name: &str, target: Option<u16>) {
    let named = |slice: &Value| {
        slice["ports"].list().iter().find(|port| port["name"].text() == port_name)?["port"].number()
    };
    let target = target.filter(|_| slices.iter().all(|slice| named(slice).is_none()));
    let [mut ready, mut serving, mut unready] = [(); 3].map(|()| HashMap::new());
    for slice in slices {
        let first = || slice["ports"][0]["port"].number().filter(|_| port_name.is_empty());
        let stand_in = target.map(|target| first().unwrap_or(target));
        let Some(port) = named(slice).or(stand_in) else { continue };
        for endpoint in slice["endpoints"].list() {
            let Ok(ip) = endpoint["addresses"][0].text().parse::<IpAddr>() else { continue };
            let address = SocketAddr::new(ip, port);
            let pod = endpoint["targetRef"]["name"].text();
            if endpoint["conditions"]["ready"] != false {
                ready.insert(address, pod);
            } else if endpoint["conditions"]["serving"] == true {
                serving.insert(address, pod);
            } else {
                unready.insert(address, pod);
            }
        }
    }
    let by_pod = |found: HashMap<SocketAddr, &str>| {
        let mut sorted = Vec::from_iter(found.into_iter().map(|(ip, pod)| (pod.to_owned(), ip)));
        sorted.sort();
        Vec::from_iter(
            sorted.into_iter().map(|(pod, ip)| Endpoint { address: Address::Ip(ip), pod }),
        )
    };
    match (ready.is_empty(), serving.is_empty()) {
        (false, _) => list.set(by_pod(ready)),
        (true, false) => list.set_terminating(by_pod(serving)),
        (true, true) => list.set_unready(by_pod(unready)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_ingress_takes_hand_made_endpoints_without_the_ports_name() {
        let endpoints = json!([{"addresses": ["192.0.2.1"]}]);
        let slices = [json!({"ports": [{"name": "ui", "port": 8096}], "endpoints": endpoints})];
        for (name, target, expected) in [
            ("ui", Some(81), "192.0.2.1:8096"),
            ("", Some(81), "192.0.2.1:8096"),
            ("web", Some(81), "192.0.2.1:81"),
            ("web", None, ""),
        ] {
            let list = Endpoints::default();
            fill(&list, &slices, name, target);
            let found = String::from_iter(list.get().iter().map(|it| it.address.to_string()));
            assert_eq!(found, expected, "{name} {target:?}");
        }
    }
}
