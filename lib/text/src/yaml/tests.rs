//! Tests reading and writing YAML. Some tests compare the results with recorded output of
//! `kubectl`.

use serde_json::json;
use skiff_test_needs::bounded;

use super::*;
use crate::yaml::tree::MAX_DUPLICATES;

#[test]
fn documents_become_json_values() {
    let text = b"a: 1\nb: [x, true, null, -2, 1.5, 18446744073709551615]\n3: z\nc: &c {d: e}\nf: *c\ng: !tag h\ni: |\n  j\n  k\n";
    let expected = json!({
        "a": 1, "b": ["x", true, null, -2, 1.5, 18_446_744_073_709_551_615_u64], "3": "z",
        "c": {"d": "e"}, "f": {"d": "e"}, "g": "h", "i": "j\nk\n",
    });
    let document = read_untrusted(text).unwrap();
    assert_eq!((document.value, document.duplicates), (expected, Vec::new()));
    assert_eq!(read_untrusted(b"").unwrap().value, Value::Null);
    let document = read_untrusted(b"a: 1\nb: {c: 1, c: 2}\na: 3\n").unwrap();
    assert_eq!(document.value, json!({"a": 3, "b": {"c": 2}}));
    let expected =
        [r#"line 2: key "c" already set in map"#, r#"line 3: key "a" already set in map"#];
    assert_eq!(document.duplicates, expected);
    let many: String = (0..2 * MAX_DUPLICATES).map(|n| format!("k{n}: 1\nk{n}: 2\n")).collect();
    assert_eq!(read_untrusted(many.as_bytes()).unwrap().duplicates.len(), MAX_DUPLICATES);
}

#[test]
fn scalars_have_their_types() {
    let cases = [
        ("-0x1f", json!(-31)),
        ("0o17", json!(15)),
        ("+1", json!(1)),
        ("1e3", json!(1000)),
        ("12e4567", json!("12e4567")),
        ("nan", json!("nan")),
        ("'1'", json!("1")),
        ("!!str 1", json!("1")),
        ("!<tag:example.com,2000:x> 1", json!("1")),
        ("!!int '1'", json!(1)),
        ("{1.0: ~}", json!({"1": null})),
        // A strict YAML 1.2 parser rejects the following texts, or reads them differently.
        ("[-f, -]", json!(["-f", "-"])),
        ("\"a\nb\"", json!("a b")),
        ("'a'#b", json!("a")),
        ("|\n a", json!("a")),
    ];
    for (text, expected) in cases {
        let read = read_untrusted(format!("a: {text}").as_bytes()).unwrap().value;
        assert_eq!(read, json!({"a": expected}), "{text}");
    }
    let saved = read_untrusted("\u{feff}a: &x 1\r\nb: &x 2\r\nc: *x\r\n".as_bytes()).unwrap();
    assert_eq!(saved.value, json!({"a": 1, "b": 2, "c": 2}));
    assert_eq!(read_untrusted(b"\xff\xfen\0o\0").unwrap().value, false);
    assert_eq!(read_untrusted(b"---\n0440\n---\n").unwrap().value, 288);
}

#[test]
fn invalid_documents_are_refused() {
    let cases: [(&[u8], &str); 10] = [
        (b"a: [", "line 2: did not find expected node content"),
        (b"a: b: c", "line 1: mapping values are not allowed in this context"),
        (b"\xff", "line 1: invalid UTF-8"),
        (b"a:\n \xc3\x28", "line 2: invalid UTF-8"),
        (b"a: 1\n\0b: 2", "line 2: control characters are not allowed"),
        (b"a: 1\n---\nb: 2\n", "line 3: expected only one document"),
        (b"? [a, b]\n: c\n", "line 1: a key must be a text, not a list, an object or null"),
        (b"a: .nan", "line 1: .nan is not a JSON number"),
        (
            b"a: !!int 1.5",
            "line 1: the value does not have the type of its tag tag:yaml.org,2002:int",
        ),
        (b"a: *missing", "line 1: unknown anchor 'missing' referenced"),
    ];
    for (text, why) in cases {
        assert_eq!(read_untrusted(text).unwrap_err().to_string(), why);
    }
}

/// Builds a "billion laughs" document, in which each level has ten aliases of the level below.
fn billion_laughs() -> String {
    let mut bomb = "a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n".to_owned();
    for level in 1..12 {
        let before = level - 1;
        let refs = vec![format!("*a{before}"); 10].join(",");
        bomb.push_str(&format!("a{level}: &a{level} [{refs}]\n"));
    }
    bomb
}

#[test]
fn size_and_time_are_limited() {
    const MEGA: usize = 1 << 20;
    let many = |what: &str| format!("\nb: [{}]\n", what.repeat(100_000));
    let deep = "nested deeper than 128";
    let large = "more than 200000 values or 3145728 bytes";
    let cases = [
        ("aliases of aliases", billion_laughs(), large),
        ("a long list", format!("a: &a [{}]", "x,".repeat(1000)) + &many("*a,"), large),
        ("a long text", format!("a: &a {}", "x".repeat(MEGA)) + &many("*a,"), large),
        ("a long number", format!("a: &a 0.{}", "1".repeat(MEGA)) + &many("*a,"), large),
        ("a long tag", format!("a: &a !{} b", "x".repeat(MEGA)) + &many("*a,"), large),
        ("a long prefix", format!("%TAG ! {}\n---", "x".repeat(1000)) + &many("!a [],"), large),
        ("prefixes", (0..100_000).map(|n| format!("%TAG !a{n}! b\n")).collect(), "%TAG"),
        ("a long handle", format!("%TAG !{}! b\n---", "x".repeat(MEGA)) + &many("!a ,"), "%TAG"),
        ("blanks", format!("a: b{}{}", " ".repeat(MEGA), "c ".repeat(MEGA)), "white space"),
        ("breaks", format!("|\n b{}{}", "\n".repeat(MEGA), " c\n".repeat(1000)), "white space"),
        ("itself", "a: &a [*a]\n".to_owned(), "contains itself"),
        (
            "aliases in depth",
            (1..200)
                .fold("- &a0 x\n".to_owned(), |text, n| format!("{text}- &a{n} [*a{}]\n", n - 1)),
            deep,
        ),
        (
            "merges of merges",
            "{<<: &a ".repeat(100) + "{" + &"a,".repeat(50_000) + &"}".repeat(101),
            large,
        ),
        ("deep lists", "[".repeat(129) + &"]".repeat(129), deep),
        ("deeper lists", "[".repeat(3 * MEGA), deep),
        ("deep maps", "{a: ".repeat(9_000), deep),
        ("deep maps that look closed", "{'}': ".repeat(MEGA / 2), deep),
        ("deep keys", "{".repeat(3 * MEGA), deep),
        ("deep blocks", "- ".repeat(MEGA), deep),
        ("deep questions", "? ".repeat(MEGA), deep),
        ("deep indentation", (0..2_000).map(|n| " ".repeat(n) + "a:\n").collect(), deep),
    ];
    for (name, text, why) in cases {
        let refusal = bounded(name, || read_untrusted(text.as_bytes())).unwrap_err().to_string();
        assert!(refusal.contains(why), "{name}: {refusal}");
    }
    assert!(read_untrusted(("[".repeat(128) + &"]".repeat(128)).as_bytes()).is_ok());
    assert!(read_untrusted(format!("a: '{}'", "{".repeat(20_000)).as_bytes()).is_ok());
    assert!(read_untrusted(format!("a: |\n{}", " %TAG%\n".repeat(1000)).as_bytes()).is_ok());
    let cases = [
        ("anchors", (0..MEGA / 16).map(|n| format!("a{n}: &a{n} b\n")).collect::<String>()),
        ("colons", "a: ".to_owned() + &"b:".repeat(MEGA)),
        ("quotes", "a: '".to_owned() + &"''".repeat(MEGA) + "'"),
        (
            "spaces",
            format!("a: b{}{}", " ".repeat(MAX_WHITESPACE_RUN_BYTES), "c ".repeat(MEGA / 4)),
        ),
        ("comments", "#\n".repeat(MEGA)),
        ("opened and closed", "a: [".to_owned() + &"[],".repeat(MEGA / 8) + "]"),
        ("words", "a: [".to_owned() + &"x,".repeat(MEGA) + "]"),
        ("documents", "---\n".repeat(MEGA / 2)),
    ];
    for (name, text) in cases {
        let _ = bounded(name, || read_untrusted(text.as_bytes()));
    }
}

/// Returns the recorded results of kubectl. Each case is a YAML text and its value, or only the
/// text if kubectl rejects it. The results come from `kubectl label --local -o json -f FILE x=y` in
/// version 1.34, for an object with `v: TEXT`.
fn recorded_kubectl_cases() -> Vec<Vec<Value>> {
    serde_json::from_str(include_str!("kubectl.json")).unwrap()
}

#[test]
fn values_are_those_of_kubectl() {
    for case in recorded_kubectl_cases() {
        let text = case[0].as_str().unwrap();
        let read = read_all(&format!("v: {text}")).ok();
        assert_eq!(read.as_ref().map(|all| &all[0]["v"]), case.get(1), "{text}");
    }
}

#[test]
fn written_values_read_back_the_same() {
    for value in recorded_kubectl_cases().into_iter().flatten() {
        let key = value.as_str().unwrap_or_default();
        let object = json!({ key: [value, {key: value}] });
        assert_eq!(read(&write(&object).unwrap()).unwrap(), object);
    }
}

#[test]
fn printable_text_is_written_as_a_block() {
    for text in ["<h1>Café ⛵</h1>\nb\n", "a {\n\tb\n}\n", "\ta\n\tb", "\n\ta \n\n"] {
        let object = json!({"data": {"file": text}, "list": [text, {"file": text}]});
        let written = write(&object).unwrap();
        assert_eq!(written.matches('|').count(), 3, "{written}");
        assert_eq!(read(&written).unwrap(), object);
    }
    let one_line = json!({"a": "\tb"});
    assert_eq!(read(&write(&one_line).unwrap()).unwrap(), one_line);
}

#[test]
fn errors_in_files_have_place_and_cause() {
    let cases = [
        (
            "a:\n\tb: 1",
            "line 2, column 1: found character that cannot start any token (indent with spaces, \
             not tabs)",
        ),
        (
            "a: 'b\nc: d",
            "line 3, column 1: found unexpected end of stream (while scanning a quoted scalar \
             from line 1)",
        ),
        (
            "a: 1\n---\nb: [\n",
            "line 4, column 1: did not find expected node content (in the list that begins at \
             line 3)",
        ),
        ("a: &a 1\n---\nb: *a", "line 3: unknown anchor 'a' referenced"),
    ];
    for (text, expected) in cases {
        assert_eq!(read_all(text).unwrap_err().to_string(), expected);
    }
}

#[test]
fn files_are_limited_only_in_their_aliases() {
    assert!(read(&format!("[{}]", "x,".repeat(2 * UNTRUSTED_SIZE_LIMIT.nodes))).is_ok());
    assert!(read(&billion_laughs()).is_err());
}

#[test]
fn settings_keep_their_spelling_where_text_is_expected() {
    use serde::Deserialize as _;
    type Settings = (Vec<String>, bool, u32, Vec<String>, Option<bool>);
    let parse = |text| Settings::deserialize(&read_settings(text)?);
    let texts = ["no", "0440", "1.10", ""].map(String::from).to_vec();
    let read = parse("[[no, 0440, 1.10, ~], no, 0440, ~, ~]").unwrap();
    assert_eq!(read, (texts, false, 288, Vec::new(), None));
    let why = |text| parse(text).unwrap_err().to_string();
    assert_eq!(why("- []\n- maybe"), "line 2: invalid type: string \"maybe\", expected a boolean");
    assert_eq!(why("a: 1\na: 2"), "line 2: key \"a\" already set in map");
}

#[test]
fn a_json_patch_may_have_surrogate_pairs() {
    assert_eq!(read_all(r#"["\ud83d\ude00"]"#).unwrap(), [json!(["😀"])]);
}

#[test]
fn kustomize_keeps_keys_and_lets_no_merge_override_them() {
    let read = read_all_as_kustomize("y: a\non: b\nk: own\n<<: {k: base, l: base}").unwrap();
    assert_eq!(read, [json!({"y": "a", "on": "b", "k": "own", "l": "base"})]);
    assert!(read_all_as_kustomize("k: a\nk: b").unwrap_err().to_string().contains("repeated"));
}

#[test]
fn documents_are_separated() {
    let text = "# first\n---\na: 1\n---\n---\na: 2\n...\n---\nnull\n";
    assert_eq!(read_all(text).unwrap(), [json!({"a": 1}), json!({"a": 2})]);
    assert_eq!(read_all("{\n\t\"a\": 1\n}\n{\"a\": 2}").unwrap().len(), 2);
    assert_eq!(read_all("a: 1\n---\n\u{feff}a: 2").unwrap()[1], json!({"a": 2}));
    let error = read_all("a: [\n").unwrap_err().to_string();
    assert!(error.contains("line 1") && !error.contains('\n'), "{error}");
}

#[test]
fn text_is_quoted_for_yaml_1_1() {
    for text in ["yes", "no", "on", "y", "N", "null", "~", "1_000", "0440", "12:30", "=", "1e3"]
        .into_iter()
        .chain(["2001-12-14", "2026-01-01T00:00:00Z", "0x1f", "", "- a", "a: b"])
    {
        assert_eq!(write(&json!({"a": text})).unwrap(), format!("a: \"{text}\"\n"));
    }
    let long = "word ".repeat(50) + "end";
    let value = json!({"args": ["-c", "a\nb\n", " x\n y"], "long": long, "yes": 1, "e": {}});
    let written = write(&value).unwrap();
    assert!(written.contains(&format!("long: {long}\n")), "{written}");
    assert!(written.contains("args:\n- -c\n- |\n  a\n  b\n"), "{written}");
    assert_eq!(read_all(&written).unwrap(), [value]);
}
