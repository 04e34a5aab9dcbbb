//! Keeps accounts from getting certificates for names of the public internet. This file does no
//! I/O.
//!
//! A browser that trusts the ingress CA trusts it for every name. With a certificate for a public
//! name, an account could pose as that site to everybody who trusts the CA.

use std::collections::{BTreeSet, HashSet};

/// The domains that the public DNS never delegates.
const PRIVATE_DOMAINS: [&str; 8] =
    ["test", "localhost", "example", "invalid", "internal", "local", "lan", "home.arpa"];

/// Removes the public names from `hosts`, except for those that an object outside the accounts
/// requests. `trusted_hosts` are the hosts of these objects.
pub(super) fn remove_untrusted(hosts: &mut BTreeSet<String>, trusted_hosts: &HashSet<&str>) {
    hosts.retain(|host| !can_be_public(host) || trusted_hosts.contains(host.as_str()));
}

/// Returns whether a site on the internet could have this host name, or match this wildcard.
pub fn can_be_public(host: &str) -> bool {
    let is_in_domain = |domain: &str| {
        host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    host.contains('.') && !PRIVATE_DOMAINS.into_iter().any(is_in_domain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reserved_domains_and_single_labels_are_private() {
        for host in ["shop", "localhost", "shop.student-1.test", "*.a.test", "nas.home.arpa"] {
            assert!(!can_be_public(host), "{host}");
        }
        for host in ["example.com", "*.com", "test.example.com", "a.contest", "myhome.arpa"] {
            assert!(can_be_public(host), "{host}");
        }
    }

    #[test]
    fn a_public_name_stays_only_if_it_is_requested_outside_the_accounts() {
        let requested = ["account.example.com", "account.test", "admin.example.com"];
        let mut hosts = BTreeSet::from(requested.map(str::to_owned));
        remove_untrusted(&mut hosts, &HashSet::from(["admin.example.com", "unused.example.com"]));
        assert_eq!(Vec::from_iter(hosts), ["account.test", "admin.example.com"]);
    }
}
