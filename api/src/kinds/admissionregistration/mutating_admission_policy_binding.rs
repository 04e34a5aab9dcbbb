//! The kind MutatingAdmissionPolicyBinding. It specifies which objects a policy applies to, and the
//! policy's parameters.

use k8s_openapi::api::admissionregistration::v1beta1::MutatingAdmissionPolicyBinding;

use super::ADMISSION;
use super::mutating_admission_policy::convert_via_json;
use super::validating_admission_policy_binding::validate_param_ref;
use crate::catalogue::{Resource, Rules, Typed, Validate};
use crate::field::{Errors, SPEC, or_default, text};
use crate::kinds::admissionregistration::matching::{
    default_match_resources, validate_mutating_match_resources,
};
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    version: "v1beta1",
    kind: "MutatingAdmissionPolicyBinding",
    plural: "mutatingadmissionpolicybindings",
    singular: "mutatingadmissionpolicybinding",
    categories: &["api-extensions"],
    namespaced: false,
    behaviour: &Typed::<MutatingAdmissionPolicyBinding> {
        default: Some(set_defaults),
        rules: Rules::GENERATION,
        ..Typed::with_validation()
    },
    ..ADMISSION
};

fn set_defaults(binding: &mut MutatingAdmissionPolicyBinding) {
    if let Some(resources) = binding.spec.as_mut().and_then(|spec| spec.match_resources.as_mut()) {
        let mut filled = convert_via_json(resources);
        default_match_resources(&mut filled);
        *resources = convert_via_json(&filled);
    }
}

impl Validate for MutatingAdmissionPolicyBinding {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, binding: &Self) {
        let spec = or_default(&binding.spec);
        let name = text(&spec.policy_name);
        let path = SPEC.child("policyName");
        errors.check_required_format(&path, name, names::dns1123_subdomain);
        if let Some(parameters) = &spec.param_ref {
            validate_param_ref(errors, &convert_via_json(parameters), &SPEC.child("paramRef"));
        }
        if let Some(resources) = &spec.match_resources {
            validate_mutating_match_resources(
                errors,
                &convert_via_json(resources),
                &SPEC.child("matchResources"),
            );
        }
    }
}
