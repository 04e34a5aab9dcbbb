//! Parses the settings of the load balancer controller from the data of its ConfigMap.

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LoadBalancerSettings {
    /// The default pool of IP addresses for LoadBalancer Services. If this pool and all
    /// `named_pools` are empty, Services get the addresses of nodes instead.
    pub(super) pool: AddressPool,
    /// The additional pools by name. A Service gets an address from such a pool only if it requests
    /// the pool or one of the pool's addresses.
    pub(super) named_pools: HashMap<String, AddressPool>,
    /// If true, Services without a `loadBalancerClass` are left to another load balancer
    /// controller.
    pub(super) require_class: bool,
}

/// A mistake in the load balancer's ConfigMap.
#[derive(Debug, thiserror::Error)]
pub(super) enum SettingsError {
    #[error("requireClass must be true or false")]
    RequireClass,
    #[error("the key {0} is not addresses, addresses.NAME or requireClass")]
    UnknownKey(String),
    #[error("{key}: \"{entry:.100}\" is not a unicast address, a CIDR or a range FIRST-LAST")]
    Range { key: String, entry: String },
}

impl LoadBalancerSettings {
    pub(super) fn from_config_map_data<'a>(
        data: impl Iterator<Item = (&'a String, &'a String)>,
    ) -> Result<Self, SettingsError> {
        let mut settings = Self::default();
        for (key, value) in data {
            match key.as_str() {
                "addresses" => settings.pool = AddressPool::parse(key, value)?,
                "requireClass" => {
                    settings.require_class =
                        value.parse().map_err(|_| SettingsError::RequireClass)?;
                }
                _ => {
                    let name = key
                        .strip_prefix("addresses.")
                        .ok_or_else(|| SettingsError::UnknownKey(key.clone()))?;
                    settings.named_pools.insert(name.to_owned(), AddressPool::parse(key, value)?);
                }
            }
        }
        Ok(settings)
    }

    pub(super) fn all_pools(&self) -> impl Iterator<Item = &AddressPool> {
        self.named_pools.values().chain([&self.pool])
    }

    pub(super) fn any_pool_contains(&self, address: IpAddr) -> bool {
        self.all_pools().any(|pool| pool.contains(address))
    }
}

/// A pool of IP addresses, stored as the first and the last address of each range.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct AddressPool(Vec<(IpAddr, IpAddr)>);

impl AddressPool {
    fn parse(key: &str, value: &str) -> Result<Self, SettingsError> {
        let entries = value.split([',', '\n']).map(str::trim).filter(|entry| !entry.is_empty());
        let ranges = entries.map(|entry| {
            parse_address_range(entry).ok_or_else(|| SettingsError::Range {
                key: key.to_owned(),
                entry: entry.to_owned(),
            })
        });
        ranges.collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|(first, last)| (*first..=*last).contains(&address))
    }

    /// Iterates over the pool's addresses of one IP family. A pool can be huge, so do not consume
    /// the whole iterator.
    pub(super) fn addresses_of_family(&self, ipv4: bool) -> impl Iterator<Item = IpAddr> {
        let ranges = self.0.iter().filter_map(move |range| match *range {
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

/// Parses a single address, a CIDR or `FIRST-LAST`, and returns the first and the last address. For
/// an IPv4 CIDR larger than /31, the network and broadcast addresses are excluded.
fn parse_address_range(text: &str) -> Option<(IpAddr, IpAddr)> {
    let cidr = skiff_util::ip::range_without_leading_zeros(text).parse::<IpNet>();
    let (first, last): (IpAddr, IpAddr) = match cidr {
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
