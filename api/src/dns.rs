//! Parses the user's settings for the cluster DNS, which are in the ConfigMap
//! `kube-system/skiff-dns`.
//!
//! The key `hosts` defines additional host names. The key `stubZones` lists DNS zones whose queries
//! are forwarded to particular name servers.
//!
//! ```yaml
//! data:
//!   hosts: |
//!     192.168.1.10 nas.home.example *.apps.home.example
//!   stubZones: |
//!     corp.example 10.0.0.53 10.0.1.53:5353
//! ```

use std::net::{IpAddr, SocketAddr};

use crate::validation::names::dns1123_subdomain;

/// The namespace of the ConfigMap that contains the DNS settings.
pub const NAMESPACE: &str = "kube-system";
/// The name of the ConfigMap that contains the DNS settings.
pub const NAME: &str = "skiff-dns";

/// The host names and stub zones that the user has configured. All domain names are in lower case
/// and have no final dot.
#[derive(Debug, Default, PartialEq)]
pub struct Settings {
    /// The host names with their addresses, in the ConfigMap's order. A name that begins with `*.`
    /// is a wildcard.
    pub hosts: Vec<(String, IpAddr)>,
    /// The stub zones with their name servers, in the ConfigMap's order. The name of the root zone
    /// is the empty string.
    pub stub_zones: Vec<(String, SocketAddr)>,
}

/// An invalid line in the ConfigMap with the DNS settings.
#[derive(Debug, thiserror::Error, PartialEq)]
#[error("data.{key}, line {line}: {why}")]
pub struct Mistake {
    key: String,
    line: usize,
    why: LineError,
}

/// The reason why a line of the DNS settings is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
enum LineError {
    #[error("{0:?} is not an IP address")]
    Address(String),
    #[error("the name server {0:?} must have the form IP or IP:PORT")]
    Server(String),
    #[error("{0:?} is not a valid domain name, such as nas.home.example")]
    Name(String),
    #[error("expected an IP address followed by at least one host name")]
    Hosts,
    #[error("expected a DNS zone followed by at least one name server")]
    StubZones,
    #[error("unknown key; the only keys are hosts and stubZones")]
    UnknownKey,
}

impl Settings {
    /// Parses the settings from the keys and values in the ConfigMap's `data`.
    pub fn read<'a>(data: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self, Mistake> {
        let mut settings = Self::default();
        for (key, text) in data {
            for (line, text) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
                let before_comment = text.split('#').next().unwrap_or_default();
                let words = Vec::from_iter(before_comment.split_whitespace());
                let mistake = |why| Mistake { key: key.to_owned(), line, why };
                settings.add_line(key, &words).map_err(mistake)?;
            }
        }
        Ok(settings)
    }

    /// Adds the hosts or name servers of one line to the settings. `key` is the ConfigMap key that
    /// contains the line.
    fn add_line(&mut self, key: &str, words: &[&str]) -> Result<(), LineError> {
        match (key, words) {
            (_, []) => {}
            ("hosts", [address, names @ ..]) if !names.is_empty() => {
                let address =
                    address.parse().map_err(|_| LineError::Address((*address).to_owned()))?;
                for host in names {
                    self.hosts.push((parse_domain_name(host, "*.")?, address));
                }
            }
            ("stubZones", [zone, servers @ ..]) if !servers.is_empty() => {
                let zone = if *zone == "." { String::new() } else { parse_domain_name(zone, "")? };
                for server in servers {
                    let address =
                        server.parse().or(server.parse().map(|ip| SocketAddr::new(ip, 53)));
                    let address = address.map_err(|_| LineError::Server((*server).to_owned()))?;
                    self.stub_zones.push((zone.clone(), address));
                }
            }
            ("hosts", _) => return Err(LineError::Hosts),
            ("stubZones", _) => return Err(LineError::StubZones),
            _ => return Err(LineError::UnknownKey),
        }
        Ok(())
    }

    /// Returns the configured addresses of a host name. If the name itself is not listed, returns
    /// the addresses of a matching wildcard.
    ///
    /// A wildcard stands for exactly one label. Otherwise it would match every name after a pod has
    /// appended its search domain.
    pub fn addresses(&self, name: &str) -> Vec<IpAddr> {
        let wildcard = name_and_parent_zones(name).nth(1).map(|zone| format!("*.{zone}"));
        values_of_first_listed_name(&self.hosts, [name.to_owned()].into_iter().chain(wildcard))
    }

    /// Returns the name servers of the most specific stub zone that contains `name`. The result is
    /// empty if no stub zone contains the name.
    pub fn servers(&self, name: &str) -> Vec<SocketAddr> {
        values_of_first_listed_name(
            &self.stub_zones,
            name_and_parent_zones(name).map(str::to_owned),
        )
    }
}

/// Finds the first of `names` that occurs in `list`, and returns all values that `list` has for
/// this name.
fn values_of_first_listed_name<T: Copy>(
    list: &[(String, T)],
    names: impl Iterator<Item = String>,
) -> Vec<T> {
    let values_of = |name: String| -> Vec<T> {
        let matching = list.iter().filter(|(listed_name, _)| *listed_name == name);
        matching.map(|(_, value)| *value).collect()
    };
    names.map(values_of).find(|values| !values.is_empty()).unwrap_or_default()
}

/// Yields the domain name and then each parent zone up to the root, such as `a.b`, `b` and the
/// empty string.
fn name_and_parent_zones(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |name| Some(name.split_once('.')?.1)).chain([""])
}

/// Validates a domain name, and returns it in lower case without a final dot. The name may begin
/// with `prefix`. Underscores are allowed, because hosts files often contain them.
fn parse_domain_name(text: &str, prefix: &str) -> Result<String, LineError> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let labels = name.strip_prefix(prefix).unwrap_or(&name).replace('_', "x");
    let is_valid = dns1123_subdomain(&labels).is_empty() && labels.parse::<IpAddr>().is_err();
    if !is_valid {
        return Err(LineError::Name(text.to_owned()));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_closest_name_or_zone_decides() {
        let hosts = "\u{feff}# lab\r\n10.0.0.1\tNAS.Home. *.home # all\r\n\r\n::2 nas.home\n10.0.0.3 *.a.home";
        let zones = "corp 10.0.0.53 [::1]:54\nlab.corp. 10.0.1.53:5353\n. 10.0.2.53";
        let settings = Settings::read([("hosts", hosts), ("stubZones", zones)]).unwrap();
        let addresses = |name| format!("{:?}", settings.addresses(name));
        assert_eq!(addresses("nas.home"), "[10.0.0.1, ::2]");
        assert_eq!(addresses("y.a.home"), "[10.0.0.3]");
        assert_eq!(addresses("example.com.home"), "[]");
        assert_eq!(addresses("a.home"), "[10.0.0.1]");
        assert_eq!(addresses("home"), "[]");
        let servers = |name| format!("{:?}", settings.servers(name));
        assert_eq!(servers("corp"), "[10.0.0.53:53, [::1]:54]");
        assert_eq!(servers("x.lab.corp"), "[10.0.1.53:5353]");
        assert_eq!(servers("notcorp"), "[10.0.2.53:53]");
    }

    #[test]
    fn a_mistake_names_its_line() {
        let cases = [
            ("hosts", "nas 10.0.0.1", "\"nas\" is not an IP address"),
            ("hosts", "10.0.0.1", "expected an IP address followed by at least one host name"),
            (
                "hosts",
                "10.0.0.1 a,b",
                "\"a,b\" is not a valid domain name, such as nas.home.example",
            ),
            (
                "stubZones",
                "corp ns.corp",
                "the name server \"ns.corp\" must have the form IP or IP:PORT",
            ),
            ("Corefile", "corp:53 {", "unknown key; the only keys are hosts and stubZones"),
        ];
        for (key, line, why) in cases {
            let mistake = Settings::read([(key, &*format!("\n{line}"))]).unwrap_err();
            assert_eq!(mistake.to_string(), format!("data.{key}, line 2: {why}"));
        }
    }
}
