//! Tests of expressions that fail to compile or to evaluate.

use proptest::prelude::*;
use serde_json::json;

use super::{decl_from_sample, evaluate};
use crate::Env;

#[test]
fn compile_errors_point_at_their_place() {
    let root = decl_from_sample(&json!({"name": "x", "count": 1, "list": [1], "obj": {"a": 1}}));
    let env = Env::new().with_variable("self", root.ty()).with_sizes_of(&root);
    let cases = [
        (
            "self.nmae == 'x'",
            "ERROR: <input>:1:5: undefined field 'nmae'\n | self.nmae == 'x'\n | ....^",
        ),
        (
            "foo",
            "ERROR: <input>:1:1: undeclared reference to 'foo' (in container '')\n | foo\n | ^",
        ),
        (
            "self.count == 'x'",
            "1:12: found no matching overload for '_==_' applied to '(int, string)'",
        ),
        ("self.name + 1", "'_+_' applied to '(string, int)'"),
        ("self.name.startsWith(1)", "'startsWith' applied to 'string.(int)'"),
        ("self.name.nope()", "undeclared reference to 'nope'"),
        ("self.count && true", "'_&&_' applied to '(int, bool)'"),
        ("self.count == null", "'_==_' applied to '(int, null)'"),
        ("self.name.all(x, true)", "cannot be range of a comprehension"),
        ("self.list.all(x, x)", "expected type 'bool' but found 'int'"),
        ("has(self)", "invalid argument to has() macro"),
        ("has(self.nope)", "undefined field 'nope'"),
        ("[1, 'a']", "expected type 'int' but found 'string'"),
        ("self.name.matches('(')", "invalid matches argument"),
        ("duration('1 day') > duration('1h')", "invalid duration argument"),
        ("timestamp('today') == timestamp('2000-01-01T00:00:00Z')", "invalid timestamp argument"),
        ("self.", "Syntax error: mismatched input '<EOF>' expecting IDENTIFIER"),
        ("1 +", "Syntax error"),
        ("1 1", "Syntax error"),
        ("'abc", "Syntax error"),
        ("namespace == 1", "reserved identifier: namespace"),
        ("99999999999999999999", "invalid int literal"),
        ("Object{}", "undeclared reference to 'Object'"),
        ("1 == 1 &&\n  self.nope", "2:7: undefined field 'nope'\n |   self.nope\n | ......^"),
    ];
    for (source, expected) in cases {
        let err = env.compile(source).unwrap_err().to_string();
        assert!(err.contains(expected), "{source}:\n{err}");
    }
    env.compile("self.obj == null || self.count == dyn('x')").unwrap();
    env.compile("optional.of(1) == null").unwrap();
}

#[test]
fn evaluation_errors_are_worded_as_in_kubernetes() {
    let cases = [
        ("object.nope == 1", "no such key: nope"),
        ("object['nope'] == 1", "no such key: nope"),
        ("object.list[5] == 1", "index out of bounds: 5"),
        ("object.name > 1", "no such overload"),
        ("object.name.x == 1", "no such key: x"),
        ("1 / 0 == 1", "division by zero"),
        ("1 % 0 == 1", "modulus by zero"),
        ("9223372036854775807 + 1 > 0", "integer overflow"),
        ("0u - 1u == 0u", "unsigned integer overflow"),
        ("[1].filter(x, false).max() == 1", "max called on empty list"),
        ("{'a': 1, 'a': 2} == {}", "Failed with repeated key"),
        ("object.list.all(x, object.nope)", "no such key: nope"),
    ];
    let object = json!({"name": "x", "list": [1]});
    for (source, expected) in cases {
        assert_eq!(evaluate(source, &object).0.unwrap_err(), expected, "{source}");
    }
}

proptest! {
    #[test]
    fn nothing_panics(source in "[-a-z0-9.?:!&|+*/%<>=()\\[\\]{}'\"\\\\, é]{0,60}") {
        let _ = evaluate(&source, &json!({"a": [1, "b", null]}));
    }

    #[test]
    fn words_do_not_panic(words in prop::collection::vec(prop::sample::select(vec![
        "object", ".", "a", "(", ")", "[", "]", "{", "}", ",", ":", "?", "1", "'x'", "x", "+", "-",
        "==", "<", "&&", "||", "!", "in", ".all(x,", ".map(x,", ".size()", "has(", "null", "-1",
        ".substring(", ".charAt(", ".slice(", ".format([", "optional.of(", ".?a", "Object", "1.5",
    ]), 0..14)) {
        let _ = evaluate(&words.concat(), &json!({"a": [1, "b", null]}));
    }
}
