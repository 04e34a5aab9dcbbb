//! Sorts API versions by preference, in the same order as Kubernetes.
//!
//! For example, these versions are in order: `v10`, `v2`, `v1`, `v2beta1`, `v1alpha1`, `foo`.

use std::cmp::{Ordering, Reverse};

/// Compares two API versions. The preferred version is the lesser, so it sorts first.
pub fn compare(left: &str, right: &str) -> Ordering {
    version_sort_key(left).cmp(&version_sort_key(right)).then_with(|| left.cmp(right))
}

/// Returns the key by which API versions are sorted. Names that do not look like `v1` or `v2beta1`
/// sort last, and the caller orders them alphabetically.
fn version_sort_key(version: &str) -> (bool, Reverse<(u8, u64, u64)>) {
    (parse_api_version(version).is_none(), Reverse(parse_api_version(version).unwrap_or_default()))
}

/// Parses an API version such as `v2beta1` into three numbers. They are the stability, the major
/// version, and the number after `beta` or `alpha`. The stability is 2 for stable, 1 for beta and 0
/// for alpha.
fn parse_api_version(version: &str) -> Option<(u8, u64, u64)> {
    let rest = version.strip_prefix('v')?;
    let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
    let (major, rest) = rest.split_at(end);
    let major = major.parse().ok().filter(|major| *major > 0)?;
    let minor = |text: &str| text.parse().ok().filter(|minor| *minor > 0);
    if rest.is_empty() {
        return Some((2, major, 0));
    }
    if let Some(number) = rest.strip_prefix("beta") {
        return Some((1, major, minor(number)?));
    }
    let number = rest.strip_prefix("alpha")?;
    Some((0, major, minor(number)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stable_and_newer_versions_come_first() {
        let sorted = [
            "v10",
            "v2",
            "v1",
            "v11beta2",
            "v10beta3",
            "v3beta1",
            "v12alpha1",
            "v11alpha2",
            "foo1",
            "foo10",
        ];
        let mut versions = sorted;
        versions.reverse();
        versions.sort_by(|a, b| compare(a, b));
        assert_eq!(versions, sorted);
    }
}
