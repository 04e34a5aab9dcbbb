//! Address ranges of pods and services.
//!
//! A flag takes precedence. Without one an existing cluster keeps the ranges in
//! its store, and a new one gets the defaults. One flag is enough to name the IP
//! families. A cluster can gain a second family, but keeps the ones that it has.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::bail;
use ipnet::IpNet;
use skiff_ip::{Cidrs, Family};

use super::args::RangeArgs;

/// Addresses of pods.
const CLUSTER: IpNet = net([10, 244, 0, 0], 16);
/// Addresses of services. The default is that of kubeadm, because some
/// manifests contain its addresses.
const SERVICE: IpNet = net([10, 96, 0, 0], 12);
/// A smaller range for machines whose own network is in the default one:
/// packets to the range never leave a node.
const NARROW_SERVICE: IpNet = net([10, 96, 0, 0], 16);
/// The IPv6 ranges, for a cluster whose flags name only one of them.
const CLUSTER_V6: IpNet = net_v6(0x244, 56);
const SERVICE_V6: IpNet = net_v6(0x96, 112);

const fn net_v6(third: u16, prefix: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd00, 0x10, third, 0, 0, 0, 0, 0)), prefix)
}

const fn net(address: [u8; 4], prefix: u8) -> IpNet {
    let [a, b, c, d] = address;
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(a, b, c, d)), prefix)
}

/// The ranges of pods and services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ranges {
    pub(super) cluster: Cidrs,
    pub(super) service: Cidrs,
}

impl Ranges {
    /// Ranges of the cluster that has `kept`, or of a new one whose first master has
    /// `address`.
    pub(super) fn plan(
        args: RangeArgs,
        kept: Option<Self>,
        address: IpAddr,
    ) -> anyhow::Result<Self> {
        let flags = [args.service_cidr, args.cluster_cidr].into_iter().flatten();
        let named = kept.map(|kept| kept.service).into_iter().chain(flags.clone());
        let Some(all) = Cidrs::first_of(named.flat_map(Cidrs::iter)) else {
            return Ok(Self::of_new_cluster(Family::V4, address));
        };
        let primary = all.family();
        if let Some(flag) = flags.clone().find(|flag| flag.family() != primary) {
            bail!(
                "{flag} must start with an {primary} range, like the service range {}; \
                 the primary IP family of a cluster cannot change",
                all.primary()
            );
        }
        let complete = |flag: Option<Cidrs>, of: fn(Self) -> Cidrs| {
            let default = |family| of(Self::of_new_cluster(family, address));
            let others = kept.map(of).into_iter().chain(all.families().map(default));
            flag.or(kept.map(of)).unwrap_or(default(primary)).with(others.flat_map(Cidrs::iter))
        };
        Ok(Self {
            cluster: complete(args.cluster_cidr, |ranges| ranges.cluster),
            service: complete(args.service_cidr, |ranges| ranges.service),
        })
    }

    /// Default ranges in one family, of a cluster whose first master has `address`.
    pub(super) fn of_new_cluster(family: Family, address: IpAddr) -> Self {
        let service = if SERVICE.contains(&address) { NARROW_SERVICE } else { SERVICE };
        let (cluster, service) = family.pick((CLUSTER, service), (CLUSTER_V6, SERVICE_V6));
        Self { cluster: cluster.into(), service: service.into() }
    }
}

impl RangeArgs {
    /// The primary family, if a flag names it.
    pub(super) fn family(self) -> Option<Family> {
        self.service_cidr.or(self.cluster_cidr).map(Cidrs::family)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::skiff::args::{Cli, Command};

    #[test]
    fn a_cluster_keeps_its_ranges_and_flags_take_precedence() {
        let plan = |flags: &[&str], kept: Option<&str>, address: &str| {
            let typed = ["skiff", "up"].iter().chain(flags);
            let Command::Up(args) = Cli::try_parse_from(typed).unwrap().command else { panic!() };
            let kept = kept.map(|service| Ranges {
                cluster: "10.1.0.0/16".parse().unwrap(),
                service: service.parse().unwrap(),
            });
            match Ranges::plan(args.cluster.ranges, kept, address.parse().unwrap()) {
                Ok(ranges) => format!("{} {}", ranges.cluster, ranges.service),
                Err(error) => error.to_string(),
            }
        };
        let home = "192.168.0.2";
        assert_eq!(plan(&[], None, home), "10.244.0.0/16 10.96.0.0/12");
        assert_eq!(plan(&[], None, "10.100.0.2"), "10.244.0.0/16 10.96.0.0/16");
        assert_eq!(plan(&[], Some("10.96.0.0/16"), home), "10.1.0.0/16 10.96.0.0/16");
        let flag = ["--service-cidr", "10.7.0.0/16"];
        assert_eq!(plan(&flag, Some("10.96.0.0/16"), home), "10.1.0.0/16 10.7.0.0/16");

        let kept = Some("10.96.0.0/16");
        let v6 = ["--cluster-cidr", "fd01::/48"];
        assert_eq!(plan(&v6, None, home), "fd01::/48 fd00:10:96::/112");
        assert!(plan(&v6, kept, home).contains("cannot change"));
        let both = "10.7.0.0/16,fd07::/112";
        let dual = format!("10.1.0.0/16,fd00:10:244::/56 {both}");
        assert_eq!(plan(&["--service-cidr", both], kept, home), dual, "a family is gained");
        assert_eq!(plan(&flag, Some(both), home), dual, "and never lost");
    }
}
