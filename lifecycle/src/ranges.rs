//! Chooses the IP address ranges of pods and Services.
//!
//! A range from a flag takes precedence. Without a flag, an existing cluster keeps the ranges in
//! its store. A new cluster gets the first candidate ranges that its machine does not use.
//!
//! One flag is enough to select the IP families for both ranges. A cluster can gain a second IP
//! family, but it never loses a family.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::bail;
use ipnet::IpNet;
use skiff_api::cluster_settings::ClusterSettings;
use skiff_network_host::survey::{Used, overlap};
use skiff_util::ip::{Cidrs, Family};

/// The address ranges that the user has given in command-line flags.
#[derive(Debug, Clone, Copy, Default)]
pub struct Wanted {
    /// The pod ranges from the flag `--cluster-cidr`.
    pub cluster_cidr: Option<Cidrs>,
    /// The Service ranges from the flag `--service-cidr`.
    pub service_cidr: Option<Cidrs>,
}

/// Returns the candidates for the pod range of a new cluster, with the default first. Most IPv4
/// candidates are inside 10.0.0.0/8. The last three are outside it, in case the machine already
/// uses that whole network.
fn pod_range_candidates(family: Family) -> Vec<IpNet> {
    let v4 = (244..=254).map(|second| [10, second]).chain([[172, 28], [172, 26], [198, 18]]);
    let v6 = (0x244..=0x254).map(|third| ipv6_range(third, 56));
    family.pick(v4.map(|start| ipv4_range(start, 16)).collect(), v6.collect())
}

/// Returns the candidate ranges for Services, with the default first. The default is the same as
/// kubeadm's, because some manifests contain addresses from that range.
fn service_range_candidates(family: Family) -> Vec<IpNet> {
    let narrow = (96..=127).map(|second| [10, second]).chain([[172, 27], [172, 25], [198, 19]]);
    let v4 =
        std::iter::once(ipv4_range([10, 96], 12)).chain(narrow.map(|start| ipv4_range(start, 16)));
    family.pick(v4.collect(), (0x96..=0xa6).map(|third| ipv6_range(third, 112)).collect())
}

const fn ipv6_range(third: u16, prefix: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd00, 0x10, third, 0, 0, 0, 0, 0)), prefix)
}

const fn ipv4_range([a, b]: [u8; 2], prefix: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(a, b, 0, 0)), prefix)
}

/// The IP address ranges of a cluster's pods and Services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ranges {
    /// The ranges from which pods get their addresses.
    pub cluster: Cidrs,
    /// The ranges from which Services get their cluster IPs.
    pub service: Cidrs,
}

impl Ranges {
    /// Returns the address ranges in the settings of a running cluster.
    pub fn of(settings: &ClusterSettings) -> Self {
        Self { cluster: settings.cluster_cidr, service: settings.service_cidr }
    }

    /// Chooses the IP address ranges for a cluster's pods and Services. `args` contains the flags
    /// `--cluster-cidr` and `--service-cidr`, which take precedence.
    ///
    /// `stored` contains the ranges of an existing cluster, and is `None` for a new cluster. `used`
    /// lists the networks of this machine, which new ranges should not overlap.
    pub fn plan(args: Wanted, stored: Option<Self>, used: &[Used]) -> anyhow::Result<Self> {
        let flags = [args.service_cidr, args.cluster_cidr].into_iter().flatten();
        let taken: Vec<_> =
            used.iter().map(Used::net).chain(flags.clone().flat_map(Cidrs::iter)).collect();
        let named = stored.map(|stored| stored.service).into_iter().chain(flags.clone());
        let Some(first_per_family) = Cidrs::first_of(named.flat_map(Cidrs::iter)) else {
            return Ok(Self::of_new_cluster(Family::V4, &taken));
        };
        let primary = first_per_family.family();
        if let Some(flag) = flags.clone().find(|flag| flag.family() != primary) {
            bail!(
                "{flag} must start with an {primary} range, like the service range {}; \
                 the primary IP family of a cluster cannot change",
                first_per_family.primary()
            );
        }
        // Prefer the flag, then the stored range, then the default. Add the missing IP families.
        let complete = |flag: Option<Cidrs>, select: fn(Self) -> Cidrs| {
            let default = |family| select(Self::of_new_cluster(family, &taken));
            let others =
                stored.map(select).into_iter().chain(first_per_family.families().map(default));
            let preferred = flag.or(stored.map(select)).unwrap_or(default(primary));
            preferred.with(others.flat_map(Cidrs::iter))
        };
        Ok(Self {
            cluster: complete(args.cluster_cidr, |ranges| ranges.cluster),
            service: complete(args.service_cidr, |ranges| ranges.service),
        })
    }

    /// Chooses a pod range and a Service range of one IP family for a new cluster. Each is the
    /// first range from a fixed list of candidates that does not overlap `taken`. If all candidates
    /// overlap, the first candidate is used anyway.
    pub fn of_new_cluster(family: Family, taken: &[IpNet]) -> Self {
        let is_free = |range: &IpNet| !taken.iter().any(|net| overlap(*net, *range));
        let choose = |candidates: Vec<IpNet>| {
            Cidrs::from(candidates.iter().copied().find(is_free).unwrap_or(candidates[0]))
        };
        Self {
            cluster: choose(pod_range_candidates(family)),
            service: choose(service_range_candidates(family)),
        }
    }
}

impl Wanted {
    /// Returns the primary IP family of `--service-cidr` or `--cluster-cidr`, or `None` if neither
    /// flag is given.
    pub fn family(self) -> Option<Family> {
        self.service_cidr.or(self.cluster_cidr).map(Cidrs::family)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_keeps_its_ranges_and_flags_take_precedence() {
        let plan = |flags: &[&str], kept: Option<&str>, network: &str| {
            let flag = |name| flags.strip_prefix(&[name]).map(|value| value[0].parse().unwrap());
            let wanted = Wanted {
                cluster_cidr: flag("--cluster-cidr"),
                service_cidr: flag("--service-cidr"),
            };
            let kept = kept.map(|service| Ranges {
                cluster: "10.1.0.0/16".parse().unwrap(),
                service: service.parse().unwrap(),
            });
            match Ranges::plan(wanted, kept, &[Used::Network(network.parse().unwrap(), None)]) {
                Ok(ranges) => format!("{} {}", ranges.cluster, ranges.service),
                Err(error) => error.to_string(),
            }
        };
        let home = "192.168.0.0/24";
        assert_eq!(plan(&[], None, home), "10.244.0.0/16 10.96.0.0/12");
        assert_eq!(plan(&[], None, "10.100.0.0/24"), "10.244.0.0/16 10.96.0.0/16");
        assert_eq!(plan(&[], Some("10.96.0.0/16"), home), "10.1.0.0/16 10.96.0.0/16");
        assert_eq!(plan(&[], None, "10.96.0.0/12"), "10.244.0.0/16 10.112.0.0/16");
        assert_eq!(plan(&[], None, "10.244.3.7/32"), "10.245.0.0/16 10.96.0.0/12");
        assert_eq!(plan(&[], None, "10.0.0.0/8"), "172.28.0.0/16 172.27.0.0/16");
        assert_eq!(plan(&[], Some("10.96.0.0/16"), "10.0.0.0/8"), "10.1.0.0/16 10.96.0.0/16");
        let pods = ["--cluster-cidr", "10.96.0.0/16"];
        assert_eq!(plan(&pods, None, home), "10.96.0.0/16 10.97.0.0/16");
        let flag = ["--service-cidr", "10.7.0.0/16"];
        assert_eq!(plan(&flag, Some("10.96.0.0/16"), home), "10.1.0.0/16 10.7.0.0/16");

        let kept = Some("10.96.0.0/16");
        let v6 = ["--cluster-cidr", "fd01::/48"];
        assert_eq!(plan(&v6, None, home), "fd01::/48 fd00:10:96::/112");
        assert_eq!(plan(&v6, None, "fd00:10:96::/64"), "fd01::/48 fd00:10:97::/112");
        assert!(plan(&v6, kept, home).contains("cannot change"));
        let both = "10.7.0.0/16,fd07::/112";
        let dual = format!("10.1.0.0/16,fd00:10:244::/56 {both}");
        assert_eq!(plan(&["--service-cidr", both], kept, home), dual, "a family is gained");
        assert_eq!(plan(&flag, Some(both), home), dual, "and never lost");
    }
}
