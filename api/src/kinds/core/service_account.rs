//! Defaults and table columns of the ServiceAccount kind, which gives pods an identity.

use k8s_openapi::api::core::v1::{ObjectReference, ServiceAccount};

use crate::catalogue::subresources::new_subresource;
use crate::catalogue::{Resource, Typed, Validate};
use crate::field::Errors;
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::untyped::items;
use crate::warnings;

pub(crate) const ENTRY: Resource = Resource {
    kind: "ServiceAccount",
    plural: "serviceaccounts",
    singular: "serviceaccount",
    returns_deleted: true,
    warn: Some(warnings::service_account),
    short_names: &["sa"],
    subresources: &[new_subresource(
        "token",
        "TokenRequest",
        "authentication.k8s.io",
        "v1",
        &["create"],
    )],
    behaviour: &Typed::<ServiceAccount> {
        default: Some(set_defaults),
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

/// Reduces each Secret reference of a ServiceAccount to the Secret's name.
fn set_defaults(account: &mut ServiceAccount) {
    for secret in account.secrets.iter_mut().flatten() {
        *secret = ObjectReference { name: secret.name.take(), ..Default::default() };
    }
}

impl Validate for ServiceAccount {
    fn validate(_: &mut Errors, _: &Self) {}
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
        };
        kind.assert_create_cases(&[("/metadata/name", json!("A"), &["metadata.name: Invalid"])]);
    }
}
