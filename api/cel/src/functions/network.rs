//! CEL's functions on IP addresses and CIDR ranges.
//!
//! Like Kubernetes, these functions reject addresses that different software would interpret
//! differently. These are addresses with a zone, addresses with leading zeros, and IPv4 addresses
//! written as IPv6.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::Sig::{Bool, Int, Text};
use super::{Function, Overload, Sig, global, method};
use crate::estimate::{CHARACTER_COST, CallEstimate, Operand, Range, scale_rounding_up, unit};
use crate::run::{Fault, Run};
use crate::value::{Opaque, Value};

const IP: Sig = Sig::Opaque("net.IP");
const CIDR: Sig = Sig::Opaque("net.CIDR");
const IP_PREDICATE_OVERLOADS: &[Overload] = &[method(&[IP], Bool)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "ip",
        overloads: &[global(&[Text], IP), method(&[CIDR], IP)],
        body: |run, args| match args {
            [value] if value.as_str().is_some() => {
                Ok(Value::opaque(parse_ip(read_address_argument(run, args, 1.0)?)?))
            }
            [value] => {
                run.charge(1)?;
                let cidr: &Cidr = value.downcast().ok_or(Fault::NoSuchOverload)?;
                Ok(Value::opaque(Ip(cidr.address)))
            }
            _ => Err(Fault::NoSuchOverload),
        },
    },
    Function {
        name: "isIP",
        overloads: &[global(&[Text], Bool)],
        body: |run, args| Ok(Value::Bool(parse_ip(read_address_argument(run, args, 1.0)?).is_ok())),
    },
    Function {
        name: "ip.isCanonical",
        overloads: &[global(&[Text], Bool)],
        body: |run, args| {
            let text = read_address_argument(run, args, 2.0)?;
            let ip = parse_ip(text)?;
            Ok(Value::Bool(ip.0.to_string() == text))
        },
    },
    Function {
        name: "cidr",
        overloads: &[global(&[Text], CIDR)],
        body: |run, args| Ok(Value::opaque(parse_cidr(read_address_argument(run, args, 1.0)?)?)),
    },
    Function {
        name: "isCIDR",
        overloads: &[global(&[Text], Bool)],
        body: |run, args| {
            Ok(Value::Bool(parse_cidr(read_address_argument(run, args, 1.0)?).is_ok()))
        },
    },
    Function {
        name: "family",
        overloads: &[method(&[IP], Int)],
        body: |run, args| {
            let ip: &Ip = charge_and_downcast_receiver(run, args)?;
            Ok(Value::Int(if ip.0.is_ipv4() { 4 } else { 6 }))
        },
    },
    Function {
        name: "isUnspecified",
        overloads: IP_PREDICATE_OVERLOADS,
        body: |run, args| apply_ip_predicate(run, args, |ip| ip.is_unspecified()),
    },
    Function {
        name: "isLoopback",
        overloads: IP_PREDICATE_OVERLOADS,
        body: |run, args| apply_ip_predicate(run, args, |ip| ip.is_loopback()),
    },
    Function {
        name: "isLinkLocalMulticast",
        overloads: IP_PREDICATE_OVERLOADS,
        body: |run, args| apply_ip_predicate(run, args, is_link_local_multicast),
    },
    Function {
        name: "isLinkLocalUnicast",
        overloads: IP_PREDICATE_OVERLOADS,
        body: |run, args| apply_ip_predicate(run, args, is_link_local_unicast),
    },
    Function {
        name: "isGlobalUnicast",
        overloads: IP_PREDICATE_OVERLOADS,
        body: |run, args| {
            apply_ip_predicate(run, args, |ip| {
                !ip.is_unspecified()
                    && !ip.is_loopback()
                    && !ip.is_multicast()
                    && !is_link_local_unicast(ip)
                    && *ip != IpAddr::V4(Ipv4Addr::BROADCAST)
            })
        },
    },
    Function {
        name: "prefixLength",
        overloads: &[method(&[CIDR], Int)],
        body: |run, args| {
            let cidr: &Cidr = charge_and_downcast_receiver(run, args)?;
            Ok(Value::Int(cidr.prefix_length.into()))
        },
    },
    Function {
        name: "masked",
        overloads: &[method(&[CIDR], CIDR)],
        body: |run, args| {
            let cidr: &Cidr = charge_and_downcast_receiver(run, args)?;
            Ok(Value::opaque(Cidr {
                address: apply_prefix_mask(cidr.address, cidr.prefix_length),
                ..*cidr
            }))
        },
    },
    Function {
        name: "containsIP",
        overloads: &[
            method(&[CIDR, IP], Bool).costs(estimate_contains_ip_cost),
            method(&[CIDR, Text], Bool).costs(estimate_contains_ip_cost),
        ],
        body: |run, args| {
            let [cidr, other] = args else { return Err(Fault::NoSuchOverload) };
            let cidr: &Cidr = cidr.downcast().ok_or(Fault::NoSuchOverload)?;
            run.charge(scale_rounding_up(cidr.size() * 2, CHARACTER_COST))?;
            let ip = match other.as_str() {
                Some(_) => parse_ip(read_address_argument(run, &args[1..], 1.0)?)?,
                None => *other.downcast::<Ip>().ok_or(Fault::NoSuchOverload)?,
            };
            Ok(Value::Bool(cidr.contains(ip.0)))
        },
    },
    Function {
        name: "containsCIDR",
        overloads: &[
            method(&[CIDR, CIDR], Bool).costs(estimate_contains_cidr_cost),
            method(&[CIDR, Text], Bool).costs(estimate_contains_cidr_cost),
        ],
        body: |run, args| {
            let [cidr, other] = args else { return Err(Fault::NoSuchOverload) };
            let cidr: &Cidr = cidr.downcast().ok_or(Fault::NoSuchOverload)?;
            run.charge(
                scale_rounding_up(cidr.size() * 2, CHARACTER_COST)
                    + scale_rounding_up(cidr.size(), CHARACTER_COST)
                    + 1,
            )?;
            let inner = match other.as_str() {
                Some(_) => parse_cidr(read_address_argument(run, &args[1..], 1.0)?)?,
                None => *other.downcast::<Cidr>().ok_or(Fault::NoSuchOverload)?,
            };
            let contained =
                cidr.prefix_length <= inner.prefix_length && cidr.contains(inner.address);
            Ok(Value::Bool(contained))
        },
    },
    Function {
        name: "string",
        overloads: &[global(&[IP], Text), global(&[CIDR], Text)],
        body: |run, args| {
            run.charge(1)?;
            let [value] = args else { return Err(Fault::NoSuchOverload) };
            let text = match (value.downcast::<Ip>(), value.downcast::<Cidr>()) {
                (Some(ip), _) => ip.0.to_string(),
                (_, Some(cidr)) => format!("{}/{}", cidr.address, cidr.prefix_length),
                _ => return Err(Fault::NoSuchOverload),
            };
            Value::new_text(run, &text)
        },
    },
];

#[derive(Debug, Clone, Copy, PartialEq)]
struct Ip(IpAddr);

/// A CIDR such as `192.168.0.1/24`, which is an IP address and the length of its network prefix.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Cidr {
    address: IpAddr,
    prefix_length: u8,
}

fn address_size_in_bytes(address: &IpAddr) -> u64 {
    if address.is_ipv4() { 4 } else { 16 }
}

impl Opaque for Ip {
    fn type_name(&self) -> &'static str {
        "net.IP"
    }

    fn equals(&self, other: &dyn Opaque) -> bool {
        other.downcast() == Some(self)
    }

    fn size(&self) -> u64 {
        address_size_in_bytes(&self.0)
    }
}

impl Opaque for Cidr {
    fn type_name(&self) -> &'static str {
        "net.CIDR"
    }

    fn equals(&self, other: &dyn Opaque) -> bool {
        other.downcast() == Some(self)
    }

    fn size(&self) -> u64 {
        address_size_in_bytes(&self.address)
    }
}

impl Cidr {
    fn contains(&self, ip: IpAddr) -> bool {
        ip.is_ipv4() == self.address.is_ipv4()
            && apply_prefix_mask(ip, self.prefix_length)
                == apply_prefix_mask(self.address, self.prefix_length)
    }
}

/// Keeps the first `length` bits of the address, and sets all other bits to zero.
fn apply_prefix_mask(address: IpAddr, length: u8) -> IpAddr {
    match address {
        IpAddr::V4(ip) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(length)).unwrap_or(0);
            Ipv4Addr::from_bits(ip.to_bits() & mask).into()
        }
        IpAddr::V6(ip) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(length)).unwrap_or(0);
            Ipv6Addr::from_bits(ip.to_bits() & mask).into()
        }
    }
}

fn parse_ip(text: &str) -> Result<Ip, Fault> {
    let parsed =
        text.parse().map_err(|_| Fault::new(format!("IP Address {text:?} parse error")))?;
    match parsed {
        IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some() => {
            Err(Fault::new(format!("IPv4-mapped IPv6 address {text:?} is not allowed")))
        }
        ip => Ok(Ip(ip)),
    }
}

fn parse_cidr(text: &str) -> Result<Cidr, Fault> {
    let fail = || {
        Fault::new(format!("network address parse error during conversion from string: {text:?}"))
    };
    let (address, length) = text.split_once('/').ok_or_else(fail)?;
    let address = parse_ip(address)?.0;
    let canonical = length == "0" || !length.starts_with(['0', '+']);
    let length: u8 = length.parse().ok().filter(|_| canonical).ok_or_else(fail)?;
    if u64::from(length) > address_size_in_bytes(&address) * 8 {
        return Err(fail());
    }
    Ok(Cidr { address, prefix_length: length })
}

fn is_link_local_unicast(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn is_link_local_multicast(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }
}

/// Returns the string in the first argument of a CEL call. The caller will read this string the
/// given number of `times`. The cost of that reading counts towards the expression's cost limit.
fn read_address_argument<'v>(
    run: &mut Run,
    args: &'v [Value<'_>],
    times: f64,
) -> Result<&'v str, Fault> {
    let text = args.first().and_then(Value::as_str).ok_or(Fault::NoSuchOverload)?;
    run.read(text, times)?;
    // No valid address is this long. Rejecting a long string here keeps it out of the error
    // messages.
    if text.len() > 100 { Err(Fault::new("IP address is too long")) } else { Ok(text) }
}

fn charge_and_downcast_receiver<'v, T: 'static>(
    run: &mut Run,
    args: &'v [Value<'_>],
) -> Result<&'v T, Fault> {
    run.charge(1)?;
    args.first().and_then(Value::downcast).ok_or(Fault::NoSuchOverload)
}

fn apply_ip_predicate<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    predicate: fn(&IpAddr) -> bool,
) -> Result<Value<'a>, Fault> {
    let ip: &Ip = charge_and_downcast_receiver(run, args)?;
    Ok(Value::Bool(predicate(&ip.0)))
}

fn estimate_contains_ip_cost(args: &[Operand]) -> CallEstimate {
    let parse_cost = if args[1].is_text() {
        args[1].estimated_size().scaled_by(CHARACTER_COST)
    } else {
        Range::exactly(0)
    };
    let address_size = Range { min: 4, max: 16 };
    let compare_cost = address_size.plus(address_size).scaled_by(CHARACTER_COST);
    CallEstimate { cost: compare_cost.plus(parse_cost), ..unit(args) }
}

fn estimate_contains_cidr_cost(args: &[Operand]) -> CallEstimate {
    let mask_cost = Range { min: 4, max: 16 }.scaled_by(CHARACTER_COST).plus(Range::exactly(1));
    CallEstimate { cost: estimate_contains_ip_cost(args).cost.plus(mask_cost), ..unit(args) }
}
