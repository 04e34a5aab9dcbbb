//! CEL rules of custom resources (`x-kubernetes-validations`).
//!
//! The rules of a schema are compiled once, into a tree that has only the parts of the
//! schema with rules below them. An object is checked from its root down; all its rules
//! share one budget.
//!
//! `oldSelf` is the value at the same place of the stored object. Items of a list have
//! the same place only if the list has keys. A rule that a value has broken before is a
//! warning as long as the value does not change (ratcheting).

mod check;
mod decl;
mod definition;
mod field_path;
mod schema;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use serde_json::Value;
use skiff_cel::{Decl, DeclKind, Env, ListDecl, ListOrder, Program, Type, escape};

use crate::expressions;
use schema::RawSchema;

pub use check::Outcome;
pub use definition::check_schema;

/// The compiled rules of a schema and of everything below it.
#[derive(Debug)]
pub struct Rules {
    decl: Arc<Decl>,
    /// The type that errors show as the value, such as `object`.
    type_name: String,
    local_rules: Vec<CompiledRule>,
    properties: BTreeMap<Box<str>, Rules>,
    additional: Option<Box<Rules>>,
    items: Option<Box<Rules>>,
    /// Rules in the branches of `allOf`, for the same value, by the branch's index.
    all_of: Vec<(usize, Rules)>,
}

/// A rule with its programs.
#[derive(Debug)]
struct CompiledRule {
    source: String,
    program: Result<Program, String>,
    /// The message; may be empty.
    message: String,
    message_program: Option<Result<Program, String>>,
    reason: String,
    /// Path of the field that errors name, below the rule's value; `None` if it is invalid.
    field_path: Option<String>,
    optional_old_self: bool,
}

/// The types of an object's fields, for the expressions of admission policies. Fields
/// without a type are missing.
pub fn field_types(schema: &Value) -> Vec<(String, Type)> {
    let name_and_type = |(name, schema): (&String, RawSchema<'_>)| {
        Some((escape(name)?, decl::declare_type(schema, schema.is_embedded())?.ty()))
    };
    RawSchema(schema).properties().filter_map(name_and_type).collect()
}

/// Types of the fields that expressions cannot name, by the schema's address. All branches of
/// an `allOf` share them.
type UnnameableFieldTypes = HashMap<*const Value, Option<Arc<Decl>>>;

/// Variables by their index.
const OLD_SELF_INDEX: usize = 1;

impl Rules {
    /// Compiles the rules of a version's schema; `None` if it has none.
    pub fn new(schema: &Value) -> Option<Rules> {
        let schema = RawSchema(schema);
        if !schema.has_rules() {
            return None;
        }
        Rules::compile_schema(
            schema,
            schema,
            &decl::declare_type(schema, true)?,
            &mut UnnameableFieldTypes::new(),
        )
    }

    /// Fields by which items are found in the old list; without any they are not.
    fn list_map_keys(&self) -> &[String] {
        match &self.decl.kind {
            DeclKind::List(ListDecl { order: ListOrder::Map(keys), .. }) => keys,
            _ => &[],
        }
    }

    /// Compiles the rules of `schema`. In a branch of `allOf`, `typed_schema` is the schema outside of
    /// it, which declares the type.
    fn compile_schema(
        schema: RawSchema<'_>,
        typed_schema: RawSchema<'_>,
        decl: &Arc<Decl>,
        type_cache: &mut UnnameableFieldTypes,
    ) -> Option<Rules> {
        let rules = schema.list_keyword("x-kubernetes-validations").iter();
        let local_rules: Vec<CompiledRule> =
            rules.map(|rule| CompiledRule::new(RawSchema(rule), typed_schema, decl)).collect();
        let properties: BTreeMap<Box<str>, Rules> = schema
            .properties()
            .filter(|(_, schema)| schema.has_rules())
            .filter_map(|(name, schema)| {
                let typed_schema = typed_schema.property(name)?;
                // A field whose name cannot be written has a type nevertheless.
                let declared = skiff_cel::escape(name)
                    .and_then(|name| decl.field(&name).map(|field| Arc::clone(&field.decl)));
                let declare = || decl::declare_type(typed_schema, typed_schema.is_embedded());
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
        let branches = schema.list_keyword("allOf").iter().map(RawSchema).enumerate();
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
            Err(err) => Err(format!("compilation failed: {err}")),
            Ok(program) if matches!(program.ty(), Type::Bool) => Ok(program),
            Ok(_) => Err("cel expression must evaluate to a bool".to_owned()),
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

    /// The name of the rule in errors: its message, or the rule itself.
    fn name_in_errors(&self) -> &str {
        if self.message.is_empty() { &self.source } else { &self.message }
    }

    fn reads_old_self(&self) -> bool {
        self.program.as_ref().is_ok_and(|program| program.reads(OLD_SELF_INDEX))
    }
}

/// The variables `self` and `oldSelf`.
fn rule_environment(decl: &Arc<Decl>, optional_old_self: bool) -> Env {
    let old_self_type = if optional_old_self { Type::optional(decl.ty()) } else { decl.ty() };
    expressions::env()
        .with_variable("self", decl.ty())
        .with_variable("oldSelf", old_self_type)
        .with_sizes_of(decl)
}

#[cfg(test)]
mod tests;
