//! The kind IngressClass, which specifies the controller that serves a group of Ingresses.

use k8s_openapi::api::networking::v1::IngressClass;
use serde_json::Value;

use super::{NETWORKING, validate_typed_reference};
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, SPEC, or_default, set_default_if_none, text};
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::validation::{MetaRules, names};

pub(crate) const ENTRY: Resource = Resource {
    kind: "IngressClass",
    plural: "ingressclasses",
    singular: "ingressclass",
    namespaced: false,
    behaviour: &Typed::<IngressClass> {
        default: Some(set_defaults),
        rules: Rules::GENERATION,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..NETWORKING
};

fn set_defaults(class: &mut IngressClass) {
    if let Some(parameters) = class.spec.as_mut().and_then(|spec| spec.parameters.as_mut()) {
        set_default_if_none(&mut parameters.scope, "Cluster".to_owned());
    }
}

impl Validate for IngressClass {
    const META: MetaRules = super::CLUSTER_META;

    fn validate(errors: &mut Errors, class: &Self) {
        let spec = or_default(&class.spec);
        let controller = text(&spec.controller);
        let path = SPEC.child("controller");
        errors.check_max_bytes(&path, controller.len(), 250);
        errors.check_required_format(&path, controller, names::domain_prefixed);
        let Some(parameters) = &spec.parameters else { return };
        let path = SPEC.child("parameters");
        validate_typed_reference(
            errors,
            parameters.api_group.as_deref(),
            &parameters.kind,
            &parameters.name,
            &path,
        );
        let scope = parameters.scope.as_deref();
        errors.one_of(&path.child("scope"), scope, &["Cluster", "Namespace"]);

        let path = path.child("namespace");
        match (scope, &parameters.namespace) {
            (Some("Namespace"), Some(name)) => {
                errors.check_format(&path, name, names::dns1123_label)
            }
            (Some("Namespace"), None) => {
                errors.required(&path, "`parameters.scope` is set to 'Namespace'");
            }
            (Some("Cluster"), Some(_)) => {
                errors.forbidden(&path, "`parameters.scope` is set to 'Cluster'");
            }
            _ => {}
        }
    }

    /// Validates an update of an IngressClass. The field `spec.controller` is immutable.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        Self::validate(errors, new);
        let new = or_default(&new.spec);
        let old = or_default(&old.spec);
        errors.immutable(&SPEC.child("controller"), &new.controller, &old.controller);
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Controller", "Controller of the class."),
        Column::text("Parameters", "Object with its settings."),
        AGE,
    ],
    row: |object, now| {
        let parameters = match &object["spec"]["parameters"] {
            Value::Null => NONE.to_owned(),
            reference => {
                let group = table::text_or(&reference["apiGroup"], "");
                let dot = if group.is_empty() { "" } else { "." };
                format!(
                    "{}{dot}{group}/{}",
                    table::text_or(&reference["kind"], ""),
                    table::text_or(&reference["name"], "")
                )
            }
        };
        vec![
            table::name(object),
            object["spec"]["controller"].clone(),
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
        let kind = Kind::<IngressClass> {
            minimal: json!({"metadata": {"name": "nginx"}, "spec": {"controller": "k8s.io/nginx"}}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            (
                "/spec/controller",
                json!("x"),
                &["spec.controller: Invalid: must be a domain-prefixed path (such as \"acme.io/foo\")"],
            ),
            (
                "/spec/parameters",
                json!({"kind": "K", "name": "n", "scope": "Namespace"}),
                &["spec.parameters.namespace: Required: `parameters.scope` is set to 'Namespace'"],
            ),
        ]);
        kind.assert_update_cases(
            Part::Main,
            &[(
                "/spec/controller",
                json!("a.b/c"),
                &["spec.controller: Invalid: field is immutable"],
            )],
        );
    }
}
