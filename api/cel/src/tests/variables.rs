//! Tests that the limits also apply to chains of variables that read each other.

use crate::{Budget, CALL_LIMIT, Env, OBJECT_LIMIT, Scope, Type};

/// Evaluates a chain of variables with a budget of `cost`. The first variable is the expression
/// `first`. Each of the `count` further variables is the expression `next`, in which `$` stands for
/// the previous variable. Returns the result of the last variable, and the remaining budget.
fn evaluate_variable_chain(first: &str, next: &str, count: usize, cost: u64) -> (String, Budget) {
    let env = Env::new().with_variable("variables", Type::Dyn);
    let sources = (0..count).map(|before| next.replace('$', &format!("variables.v{before}")));
    let variables: Vec<_> = (0..)
        .zip([first.to_owned()].into_iter().chain(sources))
        .map(|(index, source)| (format!("v{index}"), Ok(env.compile(&source).unwrap())))
        .collect();
    let last = env.compile(&format!("variables.v{count}")).unwrap();
    let scope = Scope::new(Vec::new(), &variables, Budget::new(cost));
    let result = scope.evaluate(&last).and_then(|value| value.to_json());
    (result.map_or_else(|fault| fault.to_string(), |json| json.to_string()), scope.budget())
}

#[test]
fn chains_of_any_length_fit_the_stack() {
    let brackets =
        |count| ["[".repeat(count), "$".into(), "]".repeat(count), "[0]".repeat(count)].concat();
    let cases = [
        ("0", "$ + 1", 5_000, "5000"),
        ("1", "$ * $", 150, "1"),
        ("true", &brackets(20), 150, "true"),
        ("true", &brackets(45), 60, "true"),
        ("true", "[1].exists(x, $ || false)", 150, "true"),
        ("1 / 0", "$", 150, "division by zero"),
        ("1 / 0", "$ || true", 150, "true"),
        ("1", "[$]", 5_000, "a value exceeds the limit of 200 nested levels"),
        ("1", "[$, $]", 150, "cost limit exceeded"),
        ("variables.v0", "", 0, "depends on itself"),
        ("variables.v150", "$", 150, "depends on itself"),
    ];
    for (first, next, count, expected) in cases {
        let (result, _) = evaluate_variable_chain(first, next, count, OBJECT_LIMIT);
        assert!(result.ends_with(expected), "{first}, {next}: {result}");
    }
}

#[test]
fn a_chain_costs_the_sum_of_its_variables() {
    let (_, budget) = evaluate_variable_chain("0", "$ + 1", 1_000, OBJECT_LIMIT);
    assert_eq!(OBJECT_LIMIT - budget.left(), 3 * 1_000 + 2);
}

#[test]
fn variables_share_memory_and_work() {
    // Both chains are almost free in the cost model of Kubernetes, so only the limits on memory and
    // work can stop them.
    let copies = evaluate_variable_chain("lists.range(100000)", "$ + [1]", 20, OBJECT_LIMIT);
    let reads = evaluate_variable_chain(
        &format!("'{}'", "a".repeat(90_000)),
        "lists.range(1000).all(n, size($) > 0) ? $ : ''",
        20,
        CALL_LIMIT,
    );
    for (result, budget) in [copies, reads] {
        assert!(result.contains("running out of cost budget") && budget.left() > 0);
    }
}
