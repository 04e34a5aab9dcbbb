//! IP families, and values that a cluster has once per family.
//!
//! A dual-stack cluster has two pod networks, two service ranges, and two addresses for
//! each node and pod. Flags and files write them as `A,B`, the primary family first.
//! A single value reads and prints as the value itself.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Whether a node with this address is on no network.
pub fn is_offline(address: IpAddr) -> bool {
    address.is_loopback() || address == Family::of(address).offline()
}

/// An IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Both families.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// The family of an address or a network.
    pub fn of(value: impl Into<IpNet>) -> Self {
        match value.into() {
            IpNet::V4(_) => Self::V4,
            IpNet::V6(_) => Self::V6,
        }
    }

    /// The other family.
    pub fn other(self) -> Self {
        self.pick(Self::V6, Self::V4)
    }

    /// The name in the Kubernetes API.
    pub fn as_str(self) -> &'static str {
        self.pick("IPv4", "IPv6")
    }

    /// The name of its tables and of its packet header in nftables.
    pub fn nft(self) -> &'static str {
        self.pick("ip", "ip6")
    }

    /// The type of its addresses in nftables.
    pub fn nft_address(self) -> &'static str {
        self.pick("ipv4_addr", "ipv6_addr")
    }

    /// `0.0.0.0` or `::`.
    pub fn unspecified(self) -> IpAddr {
        self.pick(Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into())
    }

    /// The private address at which a machine serves DNS, the API and the agent to itself and
    /// its pods, on any network and with none.
    ///
    /// Hosts' firewalls admit pods to 127.0.0.0/8, of which WSL diverts 127.0.0.1 to Windows.
    /// `::1` works on `lo` only, so IPv6 has an address whose prefix spells "skiff".
    pub fn private(self) -> IpAddr {
        self.pick([127, 0, 0, 115].into(), [0xfd73, 0x6b69, 0x6666, 0, 0, 0, 0, 1].into())
    }

    /// The InternalIP of a machine without a network. No network is given addresses of
    /// 192.0.0.0/24 (RFC 6890), and unlike loopback and link-local ones they may be endpoints.
    pub fn offline(self) -> IpAddr {
        self.pick([192, 0, 0, 115].into(), [0xfd73, 0x6b69, 0x6666, 0, 0, 0, 0, 2].into())
    }

    /// The value for this family.
    pub fn pick<T>(self, v4: T, v6: T) -> T {
        match self {
            Self::V4 => v4,
            Self::V6 => v6,
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// One value, or one of each family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PerFamily<T> {
    primary: T,
    secondary: Option<T>,
}

/// One network, or one of each family.
pub type Cidrs = PerFamily<IpNet>;

/// One address, or one of each family.
pub type Ips = PerFamily<IpAddr>;

impl<T: Copy + Into<IpNet>> PerFamily<T> {
    /// The first value of each family; `None` without values.
    pub fn first_of(values: impl IntoIterator<Item = T>) -> Option<Self> {
        let mut values = values.into_iter();
        Some(Self::from(values.next()?).with(values))
    }

    /// Adds the first of `values` whose family is missing.
    #[must_use]
    pub fn with(self, values: impl IntoIterator<Item = T>) -> Self {
        let of_other_family =
            || values.into_iter().find(|value| Family::of(*value) != self.family());
        Self { secondary: self.secondary.or_else(of_other_family), ..self }
    }

    /// The first value.
    pub fn primary(self) -> T {
        self.primary
    }

    /// The second value.
    pub fn secondary(self) -> Option<T> {
        self.secondary
    }

    /// The family of the first value.
    pub fn family(self) -> Family {
        Family::of(self.primary)
    }

    /// The value of a family.
    pub fn get(self, family: Family) -> Option<T> {
        self.iter().find(|value| Family::of(*value) == family)
    }

    /// The values in order.
    pub fn iter(self) -> impl Iterator<Item = T> + Clone {
        std::iter::once(self.primary).chain(self.secondary)
    }

    /// The families in order.
    pub fn families(self) -> impl Iterator<Item = Family> + Clone {
        self.iter().map(Family::of)
    }
}

impl<T> From<T> for PerFamily<T> {
    fn from(primary: T) -> Self {
        Self { primary, secondary: None }
    }
}

impl<T: Copy + Into<IpNet> + FromStr<Err: fmt::Display>> FromStr for PerFamily<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = |part: &str| part.trim().parse().map_err(|error: T::Err| error.to_string());
        let values = text.split(',').map(parse).collect::<Result<Vec<T>, _>>()?;
        Self::first_of(values.iter().copied())
            .filter(|parsed| parsed.iter().count() == values.len())
            .ok_or_else(|| "expected one value, or one for IPv4 and one for IPv6".to_owned())
    }
}

impl<T: fmt::Display> fmt::Display for PerFamily<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.primary)?;
        self.secondary.iter().try_for_each(|secondary| write!(f, ",{secondary}"))
    }
}

impl<T: fmt::Display> Serialize for PerFamily<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de, T> Deserialize<'de> for PerFamily<T>
where
    Self: FromStr<Err = String>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_have_at_most_one_value_per_family() {
        for text in ["10.0.0.0/8", "fd00::/56", "10.0.0.0/8,fd00::/56", "fd00::/56,10.0.0.0/8"] {
            assert_eq!(text.parse::<Cidrs>().unwrap().to_string(), text);
        }
        for text in ["", "10.0.0.0", "10.0.0.0/8,", "fd00::/56,fd01::/56", "::/0,10.0.0.0/8,::/1"] {
            assert!(text.parse::<Cidrs>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_first_value_of_each_family_counts() {
        let ips = ["fd00::1", "fd00::2", "10.0.0.1", "10.0.0.2"].map(|ip| ip.parse().unwrap());
        let first = Ips::first_of(ips).unwrap();
        assert_eq!(first.to_string(), "fd00::1,10.0.0.1");
        assert_eq!((first.family(), first.get(Family::V4)), (Family::V6, Some(ips[2])));
        assert_eq!(first.with([ips[3]]), first);
    }
}
