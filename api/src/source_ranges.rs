//! Decides which clients from outside the cluster a Service accepts.
//!
//! A manifest can limit these clients in several ways: with the field `loadBalancerSourceRanges`,
//! with an annotation that lists ranges, or with a cloud's annotation for an *internal* load
//! balancer. In a cloud, only the private network can reach an internal load balancer. Skiff's load
//! balancers may use the public address of a node, so Skiff limits them to private client addresses
//! instead.

use k8s_openapi::api::core::v1::Service;

/// The annotation that is the older form of a Service's field `loadBalancerSourceRanges`.
pub const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// The API server allows [`ANNOTATION`] only on a LoadBalancer Service. The gateway's Services of
/// other types have their ranges in this annotation instead.
pub const GATEWAY_ANNOTATION: &str = "skiff.dev/source-ranges";
const AZURE_ANNOTATION: &str = "service.beta.kubernetes.io/azure-allowed-ip-ranges";

/// The annotations that make a load balancer internal, unless their value is empty or `false`. The
/// value is not always `true`. For example, older charts for AWS use `0.0.0.0/0`.
const INTERNAL_SWITCHES: [&str; 9] = [
    "load-balancer.hetzner.cloud/disable-public-network",
    "oci-network-load-balancer.oraclecloud.com/internal",
    "service.beta.kubernetes.io/aws-load-balancer-internal",
    "service.beta.kubernetes.io/azure-load-balancer-internal",
    "service.beta.kubernetes.io/cce-load-balancer-internal-vpc",
    "service.beta.kubernetes.io/oci-load-balancer-internal",
    "service.beta.kubernetes.io/openstack-internal-load-balancer",
    "service.beta.kubernetes.io/scw-loadbalancer-private",
    "service.kubernetes.io/qcloud-loadbalancer-internal-subnetid",
];

/// The annotations that choose a type of load balancer, each with the value for the internal type.
const INTERNAL_TYPES: [(&str, &str); 6] = [
    ("cloud.google.com/load-balancer-type", "internal"),
    ("networking.gke.io/load-balancer-type", "internal"),
    ("service.beta.kubernetes.io/alibaba-cloud-loadbalancer-address-type", "intranet"),
    ("service.beta.kubernetes.io/aws-load-balancer-scheme", "internal"),
    ("service.beta.kubernetes.io/do-loadbalancer-network", "internal"),
    ("service.kubernetes.io/ibm-load-balancer-cloud-provider-ip-type", "private"),
];

/// The IPv4 ranges that the internet does not route. Clouds and VPNs often use the last range.
const PRIVATE_V4: [&str; 4] = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"];
const PRIVATE_V6: &str = "fc00::/7";

/// Returns the ranges of the clients that `service` accepts, or `None` if it accepts all clients.
/// A range may be invalid. Such a range must match no client.
pub fn of(service: &Service) -> Option<Vec<&str>> {
    let listed = service.spec.iter().flat_map(|spec| &spec.load_balancer_source_ranges).flatten();
    let annotations = service.metadata.annotations.as_ref();
    from_fields(listed.map(String::as_str), |name| annotations?.get(name).map(String::as_str))
}

/// Does the same as [`of`] for a caller that has no typed Service. `listed` has the items of
/// `loadBalancerSourceRanges`, and `annotation` returns the value of an annotation.
pub fn from_fields<'a>(
    listed: impl IntoIterator<Item = &'a str>,
    annotation: impl Fn(&str) -> Option<&'a str>,
) -> Option<Vec<&'a str>> {
    let annotation = |name: &str| annotation(name).map(str::trim).filter(|text| !text.is_empty());

    let mut ranges = Vec::from_iter(listed.into_iter().map(str::trim));
    let range_annotations = [ANNOTATION, GATEWAY_ANNOTATION, AZURE_ANNOTATION];
    if ranges.is_empty()
        && let Some(text) = range_annotations.into_iter().find_map(annotation)
    {
        ranges.extend(text.split(',').map(str::trim));
    }

    if is_internal(annotation) {
        return Some(limit_to_private_ranges(ranges));
    }
    (!ranges.is_empty()).then_some(ranges)
}

fn is_internal<'a>(annotation: impl Fn(&str) -> Option<&'a str>) -> bool {
    let mut switches = INTERNAL_SWITCHES.into_iter().filter_map(&annotation);
    let has_type = |(name, internal): (&str, &str)| {
        annotation(name).is_some_and(|value| value.eq_ignore_ascii_case(internal))
    };
    switches.any(|value| !value.eq_ignore_ascii_case("false"))
        || INTERNAL_TYPES.into_iter().any(has_type)
}

/// Replaces "all clients" by the private ranges. Many charts list `0.0.0.0/0` by default, which
/// does not open an internal load balancer to the internet. Other ranges are kept, because a
/// private network may use any addresses.
fn limit_to_private_ranges(mut ranges: Vec<&str>) -> Vec<&str> {
    if ranges.is_empty() {
        ranges = vec!["0.0.0.0/0", "::/0"];
    }
    let mut limited = Vec::new();
    for range in ranges {
        match range.strip_suffix("/0") {
            Some(address) if address.contains(':') => limited.push(PRIVATE_V6),
            Some(_) => limited.extend(PRIVATE_V4),
            None => limited.push(range),
        }
    }
    limited
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn no_restriction_of_a_services_clients_is_ignored() {
        const AWS: &str = "service.beta.kubernetes.io/aws-load-balancer-internal";
        const SCHEME: &str = "service.beta.kubernetes.io/aws-load-balancer-scheme";
        const AZURE: &str = "service.beta.kubernetes.io/azure-load-balancer-internal";
        const OFFICE: &str = "192.0.2.0/24";
        let private_v4 = PRIVATE_V4.join(" ");
        let private = format!("{private_v4} {PRIVATE_V6}");
        let private = private.as_str();

        // Each case has the annotations, the field, and the ranges that apply.
        let cases = [
            (json!({}), json!([]), "everyone"),
            (json!({}), json!([" 192.0.2.0/24 "]), OFFICE),
            (json!({ANNOTATION: " "}), json!([]), "everyone"),
            (json!({ANNOTATION: "10.0.0.0/8, wrong"}), json!([]), "10.0.0.0/8 wrong"),
            (json!({ANNOTATION: "10.0.0.0/8"}), json!([OFFICE]), OFFICE),
            (json!({ANNOTATION: "", GATEWAY_ANNOTATION: OFFICE}), json!([]), OFFICE),
            (json!({AZURE_ANNOTATION: OFFICE}), json!([]), OFFICE),
            (json!({AWS: "true"}), json!([]), private),
            (json!({AWS: "0.0.0.0/0"}), json!([]), private),
            (json!({AWS: "false"}), json!([]), "everyone"),
            (json!({AWS: ""}), json!([]), "everyone"),
            (json!({AWS: "false", AZURE: "true"}), json!([]), private),
            (json!({SCHEME: "internal"}), json!([]), private),
            (json!({SCHEME: "internet-facing"}), json!([]), "everyone"),
            (json!({"networking.gke.io/load-balancer-type": "Internal"}), json!([]), private),
            (json!({"cloud.google.com/load-balancer-type": "Internal"}), json!([]), private),
            (json!({AZURE: "true"}), json!([OFFICE]), OFFICE),
            (json!({AZURE: "true"}), json!(["0.0.0.0/0"]), private_v4.as_str()),
            (json!({AZURE: "true", ANNOTATION: "::/0"}), json!([]), PRIVATE_V6),
            (json!({}), json!(["0.0.0.0/0"]), "0.0.0.0/0"),
        ];
        for (annotations, listed, expected) in cases {
            let service = json!({
                "metadata": {"annotations": annotations},
                "spec": {"loadBalancerSourceRanges": listed},
            });
            let service: Service = serde_json::from_value(service).unwrap();
            let ranges = of(&service).map_or_else(|| "everyone".into(), |ranges| ranges.join(" "));
            assert_eq!(ranges, expected, "{annotations} {listed}");
        }
    }
}
