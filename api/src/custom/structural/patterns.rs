//! Regular expressions in a schema: their syntax and their total size.

use std::collections::HashSet;

use serde_json::{Map, Value};
use skiff_cel::Pattern;

use super::{BRANCHES, MAX_REPORTED, object, properties, schemas, text};
use crate::field::{Errors, Path};

/// Greatest size of all regular expressions in a schema.
const MAX_STATES: usize = 500_000;

/// Most work for compiling them, in nanoseconds.
const MAX_WORK: usize = 3_000_000_000;

/// Regular expressions that are known to be valid, and the sum of their sizes. Generated
/// schemas have few distinct ones.
#[derive(Default)]
pub(super) struct Patterns<'a> {
    valid: HashSet<&'a str>,
    states: usize,
    work: usize,
}

impl<'a> Patterns<'a> {
    /// Checks the regular expressions of a schema.
    pub(super) fn check(
        &mut self,
        schema: &'a Map<String, Value>,
        path: &Path<'_>,
        errors: &mut Errors,
    ) {
        let pattern = text(schema, "pattern");
        if !pattern.is_empty()
            && !self.valid.contains(pattern)
            && errors.len() <= MAX_REPORTED
            && let Err(why) = self.add(pattern)
        {
            let why = format!("must be a valid regular expression, but isn't: {why}");
            errors.invalid(&path.child("pattern"), pattern, why);
        }
        for name in BRANCHES {
            let branches = path.child(name);
            for (at, branch) in schemas(schema, name) {
                self.check(branch, &branches.index(at), errors);
            }
        }
        for name in ["not", "items", "additionalProperties"] {
            if let Some(inner) = object(schema, name) {
                self.check(inner, &path.child(name), errors);
            }
        }
        let fields = path.child("properties");
        for (name, schema) in properties(schema) {
            self.check(schema, &fields.key(name), errors);
        }
    }

    fn add(&mut self, pattern: &'a str) -> Result<(), String> {
        let sized = Pattern::sized(pattern)?;
        self.states += sized.states();
        self.work = self.work.saturating_add(sized.setup_work());
        if self.states > MAX_STATES || self.work > MAX_WORK {
            return Err("all expressions of the schema together are too large".to_owned());
        }
        Pattern::new(pattern)?;
        self.valid.insert(pattern);
        Ok(())
    }
}
