//! Regular expressions.

use std::sync::Arc;

use super::Sig::{Bool, Int, Text};
use super::{Function, Sig, global, method};
use crate::estimate::{CHARACTER, PATTERN_CHARACTER, find, matches, scaled};
use crate::pattern::Pattern;
use crate::run::{Fault, Run};
use crate::value::{Shared, Value};

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "matches",
        overloads: &[
            method(&[Text, Text], Bool).costs(matches),
            global(&[Text, Text], Bool).costs(matches),
        ],
        body: |run, args| {
            let [text, pattern] = args else { return Err(Fault::NoSuchOverload) };
            apply(run, text, pattern, |_, pattern, text| Ok(Value::Bool(pattern.is_match(text))))
        },
    },
    Function {
        name: "find",
        overloads: &[method(&[Text, Text], Text).costs(find)],
        body: |run, args| {
            let [text, pattern] = args else { return Err(Fault::NoSuchOverload) };
            apply(run, text, pattern, |run, pattern, text| {
                let found = pattern.regex().and_then(|regex| regex.find(text));
                Value::new_text(run, found.map_or("", |found| found.as_str()))
            })
        },
    },
    Function {
        name: "findAll",
        overloads: &[
            method(&[Text, Text], Sig::List(&Text)).costs(find),
            method(&[Text, Text, Int], Sig::List(&Text)).costs(find),
        ],
        body: find_all,
    },
];

/// Calls `body` with the pattern and the text, after charging for the search.
fn apply<'a, T>(
    run: &mut Run,
    text: &Value<'a>,
    pattern: &Value<'a>,
    body: impl FnOnce(&mut Run, &Pattern, &str) -> Result<T, Fault>,
) -> Result<T, Fault> {
    let (Some(text), Some(source)) = (text.as_str(), pattern.as_str()) else {
        return Err(Fault::NoSuchOverload);
    };
    let text_cost = scaled(run.characters(text)? + 1, CHARACTER);
    let pattern_cost = scaled(run.characters(source)?, PATTERN_CHARACTER);
    run.charge(text_cost.saturating_mul(pattern_cost))?;
    let kept: Arc<Pattern>;
    let pattern = match pattern {
        Value::Pattern(pattern) => *pattern,
        _ => {
            kept = run.pattern(source)?;
            &kept
        }
    };
    run.work(pattern.setup_work())?;
    // Mostly a nanosecond a byte; at worst every state is visited for every byte.
    run.work(text.len().saturating_mul(pattern.states().clamp(4, 400) / 4))?;
    body(run, pattern, text)
}

fn find_all<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let (text, pattern, most) = match args {
        [text, pattern] => (text, pattern, usize::MAX),
        [text, pattern, Value::Int(most)] => {
            (text, pattern, usize::try_from(*most).unwrap_or(usize::MAX))
        }
        _ => return Err(Fault::NoSuchOverload),
    };
    apply(run, text, pattern, |run, pattern, text| {
        let mut items = Vec::new();
        let regex = pattern.regex();
        let found = regex.iter().flat_map(|regex| regex.find_iter(text));
        for found in found.take(most) {
            run.allocate(found.len() + 64)?;
            items.push(Value::Text(Shared::Owned(found.as_str().into())));
        }
        Value::list(run, items)
    })
}
