//! Compiles and evaluates the CEL validation rules of custom resources
//! (`x-kubernetes-validations`).
//!
//! The rules of a schema are compiled once, into a tree. The tree contains only those parts of the
//! schema that have rules in or below them. An object is checked from its root down, and all of its
//! rules share one cost budget.
//!
//! In a rule, `self` is the new value, and `oldSelf` is the value at the same path in the stored
//! object. An item of a list has an old value only if the list has key fields. If a value violates
//! a rule but is unchanged, the result is a warning instead of an error. Kubernetes calls this
//! *ratcheting*.

mod check;
mod decl;
mod definition;
mod field_path;
mod schema;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use serde_json::Value;
use skiff_cel::{Decl, DeclKind, Env, ListDecl, ListOrder, Program, Type, escape};

use crate::expressions::{self, ExpressionError};
use schema::RawSchema;

pub use check::Outcome;
pub use definition::check_schema;

/// The compiled rules of a schema and of everything below it.
#[derive(Debug)]
pub struct Rules {
    decl: Arc<Decl>,
    /// The schema's `type`, such as `object`. If a rule cannot be evaluated, the error message shows
    /// this name instead of the value.
    type_name: String,
    local_rules: Vec<CompiledRule>,
    properties: BTreeMap<Box<str>, Rules>,
    additional: Option<Box<Rules>>,
    items: Option<Box<Rules>>,
    /// The CEL rules of each schema in `allOf`, together with that schema's index in the `allOf`
    /// list. These rules check the current value itself, not one of its fields or items.
    all_of: Vec<(usize, Rules)>,
}

/// One validation rule, with its compiled CEL expressions.
#[derive(Debug)]
struct CompiledRule {
    source: String,
    program: Result<Program, ExpressionError>,
    /// The rule's fixed error message. It is empty if the rule has no `message`.
    message: String,
    message_program: Option<Result<Program, ExpressionError>>,
    reason: String,
    /// Errors are reported for the field at this path. The path is relative to the value that the
    /// rule checks. It is `None` if the rule's `fieldPath` is invalid.
    field_path: Option<String>,
    optional_old_self: bool,
}

/// Returns the name and CEL type of each field of a schema, for the expressions of admission
/// policies. Fields without a type are left out.
pub(crate) fn field_types(schema: &Value) -> Vec<(String, Type)> {
    let name_and_type = |(name, schema): (&String, RawSchema<'_>)| {
        Some((
            escape(name)?,
            decl::cel_type_from_schema(schema, schema.is_embedded_resource())?.ty(),
        ))
    };
    RawSchema(schema).properties().filter_map(name_and_type).collect()
}

/// A cache for the CEL types of fields whose names are not valid in CEL. Such a field is missing
/// from the CEL type of its object, so its type must be built separately.
///
/// The cache's key is a pointer to the field's schema. All schemas in an `allOf` share this cache.
type UnnameableFieldTypes = HashMap<*const Value, Option<Arc<Decl>>>;

/// The index of `oldSelf` among the variables of a rule. `self` has index 0.
const OLD_SELF_INDEX: usize = 1;

impl Rules {
    /// Compiles the rules in the schema of one CRD version. Returns `None` if there are no rules.
    pub fn new(schema: &Value) -> Option<Rules> {
        let schema = RawSchema(schema);
        if !schema.has_rules() {
            return None;
        }
        Rules::compile_schema(
            schema,
            schema,
            &decl::cel_type_from_schema(schema, true)?,
            &mut UnnameableFieldTypes::new(),
        )
    }

    /// Returns the key fields for matching a list item with its old value. If there are no key
    /// fields, the items have no old values.
    fn list_map_keys(&self) -> &[String] {
        match &self.decl.kind {
            DeclKind::List(ListDecl { order: ListOrder::Map(keys), .. }) => keys,
            _ => &[],
        }
    }

    /// Compiles the CEL rules in and below `schema`. Returns `None` if there are no rules.
    ///
    /// `typed_schema` gives the type of the value that the rules check. Usually it is `schema`
    /// itself. But a schema inside `allOf` cannot declare a type. `typed_schema` is then the schema
    /// for the same value outside `allOf`.
    fn compile_schema(
        schema: RawSchema<'_>,
        typed_schema: RawSchema<'_>,
        decl: &Arc<Decl>,
        type_cache: &mut UnnameableFieldTypes,
    ) -> Option<Rules> {
        let rules = schema.array_value_of_keyword("x-kubernetes-validations").iter();
        let local_rules: Vec<CompiledRule> =
            rules.map(|rule| CompiledRule::new(RawSchema(rule), typed_schema, decl)).collect();
        let properties: BTreeMap<Box<str>, Rules> = schema
            .properties()
            .filter(|(_, schema)| schema.has_rules())
            .filter_map(|(name, schema)| {
                let typed_schema = typed_schema.property(name)?;
                // Look up the field's CEL type, which is needed to compile the field's validation
                // rules. The CEL type of the enclosing object omits fields whose names are not
                // valid in CEL. For such a field, build the type from the field's schema.
                let declared = skiff_cel::escape(name)
                    .and_then(|name| decl.field(&name).map(|field| Arc::clone(&field.decl)));
                let declare = || {
                    decl::cel_type_from_schema(typed_schema, typed_schema.is_embedded_resource())
                };
                let address = std::ptr::from_ref(typed_schema.0);
                let declared = declared
                    .or_else(|| type_cache.entry(address).or_insert_with(declare).clone())?;
                let rules = Rules::compile_schema(schema, typed_schema, &declared, type_cache)?;
                Some((name.as_str().into(), rules))
            })
            .collect();
        let mut compile_child = |name: &str| {
            let schema = schema.child_schema(name)?;
            let typed_schema = typed_schema.child_schema(name)?;
            let decl = decl.element().filter(|_| schema.has_rules())?;
            Rules::compile_schema(schema, typed_schema, decl, type_cache).map(Box::new)
        };
        let additional = compile_child("additionalProperties");
        let items = compile_child("items");
        let branches = schema.array_value_of_keyword("allOf").iter().map(RawSchema).enumerate();
        let all_of: Vec<(usize, Rules)> = branches
            .filter_map(|(index, branch)| {
                Some((index, Rules::compile_schema(branch, typed_schema, decl, type_cache)?))
            })
            .collect();
        if local_rules.is_empty()
            && properties.is_empty()
            && additional.is_none()
            && items.is_none()
            && all_of.is_empty()
        {
            return None;
        }
        Some(Rules {
            decl: Arc::clone(decl),
            type_name: typed_schema.string_keyword("type").to_owned(),
            local_rules,
            properties,
            additional,
            items,
            all_of,
        })
    }
}

impl CompiledRule {
    fn new(rule: RawSchema<'_>, typed_schema: RawSchema<'_>, decl: &Arc<Decl>) -> CompiledRule {
        let optional_old_self = rule.bool_keyword("optionalOldSelf");
        let env = rule_environment(decl, optional_old_self);
        let message = rule.string_keyword("messageExpression");
        let message_program = (!message.trim().is_empty())
            .then(|| expressions::compile(&env, message, &[Type::Text]));
        let program = match env.compile(rule.string_keyword("rule")) {
            Err(err) => Err(ExpressionError::Compile(err)),
            Ok(program) if matches!(program.ty(), Type::Bool) => Ok(program),
            Ok(_) => Err(ExpressionError::RuleNotBool),
        };
        CompiledRule {
            source: rule.string_keyword("rule").trim().to_owned(),
            program,
            message: rule.string_keyword("message").trim().to_owned(),
            message_program,
            reason: rule.string_keyword("reason").to_owned(),
            field_path: field_path::to_error_path(
                rule.string_keyword("fieldPath").trim(),
                typed_schema,
            ),
            optional_old_self,
        }
    }

    /// Returns the text that identifies the rule in errors: its message if it has one, and
    /// otherwise its expression.
    fn name_in_errors(&self) -> &str {
        if self.message.is_empty() { &self.source } else { &self.message }
    }

    fn uses_value_before_update(&self) -> bool {
        self.program.as_ref().is_ok_and(|program| program.reads(OLD_SELF_INDEX))
    }
}

/// Returns the CEL environment for a rule, which declares the variables `self` and `oldSelf`.
fn rule_environment(decl: &Arc<Decl>, optional_old_self: bool) -> Env {
    let old_self_type = if optional_old_self { Type::optional(decl.ty()) } else { decl.ty() };
    expressions::env()
        .with_variable("self", decl.ty())
        .with_variable("oldSelf", old_self_type)
        .with_sizes_of(decl)
}

#[cfg(test)]
mod tests;
