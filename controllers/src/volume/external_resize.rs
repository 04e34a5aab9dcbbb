//! Records Events for claims that Skiff does not expand itself. Such a claim usually waits for the
//! resizer of a CSI driver, which does all the work.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use skiff_api::quantity::Quantity;
use skiff_api::volume::{PROVISIONED_BY, is_built_in};

use super::volume_name;
use crate::framework::context::Context;
use crate::framework::events::Severity;
use crate::framework::meta::{self, Key};

/// Subscribes to the cache of claims. Records an Event whenever a claim starts to request more
/// storage than it has, unless Skiff expands its volume itself.
pub(crate) fn report_resizes_that_skiff_cannot_do(context: &Context) {
    let volumes = context.caches.volumes.clone();
    let events = context.events.clone();
    context.caches.claims.subscribe(move |old, new| {
        if let Some((old, claim)) = old.zip(new)
            && unmet_storage_request(claim) > unmet_storage_request(old)
            && let Some(volume) =
                volume_name(claim).and_then(|name| volumes.get(&Key::new("", name)))
            && let Some((severity, message)) = expansion_event(&volume)
        {
            let regarding = meta::reference_to_object(&**claim);
            let message = message.to_owned();
            events.record("volume_expand", &regarding, severity, "ExternalExpanding", message);
        }
    });
}

/// Returns the severity and the message of the Event that explains who will expand the volume.
/// Returns `None` if Skiff expands the volume itself.
fn expansion_event(volume: &PersistentVolume) -> Option<(Severity, &'static str)> {
    match meta::annotation(&volume.metadata, PROVISIONED_BY) {
        Some(provisioner) if is_built_in(provisioner) => None,
        None if skiff_api::csi::source(volume).is_none() => Some((
            Severity::Warning,
            "the volume has no provisioner or driver to expand it; enlarge its storage yourself",
        )),
        _ => Some((Severity::Normal, "waiting for an external controller to expand this PVC")),
    }
}

fn unmet_storage_request(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    let lists =
        [&claim.spec.as_ref()?.resources.as_ref()?.requests, &claim.status.as_ref()?.capacity];
    let [requested, capacity] =
        lists.map(|list| list.as_ref()?.get("storage")?.0.parse::<Quantity>().ok());
    requested.filter(|_| requested > capacity)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_claim_learns_who_expands_its_volume() {
        let made_by =
            |provisioner: &str| json!({"metadata": {"annotations": {PROVISIONED_BY: provisioner}}});
        for (volume, start) in [
            (made_by("skiff.dev/local"), "nothing"),
            (made_by("d"), "waiting"),
            (json!({"spec": {"csi": {"driver": "d", "volumeHandle": "h"}}}), "waiting"),
            (json!({"spec": {"local": {"path": "/d"}}}), "the volume has no"),
        ] {
            let message = expansion_event(&typed(volume)).map_or("nothing", |(_, message)| message);
            assert!(message.starts_with(start), "{message}");
        }
    }
}
