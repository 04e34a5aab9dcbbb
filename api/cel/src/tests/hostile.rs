//! Tests of hostile expressions, which are designed to use much time or memory.

use serde_json::json;
use skiff_test_needs::bounded;

use super::{evaluate, new_decl};
use crate::{Budget, DeclKind, Env, Fault, ListDecl, ListOrder, OBJECT_LIMIT, Value};

#[test]
fn limits_hold_before_anything_is_spent() {
    let long = "a".repeat(1 << 20);
    let numbers: Vec<u32> = (0..100_000).collect();
    let object = json!({
        "text": long, "twin": long, "few": numbers[..1_000], "numbers": numbers, "again": numbers,
        "pattern": "(a{0,900}b?){20}",
    });
    let expressions = include_str!("hostile.cel").lines().filter(|line| !line.starts_with("//"));
    for expression in expressions {
        let (result, _) = bounded(expression, || evaluate(expression, &object));
        assert!(result.is_err_and(|err| err.contains("cost limit exceeded")), "{expression}");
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
    // An expression at the depth limit must work, and so must an expression with very many terms.
    let (result, _) = evaluate(&["1", &" + 1".repeat(98), " == 99"].concat(), &json!({}));
    assert_eq!(result.as_deref(), Ok("true"));
    let (result, _) = evaluate(&["true", &" && true".repeat(10_000)].concat(), &json!({}));
    assert_eq!(result.as_deref(), Ok("true"));
}

#[test]
fn sorting_needs_one_type_and_puts_nan_last() {
    let numbers = (0..200).map(|n| n * 75 % 101);
    let mixed = numbers.map(|n| if n % 7 < 3 { json!(f64::from(n) + 0.5) } else { json!(n) });
    let object = mixed.collect();
    let cases = [
        ("object.sort()", Err("list elements must have the same type")),
        ("object.sortBy(x, x)", Err("list elements must have the same type")),
        ("object.sortBy(x, [x])", Err("list elements must be comparable")),
        ("object.map(x, type(x) == int ? double('NaN') : x).sort()[0]", Ok("0.5")),
    ];
    for (source, expected) in cases {
        let (result, _) = evaluate(source, &object);
        assert_eq!(result.as_deref().map_err(String::as_str), expected, "{source}");
    }
}

#[test]
fn shared_values_and_types_are_not_expanded() {
    let doubled = ["[dyn(1e300)]", &".map(a, dyn([a, a]))".repeat(60)].concat();
    let typed = ["[1]", &".map(a, {a: a})".repeat(60)].concat();
    let cases = [
        (doubled.clone(), "cost limit"),
        (format!("{doubled} == {doubled}"), "cost limit"),
        (format!("'%s'.format([{doubled}])"), "cost limit"),
        (format!("{doubled}.flatten(99)"), "cost limit"),
        (format!("object[{doubled}]"), "no such key: list"),
        (format!("{typed} == {typed}"), "unsupported key type"),
        (format!("{typed} + 1"), "overload"),
    ];
    for (source, expected) in cases {
        let err = evaluate(&source, &json!({})).0.unwrap_err();
        assert!(err.contains(expected), "{err}");
    }
}

#[test]
fn macros_cannot_nest_a_value_without_end() {
    for (open, close) in
        [("[", "]"), ("{'k': ", "}"), ("optional.of(", ")"), ("JSONPatch{value: ", "}")]
    {
        let wrap = format!(".map(a, {}a{})", open.repeat(18), close.repeat(18));
        let nested = |times| ["[1]", &wrap.repeat(times)].concat();
        let deepest = nested(11);
        assert!(
            evaluate(&format!("{deepest} == {deepest} ? {deepest}[0] : dyn(1 / 0)"), &json!({}))
                .0
                .is_ok()
        );
        assert!(evaluate(&nested(60), &json!({})).0.unwrap_err().contains("200 nested levels"));
    }
}

#[test]
fn decoded_bytes_count_as_memory() {
    let list = ListDecl { items: new_decl(DeclKind::Bytes, 0, 2), order: ListOrder::Atomic };
    let root = new_decl(DeclKind::List(list), 0, 2);
    let object = json!(["A".repeat(1 << 20)]);
    let env = Env::new().with_variable("self", root.ty());
    for copy in ["self[0]", "self.first()", "self + self", "self.map(b, b)"] {
        let program = env.compile(&format!("lists.range(100).map(n, {copy})")).unwrap();
        let result =
            program.evaluate(&[Value::json(&object, &root)], &mut Budget::new(OBJECT_LIMIT));
        assert_eq!(result.err(), Some(Fault::CostLimit), "{copy}");
    }
}

#[test]
fn decoding_counts_as_work() {
    let list = ListDecl { items: new_decl(DeclKind::Duration, 0, 2), order: ListOrder::Atomic };
    let root = new_decl(DeclKind::List(list), 0, 2);
    let object = json!(["?".repeat(1 << 20)]);
    let env = Env::new().with_variable("self", root.ty());
    for (times, fault) in [(200, Some(Fault::CostLimit)), (2, None)] {
        let source = format!("lists.range({times}).all(n, self.all(d, true))");
        let program = env.compile(&source).unwrap();
        let result =
            program.evaluate(&[Value::json(&object, &root)], &mut Budget::new(OBJECT_LIMIT));
        assert_eq!(result.err(), fault, "{source}");
    }
}
