//! The kind ValidatingAdmissionPolicyBinding. It specifies which objects a policy applies to, and
//! the policy's parameters.

use std::collections::HashSet;

use k8s_openapi::api::admissionregistration::v1::{ParamRef, ValidatingAdmissionPolicyBinding};
use serde_json::Value;

use super::ADMISSION;
use crate::catalogue::{Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, json, list, or_default, text};
use crate::kinds::admissionregistration::matching::{
    default_match_resources, validate_match_resources,
};
use crate::table::{self, AGE, Column, NAME, Printer, UNSET};
use crate::validation::meta::label_selector;
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    kind: "ValidatingAdmissionPolicyBinding",
    plural: "validatingadmissionpolicybindings",
    singular: "validatingadmissionpolicybinding",
    categories: &["api-extensions"],
    namespaced: false,
    behaviour: &Typed::<ValidatingAdmissionPolicyBinding> {
        default: Some(set_defaults),
        rules: Rules::GENERATION,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..ADMISSION
};

fn set_defaults(binding: &mut ValidatingAdmissionPolicyBinding) {
    if let Some(resources) = binding.spec.as_mut().and_then(|spec| spec.match_resources.as_mut()) {
        default_match_resources(resources);
    }
}

impl Validate for ValidatingAdmissionPolicyBinding {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, binding: &Self) {
        let spec = or_default(&binding.spec);
        let name = text(&spec.policy_name);
        let path = SPEC.child("policyName");
        errors.check_required_format(&path, name, names::dns1123_subdomain);
        if let Some(parameters) = &spec.param_ref {
            validate_param_ref(errors, parameters, &SPEC.child("paramRef"));
        }
        if let Some(resources) = &spec.match_resources {
            validate_match_resources(errors, resources, &SPEC.child("matchResources"));
        }
        let actions = list(&spec.validation_actions);
        let path = SPEC.child("validationActions");
        if actions.is_empty() {
            errors.required(&path, "");
        }
        let mut seen = HashSet::new();
        for (index, action) in actions.iter().enumerate() {
            errors.one_of(&path.index(index), Some(action), &["Audit", "Deny", "Warn"]);
            if !seen.insert(action) {
                errors.duplicate(&path.index(index), action.as_str());
            }
        }
        let has_action = |name: &str| actions.iter().any(|action| action == name);
        if has_action("Deny") && has_action("Warn") {
            let detail = "must not contain both Deny and Warn (repeating the same validation failure \
                      information in the API response and headers serves no purpose)";
            errors.invalid(&path, json(actions), detail);
        }
    }
}

pub(super) fn validate_param_ref(errors: &mut Errors, parameters: &ParamRef, path: &Path<'_>) {
    match (text(&parameters.name), &parameters.selector) {
        ("", None) => {
            errors.required(path, "one of name or selector must be specified");
        }
        ("", Some(selector)) => label_selector(errors, Some(selector), &path.child("selector")),
        (_, Some(_)) => {
            let detail = "name and selector are mutually exclusive";
            errors.forbidden(&path.child("name"), detail);
            errors.forbidden(&path.child("selector"), detail);
        }
        (name, None) => errors.check_format(&path.child("name"), name, names::path_segment),
    }
    let action = parameters.parameter_not_found_action.as_deref();
    let path = path.child("parameterNotFoundAction");
    errors.required_one_of(&path, action, &["Allow", "Deny"]);
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("PolicyName", "The policy."),
        Column::text("ParamRef", "Its parameters."),
        AGE,
    ],
    row: |object, now| {
        let parameters = match &object["spec"]["paramRef"] {
            Value::Null => UNSET.to_owned(),
            reference => {
                let namespace = table::text_or(&reference["namespace"], "");
                let name = table::text_or(&reference["name"], "*");
                if namespace.is_empty() { name.to_owned() } else { format!("{namespace}/{name}") }
            }
        };
        vec![
            table::name(object),
            object["spec"]["policyName"].clone(),
            parameters.into(),
            table::age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::Kind;

    #[test]
    fn validation() {
        let kind = Kind::<ValidatingAdmissionPolicyBinding> {
            minimal: json!({"metadata": {"name": "b"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/spec/policyName", json!(""), &["spec.policyName: Required"]),
            ("/spec/validationActions", json!([]), &["spec.validationActions: Required"]),
            ("/spec/validationActions", json!(["Deny", "Audit"]), &[]),
            (
                "/spec/validationActions",
                json!(["Deny", "Warn"]),
                &["spec.validationActions: Invalid: must not contain both Deny and Warn"],
            ),
            (
                "/spec/validationActions",
                json!(["Audit", "Audit"]),
                &["spec.validationActions[1]: Duplicate"],
            ),
            (
                "/spec/paramRef",
                json!({"name": "x"}),
                &["spec.paramRef.parameterNotFoundAction: Required"],
            ),
        ]);
    }
}
