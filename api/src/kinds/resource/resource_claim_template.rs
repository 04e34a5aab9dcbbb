//! ResourceClaimTemplate: creates a ResourceClaim for each pod.

use k8s_openapi::api::resource::v1::ResourceClaimTemplate;

use super::RESOURCE;
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, SPEC, or_default};
use crate::kinds::resource::resource_claim::{default_devices, device_claim};
use crate::validation::meta::claim_template_meta;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ResourceClaimTemplate",
    plural: "resourceclaimtemplates",
    singular: "resourceclaimtemplate",
    inert: true,
    behaviour: &Typed::<ResourceClaimTemplate> { default: Some(default), ..Typed::validated() },
    ..RESOURCE
};

fn default(template: &mut ResourceClaimTemplate) {
    if let Some(devices) = &mut template.spec.spec.devices {
        default_devices(devices);
    }
}

impl Validate for ResourceClaimTemplate {
    fn validate(errors: &mut Errors, template: &Self) {
        claim_template_meta(errors, template.spec.metadata.as_ref(), &SPEC.child("metadata"));
        let path = SPEC.child("spec.devices");
        device_claim(errors, &or_default(&template.spec.spec.devices), &path);
    }

    /// Checks an update of a ResourceClaimTemplate: the spec is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        errors.immutable(&SPEC, &new.spec, &old.spec);
    }
}
