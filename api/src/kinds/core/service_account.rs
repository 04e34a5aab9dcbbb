//! ServiceAccount: an identity for pods.

use k8s_openapi::api::core::v1::ServiceAccount;

use crate::catalogue::subresources::sub;
use crate::catalogue::{Part, Resource, Typed};
use crate::field::FieldError;
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::untyped::items;
use crate::validation::{MetaRules, generic_create, generic_update, names};
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ServiceAccount",
    plural: "serviceaccounts",
    singular: "serviceaccount",
    returns_deleted: true,
    warn: Some(warnings::service_account),
    short_names: &["sa"],
    subresources: &[sub("token", "TokenRequest", "authentication.k8s.io", "v1", &["create"])],
    behaviour: &Typed::<ServiceAccount> {
        validate: Some(validate),
        validate_update: Some(validate_update),
        printer: &PRINTER,
        ..Typed::PLAIN
    },
    ..Resource::BASE
};

const META: MetaRules = MetaRules::namespaced(names::subdomain_name);

/// Checks a new ServiceAccount.
fn validate(account: &ServiceAccount) -> Vec<FieldError> {
    generic_create(&account.metadata, META)
}

/// Checks an update of a ServiceAccount.
fn validate_update(new: &ServiceAccount, old: &ServiceAccount, _part: Part) -> Vec<FieldError> {
    generic_update(&new.metadata, &old.metadata)
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::integer("Secrets", "Secrets that its pods may use."), AGE],
    row: |object, now| {
        vec![table::name(object), items(&object["secrets"]).len().into(), table::age(object, now)]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn prints_columns() {
        let object = json!({});
        assert_eq!(row(&ENTRY, object), "x | 0 | 5m");
    }

    #[test]
    fn validation() {
        let kind = Kind::<ServiceAccount> {
            minimal: json!({"metadata": {"name": "robot", "namespace": "dev"}}),
            default: |_| {},
            create: validate,
            update: None,
        };
        kind.creates(&[("/metadata/name", json!("A"), &["metadata.name: Invalid"])]);
    }
}
