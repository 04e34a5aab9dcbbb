//! Represents the `ipBlock` entries of a rule as address ranges that do not overlap.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use skiff_util::ip::{Family, is_offline};

/// A set of IPv4 and IPv6 addresses. It is stored as sorted ranges that do not overlap, each with
/// its first and its last address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AddressRanges(Box<[(IpAddr, IpAddr)]>);

impl AddressRanges {
    /// Builds the union of `blocks`. Each block is a network and a list of exceptions, which apply
    /// only to that block.
    pub(crate) fn new(blocks: impl Iterator<Item = (IpNet, Vec<IpNet>)>) -> Self {
        let mut ranges: Vec<_> = blocks
            .flat_map(|(net, exceptions)| ranges_without_exceptions(net, exceptions))
            .collect();
        ranges.sort();
        ranges.dedup_by(|next, previous| {
            let overlaps = next.0 <= previous.1;
            if overlaps {
                previous.1 = previous.1.max(next.1);
            }
            overlaps
        });
        Self(ranges.into())
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|(first, last)| (*first..=*last).contains(&address))
    }

    /// Returns whether the ranges include the node that has the address `node_address`.
    ///
    /// There is one special case. A node without any network has a fixed placeholder address. If
    /// the ranges contain public IPv4 addresses but not private ones, the policy's author means
    /// "the internet". The node is then not included, even if its placeholder address lies in the
    /// ranges.
    pub(crate) fn contains_node(&self, node_address: IpAddr) -> bool {
        if !is_offline(node_address) {
            return self.contains(node_address);
        }
        let public = [192, 0, 1, 1].into();
        let private = [192, 168, 0, 1].into();
        let is_internet =
            node_address.is_ipv4() && self.contains(public) && !self.contains(private);
        !is_internet
            && (self.contains(node_address) || self.contains(Family::of(node_address).offline()))
    }

    /// Formats the ranges of one IP family in `nft` syntax. Returns `None` if there are no such
    /// ranges.
    pub(crate) fn to_nft_expression(&self, family: Family) -> Option<String> {
        let ranges = self.0.iter().filter(|(first, _)| Family::of(*first) == family);
        let show = |(first, last): &(IpAddr, IpAddr)| match first == last {
            true => first.to_string(),
            false => format!("{first}-{last}"),
        };
        let mut ranges: Vec<_> = ranges.map(show).collect();
        if ranges.len() > 1 { Some(format!("{{ {} }}", ranges.join(", "))) } else { ranges.pop() }
    }
}

fn ranges_without_exceptions(net: IpNet, mut exceptions: Vec<IpNet>) -> Vec<(IpAddr, IpAddr)> {
    exceptions.retain(|exception| net.contains(exception));
    exceptions.sort_by_key(IpNet::network);
    let mut ranges = Vec::new();
    let mut first = net.network();
    for exception in exceptions {
        if first < exception.network() {
            ranges.push((first, offset_address(exception.network(), -1)));
        }
        if exception.broadcast() == net.broadcast() {
            return ranges;
        }
        first = first.max(offset_address(exception.broadcast(), 1));
    }
    ranges.push((first, net.broadcast()));
    ranges
}

fn offset_address(address: IpAddr, by: i32) -> IpAddr {
    match address {
        IpAddr::V4(ip) => Ipv4Addr::from(ip.to_bits().wrapping_add_signed(by)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from(ip.to_bits().wrapping_add_signed(by.into())).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses blocks that are separated by commas. Each block is a network followed by its
    /// exceptions, separated by spaces.
    fn parse_blocks(blocks: &str) -> AddressRanges {
        AddressRanges::new(blocks.split(',').map(|block| {
            let mut nets = block.split(' ').map(|net| net.parse().unwrap());
            (nets.next().unwrap(), nets.collect())
        }))
    }

    #[test]
    fn an_offline_node_is_not_on_the_internet() {
        for node_address in [Family::V4.offline(), [127, 0, 0, 1].into()] {
            assert!(parse_blocks("0.0.0.0/0").contains_node(node_address));
            assert!(parse_blocks("192.0.0.115/32").contains_node(node_address));
            assert!(
                !parse_blocks("0.0.0.0/0 10.0.0.0/8 192.168.0.0/16").contains_node(node_address)
            );
        }
    }

    #[test]
    fn exceptions_apply_to_their_own_block() {
        let cases = [
            ("10.0.0.7/24", Some("10.0.0.0-10.0.0.255")),
            ("0.0.0.0/0 0.0.0.0/1 255.0.0.0/8", Some("128.0.0.0-254.255.255.255")),
            ("10.0.0.0/30 10.0.0.1/32", Some("{ 10.0.0.0, 10.0.0.2-10.0.0.3 }")),
            ("10.0.0.0/30 10.0.0.1/32,10.0.0.0/29", Some("10.0.0.0-10.0.0.7")),
            ("10.0.0.0/29 10.0.0.0/30 10.0.0.1/32", Some("10.0.0.4-10.0.0.7")),
            ("10.0.0.0/31 10.0.0.0/32 10.0.0.1/32", None),
            ("::/0 10.0.0.0/8", None),
        ];
        for (blocks, expected) in cases {
            assert_eq!(
                parse_blocks(blocks).to_nft_expression(Family::V4).as_deref(),
                expected,
                "{blocks}"
            );
        }
    }
}
