//! CEL's functions that search with regular expressions: `matches`, `find` and `findAll`.

use std::sync::Arc;

use regex::Regex;

use super::Sig::{Bool, Int, Text};
use super::{Function, Sig, global, method};
use crate::estimate::{
    CHARACTER_COST, PATTERN_CHARACTER_COST, estimate_find, estimate_regex_match_cost,
    scale_rounding_up,
};
use crate::pattern::Pattern;
use crate::run::{Fault, Run};
use crate::value::{Shared, Value};

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "matches",
        overloads: &[
            method(&[Text, Text], Bool).costs(estimate_regex_match_cost),
            global(&[Text, Text], Bool).costs(estimate_regex_match_cost),
        ],
        body: |run, args| {
            let [text, pattern] = args else { return Err(Fault::NoSuchOverload) };
            search_regex_within_limits(run, text, pattern, |_, pattern, text| {
                Ok(Value::Bool(pattern.is_match(text)))
            })
        },
    },
    Function {
        name: "find",
        overloads: &[method(&[Text, Text], Text).costs(estimate_find)],
        body: |run, args| {
            let [text, pattern] = args else { return Err(Fault::NoSuchOverload) };
            search_regex_within_limits(run, text, pattern, |run, pattern, text| {
                let found = pattern.find(text);
                Value::new_text(run, found.map_or("", |found| found.as_str()))
            })
        },
    },
    Function {
        name: "findAll",
        overloads: &[
            method(&[Text, Text], Sig::List(&Text)).costs(estimate_find),
            method(&[Text, Text, Int], Sig::List(&Text)).costs(estimate_find),
        ],
        body: find_all,
    },
];

/// Adds the cost of searching `text` with `pattern` to the total cost of the running CEL
/// expression. If no limit is exceeded, it then calls `search` with the compiled regular expression
/// and the text.
fn search_regex_within_limits<'a, T>(
    run: &mut Run,
    text: &Value<'a>,
    pattern: &Value<'a>,
    search: impl FnOnce(&mut Run, &Regex, &str) -> Result<T, Fault>,
) -> Result<T, Fault> {
    let Some(text) = text.as_str() else { return Err(Fault::NoSuchOverload) };
    let Some(source) = pattern.as_str() else { return Err(Fault::NoSuchOverload) };
    let text_cost = scale_rounding_up(run.characters(text)? + 1, CHARACTER_COST);
    let pattern_cost = scale_rounding_up(run.characters(source)?, PATTERN_CHARACTER_COST);
    run.charge(text_cost.saturating_mul(pattern_cost))?;
    let dynamic_pattern: Arc<Pattern>;
    let pattern = match pattern {
        Value::Pattern(pattern) => *pattern,
        _ => {
            dynamic_pattern = run.compile_dynamic_pattern(source)?;
            &dynamic_pattern
        }
    };
    run.record_regex_compile_time(pattern)?;
    // Estimate the CPU time of the regex search, in order to check it against the time limit. A
    // search usually takes about one nanosecond per byte of text. In the worst case, it visits
    // every state of the regex's state machine for every byte.
    let usual_work = text.len().saturating_mul(pattern.states().clamp(4, 400) / 4);
    run.work(usual_work.max(pattern.visits(text) / 16))?;
    let too_large = || Fault::new("error parsing regexp: expression too large");
    let regex = pattern.get_or_compile_regex().ok_or_else(too_large)?;
    search(run, &regex, text)
}

fn find_all<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let (text, pattern, max_matches) = match args {
        [text, pattern] => (text, pattern, usize::MAX),
        [text, pattern, Value::Int(max_matches)] => {
            (text, pattern, usize::try_from(*max_matches).unwrap_or(usize::MAX))
        }
        _ => return Err(Fault::NoSuchOverload),
    };
    search_regex_within_limits(run, text, pattern, |run, pattern, text| {
        let mut items = Vec::new();
        for found in pattern.find_iter(text).take(max_matches) {
            // Count the estimated time for finding this match towards the expression's CPU time
            // limit. With a pattern such as `a*b|a`, finding one match may read all the remaining
            // text. Few patterns do this, so only a fraction of that time is counted.
            run.work((text.len() - found.end()) / 64)?;
            run.allocate(found.len() + 64)?;
            items.push(Value::Text(Shared::Owned(found.as_str().into())));
        }
        Value::list(run, items)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::CALL_LIMIT;

    fn search(text: &str, pattern: &str) -> Result<(), Fault> {
        let pattern = Pattern::parse_without_compiling(pattern).unwrap();
        let args = [Value::Text(Shared::Owned(text.into())), Value::Pattern(&pattern)];
        find_all(&mut Run::new(CALL_LIMIT), &args).map(drop)
    }

    #[test]
    fn a_literal_that_does_not_compile_fails_at_its_use() {
        let fault = search("a", &r"\W{1000}".repeat(19)).unwrap_err();
        assert!(fault.to_string().contains("too large"), "{fault}");
    }

    #[test]
    fn the_first_use_of_a_literal_pays_for_compiling() {
        search("a", r"(?i)^[\s\S]*\pL.{0,253}$").unwrap();
        assert!(search("a", &r"(?i)[a\S]".repeat(1_000)).unwrap_err().is_limit());
    }

    #[test]
    fn a_large_pattern_cannot_search_a_long_text() {
        assert!(search(&"ab".repeat(150_000), "[ab]*a[ab]{1000}c").unwrap_err().is_limit());
    }

    #[test]
    fn each_match_is_charged_for_the_rest_of_the_text() {
        search(&"word ".repeat(20_000), "[a-z]+").unwrap();
        assert!(search(&("a".repeat(5_000) + &" ".repeat(1 << 20)), "a").unwrap_err().is_limit());
    }
}
