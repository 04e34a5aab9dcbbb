//! Generates a pod's host name, and the text of its files `/etc/hosts` and `/etc/resolv.conf`. The
//! functions here have no side effects.
//!
//! If a pod has too many name servers or search domains, the extra entries are dropped. Unlike the
//! kubelet, the agent records no `DNSConfigForming` Event about this.

use std::fmt::Write;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::spec;

/// The maximum number of name servers that glibc uses from `resolv.conf`.
const MAX_NAMESERVERS: usize = 3;
/// The maximum number of DNS search domains that Kubernetes allows for a pod.
const MAX_SEARCH_DOMAINS: usize = 32;

/// Returns the pod's host name. If `spec.hostnameOverride` is set, it is used unchanged. Otherwise
/// the host name is `spec.hostname` or the pod's name, truncated to a valid length.
pub(crate) fn hostname(pod: &Pod) -> String {
    if let Some(name) = &spec(pod).hostname_override {
        return name.clone();
    }
    let spec_hostname = spec(pod).hostname.clone().filter(|name| !name.is_empty());
    let name = spec_hostname.or_else(|| pod.metadata.name.clone()).unwrap_or_default();
    // A DNS label has at most 63 characters, and must not end with a hyphen or a dot.
    let truncated: String = name.chars().take(63).collect();
    truncated.trim_end_matches(['-', '.']).to_owned()
}

/// The maximum length of a host name in the Linux kernel.
const MAX_HOSTNAME_LENGTH: usize = 64;

/// The error for a pod whose fully qualified domain name is too long to be its host name.
#[derive(Debug, thiserror::Error)]
#[error(
    "Failed to construct FQDN from pod hostname and cluster domain, FQDN {fqdn} is too long \
     ({MAX_HOSTNAME_LENGTH} characters is the max, {length} characters requested)",
    length = .fqdn.len()
)]
pub(crate) struct FqdnTooLong {
    fqdn: String,
}

/// Returns the host name that the pod's processes see. Normally this is the short host name. With
/// `setHostnameAsFQDN` it is the fully qualified domain name (FQDN), if the pod has one.
///
/// Returns an error if the FQDN is longer than the kernel allows.
pub(crate) fn sandbox_hostname(pod: &Pod, cluster_domain: &str) -> Result<String, FqdnTooLong> {
    let wants_fqdn = spec(pod).set_hostname_as_fqdn == Some(true);
    let Some(full_name) = fqdn(pod, cluster_domain).filter(|_| wants_fqdn) else {
        return Ok(hostname(pod));
    };
    if full_name.len() > MAX_HOSTNAME_LENGTH {
        return Err(FqdnTooLong { fqdn: full_name });
    }
    Ok(full_name)
}

/// Returns the pod's fully qualified domain name (FQDN) under its headless Service. Returns `None`
/// if the pod has no `spec.subdomain`, or if it has a `spec.hostnameOverride`.
pub(crate) fn fqdn(pod: &Pod, cluster_domain: &str) -> Option<String> {
    if spec(pod).hostname_override.is_some() {
        return None;
    }
    let subdomain = spec(pod).subdomain.as_deref().filter(|subdomain| !subdomain.is_empty())?;
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    Some(format!("{}.{subdomain}.{namespace}.svc.{cluster_domain}", hostname(pod)))
}

/// Returns the text of `/etc/hosts` for a pod that has its own network namespace.
pub(crate) fn hosts(pod: &Pod, ips: &[IpAddr], cluster_domain: &str) -> String {
    let mut text = String::from(
        "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
         fe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n",
    );
    for ip in ips {
        let names = match fqdn(pod, cluster_domain) {
            Some(fqdn) => format!("{fqdn}\t{}", hostname(pod)),
            None => hostname(pod),
        };
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{ip}\t{names}");
    }
    text.push_str(&host_aliases(pod));
    text
}

/// Returns the text of `/etc/hosts` for a pod with `hostNetwork`. It consists of the node's hosts
/// file, followed by the pod's `hostAliases`.
pub(crate) fn node_hosts(pod: &Pod, node_hosts_file: &str) -> String {
    format!(
        "# Kubernetes-managed hosts file (host network).\n{node_hosts_file}{}",
        host_aliases(pod)
    )
}

/// Returns the lines of `/etc/hosts` for the pod's `hostAliases`. The text is empty if the pod has
/// no aliases.
pub(crate) fn host_aliases(pod: &Pod) -> String {
    let aliases = spec(pod).host_aliases.iter().flatten();
    let lines: String = aliases
        .map(|alias| {
            let hostnames = alias.hostnames.clone().unwrap_or_default().join("\t");
            format!("{}\t{hostnames}\n", alias.ip)
        })
        .collect();
    if lines.is_empty() {
        return lines;
    }
    format!("\n# Entries added by HostAliases.\n{lines}")
}

/// Returns the text of the pod's `/etc/resolv.conf`, according to its `dnsPolicy` and `dnsConfig`.
///
/// `host` is the text of the node's `/etc/resolv.conf`. If the node runs a local resolver, a file
/// lists that resolver's upstream servers. `uplink` is the text of this file.
pub(crate) fn resolv_conf(
    pod: &Pod,
    cluster_dns: IpAddr,
    cluster_domain: &str,
    host: &str,
    uplink: &str,
) -> String {
    let spec = spec(pod);
    let host_network = spec.host_network == Some(true);
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let node_config = ResolvConf::parse(host);
    let mut resolver = match spec.dns_policy.as_deref().unwrap_or("ClusterFirst") {
        "None" => ResolvConf::default(),
        "Default" | "ClusterFirst" if host_network => node_config,
        "Default" => node_config.without_loopback_servers(&ResolvConf::parse(uplink), cluster_dns),
        // The remaining policies, `ClusterFirst` and `ClusterFirstWithHostNet`, use cluster DNS.
        _ => {
            let cluster_searches = [
                format!("{namespace}.svc.{cluster_domain}"),
                format!("svc.{cluster_domain}"),
                cluster_domain.to_owned(),
            ];
            ResolvConf {
                nameservers: vec![cluster_dns.to_string()],
                searches: cluster_searches.into_iter().chain(node_config.searches).collect(),
                options: vec!["ndots:5".into()],
            }
        }
    };
    if let Some(config) = &spec.dns_config {
        resolver.nameservers.extend(config.nameservers.iter().flatten().cloned());
        resolver.searches.extend(config.searches.iter().flatten().cloned());
        for option in config.options.iter().flatten() {
            let Some(name) = &option.name else { continue };
            // An option in `dnsConfig` replaces any earlier option that has the same name.
            resolver.options.retain(|existing| existing.split(':').next() != Some(name));
            let option_text = match option.value.as_ref().filter(|value| !value.is_empty()) {
                Some(value) => format!("{name}:{value}"),
                None => name.clone(),
            };
            resolver.options.push(option_text);
        }
    }
    resolver.into_file_text()
}

/// The settings in a `resolv.conf` file.
#[derive(Default)]
struct ResolvConf {
    nameservers: Vec<String>,
    searches: Vec<String>,
    options: Vec<String>,
}

impl ResolvConf {
    fn parse(text: &str) -> Self {
        let mut resolver = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace().map(str::to_owned);
            match words.next().as_deref() {
                Some("nameserver") => resolver.nameservers.extend(words.take(1)),
                // Each `search` or `domain` line replaces the search domains of all earlier lines.
                Some("search" | "domain") => {
                    let domains = words.map(|domain| domain.trim_end_matches('.').to_owned());
                    resolver.searches = domains.filter(|domain| !domain.is_empty()).collect();
                }
                Some("options") => resolver.options.extend(words),
                _ => {}
            }
        }
        resolver
    }

    /// Adapts the node's DNS settings for a pod that has its own network namespace. Removes name
    /// servers with a loopback address, because such an address would refer to the pod itself.
    ///
    /// If no name server remains, the servers in `uplink` are used. The node's local resolver
    /// forwards its queries to these servers. If there is still no server, the cluster DNS is used.
    /// It forwards queries to the node's resolver.
    fn without_loopback_servers(mut self, uplink: &Self, cluster_dns: IpAddr) -> Self {
        let is_reachable = |server: &String| {
            let is_loopback = server.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
            !is_loopback
        };
        self.nameservers.retain(is_reachable);
        if self.nameservers.is_empty() {
            let uplink_servers = uplink.nameservers.iter().filter(|server| is_reachable(server));
            self.nameservers.extend(uplink_servers.cloned());
        }
        if self.nameservers.is_empty() {
            self.nameservers.push(cluster_dns.to_string());
        }
        self
    }

    fn into_file_text(mut self) -> String {
        let mut text = String::new();
        remove_duplicates(&mut self.nameservers);
        remove_duplicates(&mut self.searches);
        self.searches.truncate(MAX_SEARCH_DOMAINS);
        for server in self.nameservers.iter().take(MAX_NAMESERVERS) {
            let _ = writeln!(text, "nameserver {server}");
        }
        if !self.searches.is_empty() {
            let _ = writeln!(text, "search {}", self.searches.join(" "));
        }
        if !self.options.is_empty() {
            let _ = writeln!(text, "options {}", self.options.join(" "));
        }
        text
    }
}

/// Removes repeated entries from the list, and keeps the first occurrence of each entry.
fn remove_duplicates(list: &mut Vec<String>) {
    let mut seen = std::collections::BTreeSet::new();
    list.retain(|item| seen.insert(item.clone()));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::testing::from_json;

    fn pod_with_spec(spec: serde_json::Value) -> Pod {
        from_json(json!({"metadata": {"name": "web-0", "namespace": "shop"}, "spec": spec}))
    }

    #[test]
    fn resolv_conf_follows_the_policy() {
        let host = "nameserver 192.0.2.53\nsearch example.net\noptions rotate\n";
        let cluster = "nameserver 10.96.0.10\nsearch shop.svc.cluster.local svc.cluster.local cluster.local example.net\noptions ndots:5\n";
        let cases = [
            (json!({"containers": []}), cluster.to_owned()),
            (
                json!({"containers": [], "dnsPolicy": "ClusterFirst", "hostNetwork": true}),
                host.to_owned(),
            ),
            (
                json!({"containers": [], "dnsPolicy": "ClusterFirstWithHostNet", "hostNetwork": true}),
                cluster.to_owned(),
            ),
            (json!({"containers": [], "dnsPolicy": "Default"}), host.to_owned()),
            (
                json!({"containers": [], "dnsPolicy": "None", "dnsConfig": {"nameservers": ["1.1.1.1"], "searches": ["a.b"], "options": [{"name": "ndots", "value": "2"}, {"name": "edns0", "value": ""}]}}),
                "nameserver 1.1.1.1\nsearch a.b\noptions ndots:2 edns0\n".to_owned(),
            ),
            (
                json!({"containers": [], "dnsConfig": {"options": [{"name": "ndots", "value": "1"}]}}),
                cluster.replace("ndots:5", "ndots:1"),
            ),
        ];
        for (spec, expected) in cases {
            let actual = resolv_conf(
                &pod_with_spec(spec.clone()),
                IpAddr::from([10, 96, 0, 10]),
                "cluster.local",
                host,
                "nameserver 192.0.2.99\n",
            );
            assert_eq!(actual, expected, "{spec}");
        }
    }

    #[test]
    fn loopback_nameservers_are_replaced() {
        let stub = "nameserver 127.0.0.53\noptions edns0\nsearch example.net\n";
        let first_line = |spec: serde_json::Value, host: &str, uplink: &str| {
            let dns = IpAddr::from([10, 96, 0, 10]);
            let text = resolv_conf(&pod_with_spec(spec), dns, "cluster.local", host, uplink);
            text.lines().next().unwrap_or_default().to_owned()
        };
        let with_pod_network = || json!({"containers": [], "dnsPolicy": "Default"});
        let with_host_network =
            json!({"containers": [], "dnsPolicy": "Default", "hostNetwork": true});
        let uplink = "nameserver 192.0.2.53\n";
        assert_eq!(first_line(with_pod_network(), stub, uplink), "nameserver 192.0.2.53");
        assert_eq!(
            first_line(with_pod_network(), stub, ""),
            "nameserver 10.96.0.10",
            "which asks the node's"
        );
        assert_eq!(
            first_line(with_pod_network(), "nameserver ::1\nnameserver 192.0.2.7\n", uplink),
            "nameserver 192.0.2.7"
        );
        assert_eq!(
            first_line(with_host_network, stub, uplink),
            "nameserver 127.0.0.53",
            "there it answers"
        );
    }

    #[test]
    fn hosts_contains_the_pod_and_its_aliases() {
        let ip = [IpAddr::from([10, 244, 0, 5])];
        let plain = hosts(&pod_with_spec(json!({"containers": []})), &ip, "cluster.local");
        assert!(plain.contains("10.244.0.5\tweb-0\n"), "{plain}");
        let spec = json!({"containers": [], "hostname": "h", "subdomain": "db",
            "hostAliases": [{"ip": "192.0.2.7", "hostnames": ["a", "b"]}]});
        let full = hosts(&pod_with_spec(spec), &ip, "cluster.local");
        assert!(full.contains("10.244.0.5\th.db.shop.svc.cluster.local\th\n"), "{full}");
        assert!(full.contains("192.0.2.7\ta\tb\n"), "{full}");
        // Some applications look for this first line to detect that Kubernetes manages the file.
        assert!(full.starts_with("# Kubernetes-managed hosts file.\n"), "{full}");
        let host_network_file =
            node_hosts(&pod_with_spec(json!({"containers": []})), "127.0.0.1\tlocalhost\n");
        assert!(
            !host_network_file.contains("# Kubernetes-managed hosts file.\n"),
            "{host_network_file}"
        );
        assert!(host_network_file.ends_with("127.0.0.1\tlocalhost\n"), "{host_network_file}");
    }

    #[test]
    fn set_hostname_as_fqdn_uses_the_full_name() {
        let long = "d".repeat(63);
        let cases = [
            (json!({}), Ok("web-0")),
            (json!({"hostname": ""}), Ok("web-0")),
            (json!({"hostname": "h", "subdomain": "db"}), Ok("h")),
            (
                json!({"hostname": "h", "subdomain": "db", "setHostnameAsFQDN": true}),
                Ok("h.db.shop.svc.cluster.local"),
            ),
            (json!({"setHostnameAsFQDN": true}), Ok("web-0")),
            (json!({"hostnameOverride": "a.b.c", "subdomain": "db"}), Ok("a.b.c")),
            (
                json!({"hostname": "h", "subdomain": long, "setHostnameAsFQDN": true}),
                Err("(64 characters is the max, 88 characters requested)"),
            ),
        ];
        for (mut spec, expected) in cases {
            spec["containers"] = json!([]);
            let actual = sandbox_hostname(&pod_with_spec(spec.clone()), "cluster.local");
            match expected {
                Ok(name) => assert_eq!(actual.unwrap(), name, "{spec}"),
                Err(message_end) => {
                    assert!(actual.unwrap_err().to_string().ends_with(message_end), "{spec}")
                }
            }
        }
    }
}
