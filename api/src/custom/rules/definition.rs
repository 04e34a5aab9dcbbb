//! Validates the CEL rules of a CRD before the CRD is stored.
//!
//! Each rule must compile. Its estimated cost must stay within the limits, even for the largest
//! object that the schema allows. The schema's default values must satisfy the rules.

use serde_json::{Value, json};
use skiff_cel::{Budget, OBJECT_LIMIT};

use super::schema::RawSchema;
use super::{Rules, decl};
use crate::custom::prune::MAX_REPORTED;
use crate::field::{FieldError, FieldReason};

/// Maximum estimated cost of one rule, summed over all values that the rule checks in one object.
const MAX_RULE_COST: u64 = 10_000_000;

/// Maximum estimated cost of all rules of a schema together.
const MAX_SCHEMA_COST: u64 = 100_000_000;

/// The maximum number of rules to report if the total cost of all rules is too high. The most
/// expensive rules are reported.
const MAX_REPORTED_RULES: usize = 10;

/// Validates the CEL rules in the schema of one CRD version. The schema must be structural. `path`
/// is the schema's location in the CRD, such as `spec.versions[0].schema.openAPIV3Schema`.
pub fn check_schema(schema: &Value, path: &str) -> Vec<FieldError> {
    let Some(rules) = Rules::new(schema) else { return Vec::new() };
    let mut validator = ValidatorOfCelRules {
        errors: Vec::new(),
        path: path.to_owned(),
        highest_costs: Vec::new(),
        total_cost: 0,
    };
    let schema = RawSchema(schema);
    validator.validate_rules(
        schema,
        schema,
        &rules,
        &SchemaPosition { cardinality: Some(1), uncorrelatable_list: None },
    );
    validator.validate_total_cost(path);
    if validator.errors.is_empty() {
        validator.validate_defaults(schema, &rules, &mut Budget::new(OBJECT_LIMIT));
    }
    validator.errors
}

struct ValidatorOfCelRules {
    errors: Vec<FieldError>,
    path: String,
    /// The sum of the estimated costs of all rules that have been checked so far.
    total_cost: u64,
    /// The cost and path of each of the most expensive rules, with the highest cost first.
    highest_costs: Vec<(u64, String)>,
}

/// Describes the lists and maps around a nested schema. They decide how often its CEL rules can
/// run, and whether the rules can use `oldSelf`.
#[derive(Clone)]
struct SchemaPosition {
    /// A nested schema can apply many times in one custom resource, for example to each item of a
    /// list. This is the maximum number of times, or `None` if there is no limit.
    cardinality: Option<u64>,
    /// The path of the outermost enclosing list that has no key fields, if there is one. Values
    /// inside such a list cannot be matched with old values, so their rules cannot use `oldSelf`.
    uncorrelatable_list: Option<String>,
}

impl ValidatorOfCelRules {
    fn add_error(
        &mut self,
        relative_path: &str,
        reason: FieldReason,
        value: Value,
        detail: String,
    ) {
        if self.errors.len() >= MAX_REPORTED {
            return;
        }
        let field = format!("{}{relative_path}", self.path);
        self.errors.push(FieldError { field, reason, value, detail });
    }

    fn validate_rules(
        &mut self,
        schema: RawSchema<'_>,
        typed_schema: RawSchema<'_>,
        rules: &Rules,
        position: &SchemaPosition,
    ) {
        let written = schema.array_value_of_keyword("x-kubernetes-validations").iter();
        for (index, (written, compiled)) in written.zip(&rules.local_rules).enumerate() {
            let rule_path = format!(".x-kubernetes-validations[{index}]");
            if compiled.field_path.is_none() {
                let detail = "fieldPath must be a valid path".to_owned();
                let field = format!("{rule_path}.fieldPath");
                self.add_error(&field, FieldReason::Invalid, written["fieldPath"].clone(), detail);
            }
            let max_evaluations =
                position.cardinality.unwrap_or(decl::MAX_VALUE_BYTES / (rules.decl.min_bytes + 1));
            for (name, cost_name, program) in [
                ("rule", "estimated rule cost", Some(&compiled.program)),
                (
                    "messageExpression",
                    "estimated messageExpression cost",
                    compiled.message_program.as_ref(),
                ),
            ] {
                let field = format!("{rule_path}.{name}");
                match program {
                    Some(Ok(program)) => {
                        // The cost of a `messageExpression` counts only once, but a rule runs for
                        // each value.
                        let times = if name == "rule" { max_evaluations } else { 1 };
                        let cost = program.cost().max.saturating_mul(times);
                        if cost > MAX_RULE_COST {
                            let detail = cost_exceeded_message(cost_name, cost, MAX_RULE_COST);
                            self.add_error(&field, FieldReason::Forbidden, Value::Null, detail);
                        }
                        self.record_cost(cost, &field);
                    }
                    Some(Err(err)) => {
                        let detail = err.to_string();
                        self.add_error(&field, FieldReason::Invalid, written.clone(), detail);
                    }
                    None => {}
                }
            }
            if compiled.uses_value_before_update() {
                if let Some(list) = &position.uncorrelatable_list {
                    let detail = format!(
                        "oldSelf cannot be used on the uncorrelatable portion of the schema \
                         within {list}"
                    );
                    let field = format!("{rule_path}.rule");
                    self.add_error(&field, FieldReason::Invalid, json!(compiled.source), detail);
                }
            } else if let (Some(optional), Ok(_)) =
                (written.get("optionalOldSelf"), &compiled.program)
            {
                let detail = "may not be set if oldSelf is not used in rule".to_owned();
                let field = format!("{rule_path}.optionalOldSelf");
                self.add_error(&field, FieldReason::Invalid, optional.clone(), detail);
            }
        }
        self.validate_child_rules(schema, typed_schema, rules, position);
    }

    fn validate_child_rules(
        &mut self,
        schema: RawSchema<'_>,
        typed_schema: RawSchema<'_>,
        rules: &Rules,
        position: &SchemaPosition,
    ) {
        let child_position =
            |is_correlated: bool, max_children: Option<u64>, path: &str| SchemaPosition {
                cardinality: position
                    .cardinality
                    .zip(max_children)
                    .map(|(a, b)| a.saturating_mul(b)),
                uncorrelatable_list: match &position.uncorrelatable_list {
                    None if !is_correlated => Some(path.to_owned()),
                    outer_list => outer_list.clone(),
                },
            };
        for (name, inner_rules) in &rules.properties {
            let Some(schema) = schema.property(name) else { continue };
            let Some(typed_schema) = typed_schema.property(name) else { continue };
            self.with_field_path(&format!(".properties[{name}]"), |validator| {
                validator.validate_rules(schema, typed_schema, inner_rules, position);
            });
        }
        for (inner_rules, name, limit, is_correlated) in [
            (&rules.additional, "additionalProperties", "maxProperties", true),
            (&rules.items, "items", "maxItems", !rules.list_map_keys().is_empty()),
        ] {
            if let (Some(rules), Some(schema), Some(inner)) =
                (inner_rules, schema.child_schema(name), typed_schema.child_schema(name))
            {
                let position =
                    child_position(is_correlated, typed_schema.number_keyword(limit), &self.path);
                self.with_field_path(&format!(".{name}"), |validator| {
                    validator.validate_rules(schema, inner, rules, &position)
                });
            }
        }
        for (index, rules) in &rules.all_of {
            let Some(branch) = schema.array_value_of_keyword("allOf").get(*index).map(RawSchema)
            else {
                continue;
            };
            self.with_field_path(&format!(".allOf[{index}]"), |validator| {
                validator.validate_rules(branch, typed_schema, rules, position);
            });
        }
    }

    /// Checks that each default value satisfies the rules. The rules run twice: as in a create, and
    /// as in an update that does not change the value.
    fn validate_defaults(&mut self, schema: RawSchema<'_>, rules: &Rules, budget: &mut Budget) {
        if self.errors.len() >= MAX_REPORTED {
            return;
        }
        if let Some(default) = schema.0.get("default") {
            let path = format!("{}.default", self.path);
            let mut errors =
                rules.evaluate_rules_with_cost_limit(&path, default, None, budget).errors;
            if errors.is_empty() {
                errors = rules
                    .evaluate_rules_with_cost_limit(&path, default, Some(default), budget)
                    .errors;
            }
            self.errors.extend(errors);
        }
        if let Some(schema) = schema.child_schema("items")
            && let Some(rules) = &rules.items
        {
            self.with_field_path(".items", |validator| {
                validator.validate_defaults(schema, rules, budget)
            });
        }
        for (name, rules) in &rules.properties {
            let Some(schema) = schema.property(name) else { continue };
            self.with_field_path(&format!(".properties[{name}]"), |validator| {
                validator.validate_defaults(schema, rules, budget)
            });
        }
    }

    /// Calls `visit` while `field` is appended to the current path.
    fn with_field_path(&mut self, field: &str, visit: impl FnOnce(&mut Self)) {
        let path_length = self.path.len();
        self.path.push_str(field);
        visit(self);
        self.path.truncate(path_length);
    }

    fn record_cost(&mut self, cost: u64, field: &str) {
        self.total_cost = self.total_cost.saturating_add(cost);
        let rank = self.highest_costs.partition_point(|(other, _)| *other >= cost);
        if rank < MAX_REPORTED_RULES {
            self.highest_costs.insert(rank, (cost, format!("{}{field}", self.path)));
            self.highest_costs.truncate(MAX_REPORTED_RULES);
        }
    }

    /// Adds errors if the total cost of all rules exceeds the limit for a schema.
    fn validate_total_cost(&mut self, path: &str) {
        let total = self.total_cost;
        if total <= MAX_SCHEMA_COST {
            return;
        }
        let expensive_rules =
            self.highest_costs.iter().filter(|(cost, _)| *cost > MAX_SCHEMA_COST / 100);
        let forbidden = |field: &str, detail: String| FieldError {
            field: field.to_owned(),
            reason: FieldReason::Forbidden,
            value: Value::Null,
            detail,
        };
        let why = "contributed to estimated rule & messageExpression cost total exceeding cost \
                   limit for entire OpenAPIv3 schema";
        self.errors.extend(expensive_rules.map(|(_, field)| forbidden(field, why.to_owned())));
        let cost_name = "x-kubernetes-validations estimated rule & messageExpression cost total for \
                    entire OpenAPIv3 schema";
        self.errors.push(forbidden(path, cost_exceeded_message(cost_name, total, MAX_SCHEMA_COST)));
    }
}

fn cost_exceeded_message(cost_name: &str, cost: u64, limit: u64) -> String {
    let factor = cost as f64 / limit as f64;
    let factor = match factor {
        factor if factor > 100.0 => "more than 100x".to_owned(),
        factor if factor < 1.5 => format!("{factor:.6}x"),
        factor => format!("{factor:.1}x"),
    };
    format!(
        "{cost_name} exceeds budget by factor of {factor} (try simplifying the rule, or adding \
         maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}
