//! Checks objects by compiled rules.

use std::cell::LazyCell;

use serde_json::{Value, json};
use skiff_cel::{Budget, Fault, OBJECT_LIMIT, Program, Value as CelValue};

use super::{Rule, Rules};
use crate::custom::keyed::OldItems;
use crate::custom::prune::MAX_REPORTED;
use crate::field::{FieldError, FieldReason};

/// Longest message that an expression can make, in bytes.
const MAX_MESSAGE: usize = 5 * 1024;

/// Work of a look at a rule, an item or a field, in nanoseconds.
const STEP: usize = 50;

/// Broken rules: the first hundred of each sort.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Reasons to refuse the object.
    pub errors: Vec<FieldError>,
    /// Rules that the value broke before, too.
    pub warnings: Vec<FieldError>,
}

impl Rules {
    /// Checks an object. `old` is the stored one before an update.
    pub fn check(&self, new: &Value, old: Option<&Value>) -> Outcome {
        self.check_at("", new, old, &mut Budget::new(OBJECT_LIMIT))
    }

    /// Checks the value at `path`, with a budget that it may share.
    pub(super) fn check_at(
        &self,
        path: &str,
        new: &Value,
        old: Option<&Value>,
        budget: &mut Budget,
    ) -> Outcome {
        let mut check =
            Check { outcome: Outcome::default(), budget: *budget, path: path.to_owned() };
        let outside = Place { old: None, is_unchanged: &|| false };
        // An error means that the check ended early, with a reason to refuse.
        let _ = check.enter(self, new, old, outside);
        *budget = check.budget;
        check.outcome
    }
}

/// The old value at the place that is checked.
#[derive(Clone, Copy)]
struct Place<'v> {
    /// The value at the same place of the old object.
    old: Option<&'v Value>,
    /// Whether the value is what it was. A value without a place of its own in the old object
    /// is unchanged if the nearest one around it is.
    is_unchanged: &'v dyn Fn() -> bool,
}

/// The budget is used up, or there are enough errors; no more rules run.
struct Stop;

struct Check {
    outcome: Outcome,
    budget: Budget,
    path: String,
}

impl Check {
    /// Checks a value that lies inside of `outer`.
    fn enter(
        &mut self,
        rules: &Rules,
        new: &Value,
        old: Option<&Value>,
        outer: Place<'_>,
    ) -> Result<(), Stop> {
        // Compared at most once, however many rules fail here and below.
        let same = LazyCell::new(|| old.map_or_else(outer.is_unchanged, |old| old == new));
        self.value(rules, new, Place { old, is_unchanged: &|| *same })
    }

    fn value(&mut self, rules: &Rules, new: &Value, place: Place<'_>) -> Result<(), Stop> {
        // Rules see values only; a rule of the surrounding object can see a null.
        if new.is_null() {
            return Ok(());
        }
        // Each branch of `allOf` visits the value again, whether or not a rule runs.
        let steps = rules.here.len() + breadth(new) + place.old.map_or(0, breadth);
        if let Err(err) = self.budget.work(STEP * (1 + steps)) {
            self.refuse(rules, err.to_string());
            return Err(Stop);
        }
        for rule in &rules.here {
            self.rule(rules, rule, new, place)?;
            if self.outcome.errors.len() >= MAX_REPORTED {
                return Err(Stop);
            }
        }
        for (_, branch) in &rules.all_of {
            self.value(branch, new, place)?;
        }
        match new {
            Value::Object(map) => {
                let before = place.old.and_then(Value::as_object);
                for (name, value) in map {
                    let known = rules.properties.get(name.as_str());
                    let (rules, field) = match (known, &rules.additional) {
                        (Some(rules), _) => (rules, format!(".{name}")),
                        (None, Some(rules)) => (&**rules, format!("[{name}]")),
                        _ => continue,
                    };
                    let old = before.and_then(|before| before.get(name));
                    self.below(&field, |check| check.enter(rules, value, old, place))?;
                }
            }
            Value::Array(items) => {
                let Some(item_rules) = &rules.items else { return Ok(()) };
                let before = OldItems::new(place.old, rules.keys());
                for (index, value) in items.iter().enumerate() {
                    self.below(&format!("[{index}]"), |check| {
                        check.enter(item_rules, value, before.find(value), place)
                    })?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn below(
        &mut self,
        field: &str,
        visit: impl FnOnce(&mut Self) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let length = self.path.len();
        self.path.push_str(if length == 0 { field.trim_start_matches('.') } else { field });
        let result = visit(self);
        self.path.truncate(length);
        result
    }

    fn refuse(&mut self, rules: &Rules, detail: String) {
        let field = self.path.clone();
        let value = json!(rules.type_name);
        let error = FieldError { field, reason: FieldReason::Invalid, value, detail };
        self.outcome.errors.push(error);
    }

    fn rule(
        &mut self,
        rules: &Rules,
        rule: &Rule,
        new: &Value,
        place: Place<'_>,
    ) -> Result<(), Stop> {
        let program = match &rule.program {
            Ok(program) => program,
            Err(err) => {
                self.refuse(rules, format!("rule compile error: {err}"));
                return Ok(());
            }
        };
        let optional = rule.optional_old_self;
        // Without an old value there is no transition to check.
        let old = place.old.filter(|old| !old.is_null());
        if rule.reads_old_self() && old.is_none() && !optional {
            return Ok(());
        }
        let inputs = inputs(rules, new, old, optional);
        let name = rule.name();
        match program.evaluate(&inputs, &mut self.budget) {
            Ok(CelValue::Bool(true)) => return Ok(()),
            Ok(_) => {}
            Err(err @ Fault::OutOfBudget) => {
                self.refuse(rules, err.to_string());
                return Err(Stop);
            }
            Err(err @ Fault::CostLimit) => {
                let why = "no further validation rules will be run due to call cost exceeds limit";
                self.refuse(rules, format!("'{err}': {why} for rule: {name}"));
                return Err(Stop);
            }
            Err(err @ Fault::NoSuchOverload) => {
                let why = "call arguments did not match a supported operator, function or macro \
                           signature";
                self.refuse(rules, format!("'{err}': {why} for rule: {name}"));
                return Ok(());
            }
            Err(err) => {
                self.refuse(rules, format!("{err} evaluating rule: {name}"));
                return Ok(());
            }
        }
        let is_ratcheted = !rule.reads_old_self() && (place.is_unchanged)();
        if is_ratcheted && self.outcome.warnings.len() >= MAX_REPORTED {
            return Ok(());
        }
        let detail = match &rule.message_program {
            Some(Ok(message)) => self.message(message, &inputs),
            _ => None,
        };
        let detail = detail.unwrap_or_else(|| match &*rule.message {
            "" => format!("failed rule: {name}"),
            message => message.to_owned(),
        });
        let error = self.broken(rules, rule, detail);
        if is_ratcheted {
            self.outcome.warnings.push(error);
        } else {
            self.outcome.errors.push(error);
        }
        Ok(())
    }

    /// The result of a `messageExpression`; `None` if it is no usable message.
    fn message<'a>(&mut self, program: &'a Program, inputs: &[CelValue<'a>]) -> Option<String> {
        let value = program.evaluate(inputs, &mut self.budget).ok()?;
        let text = value.as_str()?.trim();
        let usable = !text.is_empty() && text.len() <= MAX_MESSAGE && !text.contains('\n');
        usable.then(|| text.to_owned())
    }

    fn broken(&self, rules: &Rules, rule: &Rule, detail: String) -> FieldError {
        let below = rule.field_path.as_deref().unwrap_or_default();
        let field = format!("{}{below}", self.path);
        let field = field.trim_start_matches('.').to_owned();
        let shown = json!(rules.type_name);
        let (reason, value) = match &*rule.reason {
            "FieldValueForbidden" => (FieldReason::Forbidden, Value::Null),
            "FieldValueRequired" => (FieldReason::Required, Value::Null),
            "FieldValueDuplicate" => (FieldReason::Duplicate, shown),
            _ => (FieldReason::Invalid, shown),
        };
        // Upstream's error for a duplicate has no message.
        let detail = if reason == FieldReason::Duplicate { String::new() } else { detail };
        FieldError { field, reason, value, detail }
    }
}

fn inputs<'a>(
    rules: &'a Rules,
    new: &'a Value,
    old: Option<&'a Value>,
    optional: bool,
) -> [CelValue<'a>; 2] {
    let old = old.map(|old| CelValue::json(old, &rules.decl));
    let old = match (old, optional) {
        (Some(old), true) => CelValue::some(old),
        (None, true) => CelValue::Optional(None),
        (old, false) => old.unwrap_or(CelValue::Null),
    };
    [CelValue::json(new, &rules.decl), old]
}

/// Steps of a pass over the items or fields of a value.
fn breadth(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.len(),
        Value::Object(map) => map.keys().map(|name| 1 + name.len() / 256).sum(),
        _ => 0,
    }
}
