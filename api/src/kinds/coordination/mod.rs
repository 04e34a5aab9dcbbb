//! The kind Lease, which is used for the heartbeats of nodes and for leader election.

use k8s_openapi::api::coordination::v1::Lease;

use crate::catalogue::{Resource, Typed, Validate};
use crate::field::{Errors, Path, or_default};
use crate::table::{self, AGE, Column, NAME, Printer};

pub(crate) const ENTRIES: &[Resource] = &[ENTRY];

const ENTRY: Resource = Resource {
    group: "coordination.k8s.io",
    kind: "Lease",
    plural: "leases",
    singular: "lease",
    created_by_update: true,
    needs_version: true,
    behaviour: &Typed::<Lease> { printer: &PRINTER, ..Typed::with_validation() },
    ..Resource::BASE
};

impl Validate for Lease {
    fn validate(errors: &mut Errors, lease: &Self) {
        let spec = or_default(&lease.spec);
        let path = Path::root("spec");
        if let Some(seconds) = spec.lease_duration_seconds
            && seconds <= 0
        {
            errors.invalid(&path.child("leaseDurationSeconds"), seconds, "must be greater than 0");
        }
        errors.non_negative(
            &path.child("leaseTransitions"),
            spec.lease_transitions.unwrap_or_default(),
        );
    }
}

static PRINTER: Printer = Printer {
    columns: &[NAME, Column::text("Holder", "Who holds the lease."), AGE],
    row: |object, now| {
        vec![
            table::name(object),
            table::text_or(&object["spec"]["holderIdentity"], "").into(),
            table::age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn validation() {
        let kind = Kind::<Lease> {
            minimal: json!({"metadata": {"name": "n1", "namespace": "kube-node-lease"}, "spec": {"leaseDurationSeconds": 40}}),
            default: |_| {},
        };
        kind.assert_create_cases(&[
            (
                "/spec/leaseDurationSeconds",
                json!(0),
                &["spec.leaseDurationSeconds: Invalid: must be greater than 0"],
            ),
            ("/spec/leaseTransitions", json!(-1), &["spec.leaseTransitions: Invalid"]),
        ]);
    }

    #[test]
    fn prints_columns() {
        let object = json!({"spec": {"holderIdentity": "me"}});
        assert_eq!(row(&ENTRY, object), "x | me | 5m");
    }
}
