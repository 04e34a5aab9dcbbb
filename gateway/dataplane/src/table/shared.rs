//! A port that several frontends share by host name.
//!
//! The host selects a frontend, and then one of its listeners. So each frontend keeps its
//! certificates and policies, and no request falls from one to another.
//!
//! Programs build a [`Port`] by a literal, so it cannot get a field. The index of hosts travels
//! in the empty routes of a first listener that serves nothing.

use std::collections::HashMap;
use std::ops::Range;
use std::ptr;
use std::sync::Arc;

use super::{Listener, Port, Protocol, Routes, Serves, host_patterns, most_specific_for_host};

/// The receivers of the hosts of one pattern, as positions among the parts of a shared port.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Share {
    /// For the name itself, or one label below a wildcard. `None` refuses.
    pub near: Option<usize>,
    /// For names further below a wildcard. `None` refuses.
    pub deep: Option<usize>,
}

impl Share {
    /// Takes the two receivers.
    pub fn new(near: Option<usize>, deep: Option<usize>) -> Self {
        Self { near, deep }
    }
}

pub(super) struct FrontendIndex {
    hosts: HashMap<Box<str>, Share, foldhash::fast::RandomState>,
    /// The listeners of each part.
    parts: Vec<Range<usize>>,
}

impl Port {
    /// Joins HTTP or TLS ports that have this port's number and protocol. The patterns are
    /// those of [`host_patterns`].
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

    /// Whether a TLS connection for `server_name` may carry requests for `listener`.
    ///
    /// A load balancer sends one name for all hosts, or none. So the name chooses only among
    /// the listeners of the same frontend, as it would if that frontend were alone.
    pub(crate) fn is_selected_by_sni(&self, server_name: &str, listener: &Listener) -> bool {
        let all_listeners = self.listeners();
        let ranges = self.frontend_index().into_iter().flat_map(|index| &index.parts);
        let mut frontends = ranges.map(|range| &all_listeners[range.clone()]);
        let same_frontend =
            frontends.find(|frontend| frontend.as_ptr_range().contains(&ptr::from_ref(listener)));
        let candidates = same_frontend.unwrap_or(all_listeners);
        let selected =
            most_specific_for_host(candidates, server_name, |candidate| &candidate.hostname);
        selected.is_some_and(|selected| ptr::eq(selected, listener))
    }

    fn frontend_index(&self) -> Option<&FrontendIndex> {
        let Serves::Http(first) = &self.listeners().first()?.serves else { return None };
        first.frontend_index.as_deref()
    }

    /// The listeners of the frontend that has `host`.
    pub(super) fn listeners_for_host(&self, host: &str) -> Option<&[Listener]> {
        let all_listeners = self.listeners();
        let Some(index) = self.frontend_index() else { return Some(all_listeners) };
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
