//! Defines the IP families (IPv4 and IPv6), and a type for settings that have one value for each
//! family.
//!
//! A dual-stack cluster has two pod networks, two Service ranges, and two addresses for each node
//! and pod. Flags and files write such a pair as `A,B`, with the primary family first. A single
//! value is parsed and printed without a comma.

mod leading_zeros;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
pub use leading_zeros::range_without_leading_zeros;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Returns true if a node with this address is not connected to any network. Such a node has a
/// loopback address or the address [`Family::offline`].
pub fn is_offline(address: IpAddr) -> bool {
    address.is_loopback() || address == Family::of(address).offline()
}

/// An IP family: either IPv4 or IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// Internet Protocol version 4.
    V4,
    /// Internet Protocol version 6.
    V6,
}

impl Family {
    /// Both IP families, with IPv4 first.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the IP family of an address or a network.
    pub fn of(value: impl Into<IpNet>) -> Self {
        match value.into() {
            IpNet::V4(_) => Self::V4,
            IpNet::V6(_) => Self::V6,
        }
    }

    /// Returns IPv6 for IPv4, and IPv4 for IPv6.
    pub fn other(self) -> Self {
        self.pick(Self::V6, Self::V4)
    }

    /// Returns the family's name in the Kubernetes API: `IPv4` or `IPv6`.
    pub fn as_str(self) -> &'static str {
        self.pick("IPv4", "IPv6")
    }

    /// Returns the keyword for this IP family in nftables rules: `ip` for IPv4, or `ip6` for IPv6.
    /// nftables uses it both for tables and for fields of the packet header.
    pub fn nft(self) -> &'static str {
        self.pick("ip", "ip6")
    }

    /// Returns the name of the nftables data type for this family's addresses.
    pub fn nft_address(self) -> &'static str {
        self.pick("ipv4_addr", "ipv6_addr")
    }

    /// Returns this family's unspecified address: `0.0.0.0` or `::`.
    pub fn unspecified(self) -> IpAddr {
        self.pick(Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into())
    }

    /// Returns the machine's private address. The machine and its pods use this address to reach
    /// the machine's DNS, API server and agent. The address works on any network, and also without
    /// a network.
    ///
    /// The IPv4 address is in 127.0.0.0/8, because host firewalls allow pods to reach that range.
    /// It is not 127.0.0.1, because WSL redirects that address to Windows. The IPv6 loopback
    /// address `::1` works only on the interface `lo`, so IPv6 uses an address whose prefix spells
    /// "skiff" in ASCII.
    pub fn private(self) -> IpAddr {
        self.pick([127, 0, 0, 115].into(), [0xfd73, 0x6b69, 0x6666, 0, 0, 0, 0, 1].into())
    }

    /// Returns the InternalIP of a machine that is not connected to a network.
    ///
    /// The IPv4 address is in 192.0.0.0/24, which is never assigned to a network (RFC 6890). Unlike
    /// a loopback or link-local address, it is allowed as the address of an endpoint.
    pub fn offline(self) -> IpAddr {
        self.pick([192, 0, 0, 115].into(), [0xfd73, 0x6b69, 0x6666, 0, 0, 0, 0, 2].into())
    }

    /// Returns `v4` if this family is IPv4, and `v6` if it is IPv6.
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

/// A value for the primary IP family and, in a dual-stack cluster, a second value for the other
/// family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PerFamily<T> {
    primary: T,
    secondary: Option<T>,
}

/// A single network, or one network for each IP family.
pub type Cidrs = PerFamily<IpNet>;

/// A single IP address, or one address for each IP family.
pub type Ips = PerFamily<IpAddr>;

impl<T: Copy + Into<IpNet>> PerFamily<T> {
    /// Takes the first value of each IP family from `values`. Returns `None` if `values` is empty.
    pub fn first_of(values: impl IntoIterator<Item = T>) -> Option<Self> {
        let mut values = values.into_iter();
        Some(Self::from(values.next()?).with(values))
    }

    /// Returns a copy that has a value for both IPv4 and IPv6, if possible. If `self` lacks one IP
    /// family, the copy gets the first value of that family from `values`.
    #[must_use]
    pub fn with(self, values: impl IntoIterator<Item = T>) -> Self {
        let of_other_family =
            || values.into_iter().find(|value| Family::of(*value) != self.family());
        Self { secondary: self.secondary.or_else(of_other_family), ..self }
    }

    /// Returns the value of the primary IP family.
    pub fn primary(self) -> T {
        self.primary
    }

    /// Returns the value of the secondary IP family, if there is such a value.
    pub fn secondary(self) -> Option<T> {
        self.secondary
    }

    /// Returns the primary IP family.
    pub fn family(self) -> Family {
        Family::of(self.primary)
    }

    /// Returns the value that belongs to the IP family `family`, if there is such a value.
    pub fn get(self, family: Family) -> Option<T> {
        self.iter().find(|value| Family::of(*value) == family)
    }

    /// Iterates over the values, starting with the value of the primary IP family.
    pub fn iter(self) -> impl Iterator<Item = T> + Clone {
        std::iter::once(self.primary).chain(self.secondary)
    }

    /// Iterates over the IP families that have a value, starting with the primary family.
    pub fn families(self) -> impl Iterator<Item = Family> + Clone {
        self.iter().map(Family::of)
    }
}

impl<T> From<T> for PerFamily<T> {
    fn from(primary: T) -> Self {
        Self { primary, secondary: None }
    }
}

/// The reason why a text is not a [`PerFamily`]. `E` is the error of a single value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError<E> {
    /// One of the values is malformed.
    #[error("{0}")]
    Value(E),
    /// Two of the values belong to the same IP family.
    #[error("expected one value, or one for IPv4 and one for IPv6")]
    RepeatedFamily,
}

impl<T: Copy + Into<IpNet> + FromStr> FromStr for PerFamily<T> {
    type Err = ParseError<T::Err>;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |part: &str| {
            let part = range_without_leading_zeros(part.trim());
            part.parse::<T>().map_err(ParseError::Value)
        };
        let values = text.split(',').map(parse).collect::<Result<Vec<T>, _>>()?;
        Self::first_of(values.iter().copied())
            .filter(|parsed| parsed.iter().count() == values.len())
            .ok_or(ParseError::RepeatedFamily)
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
    Self: FromStr<Err: fmt::Display>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse::<Self>().map_err(serde::de::Error::custom)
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
