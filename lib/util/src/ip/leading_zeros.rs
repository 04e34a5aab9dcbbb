//! Lets users write a range of addresses with leading zeros, as in `192.168.001.000/24`.
//!
//! The library `ipnet` refuses such ranges, because some programs read the numbers as octal. Skiff
//! reads them as decimal, because its flags and settings have always accepted them in that way.

/// Removes the leading zeros from the decimal numbers of a range such as `010.0.0.0/08`. Text that
/// is not a range stays unchanged.
pub fn range_without_leading_zeros(text: &str) -> String {
    let Some((address, prefix_length)) = text.split_once('/') else { return text.to_owned() };
    // An IPv6 address may have leading zeros, so it needs no change.
    let address = if address.contains(':') {
        address.to_owned()
    } else {
        address.split('.').map(number_without_leading_zeros).collect::<Vec<_>>().join(".")
    };
    format!("{address}/{}", number_without_leading_zeros(prefix_length))
}

fn number_without_leading_zeros(number: &str) -> &str {
    match number.trim_start_matches('0') {
        "" if !number.is_empty() => "0",
        rest => rest,
    }
}

#[cfg(test)]
mod tests {
    use ipnet::IpNet;

    use super::*;
    use crate::ip::PerFamily;

    #[test]
    fn numbers_with_leading_zeros_are_decimal() {
        let cases = [
            ("010.000.001.0/024", "10.0.1.0/24"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("fd00:0001::/064", "fd00:0001::/64"),
            ("010.0.0.1", "010.0.0.1"),
            ("10..0.0/", "10..0.0/"),
        ];
        for (text, expected) in cases {
            assert_eq!(range_without_leading_zeros(text), expected);
        }
    }

    #[test]
    fn a_flag_may_have_leading_zeros() {
        let ranges: PerFamily<IpNet> = "010.244.000.0/16, fd00::/064".parse().unwrap();
        assert_eq!(ranges.to_string(), "10.244.0.0/16,fd00::/64");
    }
}
