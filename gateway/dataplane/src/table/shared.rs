//! Lets several frontends share one port. Here, a frontend is the set of ports of one Gateway, or
//! of all Ingresses.
//!
//! The request's host first selects a frontend, and then one of that frontend's listeners. So each
//! frontend keeps its own certificates and policies, and a request never falls through from one
//! frontend to another.
//!
//! Other crates build a [`Port`] with a struct literal, so a new field would break them. The index
//! of hosts is therefore stored in a placeholder: the first listener, whose list of routes is
//! empty.

use std::collections::HashMap;
use std::ops::Range;
use std::ptr;
use std::sync::Arc;

use super::{Listener, Port, Protocol, Routes, Serves, host_patterns, most_specific_for_host};

/// The frontends that receive the requests for one host pattern on a shared port. Each is an index
/// into the `parts` that are passed to `Port::shared`.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Share {
    /// The frontend for the exact name, or for names one label below a wildcard. With `None`, such
    /// requests are rejected.
    pub near: Option<usize>,
    /// The frontend for names that are more than one label below a wildcard. With `None`, such
    /// requests are rejected.
    pub deep: Option<usize>,
}

impl Share {
    /// Creates a `Share` from the indexes of its two frontends.
    pub fn new(near: Option<usize>, deep: Option<usize>) -> Self {
        Self { near, deep }
    }
}

/// Maps the host patterns of a shared port to the listeners of the frontend that serves them.
pub(super) struct FrontendIndex {
    hosts: HashMap<Box<str>, Share, foldhash::fast::RandomState>,
    /// For each frontend, the range that its listeners occupy in the port's list of listeners.
    parts: Vec<Range<usize>>,
}

impl Port {
    /// Combines the HTTP or TLS ports in `parts` into one shared port, which has the number and the
    /// protocol of `self`. The host patterns in `hosts` must have the form that [`host_patterns`]
    /// returns.
    pub fn shared(&self, parts: &[&Self], hosts: &[(&str, Share)]) -> Self {
        let mut end = 1;
        let ranges = parts.iter().map(|part| {
            let start = end;
            end += part.listeners().len();
            start..end
        });
        let hosts = hosts.iter().map(|&(pattern, share)| (pattern.into(), share)).collect();
        let mut routes = Routes::default();
        routes.frontend_index = Some(Box::new(FrontendIndex { hosts, parts: ranges.collect() }));
        let mut listeners = vec![Listener {
            name: String::new(),
            hostname: String::new(),
            tls: None,
            serves: Serves::Http(Arc::new(routes)),
            policies: Vec::new(),
        }];
        listeners.extend(parts.iter().flat_map(|part| part.listeners()).cloned());
        let protocol = match self.protocol {
            Protocol::Tls(_) => Protocol::Tls(listeners),
            _ => Protocol::Http(listeners),
        };
        Self { number: self.number, protocol }
    }

    /// Returns whether a TLS connection with the SNI `server_name` may carry requests for
    /// `listener`.
    ///
    /// A load balancer may send the same server name for all hosts, or no name at all. So the
    /// server name selects only among the listeners of the same frontend, as if that frontend had
    /// the port to itself.
    pub(crate) fn is_selected_by_sni(&self, server_name: &str, listener: &Listener) -> bool {
        let all_listeners = self.listeners();
        let ranges = self.shared_port_host_index().into_iter().flat_map(|index| &index.parts);
        let mut frontends = ranges.map(|range| &all_listeners[range.clone()]);
        let same_frontend =
            frontends.find(|frontend| frontend.as_ptr_range().contains(&ptr::from_ref(listener)));
        let candidates = same_frontend.unwrap_or(all_listeners);
        let selected =
            most_specific_for_host(candidates, server_name, |candidate| &candidate.hostname);
        selected.is_some_and(|selected| ptr::eq(selected, listener))
    }

    fn shared_port_host_index(&self) -> Option<&FrontendIndex> {
        let Serves::Http(first) = &self.listeners().first()?.serves else { return None };
        first.frontend_index.as_deref()
    }

    /// Returns the listeners of the frontend that serves `host`, or `None` if no frontend serves
    /// it. If the port is not shared, this returns all listeners.
    pub(super) fn listeners_for_host(&self, host: &str) -> Option<&[Listener]> {
        let all_listeners = self.listeners();
        let Some(index) = self.shared_port_host_index() else { return Some(all_listeners) };
        let (pattern, share) =
            host_patterns(host).find_map(|pattern| Some((pattern, index.hosts.get(pattern)?)))?;
        let is_deep = host[..host.len() - pattern.len()].contains('.');
        let part = if is_deep { share.deep } else { share.near };
        all_listeners.get(index.parts.get(part?)?.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_name_chooses_within_the_frontend_of_the_host() {
        let listener = |host: &str| Listener {
            name: String::new(),
            hostname: host.into(),
            tls: None,
            serves: Serves::Streams(Vec::new()),
            policies: Vec::new(),
        };
        let part = Port { number: 443, protocol: Protocol::Tls(["", "own"].map(listener).into()) };
        let [first, second] = [0, 1].map(|index| Share::new(Some(index), None));
        let port = part.shared(&[&part, &part], &[("", first), ("any", second), ("own", second)]);
        for (host, expected) in [("any", [true, true, false]), ("own", [false, false, true])] {
            let selects = |name| port.is_selected_by_sni(name, port.listener(host).unwrap());
            assert_eq!(["", "balancer", "own"].map(selects), expected, "{host}");
        }
    }
}
