//! Lets several frontends share one port. Here, a frontend is the set of ports of one Gateway, or
//! of all Ingresses.
//!
//! The request's host first selects a frontend, and then one of that frontend's listeners. So each
//! frontend keeps its own certificates and policies, and a request never falls through from one
//! frontend to another.

use std::collections::HashMap;
use std::ops::Range;
use std::ptr;
use std::sync::Arc;

use super::{Listener, Port, Protocol, host_patterns, most_specific_for_host};

/// Several Gateways, or Gateways and Ingresses, may listen on the same port. This struct selects
/// who receives the requests for one host pattern. Each field is an index into the list of ports
/// that is passed to `Port::shared`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Share {
    /// The index of the port that serves an exact host name. For a wildcard such as `*.shop.test`,
    /// this port serves names with one more label, such as `a.shop.test`. With `None`, such
    /// requests are rejected.
    pub near: Option<usize>,
    /// The index of the port that serves deeper names, where a wildcard stands for several labels.
    /// An example is `a.b.shop.test` for `*.shop.test`. With `None`, such requests are rejected.
    pub deep: Option<usize>,
}

/// An index for a shared port. Several Gateways, or Gateways and Ingresses, may share a port. The
/// index maps each host pattern to the listeners that serve it, which belong to one Gateway or to
/// the Ingresses.
pub struct FrontendIndex {
    hosts: HashMap<Box<str>, Share, foldhash::fast::RandomState>,
    /// The listeners of all Gateways and Ingresses that share the port are stored in one list. Each
    /// range here selects the listeners of one Gateway, or those of all Ingresses.
    parts: Vec<Range<usize>>,
}

impl Port {
    /// Merges several HTTP or TLS ports (`parts`) into one port, so that one socket can serve all
    /// their listeners. The result has the port number and the protocol of `self`.
    ///
    /// `hosts` says which of the merged ports serves each host pattern. The patterns must have the
    /// form that [`host_patterns`] returns.
    pub fn shared(&self, parts: &[&Self], hosts: &[(&str, Share)]) -> Self {
        let mut end = 0;
        let ranges = parts.iter().map(|part| {
            let start = end;
            end += part.listeners().len();
            start..end
        });
        let hosts = hosts.iter().map(|&(pattern, share)| (pattern.into(), share)).collect();
        let index = FrontendIndex { hosts, parts: ranges.collect() };
        let listeners = parts.iter().flat_map(|part| part.listeners()).cloned().collect();
        let protocol = match self.protocol {
            Protocol::Tls(_) => Protocol::Tls(listeners),
            _ => Protocol::Http(listeners),
        };
        Self { frontends: Some(Arc::new(index)), ..Self::new(self.number, protocol) }
    }

    /// Returns whether `listener` is the best match for `server_name`, the name that the client
    /// sent in the TLS handshake (SNI). If so, the connection may carry requests for `listener`.
    ///
    /// If several Gateways share the port, only the listeners of the same Gateway are compared. All
    /// Ingresses together count as one Gateway. The reason is that a load balancer may send the
    /// same server name for all hosts, or no name at all.
    pub(crate) fn is_selected_by_sni(&self, server_name: &str, listener: &Listener) -> bool {
        let all_listeners = self.listeners();
        let ranges = self.frontends.iter().flat_map(|index| &index.parts);
        let mut frontends = ranges.map(|range| &all_listeners[range.clone()]);
        let same_frontend =
            frontends.find(|frontend| frontend.as_ptr_range().contains(&ptr::from_ref(listener)));
        let candidates = same_frontend.unwrap_or(all_listeners);
        let selected =
            most_specific_for_host(candidates, server_name, |candidate| &candidate.hostname);
        selected.is_some_and(|selected| ptr::eq(selected, listener))
    }

    /// Returns the listeners that may serve `host`. Usually these are all listeners of the port. On
    /// a shared port, one Gateway or the Ingresses serve `host`, and only their listeners are
    /// returned. The result is `None` if nobody on a shared port serves `host`.
    pub(super) fn listeners_for_host(&self, host: &str) -> Option<&[Listener]> {
        let all_listeners = self.listeners();
        let Some(index) = &self.frontends else { return Some(all_listeners) };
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
    use crate::table::Serves;

    #[test]
    fn a_server_name_chooses_within_the_frontend_of_the_host() {
        let listener = |host: &str| Listener {
            name: String::new(),
            hostname: host.into(),
            tls: None,
            serves: Serves::Streams(Vec::new()),
            policies: Vec::new(),
        };
        let part = Port::new(443, Protocol::Tls(["", "own"].map(listener).into()));
        let [first, second] = [0, 1].map(|index| Share { near: Some(index), deep: None });
        let port = part.shared(&[&part, &part], &[("", first), ("any", second), ("own", second)]);
        for (host, expected) in [("any", [true, true, false]), ("own", [false, false, true])] {
            let selects = |name| port.is_selected_by_sni(name, port.listener(host).unwrap());
            assert_eq!(["", "balancer", "own"].map(selects), expected, "{host}");
        }
    }
}
