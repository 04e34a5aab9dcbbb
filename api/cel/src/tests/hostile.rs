//! Expressions that are made to take long or much memory.

use std::time::{Duration, Instant};

use serde_json::json;

use super::evaluate;

#[test]
fn limits_hold_before_anything_is_spent() {
    let long = "a".repeat(1 << 20);
    let numbers: Vec<u32> = (0..100_000).collect();
    let object = json!({
        "text": long, "twin": long, "few": numbers[..1_000], "numbers": numbers, "again": numbers,
        "pattern": "(a{0,900}b?){20}",
    });
    let expressions = include_str!("hostile.cel").lines().filter(|line| !line.starts_with("//"));
    // Optimized code takes less than 100 ms. Tests run without, on busy machines.
    let limit = Duration::from_secs(10);
    for expression in expressions {
        let start = Instant::now();
        let (result, _) = evaluate(expression, &object);
        let took = start.elapsed();
        assert!(result.is_err_and(|err| err.contains("cost limit exceeded")), "{expression}");
        assert!(took < limit, "{expression} took {took:?}");
    }
}

#[test]
fn patterns_are_read_in_linear_time() {
    for unclosed in ["[:", "{"] {
        let source = format!("[{}", unclosed.repeat(1 << 20));
        assert!(crate::Pattern::sized(&source).is_err());
    }
    assert!(crate::Pattern::sized(&"{".repeat(1 << 20)).is_err());
}

#[test]
fn deep_expressions_are_refused_or_fit_the_stack() {
    let deep = [
        ["(".repeat(100_000), ")".repeat(100_000)].concat(),
        "!-".repeat(50_000),
        ["[".repeat(50_000), "]".repeat(50_000)].concat(),
        ["1", &" + 1".repeat(30_000)].concat(),
        ["object", &".a".repeat(40_000)].concat(),
        ["1 == 1", &" ? 1 == 1 : 1 == 1".repeat(5_000)].concat(),
        ["x", &"{a:x".repeat(20_000)].concat(),
        "a".repeat(100_001),
    ];
    for source in deep {
        let err = evaluate(&source, &json!({})).0.unwrap_err();
        assert!(err.contains("limit"), "{}: {err}", &source[..10]);
    }
    // As deep as allowed, and as wide.
    let (result, _) = evaluate(&["1", &" + 1".repeat(98), " == 99"].concat(), &json!({}));
    assert_eq!(result.as_deref(), Ok("true"));
    let (result, _) = evaluate(&["true", &" && true".repeat(10_000)].concat(), &json!({}));
    assert_eq!(result.as_deref(), Ok("true"));
}
