//! Reports claims that wait for the resizer of a driver, which does all the work.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use skiff_api::quantity::Quantity;
use skiff_api::volume::{PROVISIONED_BY, is_built_in};

use super::volume_name;
use crate::context::Context;
use crate::events::Severity;
use crate::meta::{self, Key};

/// Records an Event whenever a claim asks for more than such a volume has.
pub(crate) fn report_external_resizes(context: &Context) {
    let (volumes, events) = (context.caches.volumes.clone(), context.events.clone());
    context.caches.claims.subscribe(move |old, new| {
        if let Some((old, claim)) = old.zip(new)
            && unmet_request(claim) > unmet_request(old)
            && let Some(volume) =
                volume_name(claim).and_then(|name| volumes.get(&Key::new("", name)))
            && !meta::annotation(&volume.metadata, PROVISIONED_BY).is_some_and(is_built_in)
        {
            let message = "waiting for an external controller to expand this PVC".to_owned();
            let regarding = meta::object_reference(&**claim);
            events.record(
                "volume_expand",
                &regarding,
                Severity::Normal,
                "ExternalExpanding",
                message,
            );
        }
    });
}

fn unmet_request(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    let lists =
        [&claim.spec.as_ref()?.resources.as_ref()?.requests, &claim.status.as_ref()?.capacity];
    let [requested, capacity] =
        lists.map(|list| list.as_ref()?.get("storage")?.0.parse::<Quantity>().ok());
    requested.filter(|_| requested > capacity)
}
