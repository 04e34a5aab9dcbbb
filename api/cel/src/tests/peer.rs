//! Evaluates randomly generated expressions, and compares Skiff's results with the results of the
//! crate `cel`.

use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;

use super::evaluate;

/// Returns the literals and the compound expressions of a type, as two lists that are separated by
/// `;`. The letters `I`, `B`, `T` and `L` stand for an integer, a boolean, a string and a list of
/// integers. Any other character yields `None`.
fn grammar_for_type(type_letter: char) -> Option<[&'static str; 2]> {
    Some(match type_letter {
        'I' => [
            "0;1;2;-3;7;9223372036854775807",
            "I + I;I - I * I;I / I;I % I;size(T);L.size();L[I];B ? I : I;int(string(I))",
        ],
        'B' => [
            "true;false",
            "B && B || B;!B;I < I;I == I;T <= T;L != L;I in L;T.contains(T);L.all(x, x > I)",
        ],
        'T' => ["'';'a';'ab';'b'", "T + T;string(I);B ? T : T;{'a': T, 'b': T}[T]"],
        'L' => ["[0];[1, 2];[2, 7, 1]", "L + L;[I, I];L.map(x, x + I);L.filter(x, x != I)"],
        _ => return None,
    })
}

fn random_expression(type_letter: char, depth: u32) -> BoxedStrategy<String> {
    let Some([literals, forms]) = grammar_for_type(type_letter) else {
        return Just(type_letter.to_string()).boxed();
    };
    let choices: Vec<&str> = if depth == 0 { literals } else { forms }.split(';').collect();
    let parts = move |form: &str| -> Vec<_> {
        form.chars().map(|part| random_expression(part, depth.saturating_sub(1))).collect()
    };
    select(choices).prop_flat_map(parts).prop_map(|parts| format!("({})", parts.concat())).boxed()
}

/// Evaluates an expression with the crate `cel`. Returns the result as JSON text, or `None` if the
/// evaluation fails.
fn evaluate_with_cel_crate(source: &str) -> Option<String> {
    let env = Arc::new(cel::Env::stdlib());
    let program = env.compile(source).unwrap();
    let value = program.execute(&cel::Context::with_env(env)).ok()?;
    Some(value.json().unwrap().to_string())
}

proptest! {
    #[test]
    fn results_and_failures_match_the_cel_crate(
        source in (select(&['I', 'B', 'T', 'L'][..]), 1..4u32)
            .prop_flat_map(|(type_letter, depth)| random_expression(type_letter, depth))
    ) {
        let text = source.clone();
        // The parser of the crate `cel` needs a large stack in a debug build.
        let builder = std::thread::Builder::new().stack_size(64 << 20);
        let thread = builder.spawn(move || evaluate_with_cel_crate(&text)).unwrap();
        let expected = thread.join().unwrap();
        prop_assert_eq!(evaluate(&source, &json!({})).0.ok(), expected);
    }
}
