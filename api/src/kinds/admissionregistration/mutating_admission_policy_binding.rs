//! MutatingAdmissionPolicyBinding: the objects and parameters of a policy.

use k8s_openapi::api::admissionregistration::v1beta1::MutatingAdmissionPolicyBinding;

use super::ADMISSION;
use super::mutating_admission_policy::as_v1;
use super::validating_admission_policy_binding::param_ref;
use crate::catalogue::{Resource, Rules, Typed, Validate};
use crate::field::{Errors, SPEC, or_default, text};
use crate::kinds::admissionregistration::matching::{default_match_resources, mutated_resources};
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    version: "v1beta1",
    kind: "MutatingAdmissionPolicyBinding",
    plural: "mutatingadmissionpolicybindings",
    singular: "mutatingadmissionpolicybinding",
    categories: &["api-extensions"],
    namespaced: false,
    behaviour: &Typed::<MutatingAdmissionPolicyBinding> {
        default: Some(default),
        rules: Rules::GENERATION,
        ..Typed::validated()
    },
    ..ADMISSION
};

fn default(binding: &mut MutatingAdmissionPolicyBinding) {
    if let Some(resources) = binding.spec.as_mut().and_then(|spec| spec.match_resources.as_mut()) {
        let mut filled = as_v1(resources);
        default_match_resources(&mut filled);
        *resources = as_v1(&filled);
    }
}

impl Validate for MutatingAdmissionPolicyBinding {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, binding: &Self) {
        let spec = or_default(&binding.spec);
        let name = text(&spec.policy_name);
        let path = SPEC.child("policyName");
        errors.required_format(&path, name, names::dns1123_subdomain);
        if let Some(parameters) = &spec.param_ref {
            param_ref(errors, &as_v1(parameters), &SPEC.child("paramRef"));
        }
        if let Some(resources) = &spec.match_resources {
            mutated_resources(errors, &as_v1(resources), &SPEC.child("matchResources"));
        }
    }
}
