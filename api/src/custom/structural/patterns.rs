//! Validates the regular expressions in the schema of a CRD: their syntax and their total size.

use std::collections::HashSet;

use serde_json::{Map, Value};
use skiff_cel::{Pattern, PatternError};

use super::{
    BRANCH_KEYWORDS, MAX_REPORTED, object_keyword, objects_in_list, property_schemas,
    string_keyword,
};
use crate::field::{Errors, Path};

/// Maximum total size of all regular expressions in a schema, measured in automaton states.
const MAX_STATES: usize = 500_000;

/// Maximum estimated time for compiling all regular expressions in a schema, in nanoseconds.
const MAX_COMPILE_WORK: usize = 3_000_000_000;

/// The reason why a schema must not contain a regular expression.
#[derive(Debug, thiserror::Error)]
enum RegexError {
    #[error(transparent)]
    Invalid(#[from] PatternError),
    #[error("all regular expressions of the schema together are too large")]
    TotalTooLarge,
}

/// Validates regular expressions and adds up their sizes. Each valid expression is remembered and
/// counted only once, because generated schemas repeat a few expressions many times.
#[derive(Default)]
pub(super) struct PatternValidator<'a> {
    valid: HashSet<&'a str>,
    total_states: usize,
    total_compile_work: usize,
}

impl<'a> PatternValidator<'a> {
    /// Checks the `pattern` of a schema and of all schemas that are nested in it.
    pub(super) fn check_regexes_in_schema(
        &mut self,
        schema: &'a Map<String, Value>,
        path: &Path<'_>,
        errors: &mut Errors,
    ) {
        let pattern = string_keyword(schema, "pattern");
        if !pattern.is_empty()
            && !self.valid.contains(pattern)
            && errors.len() <= MAX_REPORTED
            && let Err(why) = self.validate_regex_and_add_its_size(pattern)
        {
            let why = format!("must be a valid regular expression, but isn't: {why}");
            errors.invalid(&path.child("pattern"), pattern, why);
        }
        for name in BRANCH_KEYWORDS {
            let branches = path.child(name);
            for (index, branch) in objects_in_list(schema, name) {
                self.check_regexes_in_schema(branch, &branches.index(index), errors);
            }
        }
        for name in ["not", "items", "additionalProperties"] {
            if let Some(inner) = object_keyword(schema, name) {
                self.check_regexes_in_schema(inner, &path.child(name), errors);
            }
        }
        let fields = path.child("properties");
        for (name, schema) in property_schemas(schema) {
            self.check_regexes_in_schema(schema, &fields.key(name), errors);
        }
    }

    fn validate_regex_and_add_its_size(&mut self, pattern: &'a str) -> Result<(), RegexError> {
        let sized = Pattern::sized(pattern)?;
        self.total_states += sized.states();
        self.total_compile_work = self.total_compile_work.saturating_add(sized.setup_work());
        if self.total_states > MAX_STATES || self.total_compile_work > MAX_COMPILE_WORK {
            return Err(RegexError::TotalTooLarge);
        }
        Pattern::new(pattern)?;
        self.valid.insert(pattern);
        Ok(())
    }
}
