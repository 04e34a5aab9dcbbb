//! The kind PriorityLevelConfiguration, which describes the concurrency limits and queues for one
//! class of API requests.

use k8s_openapi::api::flowcontrol::v1::{
    LimitedPriorityLevelConfiguration, PriorityLevelConfiguration, QueuingConfiguration,
};
use serde_json::Value;

use super::{EXEMPT, FLOWCONTROL, validate_condition_types};
use crate::catalogue::subresources::status_subresource;
use crate::catalogue::{Part, Resource, Rules, Typed, Validate};
use crate::field::{Errors, Path, SPEC, fill_nonzero, list, or_default, set_default_if_none, text};
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::validation::MetaRules;

pub(crate) const ENTRY: Resource = Resource {
    kind: "PriorityLevelConfiguration",
    plural: "prioritylevelconfigurations",
    singular: "prioritylevelconfiguration",
    inert: true,
    namespaced: false,
    subresources: &[status_subresource(
        "PriorityLevelConfiguration",
        "flowcontrol.apiserver.k8s.io",
        "v1",
    )],
    behaviour: &Typed::<PriorityLevelConfiguration> {
        default: Some(set_defaults),
        rules: Rules::FULL,
        printer: &PRINTER,
        ..Typed::with_validation()
    },
    ..FLOWCONTROL
};

fn set_defaults(level: &mut PriorityLevelConfiguration) {
    let Some(spec) = &mut level.spec else { return };
    if let Some(exempt) = &mut spec.exempt {
        set_default_if_none(&mut exempt.nominal_concurrency_shares, 0);
        set_default_if_none(&mut exempt.lendable_percent, 0);
    }
    if let Some(limited) = &mut spec.limited {
        // Zero is a valid number of shares, so the default applies only if the field is missing.
        set_default_if_none(&mut limited.nominal_concurrency_shares, 30);
        set_default_if_none(&mut limited.lendable_percent, 0);
        let response = limited.limit_response.as_mut();
        if let Some(queuing) = response.and_then(|response| response.queuing.as_mut()) {
            fill_nonzero(&mut queuing.hand_size, 8);
            fill_nonzero(&mut queuing.queues, 64);
            fill_nonzero(&mut queuing.queue_length_limit, 50);
        }
    }
}

impl Validate for PriorityLevelConfiguration {
    const META: MetaRules = super::META;

    fn validate(errors: &mut Errors, level: &Self) {
        let spec = or_default(&level.spec);
        let kind = spec.type_.as_str();
        if (level.metadata.name.as_deref() == Some(EXEMPT)) != (kind == "Exempt") {
            let detail = "type must be 'Exempt' if and only if `name` is 'exempt'";
            errors.invalid(&SPEC.child("type"), kind, detail);
        }
        match (kind, &spec.limited) {
            ("Exempt", Some(_)) => {
                let detail = "must be nil if the type is not Limited";
                errors.forbidden(&SPEC.child("limited"), detail);
            }
            ("Exempt", None) => {
                let exempt = or_default(&spec.exempt);
                let path = SPEC.child("exempt");
                errors.counts(
                    &path,
                    &[("nominalConcurrencyShares", exempt.nominal_concurrency_shares)],
                );
                errors.in_range(
                    &path.child("lendablePercent"),
                    exempt.lendable_percent.unwrap_or_default(),
                    0,
                    100,
                );
            }
            ("Limited", limited) => {
                if spec.exempt.is_some() {
                    let detail = "must be nil if the type is Limited";
                    errors.forbidden(&SPEC.child("exempt"), detail);
                }
                match limited {
                    None => {
                        let detail = "must not be empty when type is Limited";
                        errors.required(&SPEC.child("limited"), detail);
                    }
                    Some(limited) => {
                        validate_limited_level(errors, limited, &SPEC.child("limited"))
                    }
                }
            }
            _ => errors.not_supported(&SPEC.child("type"), kind, &["Exempt", "Limited"]),
        }
    }

    fn validate_update(errors: &mut Errors, new: &Self, _: &Self, part: Part) {
        if part == Part::Main {
            return Self::validate(errors, new);
        }
        let status = or_default(&new.status);
        validate_condition_types(
            errors,
            list(&status.conditions).iter().map(|condition| text(&condition.type_)),
        );
    }
}

fn validate_limited_level(
    errors: &mut Errors,
    limited: &LimitedPriorityLevelConfiguration,
    path: &Path<'_>,
) {
    let shares = limited.nominal_concurrency_shares.unwrap_or_default();
    if shares < 0 {
        let path = path.child("nominalConcurrencyShares");
        errors.invalid(&path, shares, "must be a non-negative integer");
    }
    let lendable = limited.lendable_percent.unwrap_or_default();
    errors.in_range(&path.child("lendablePercent"), lendable, 0, 100);
    if let Some(percent) = limited.borrowing_limit_percent.filter(|percent| *percent < 0) {
        let detail = "if specified, must be a non-negative integer";
        errors.invalid(&path.child("borrowingLimitPercent"), percent, detail);
    }
    let response = or_default(&limited.limit_response);
    let path = path.child("limitResponse");
    match (response.type_.as_str(), &response.queuing) {
        ("Reject", None) => {}
        ("Reject", Some(_)) => {
            let detail = "must be nil if limited.limitResponse.type is not Limited";
            errors.forbidden(&path.child("queuing"), detail);
        }
        ("Queue", None) => {
            let detail = "must not be empty if limited.limitResponse.type is Limited";
            errors.required(&path.child("queuing"), detail);
        }
        ("Queue", Some(queuing)) => validate_queuing(errors, queuing, &path.child("queuing")),
        (other, _) => errors.not_supported(&path.child("type"), other, &["Queue", "Reject"]),
    }
}

fn validate_queuing(errors: &mut Errors, queuing: &QueuingConfiguration, path: &Path<'_>) {
    let fields = [
        ("queueLengthLimit", queuing.queue_length_limit),
        ("queues", queuing.queues),
        ("handSize", queuing.hand_size),
    ];
    for (field, value) in fields {
        let value = value.unwrap_or_default();
        if value <= 0 {
            errors.invalid(&path.child(field), value, "must be positive");
        }
    }
    let hand_size = queuing.hand_size.unwrap_or_default();
    let queues = queuing.queues.unwrap_or_default();
    if hand_size > queues {
        let detail = format!("should not be greater than queues ({queues})");
        errors.invalid(&path.child("handSize"), hand_size, detail);
    } else if f64::from(queues).log2() * f64::from(hand_size) > 60.0 {
        let detail = format!(
            "required entropy bits of deckSize {queues} and handSize {hand_size} should not be \
             greater than 60"
        );
        errors.invalid(&path.child("handSize"), hand_size, detail);
    }
    if queues > 10_000_000 {
        errors.invalid(&path.child("queues"), queues, "must not be greater than 10000000");
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Type", "Limited or exempt."),
        Column::text("NominalConcurrencyShares", "Share of the seats."),
        Column::text("Queues", "Number of queues."),
        Column::text("HandSize", "Queues that a flow is dealt."),
        Column::text("QueueLengthLimit", "Requests in a queue."),
        AGE,
    ],
    row: |object, now| {
        let spec = &object["spec"];
        let settings = if spec["type"] == "Exempt" { &spec["exempt"] } else { &spec["limited"] };
        let queuing = &settings["limitResponse"]["queuing"];
        let or_none = |value: &Value| {
            value.as_i64().map_or_else(|| NONE.to_owned(), |value| value.to_string())
        };
        vec![
            table::name(object),
            spec["type"].clone(),
            or_none(&settings["nominalConcurrencyShares"]).into(),
            or_none(&queuing["queues"]).into(),
            or_none(&queuing["handSize"]).into(),
            or_none(&queuing["queueLengthLimit"]).into(),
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
        let kind = Kind::<PriorityLevelConfiguration> {
            minimal: json!({"metadata": {"name": "l"}, "spec": {
                "type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": {}}},
            }}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/spec/limited", json!(null), &["spec.limited: Required: must not be empty when type is Limited"]),
            (
                "/spec/limited/limitResponse/type",
                json!("Reject"),
                &["spec.limited.limitResponse.queuing: Forbidden"],
            ),
            (
                "/spec/limited/limitResponse/queuing/handSize",
                json!(65),
                &["spec.limited.limitResponse.queuing.handSize: Invalid: should not be greater than queues (64)"],
            ),
            ("/spec/limited/lendablePercent", json!(101), &["spec.limited.lendablePercent: Invalid"]),
            (
                "/spec/type",
                json!("Exempt"),
                &[
                    "spec.type: Invalid: type must be 'Exempt' if and only if `name` is 'exempt'",
                    "spec.limited: Forbidden",
                ],
            ),
        ]);
    }
}
