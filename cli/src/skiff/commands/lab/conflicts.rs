//! Finds Ingresses that get no traffic for a host and path, because another Ingress uses the same
//! host and path. This module uses the gateway's own code to decide which Ingress wins.
//!
//! Ingresses are not compared with the routes of Gateways.

use serde_json::Value;
use skiff_api::meta;
use skiff_api::untyped::Place as _;
use skiff_gateway_control::check::{Input, Name, check};

/// The reason of the warning Event that the gateway records for a path conflict.
pub(super) const PATH_CONFLICT_REASON: &str = "PathConflict";

/// If several Ingresses use the same host and path, only one of them gets the traffic. Returns each
/// of the other Ingresses, with a message that explains the conflict. `objects` are all Ingresses
/// and IngressClasses. `events` are the Events that report path conflicts.
///
/// The Events alone are not enough, because they expire after an hour, and they remain after a
/// conflict is resolved.
pub(super) fn find_path_conflicts(
    mut objects: Vec<Value>,
    events: &[Value],
) -> Vec<(Name, String)> {
    // In a conflict, the gateway prefers the Ingress that used the host first, so sort the oldest
    // first. Creation times have only whole seconds, and do not always show which Ingress was
    // first. An Ingress with an Event about a conflict is known to have lost, so sort it last.
    objects.sort_by_cached_key(|object| {
        let has_lost =
            events.iter().any(|event| event["involvedObject"]["uid"] == meta::uid(object));
        (has_lost, meta::text(object, "creationTimestamp").to_owned())
    });
    for object in &mut objects {
        // Remove the creation time, so that `check` below uses the sorted order. It then treats
        // objects that come earlier in the list as older.
        object.put(&["metadata", "creationTimestamp"], Value::Null);
    }
    let input = Input { objects, now: skiff_util::clock::now().as_second(), ..Input::default() };
    let conflicts =
        check(&input).findings.into_iter().filter(|finding| finding.reason == PATH_CONFLICT_REASON);
    conflicts.map(|finding| (finding.object, finding.message)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ingress(namespace: &str, second: u8, host: &str) -> Value {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"namespace": namespace, "name": "shop", "uid": namespace,
                "creationTimestamp": format!("2025-01-01T00:00:0{second}Z")},
            "spec": {"rules": [{"host": host, "http": {"paths": paths}}]}})
    }

    #[test]
    fn the_later_ingress_of_a_host_loses() {
        for (case, second, host, reported, expected) in [
            ("bob is later", 2, "a.test", "", "bob"),
            ("bob is earlier", 0, "a.test", "", "ann"),
            ("the gateway has settled a tie", 1, "a.test", "ann", "ann"),
            ("an event has outlived the conflict", 2, "b.test", "bob", ""),
        ] {
            let objects = vec![ingress("ann", 1, "a.test"), ingress("bob", second, host)];
            let found =
                find_path_conflicts(objects, &[json!({"involvedObject": {"uid": reported}})]);
            let losers = String::from_iter(found.into_iter().map(|(name, _)| name.namespace));
            assert_eq!(losers, expected, "{case}");
        }
    }
}
