//! The kind ResourceClaimTemplate, which describes the ResourceClaim to create for each pod that
//! uses the template.

use k8s_openapi::api::resource::v1::ResourceClaimTemplate;

use super::RESOURCE;
use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, SPEC, or_default};
use crate::kinds::resource::resource_claim::{set_device_request_defaults, validate_device_claim};
use crate::validation::meta::validate_claim_template_metadata;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ResourceClaimTemplate",
    plural: "resourceclaimtemplates",
    singular: "resourceclaimtemplate",
    inert: true,
    behaviour: &Typed::<ResourceClaimTemplate> {
        default: Some(set_defaults),
        ..Typed::with_validation()
    },
    ..RESOURCE
};

fn set_defaults(template: &mut ResourceClaimTemplate) {
    if let Some(devices) = &mut template.spec.spec.devices {
        set_device_request_defaults(devices);
    }
}

impl Validate for ResourceClaimTemplate {
    fn validate(errors: &mut Errors, template: &Self) {
        validate_claim_template_metadata(
            errors,
            template.spec.metadata.as_ref(),
            &SPEC.child("metadata"),
        );
        let path = SPEC.child("spec.devices");
        validate_device_claim(errors, &or_default(&template.spec.spec.devices), &path);
    }

    /// Validates an update of a ResourceClaimTemplate. The spec is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        errors.immutable(&SPEC, &new.spec, &old.spec);
    }
}
