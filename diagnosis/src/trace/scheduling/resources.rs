//! Finds resource requests that fit on no node because their unit or their name is mistyped.

use skiff_api::messages::INSUFFICIENT;

use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::Object;
use crate::trace::correction::Correction;

/// A request for at least this many cores or gibibytes probably has the wrong unit.
const IMPLAUSIBLE_NUMBER: u32 = 50;

/// Returns advice for a mistyped request of a resource that the nodes lack according to
/// `scheduler_message`.
pub(super) fn correct_resource_request(
    cluster: &Cluster,
    pod: &Object,
    scheduler_message: &str,
) -> Option<String> {
    let requests = pod.all_containers().flat_map(|container| &container.resources.requests);
    let mut unmet_requests =
        requests.filter(|(name, _)| scheduler_message.contains(&format!("{INSUFFICIENT} {name}")));
    unmet_requests.find_map(|(name, amount)| {
        correct_unit(name, amount).or_else(|| correct_resource_name(cluster, name))
    })
}

fn correct_resource_name(cluster: &Cluster, name: &str) -> Option<String> {
    let offered = cluster.list(Kind::Node, "").flat_map(|node| node.status.allocatable.keys());
    let offered: Vec<&str> = offered.map(String::as_str).collect();
    if offered.contains(&name) {
        return None;
    }
    let correction = Correction::find_similar(name, offered)?;
    Some(correction.advise("the resource's name") + ".")
}

/// Returns advice for an `amount` such as `cpu: 500` instead of `500m`, or `memory: 512Gi` instead
/// of `512Mi`.
fn correct_unit(resource: &str, amount: &str) -> Option<String> {
    let digits = amount.trim_end_matches(char::is_alphabetic);
    let unit = &amount[digits.len()..];
    let number: u32 = digits.parse().ok()?;
    // The API server shortens amounts. For example, it stores `1000` as `1k` and `1024Gi` as `1Ti`.
    let (meaning, right) = match (resource, unit) {
        ("cpu", "") if number >= IMPLAUSIBLE_NUMBER => ("whole cores", format!("{number}m")),
        ("cpu", "k") => ("thousands of cores", number.to_string()),
        ("cpu", "M" | "Mi") => ("millions of cores", format!("{number}m")),
        ("memory", "G" | "Gi") if number >= IMPLAUSIBLE_NUMBER => {
            ("gigabytes", format!("{number}Mi"))
        }
        ("memory", "T" | "Ti") => ("terabytes", format!("{number}Gi")),
        _ => return None,
    };
    let change = Correction::to(amount, &right).advise(&format!("resources.requests.{resource}"));
    Some(format!("The request {resource}: {amount} means {meaning}. {change}."))
}
