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
use schema::Schema;

pub use check::Outcome;
pub use definition::check_schema;

/// The compiled rules of a schema and of everything below it.
#[derive(Debug)]
pub struct Rules {
    decl: Arc<Decl>,
    /// The type that errors show as the value, such as `object`.
    type_name: String,
    here: Vec<Rule>,
    properties: BTreeMap<Box<str>, Rules>,
    additional: Option<Box<Rules>>,
    items: Option<Box<Rules>>,
    /// Rules in the branches of `allOf`, for the same value, by the branch's index.
    all_of: Vec<(usize, Rules)>,
}

/// A rule with its programs.
#[derive(Debug)]
struct Rule {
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
    let declared = |(name, schema): (&String, Schema<'_>)| {
        Some((escape(name)?, decl::declare(schema, schema.is_embedded())?.ty()))
    };
    Schema(schema).properties().filter_map(declared).collect()
}

/// Types of the fields that expressions cannot name, by the schema's address. All branches of
/// an `allOf` share them.
type Unnamed = HashMap<*const Value, Option<Arc<Decl>>>;

/// Variables by their index.
const OLD_SELF: usize = 1;

impl Rules {
    /// Compiles the rules of a version's schema; `None` if it has none.
    pub fn new(schema: &Value) -> Option<Rules> {
        let schema = Schema(schema);
        if !schema.has_rules() {
            return None;
        }
        Rules::of(schema, schema, &decl::declare(schema, true)?, &mut Unnamed::new())
    }

    /// Fields by which items are found in the old list; without any they are not.
    fn keys(&self) -> &[String] {
        match &self.decl.kind {
            DeclKind::List(ListDecl { order: ListOrder::Map(keys), .. }) => keys,
            _ => &[],
        }
    }

    /// Compiles the rules of `schema`. In a branch of `allOf`, `node` is the schema outside of
    /// it, which declares the type.
    fn of(
        schema: Schema<'_>,
        node: Schema<'_>,
        decl: &Arc<Decl>,
        unnamed: &mut Unnamed,
    ) -> Option<Rules> {
        let rules = schema.list("x-kubernetes-validations").iter();
        let here: Vec<Rule> = rules.map(|rule| Rule::new(Schema(rule), node, decl)).collect();
        let properties: BTreeMap<Box<str>, Rules> = schema
            .properties()
            .filter(|(_, schema)| schema.has_rules())
            .filter_map(|(name, schema)| {
                let node = node.property(name)?;
                // A field whose name cannot be written has a type nevertheless.
                let declared = skiff_cel::escape(name)
                    .and_then(|name| decl.field(&name).map(|field| Arc::clone(&field.decl)));
                let declare = || decl::declare(node, node.is_embedded());
                let address = std::ptr::from_ref(node.0);
                let declared =
                    declared.or_else(|| unnamed.entry(address).or_insert_with(declare).clone())?;
                Some((name.as_str().into(), Rules::of(schema, node, &declared, unnamed)?))
            })
            .collect();
        let mut below = |name: &str| {
            let schema = schema.inner(name)?;
            let node = node.inner(name)?;
            let decl = decl.element().filter(|_| schema.has_rules())?;
            Rules::of(schema, node, decl, unnamed).map(Box::new)
        };
        let additional = below("additionalProperties");
        let items = below("items");
        let branches = schema.list("allOf").iter().map(Schema).enumerate();
        let all_of: Vec<(usize, Rules)> = branches
            .filter_map(|(index, branch)| Some((index, Rules::of(branch, node, decl, unnamed)?)))
            .collect();
        if here.is_empty()
            && properties.is_empty()
            && additional.is_none()
            && items.is_none()
            && all_of.is_empty()
        {
            return None;
        }
        Some(Rules {
            decl: Arc::clone(decl),
            type_name: node.text("type").to_owned(),
            here,
            properties,
            additional,
            items,
            all_of,
        })
    }
}

impl Rule {
    fn new(rule: Schema<'_>, node: Schema<'_>, decl: &Arc<Decl>) -> Rule {
        let optional_old_self = rule.flag("optionalOldSelf");
        let env = env(decl, optional_old_self);
        let message = rule.text("messageExpression");
        let message_program = (!message.trim().is_empty())
            .then(|| expressions::compile(&env, message, &[Type::Text]));
        let program = match env.compile(rule.text("rule")) {
            Err(err) => Err(format!("compilation failed: {err}")),
            Ok(program) if matches!(program.ty(), Type::Bool) => Ok(program),
            Ok(_) => Err("cel expression must evaluate to a bool".to_owned()),
        };
        Rule {
            source: rule.text("rule").trim().to_owned(),
            program,
            message: rule.text("message").trim().to_owned(),
            message_program,
            reason: rule.text("reason").to_owned(),
            field_path: field_path::normalize(rule.text("fieldPath").trim(), node),
            optional_old_self,
        }
    }

    /// The name of the rule in errors: its message, or the rule itself.
    fn name(&self) -> &str {
        if self.message.is_empty() { &self.source } else { &self.message }
    }

    fn reads_old_self(&self) -> bool {
        self.program.as_ref().is_ok_and(|program| program.reads(OLD_SELF))
    }
}

/// The variables `self` and `oldSelf`.
fn env(decl: &Arc<Decl>, optional_old_self: bool) -> Env {
    let old = if optional_old_self { Type::optional(decl.ty()) } else { decl.ty() };
    expressions::env()
        .with_variable("self", decl.ty())
        .with_variable("oldSelf", old)
        .with_sizes_of(decl)
}

#[cfg(test)]
mod tests;
