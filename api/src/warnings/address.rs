//! Warnings about IP addresses and CIDRs that are not in canonical form. Kubernetes plans to reject
//! such values.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::Warnings;

/// Adds a warning if an IP address is not in canonical form.
pub(super) fn check_ip_address(warnings: &mut Warnings, path: &str, value: &str) {
    let canonical_form = match value.parse() {
        Ok(IpAddr::V4(_)) => return,
        Ok(IpAddr::V6(address)) => match address.to_ipv4_mapped() {
            Some(ipv4_address) => ipv4_address.to_string(),
            None => {
                return check_canonical_ipv6(
                    warnings,
                    path,
                    "address",
                    value,
                    &address.to_string(),
                );
            }
        },
        Err(_) => match parse_ipv4_with_leading_zeros(value) {
            Some(address) => address.to_string(),
            None => return,
        },
    };
    let warning = format!(
        "non-standard IP address {value:?} will be considered invalid in a future Kubernetes \
         release: use {canonical_form:?}"
    );
    warnings.add_for_field(path, &warning);
}

/// Adds a warning if a CIDR is not in canonical form, or if its address has bits set beyond the
/// prefix length.
pub(super) fn check_cidr(warnings: &mut Warnings, path: &str, value: &str) {
    let Some((address, length)) = value.split_once('/') else { return };
    let Ok(length) = length.parse::<u32>() else { return };
    let parsed = address.parse::<IpAddr>().ok();
    let Some(address) = parsed.or_else(|| parse_ipv4_with_leading_zeros(address).map(IpAddr::V4))
    else {
        return;
    };
    let (network_address, bits) = match address {
        IpAddr::V4(address) => {
            let mask = u32::MAX.checked_shl(32_u32.saturating_sub(length)).unwrap_or(0);
            (IpAddr::V4(Ipv4Addr::from_bits(address.to_bits() & mask)), 32)
        }
        IpAddr::V6(address) => {
            let mask = u128::MAX.checked_shl(128_u32.saturating_sub(length)).unwrap_or(0);
            (IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & mask)), 128)
        }
    };
    let canonical_form = format!("{network_address}/{length}");
    if network_address != address {
        let single_address = format!("{address}/{bits}");
        let warning = format!(
            "CIDR value {value:?} is ambiguous in this context (should be {canonical_form:?} or \
             {single_address:?}?)"
        );
        warnings.add_for_field(path, &warning);
    } else if parsed.is_none() {
        let warning = format!(
            "non-standard CIDR value {value:?} will be considered invalid in a future Kubernetes \
             release: use {canonical_form:?}"
        );
        warnings.add_for_field(path, &warning);
    } else if address.is_ipv6() {
        check_canonical_ipv6(warnings, path, "CIDR value", value, &canonical_form);
    }
}

fn check_canonical_ipv6(
    warnings: &mut Warnings,
    path: &str,
    what: &str,
    value: &str,
    canonical_form: &str,
) {
    if value != canonical_form {
        let warning = format!(
            "IPv6 {what} {value:?} should be in RFC 5952 canonical format ({canonical_form:?})"
        );
        warnings.add_for_field(path, &warning);
    }
}

/// Parses an IPv4 address that may have leading zeros, such as `010.0.0.1`, as decimal numbers.
/// Such addresses are ambiguous, because some software reads the numbers as octal.
fn parse_ipv4_with_leading_zeros(value: &str) -> Option<Ipv4Addr> {
    let parts = value.split('.').map(|part| part.parse::<u8>().ok());
    let parts: [u8; 4] = parts.collect::<Option<Vec<u8>>>()?.try_into().ok()?;
    Some(parts.into())
}
