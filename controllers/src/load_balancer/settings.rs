//! Settings of load balancers, from the data of their ConfigMap.

use std::net::IpAddr;

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Settings {
    /// First and last address of each range. Without any, nodes lend their addresses.
    pub(super) pool: Vec<(IpAddr, IpAddr)>,
    /// Whether Services without a `loadBalancerClass` are left to another program.
    pub(super) require_class: bool,
}

impl Settings {
    pub(super) fn read<'a>(
        data: impl Iterator<Item = (&'a String, &'a String)>,
    ) -> Result<Self, String> {
        let mut settings = Self::default();
        for (key, value) in data {
            match key.as_str() {
                "addresses" => {
                    let entries = value.split([',', '\n']).map(str::trim);
                    for entry in entries.filter(|entry| !entry.is_empty()) {
                        settings.pool.push(read_range(entry).ok_or_else(|| {
                            format!("addresses: \"{entry:.100}\" is no unicast address, CIDR or FIRST-LAST")
                        })?);
                    }
                }
                "requireClass" => {
                    settings.require_class =
                        value.parse().map_err(|_| "requireClass must be true or false")?;
                }
                _ => return Err(format!("the key {key} is neither addresses nor requireClass")),
            }
        }
        Ok(settings)
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.pool.iter().any(|(first, last)| (*first..=*last).contains(&address))
    }

    /// The pool's addresses of one family. There may be too many to walk through.
    pub(super) fn addresses(&self, ipv4: bool) -> impl Iterator<Item = IpAddr> {
        let ranges = self.pool.iter().filter_map(move |range| match *range {
            (IpAddr::V4(first), IpAddr::V4(last)) if ipv4 => {
                Some(IpAddrRange::V4(Ipv4AddrRange::new(first, last)))
            }
            (IpAddr::V6(first), IpAddr::V6(last)) if !ipv4 => {
                Some(IpAddrRange::V6(Ipv6AddrRange::new(first, last)))
            }
            _ => None,
        });
        ranges.flatten()
    }
}

fn read_range(text: &str) -> Option<(IpAddr, IpAddr)> {
    let (first, last): (IpAddr, IpAddr) = match text.parse::<IpNet>() {
        Ok(net) => (net.hosts().next()?, net.hosts().next_back()?),
        Err(_) => {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            (first.trim().parse().ok()?, last.trim().parse().ok()?)
        }
    };
    let is_unicast = |ip: IpAddr| !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast());
    (first.is_ipv4() == last.is_ipv4() && first <= last && is_unicast(first) && is_unicast(last))
        .then_some((first, last))
}
