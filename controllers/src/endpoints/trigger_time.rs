//! Computes the annotation `last-change-trigger-time`, which records the time of the change that
//! caused a write of endpoints. Proxies and DNS servers use it to measure their delay. This file
//! does no I/O.
//!
//! The annotation is set only on objects that must be written anyway.

use std::collections::HashSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::backend::Backend;

pub(super) const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// Returns the time of the change that requires a write of a Service's Endpoints or EndpointSlices.
///
/// - If these objects do not exist yet, returns the Service's creation time.
/// - If pods have changed their readiness and `observed` does not show that yet, returns the time
///   of the earliest such change.
/// - For all other changes, returns `None`, because their time is unknown.
pub(super) fn plan_trigger_time<'a>(
    service: &Service,
    backends: &[Backend],
    observed: Option<impl Iterator<Item = (&'a Option<ObjectReference>, bool)>>,
) -> Option<Timestamp> {
    let Some(observed) = observed else {
        return service.metadata.creation_timestamp.as_ref().map(|time| time.0);
    };
    let shown: HashSet<_> =
        observed.filter_map(|(pod, is_ready)| Some((&pod.as_ref()?.uid, is_ready))).collect();
    let changed = backends.iter().filter(|backend| {
        !backend.terminating && !shown.contains(&(&backend.target.uid, backend.is_ready(service)))
    });
    changed.filter_map(|backend| backend.readiness_changed).min()
}

/// Sets the annotation `last-change-trigger-time` to `time`. This is the time of the Service or pod
/// change that caused the update of the endpoints. If `time` is `None`, removes the annotation.
pub(super) fn set_trigger_time_annotation(metadata: &mut ObjectMeta, time: Option<Timestamp>) {
    let mut annotations = metadata.annotations.take().unwrap_or_default();
    annotations.remove(TRIGGER_TIME);
    annotations.extend(time.map(|time| (TRIGGER_TIME.to_owned(), time.to_string())));
    metadata.annotations = (!annotations.is_empty()).then_some(annotations);
}

#[cfg(test)]
mod tests {
    use super::super::{fixtures, plan_backends};
    use super::*;
    use crate::testing::at;

    #[test]
    fn the_time_is_that_of_the_change_that_is_written() {
        let mut service = fixtures::service(80, None);
        service.metadata.creation_timestamp = Some(crate::framework::meta::time(at(5)));
        let backends = plan_backends(&service, &[fixtures::pod("a", "10.0.0.1").into()], |_| None);
        let pod = Some(backends[0].target.clone());
        for (name, observed, expected) in [
            ("a new service", None, Some(at(5))),
            ("a new pod", Some(vec![]), Some(at(0))),
            ("the pod became ready", Some(vec![(&pod, false)]), Some(at(0))),
            ("another change", Some(vec![(&pod, true)]), None),
        ] {
            assert_eq!(
                plan_trigger_time(&service, &backends, observed.map(Vec::into_iter)),
                expected,
                "{name}"
            );
        }
    }
}
