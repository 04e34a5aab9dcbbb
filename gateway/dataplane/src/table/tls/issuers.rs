//! Records which hosts need a client certificate request in the TLS handshake. A host needs it if
//! one of its routes checks client certificates.

use std::collections::HashMap;
use std::sync::Arc;

use super::Authorities;
use crate::table::{Listener, Route, Serves, host_patterns};

/// For each host pattern, the certificate authorities that its routes accept for client
/// certificates.
#[derive(Default)]
pub(crate) struct ClientAuthoritiesByHost(HashMap<Box<str>, Vec<Arc<Authorities>>>);

impl ClientAuthoritiesByHost {
    pub(crate) fn from_routes(routes: &[(&str, &Arc<Route>)]) -> Self {
        let mut issuers = Self::default();
        for (host, route) in routes {
            for check in route.policies.iter().flat_map(|policy| &policy.access.client_certificate)
            {
                let known = issuers.authorities_for_host_mut(host);
                if known.iter().all(|authorities| authorities.id != check.authorities.id) {
                    known.push(check.authorities.clone());
                }
            }
        }
        // If a wildcard host requests client certificates, also add every other host with routes to
        // the map. Its list of authorities may be empty. Otherwise those hosts would use the
        // wildcard's list, and browsers would prompt for a certificate there.
        if issuers.0.keys().any(|host| host.is_empty() || host.starts_with('.')) {
            for (host, _) in routes {
                issuers.authorities_for_host_mut(host);
            }
        }
        issuers
    }

    fn authorities_for_host_mut(&mut self, host: &str) -> &mut Vec<Arc<Authorities>> {
        self.0.entry(host.trim_start_matches('*').into()).or_default()
    }
}

impl Listener {
    /// Returns the certificate authorities that the routes of `host` accept for client
    /// certificates.
    pub(crate) fn client_authorities(&self, host: &str) -> &[Arc<Authorities>] {
        match &self.serves {
            Serves::Http(routes) if !routes.issuers.0.is_empty() => {
                let authorities =
                    host_patterns(host).find_map(|pattern| routes.issuers.0.get(pattern));
                authorities.map(Vec::as_slice).unwrap_or_default()
            }
            _ => &[],
        }
    }
}
