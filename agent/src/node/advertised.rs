//! Handles the extended resources that an administrator adds to the node's capacity. See "Advertise
//! Extended Resources for a Node" in the Kubernetes documentation.
//!
//! The agent makes these resources allocatable, as the kubelet does. It never writes their
//! capacity, because the administrator manages that value.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// Adds the advertised extended resources to `allocatable`, which the agent has computed.
///
/// `capacity` and `known` are the Node's capacity and allocatable resources in the API. Returns the
/// names of the resources that are allocatable in the API, but are no longer advertised.
pub(super) fn merge_into_allocatable(
    allocatable: &mut BTreeMap<String, Quantity>,
    capacity: &BTreeMap<String, Quantity>,
    known: &BTreeMap<String, Quantity>,
) -> Vec<String> {
    // Only names with a domain are extended resources. The agent computes all other resources
    // itself.
    for (name, amount) in capacity.iter().filter(|(name, _)| name.contains('/')) {
        allocatable.entry(name.clone()).or_insert_with(|| amount.clone());
    }
    let withdrawn =
        known.keys().filter(|name| name.contains('/') && !allocatable.contains_key(*name));
    withdrawn.cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(amounts: &[(&str, &str)]) -> BTreeMap<String, Quantity> {
        let quantity =
            |(name, amount): &(&str, &str)| (name.to_string(), Quantity(amount.to_string()));
        amounts.iter().map(quantity).collect()
    }

    #[test]
    fn advertised_resources_become_allocatable_until_they_are_withdrawn() {
        let cpu = ("cpu", "4");
        let gpu = ("nvidia.com/gpu", "1");
        let dongles = |amount| ("example.com/dongle", amount);
        type Amounts<'a> = &'a [(&'a str, &'a str)];
        let cases: [(&str, Amounts<'_>, Amounts<'_>, Amounts<'_>, &[&str]); 4] = [
            ("advertised", &[cpu, dongles("3")], &[cpu], &[cpu, gpu, dongles("3")], &[]),
            ("changed", &[dongles("5")], &[dongles("3")], &[cpu, gpu, dongles("5")], &[]),
            ("withdrawn", &[cpu], &[cpu, dongles("3")], &[cpu, gpu], &["example.com/dongle"]),
            ("our own", &[("cpu", "9"), ("nvidia.com/gpu", "9")], &[gpu], &[cpu, gpu], &[]),
        ];
        for (name, capacity, known, expected, withdrawn) in cases {
            let mut allocatable = list(&[cpu, gpu]);
            assert_eq!(
                merge_into_allocatable(&mut allocatable, &list(capacity), &list(known)),
                withdrawn,
                "{name}"
            );
            assert_eq!(allocatable, list(expected), "{name}");
        }
    }
}
